"""The address of a place in S3, as pools and backups take it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from urllib.parse import unquote, urlsplit

from laila.errors import BadConfig
from laila.servers.server_address import ServerAddress

EXAMPLE = "s3://bucket/prefix?endpoint=https://s3.example.org&region=us-east-1"
OPTIONS = ("endpoint", "region", "profile")


def parse_address(url: str) -> tuple[tuple[str, str] | None, str, str]:
    """Return key and secret, bucket, and the path in it. Raises BadConfig, whose message contains no secret."""
    try:
        parts = urlsplit(url)
        login = (unquote(parts.username or ""), unquote(parts.password or "")) if parts.username else None
        bucket = parts.netloc.rpartition("@")[2]
    except ValueError:
        raise BadConfig(f"this is not a valid S3 address; write it as {EXAMPLE}") from None
    if parts.scheme != "s3" or not bucket or parts.query or (login and not all(login)):
        raise BadConfig(f"this is not a valid S3 address; write it as {EXAMPLE}")
    return login, bucket, unquote(parts.path).lstrip("/")


def server_of(options: Mapping[str, str], login: tuple[str, str] | None, bucket: str) -> ServerAddress:
    """Return the server of an address, for messages. Raises BadConfig for an invalid endpoint."""
    scheme, _, host = options.get("endpoint", "https://AWS").partition("://")
    if scheme not in ("http", "https") or "@" in host:
        raise BadConfig(
            "an S3 endpoint must look like https://s3.example.org:9000; the key goes before the bucket"
        )
    return ServerAddress("S3", f"{host.rstrip('/')}, bucket {bucket}", login[1] if login else "")


def place_options(options: Mapping[str, str]) -> dict[str, str | None]:
    """Return the option that chooses the server, wherever botocore takes it from. A profile may have an endpoint."""
    variables = os.environ
    endpoint = (
        options.get("endpoint") or variables.get("AWS_ENDPOINT_URL_S3") or variables.get("AWS_ENDPOINT_URL")
    )
    if endpoint:
        return {"endpoint": endpoint.rstrip("/")}
    return {"profile": options.get("profile") or variables.get("AWS_PROFILE")}
