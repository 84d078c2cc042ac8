"""Files of any size in S3, written and read as streams in bounded memory. Backups are kept in them."""

from __future__ import annotations

import contextlib
import io
import os
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import IO, Any

from laila.codec import Buffer
from laila.errors import Corrupt, StorageError
from laila.pools.backends import s3_errors
from laila.pools.backends.s3_address import OPTIONS, parse_address, server_of
from laila.pools.backends.s3_client import TRIES, new_client
from laila.pools.backends.s3_listing import ListingCheck, listing
from laila.servers.server_address import client_library, split
from laila.system.closable import Closable

PART = 16 << 20
"""The size of the first parts of an upload. Later ones are larger if the server allows that, which R2 does not."""
PARTS_OF_ONE_SIZE = 1000
MAX_PARTS = 10_000
_MIN_PART = 5 << 20
_RANGE = 8 << 20
_TIMEOUT = 60.0
_SETTINGS_ADVICE = (
    "check the address with its endpoint and region, the credentials (AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY) "
    "and their permissions"
)


class S3Files(Closable):
    """The objects in one folder of a bucket. All methods raise StorageError.

    `url` is written as for an `S3Pool`. It names the folder, with a final slash, or the object `named` in it.
    """

    def __init__(self, url: str) -> None:
        client_library("an s3:// address", "botocore", "s3")
        options, url = split("an S3 address", url, ("timeout", *OPTIONS), {})
        login, self._bucket, path = parse_address(url)
        self.named = path.rpartition("/")[2]
        self._prefix = path.removesuffix(self.named)
        self._server = server_of(options, login, self._bucket)
        with self._reported("open", self.named):
            self._client = new_client(options, login, options.get("timeout", _TIMEOUT), TRIES)

    def location(self, name: str) -> str:
        return f"s3://{self._bucket}/{self._prefix}{name}"

    @contextlib.contextmanager
    def create(
        self, name: str, verify: Callable[[IO[bytes]], object]
    ) -> Iterator[Callable[[Buffer], object]]:
        """Yield a function that appends to a new object, which appears when the block ends without an error.

        `verify` then reads the object. If it raises Corrupt, the object is deleted.
        """
        with self._uploading(name, lambda: self._takes_unequal_parts) as upload:
            yield upload.write
        try:
            with self.open(name) as file:
                verify(file)
        except Corrupt:
            self.delete(name)
            raise

    @contextlib.contextmanager
    def _uploading(self, name: str, may_grow: Callable[[], bool]) -> Iterator[_Upload]:
        upload_id = self._request("write", name, "create_multipart_upload")["UploadId"]
        upload = _Upload(partial(self._request, "write", name, UploadId=upload_id), may_grow)
        try:
            yield upload
            upload.complete()
        except BaseException:
            s3_errors.abort_upload(
                self._client, Bucket=self._bucket, Key=self._prefix + name, UploadId=upload_id
            )
            raise

    @cached_property
    def _takes_unequal_parts(self) -> bool:
        """Try it on a temporary object, because a server would refuse the real one only at its end."""
        name = f"temporary-{secrets.token_hex(8)}.probe"
        try:
            with self._uploading(name, lambda: False) as upload:
                for size in (_MIN_PART, _MIN_PART + 1):
                    upload.send(bytes(size))
                upload.write(b"end")
        except StorageError:  # equal parts work everywhere, and the real upload reports any other cause
            return False
        with contextlib.suppress(StorageError):  # a user who may not delete can still write backups
            self.delete(name)
        return True

    def open(self, name: str) -> IO[bytes]:
        """Return a seekable file. It requests one range at a time, so a slow reader holds no request open."""
        size = self._request("read", name, "head_object")["ContentLength"]
        return io.BufferedReader(_Download(partial(self._read_range, name), size), _RANGE)

    def names(self) -> list[str]:
        with self._reported("list", ""):
            objects = listing(self._client, self._bucket, self._prefix)
            existing = ListingCheck(self._bucket).confirmed(self._client, objects)
            return [listed["Key"].removeprefix(self._prefix) for listed in existing]

    def delete(self, name: str) -> None:
        self._request("delete", name, "delete_object")

    def close(self) -> None:
        self._client.close()

    def _read_range(self, name: str, at: int, size: int, tries: int = TRIES) -> bytes:
        answer = self._request("read", name, "get_object", Range=f"bytes={at}-{at + size - 1}")
        try:
            with self._reported("read", name), contextlib.closing(answer["Body"]) as body:
                return bytes(body.read()[:size])
        except StorageError:  # botocore repeats a request only until its body begins
            if tries == 1:
                raise
        return self._read_range(name, at, size, tries - 1)

    def _request(self, doing: str, name: str, operation: str, **arguments: Any) -> Any:
        with self._reported(doing, name):
            return getattr(self._client, operation)(Bucket=self._bucket, Key=self._prefix + name, **arguments)

    @contextlib.contextmanager
    def _reported(self, doing: str, name: str) -> Iterator[None]:
        errors: tuple[type[Exception], ...] = (*s3_errors.request_errors(), ValueError)
        try:
            yield
        except errors as error:
            reason, advice, _ = s3_errors.explain(error)
            if isinstance(error, ValueError) or advice == s3_errors.ACCESS_ADVICE:
                advice = _SETTINGS_ADVICE
            problem = self._server.describe_error(error)
            message = f"cannot {doing} {self.location(name)} in {self._server}: {problem}; {advice}"
            failure = self._server.caused(StorageError(message, reason=reason), error)
        else:
            return
        raise failure


@dataclass(eq=False, repr=False)
class _Upload:
    request: Callable[..., Any]
    may_grow: Callable[[], bool]
    _pending: bytearray = field(default_factory=bytearray)
    _parts: list[dict[str, Any]] = field(default_factory=list)

    def write(self, data: Buffer) -> None:
        self._pending += data
        while len(self._pending) > (size := self._part_size()):
            body, self._pending = self._pending, self._pending[size:]
            del body[size:]
            self.send(body)

    def _part_size(self) -> int:
        growth = len(self._parts) // PARTS_OF_ONE_SIZE
        return PART * (1 + growth) if growth and self.may_grow() else PART

    def complete(self) -> None:
        self.send(self._pending)
        self.request("complete_multipart_upload", MultipartUpload={"Parts": self._parts})

    def send(self, body: bytes | bytearray) -> None:
        number = len(self._parts) + 1
        if number > MAX_PARTS:
            raise StorageError(
                f"the file is too large for this server: an upload has at most {MAX_PARTS:,} parts; write it to a "
                "directory instead (EFBIG)",
                reason="EFBIG",
                executed="no",
            )
        answer = self.request("upload_part", PartNumber=number, Body=body)
        self._parts.append({"PartNumber": number, "ETag": answer["ETag"]})


class _Download(io.RawIOBase):
    def __init__(self, read_range: Callable[[int, int], bytes], size: int) -> None:
        self._read_range = read_range
        self._size = size
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._size}[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        wanted = min(len(buffer), self._size - self._at)
        data = self._read_range(self._at, wanted) if wanted > 0 else b""
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)
