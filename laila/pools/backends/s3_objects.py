"""The requests that an S3 pool makes on objects, with their retries and errors.

Rules
- A read is sent again after a failure. A change is only if the server has refused it, or could not be reached.
- Only 412 means that a condition is false. 409 means that another request overlapped, and that nothing was changed. The
  change is then made again, an upload in parts from its beginning.
- Each object has the digest of its content in its metadata, because an ETag need not follow from the content.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

from laila.errors import LailaError, StorageError
from laila.pools.backend import require_open
from laila.pools.backends import s3_errors, s3_races
from laila.pools.backends.s3_address import EXAMPLE
from laila.pools.backends.s3_client import TRIES, new_client, retry_delay
from laila.pools.backends.s3_listing import MAX_PARALLEL, Listed, ListingCheck
from laila.pools.backends.server import ServerBackend
from laila.system.memory import buffers
from laila.system.runtime import forks
from laila.system.runtime.activity import report_progress
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.concurrency import in_parallel

PART = 64 << 20
"""Bytes of a part; objects up to this size are uploaded in one request."""
CONFLICT_TRIES = 7
"""How often a change is made while others overlap it. That is usual for the row of a lock, so the pauses are short."""
DIGEST = "laila-digest"

_CHANGED = ("PreconditionFailed", "412")
_ABSENT = ("NoSuchKey", "NotFound", "404")
_CONFLICT_DELAY_SHARE = 0.1
_EMPTY_TAG = hashlib.md5(usedforsecurity=False).hexdigest()


class S3Objects:
    """The objects of a bucket, by their whole names. Requests raise StorageError, in the words of `backend`."""

    def __init__(
        self, backend: ServerBackend, bucket: str, options: Mapping[str, str], login: tuple[str, str] | None
    ) -> None:
        self.bucket = bucket
        self.written_at = -math.inf
        """When the last write succeeded, unless one has failed since."""
        self._backend = backend
        self._options = options
        self._login = login
        self._client_lock = threading.Lock()
        self._clients: dict[bool, Any] = {}
        self._listings = ListingCheck(bucket)

    def head(self, name: str) -> Mapping[str, Any] | None:
        """Return an object's metadata, None for no object. HEAD would not report a missing bucket."""
        return (self.read_prefix(name, 1) or (None,))[0]

    def read_prefix(self, name: str, size: int) -> tuple[Mapping[str, Any], bytes] | None:
        """Return an object's metadata and its first bytes; None for no object."""
        try:
            with self.translate_errors("read", absent_is_none=True):
                response = self.client().get_object(Bucket=self.bucket, Key=name, Range=f"bytes=0-{size - 1}")
                with contextlib.closing(response["Body"]) as body:
                    return response, body.read()
        except StorageError as error:
            if error.reason != "InvalidRange":
                raise
            return {"Metadata": {}}, b""  # an empty object is damaged, but it exists and can be deleted
        return None

    def confirmed(self, objects: Iterable[Listed]) -> Iterator[Listed]:
        """Yield those objects of a listing that really exist."""
        return self._listings.confirmed(self.client(), objects)

    def put(self, name: str, pieces: list[bytes | memoryview], condition: dict[str, str]) -> str | None:
        large = is_large(pieces)
        try:
            stored = self.change(
                "write", lambda: self.upload(name, pieces, condition, large=large), condition
            )
        except StorageError:
            self.written_at = -math.inf
            raise
        if stored:
            self.written_at = self._backend.clock.now()
        return stored

    def upload(
        self, name: str, pieces: list[bytes | memoryview], condition: dict[str, str], *, large: bool
    ) -> str:
        """Upload an object, a `large` one in parts, and return its tag. The request that stores it is not repeated."""
        place = {"Bucket": self.bucket, "Key": name}
        metadata = {"Metadata": {DIGEST: digest_of(pieces)}}
        client = self.client(once=True)
        if not large:
            return tag_of(client.put_object(**place, **metadata, **condition, Body=b"".join(pieces)))
        again = self.client()
        upload = {**place, "UploadId": again.create_multipart_upload(**place, **metadata)["UploadId"]}
        try:
            parts = [
                {
                    "PartNumber": number,
                    "ETag": again.upload_part(**upload, PartNumber=number, Body=bytes(body))["ETag"],
                }
                for number, body in enumerate(buffers.chunks(pieces, PART), 1)
                if body
            ]
            return tag_of(
                client.complete_multipart_upload(**upload, **condition, MultipartUpload={"Parts": parts})
            )
        except BaseException:
            s3_errors.abort_upload(again, **upload)
            raise

    def delete(self, name: str, condition: dict[str, str]) -> bool:
        delete = self.client(once=True).delete_object
        return (
            self.change("delete", lambda: delete(Bucket=self.bucket, Key=name, **condition), condition)
            is not None
        )

    def delete_at_once(self, names: Sequence[str]) -> bool:
        """Return False if the server has no such request, as Google Cloud Storage."""
        from botocore.exceptions import ClientError

        request = {"Objects": [{"Key": name} for name in names], "Quiet": True}
        with self.translate_errors("delete"):
            try:
                answer = self.client(once=True).delete_objects(Bucket=self.bucket, Delete=request)
            except ClientError as error:
                if s3_errors.is_not_offered(error):
                    return False
                raise
        if errors := answer.get("Errors"):  # they come with status 200
            code = errors[0].get("Code", "EIO")
            problem = f"{len(errors)} objects were not deleted, such as {errors[0].get('Key')}"
            raise self._backend.request_error(
                "delete", problem, s3_errors.REASONS.get(code, code), s3_errors.ACCESS_ADVICE
            )
        return True

    def change[Result](
        self, doing: str, request: Callable[[], Result], condition: dict[str, str]
    ) -> Result | None:
        """Make a request that takes effect at most once. Return its result, or None if its condition failed."""
        tries = 1
        while True:
            try:
                with self.translate_errors(doing, once=True, condition=condition):
                    return request()
                return None
            except StorageError as error:
                is_temporary = error.executed == "no" and error.reason in ("ECONNREFUSED", "ETIMEDOUT")
                if error.reason == "EAGAIN" and error.executed == "no" and tries < CONFLICT_TRIES:
                    delay = _CONFLICT_DELAY_SHARE * retry_delay(tries)
                elif is_temporary and tries < TRIES:
                    delay = retry_delay(tries)
                else:
                    raise
            self._backend.clock.sleep(delay)
            tries += 1

    def client(self, *, once: bool = False) -> Any:
        """Return a botocore client; with `once`, one that repeats only a request that was refused."""
        with self._client_lock:
            require_open(self._backend)
            if once not in self._clients:
                self._clients[once] = self._new_client(1 if once else TRIES)
            return self._clients[once]

    def _new_client(self, tries: int) -> Any:
        from botocore.exceptions import BotoCoreError

        try:
            client = new_client(self._options, self._login, self._backend.timeout, tries)
        except (BotoCoreError, ValueError) as error:
            raise self._backend.request_error("use", error, "EINVAL", f"write {EXAMPLE}") from None
        s3_races.allow_races(client)
        return client

    @contextlib.contextmanager
    def translate_errors(
        self, doing: str, *, once: bool = False, absent_is_none: bool = False, condition: Container[str] = ()
    ) -> Iterator[None]:
        """Translate boto's errors. A false `condition`, or with `absent_is_none` no object, only ends the block."""
        self._backend.require_own_store()
        try:
            yield
            report_progress(SYSTEM.now())
        except LailaError:
            raise
        except s3_errors.request_errors() as error:
            if s3_errors.status_of(error) in (404, 412):  # an answer
                report_progress(SYSTEM.now())
            code = s3_errors.code_of(error)
            if code in _ABSENT and (absent_is_none or "IfMatch" in condition):
                return
            if code in _CHANGED and ("IfMatch" in condition or "IfNoneMatch" in condition):
                return
            reason, advice, is_refused = s3_errors.explain(error)
            failure = self._backend.request_error(
                doing, error, reason, advice, unknown=once and not is_refused
            )
        else:
            return
        raise failure

    def close(self) -> None:
        with self._client_lock:
            clients, self._clients = self._clients, {}
        for client in clients.values():
            client.close()

    def leave_to_parent(self) -> None:
        """Set aside the parent's connections in a forked child."""
        forks.inherited.extend(self._clients.values())
        self._client_lock = threading.Lock()
        self._clients = {}


def each[Result, Item](operation: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    """Run `operation` on the items in parallel. The first error is raised once running calls have finished."""
    if len(items) < 2:
        return [operation(item) for item in items]
    results = in_parallel(
        lambda index: operation(items[index]),
        range(len(items)),
        max_threads=MAX_PARALLEL,
        name="laila-s3",
        fail_fast=True,
        wait_on_interrupt=False,
    )
    return list(results.values())


def tag_of(answer: Mapping[str, Any]) -> str:
    return str(answer.get("ETag", _EMPTY_TAG)).strip('"')


def is_large(pieces: Sequence[bytes | memoryview]) -> bool:
    """Whether an object of these pieces is uploaded in parts."""
    return sum(memoryview(piece).nbytes for piece in pieces) > PART


def digest_of(pieces: Iterator[bytes | memoryview] | Sequence[bytes | memoryview]) -> str:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()
