"""The calls with plain boto3, on one object for each name. The requests of a list are made by 16 threads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import parse_qs, urlsplit

import boto3
from botocore.config import Config

from .call_contender import Calls

_THREADS = 16
_MAX_DELETED = 1000  # objects in one request


class S3Calls(Calls):
    def __init__(self, address: str) -> None:
        parts = urlsplit(address)
        self._bucket = parts.hostname
        self._login = {
            "endpoint_url": parse_qs(parts.query)["endpoint"][0],
            "aws_access_key_id": parts.username,
            "aws_secret_access_key": parts.password,
            "region_name": "us-east-1",
        }
        self._s3 = boto3.client("s3", config=Config(max_pool_connections=_THREADS), **self._login)
        self._threads = ThreadPoolExecutor(_THREADS)

    def put(self, name: str, value: bytes) -> None:
        self._s3.put_object(Bucket=self._bucket, Key=name, Body=value)

    def get(self, name: str) -> Any:
        return self._s3.get_object(Bucket=self._bucket, Key=name)["Body"].read()

    def reverse(self, name: str) -> None:
        old = self._s3.get_object(Bucket=self._bucket, Key=name)
        self._s3.put_object(Bucket=self._bucket, Key=name, Body=old["Body"].read()[::-1], IfMatch=old["ETag"])

    def put_many(self, values: Mapping[str, bytes]) -> None:
        list(self._threads.map(self.put, values, values.values()))

    def get_many(self, names: Sequence[str]) -> list[bytes]:
        return list(self._threads.map(self.get, names))

    def names(self, prefix: str) -> list[str]:
        pages = self._s3.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=prefix)
        return [item["Key"] for page in pages for item in page["Contents"]]

    def read_prefix(self, prefix: str) -> list[bytes]:
        return self.get_many(self.names(prefix))

    def remove_prefix(self, prefix: str) -> int:
        objects = [{"Key": name} for name in self.names(prefix)]
        for start in range(0, len(objects), _MAX_DELETED):
            batch = {"Objects": objects[start : start + _MAX_DELETED], "Quiet": True}
            self._s3.delete_objects(Bucket=self._bucket, Delete=batch)
        return len(objects)

    def reader(self, name: str) -> str:
        return f"""
import boto3, sys
answer = boto3.client("s3", **{self._login!r}).get_object(Bucket={self._bucket!r}, Key={name!r})
sys.stdout.buffer.write(answer["Body"].read())
"""
