"""Listings of a bucket, which are only a hint.

Once a bucket has versioning, SeaweedFS 4.18 keeps listing the objects from before, also after they were replaced or
deleted (docs/evidence/seaweedfs-lists-deleted-objects.sh). Nothing in the listing tells them from the others. So each
listed object is confirmed with a HEAD request, until an answer shows that the rest can be believed. Without
versioning, the first answer does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import groupby, islice
from typing import Any

from laila.system.runtime.activity import checkpoint
from laila.system.runtime.concurrency import in_parallel

MAX_PARALLEL = 8
"""Maximum number of parallel requests of a batch."""
_MAX_BATCH = 1000
_MAX_REMEMBERED = 200_000

Listed = Mapping[str, Any]
"""An object in a listing, with its `Key`, `Size`, `ETag` and `LastModified`."""
Skip = Callable[[Listed], str | None]
"""Takes the last object of a page, and may return a later name after which the listing continues."""


def listing(client: Any, bucket: str, prefix: str, skip: Skip | None = None) -> Iterator[Listed]:
    """Yield what the server lists. Objects with a further slash in their names belong to others, and are left out."""
    paginator = client.get_paginator("list_objects_v2")
    pages = iter(paginator.paginate(Bucket=bucket, Prefix=prefix, Delimiter="/"))
    skipped_to = ""
    while (page := next(pages, None)) is not None:
        objects = page.get("Contents", ())
        yield from objects
        if skip is None or not page.get("IsTruncated"):
            continue
        checkpoint()
        # A server that ignores StartAfter would otherwise be asked for the same page for ever.
        if objects and (start := skip(objects[-1])) and start > max(objects[-1]["Key"], skipped_to):
            skipped_to = start
            pages = iter(paginator.paginate(Bucket=bucket, Prefix=prefix, Delimiter="/", StartAfter=start))


class ListingCheck:
    """Corrects the listings of one bucket. Thread-safe."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        self._versions: set[int] = set()
        """The confirmed objects that have a version id. Those leave the listing when they should."""

    def confirmed(self, client: Any, objects: Iterable[Listed]) -> Iterator[Listed]:
        """Yield each of these objects that exists, once, and as it is now. Raises boto's errors."""
        for _, equally_named in groupby(self._corrected(client, iter(objects)), lambda listed: listed["Key"]):
            yield next(equally_named)

    def _corrected(self, client: Any, objects: Iterator[Listed]) -> Iterator[Listed]:
        count = 1
        while batch := list(islice(objects, count)):
            doubtful = {listed["Key"] for listed in batch if _identity(listed) not in self._versions}
            heads = in_parallel(
                partial(self._head, client),
                doubtful,
                max_threads=MAX_PARALLEL,
                name="laila-s3",
                fail_fast=True,
            )
            for listed in batch:
                head = heads.get(listed["Key"], {})
                if head is not None:
                    yield self._updated(listed, head) if head else listed
            if any(map(_lists_reliably, filter(None, heads.values()))):
                yield from objects
            count = min(2 * count, _MAX_BATCH)

    def _head(self, client: Any, name: str) -> Mapping[str, Any] | None:
        """Return an object's metadata, None for no object, and nothing for one that this user may not read."""
        from botocore.exceptions import ClientError

        try:
            head: Mapping[str, Any] = client.head_object(Bucket=self._bucket, Key=name)
        except ClientError as error:
            match error.response["ResponseMetadata"]["HTTPStatusCode"]:
                case 404:
                    return None
                case 403:
                    return {}
            raise
        return head

    def _updated(self, listed: Listed, head: Mapping[str, Any]) -> Listed:
        current = {**listed, **head, "Size": head["ContentLength"]}
        if head.get("VersionId", "null") != "null":
            if len(self._versions) >= _MAX_REMEMBERED:
                self._versions.clear()
            self._versions.add(_identity(current))
        return current


def _identity(listed: Listed) -> int:
    # An equal object from before the versioning has the same ETag. HEAD gives its time only in whole seconds.
    return hash((listed["Key"], listed.get("ETag"), int(listed["LastModified"].timestamp())))


def _lists_reliably(head: Mapping[str, Any]) -> bool:
    """Whether an answer comes from a bucket that never had versioning, or from AWS, which guarantees its listings."""
    return "VersionId" not in head or head["ResponseMetadata"]["HTTPHeaders"].get("server") == "AmazonS3"
