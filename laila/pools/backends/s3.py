"""Entries in an S3 bucket or a compatible server, through botocore, with one object per entry.

Strategy: an object contains the bytes of an entry's file (record_format.py) under that file's name, and a digest in its
metadata. S3 replaces whole objects. `swap` compares the digest, and then puts on the condition that the ETag is still
the same (`If-Match`), or that there is no object (`If-None-Match: *`). Large objects are uploaded in parts, on the same
condition. Batches are several requests at once.

Rules
- A read is sent again after a failure. A change is only if the server has refused it, or could not be reached.
- Only 412 means that a condition is false. 409 means that another request overlapped, and that nothing was changed. The
  change is then made again, an upload in parts from its beginning.
- A condition is used only after a probe has shown that the server keeps it, also when requests overlap.
- A listing is only a hint (s3_listing.py). A bucket that cannot list from any name on is refused at the first write.
- Some servers ignore `If-Match` in a DELETE, so deleting an expired entry could delete a newer one. There its object is
  replaced with a *tombstone* of one byte, which counts as no record.
- An object's name has at most 255 bytes after the pool's prefix; a longer key is named by its hash.

S3 pools do not report themselves as durable, not even at AWS. The API does not show whether a server syncs, and
botocore can take another endpoint from the environment.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import math
import operator
import os.path
import re
import secrets
import threading
from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched, islice
from typing import Any, ClassVar
from urllib.parse import quote, unquote, urlencode, urlsplit

from laila.codec import Encoded
from laila.coordination.survey import Survey
from laila.errors import BadConfig, Corrupt, LailaError, StorageError
from laila.pools.applications import RecordPlace, survey_records
from laila.pools.backend import (
    MAX_KEY_BYTES,
    BatchRemoving,
    DatedListing,
    PoolIdentity,
    Searchable,
    Surveyed,
    Tagged,
    TagListing,
    Usage,
    after_change,
    before_change,
    encode_keys,
    encode_records,
    remove_if,
    require_open,
)
from laila.pools.backends import s3_errors, s3_races
from laila.pools.backends.s3_client import new_client, retry_delay
from laila.pools.backends.s3_listing import MAX_PARALLEL, Listed, ListingCheck, Skip, listing
from laila.pools.backends.server import ServerBackend, ServerOptions
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.expiry import recent_time
from laila.pools.record_format import (
    HASHED_SUFFIX,
    RECORD_SUFFIX,
    decode_file_name,
    file_name,
    key_in,
    pack,
    unpack,
)
from laila.pools.store_binding import ID_KEY
from laila.servers.server_address import ServerAddress, require_library, with_options
from laila.servers.store_argument import StoreArgument
from laila.system.memory import buffers
from laila.system.runtime import forks
from laila.system.runtime.activity import report_progress
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.concurrency import in_parallel
from laila.system.texts import common_prefix

PART = 64 << 20
"""Bytes of a part; objects up to this size are uploaded in one request."""
MAX_NAME = 255 - len(RECORD_SUFFIX)
"""Longest encoded key in the name of an object. AWS allows names of 1024 bytes, but MinIO and SeaweedFS allow 255
between two slashes, and Garage allows 479 in all (docs/operate/servers.md).
"""
EXAMPLE = "s3://bucket/prefix?endpoint=https://s3.example.org&region=us-east-1"
OPTIONS = ("endpoint", "region", "profile")
TRIES = 3
CONFLICT_TRIES = 7
"""How often a change is made while others overlap it. That is usual for the row of a lock, so the pauses are short."""
PROBE_WRITE_INTERVAL = 60.0
"""Seconds for which a successful write spares a probe its own, since writes cost money and may leave versions."""
PROBE_LIFETIME = 3600.0
"""Seconds after which a temporary object counts as abandoned."""
RACERS = 3
MIN_PATIENCE = 0.2
"""The fewest seconds for which a request in a race waits for the others."""

_DIGEST = "laila-digest"
_CHANGED = ("PreconditionFailed", "412")
_CONFLICT_DELAY_SHARE = 0.1
_UNKNOWN = ("NotImplemented", "501")
_ABSENT = ("NoSuchKey", "NotFound", "404")
_TOMBSTONE = b"-"
_EMPTY_TAG = hashlib.md5(usedforsecurity=False).hexdigest()
_TAG = re.compile(r"[\w+/=.-]+", re.ASCII)
_PAGE = 1000
_NAMES_PER_REQUEST = 20
"""Parsing this many names of a listing takes about as long as one request for an object."""
_PROBE_PREFIX = "temporary-"
_PROBE_SUFFIX = ".probe"
_PATIENCE_FACTOR = 5
"""A request in a race waits for the others this many times as long as a write takes."""
_TIME_RESOLUTION = 1.0  # seconds, of the Date header and of the times in listings


@dataclass(frozen=True, slots=True)
class _Conditions:
    """The conditions that a server supports.

    `creates`: it supports `If-None-Match`; `form`: its ETag format in `If-Match`, "" when it ignores that; `exact`:
    `If-Match` also fails when there is no object.
    """

    creates: bool = False
    form: str = ""
    exact: bool = False


@dataclass(frozen=True, slots=True)
class _Race:
    """The requests on one temporary object, with and without their common condition."""

    put: s3_races.Request
    put_if: s3_races.Request
    delete: s3_races.Request
    delete_if: s3_races.Request
    patience: float


class S3Pool(Pool):
    """A pool in an existing bucket of S3 or a compatible server. It needs `pip install 'laila-kit[s3]'`.

    It connects on first use. Any number of processes and machines may share it. `put_many` is not atomic. `delete`
    counts the entries that existed just before the deletion. `count`, `nbytes` and `keys` list the bucket.

    The server must support `If-Match` and `If-None-Match`, because ignoring them would lose updates. The pool tests
    this before it relies on them, for both small and large objects, also with requests that overlap, and raises
    StorageError (ENOTSUP) if they are ignored.

    The pool is as durable as the server. AWS answers only after it has stored an object, but Garage, SeaweedFS and
    MinIO lose acknowledged objects in a power failure unless they are configured as in docs/operate/servers.md. The S3
    API does not reveal those settings, so `capabilities.durable` is false.

    Example:
        >>> from laila.pools import S3Pool
        >>> with S3Pool("s3://my-bucket/models?region=eu-west-1") as pool:  # doctest: +SKIP
        ...     pool["answer"] = 42

    Args:
        url: `s3://[key:secret@]bucket[/prefix]`. Its query may contain `endpoint` (for servers other than AWS),
            `region`, `profile`, `pool` and `timeout`; arguments take precedence over the last two. Without a key,
            botocore looks for one as usual: in the environment, in `~/.aws`, and in the machine's role.
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        login: The access key and its secret, if the address has none.
        pool: The pool's name, which is part of its object names. The default is "laila".
        timeout: How long a request may go without an answer or progress, in seconds. The default is 10.
        bucket_name: The bucket, as an alternative to `url`.
        access_key_id: The access key, as an alternative to `login`.
        secret_access_key: The secret for `access_key_id`.
        region_name: The region, together with `bucket_name`.
        endpoint_url: The address of a server other than AWS, together with `bucket_name`.

    Raises:
        BadConfig: The address or an option is invalid, or botocore is not installed.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=True, shared=True)
    kind: ClassVar[str] = "s3"
    backend: S3Backend

    def __init__(
        self,
        url: str | None = None,
        *,
        nickname: str | None = None,
        login: tuple[str, str] | None = None,
        pool: str | None = None,
        timeout: float | None = None,
        bucket_name: str | None = None,
        access_key_id: str | None = None,
        secret_access_key: str | None = None,
        region_name: str | None = None,
        endpoint_url: str | None = None,
    ) -> None:
        query = {
            name: value for name, value in (("region", region_name), ("endpoint", endpoint_url)) if value
        }
        if (url is None) == (bucket_name is None) or (url is not None and query):
            raise BadConfig(
                f"give an S3 pool either an address, such as {EXAMPLE}, or bucket_name= and its options"
            )
        if access_key_id or secret_access_key:
            if login or not (access_key_id and secret_access_key):
                raise BadConfig(
                    "give an S3 pool both access_key_id= and secret_access_key=, and no other login"
                )
            login = (access_key_id, secret_access_key)
        if url is None:
            url = f"s3://{bucket_name}?{urlencode(query)}"
        require_library("an s3 pool", "botocore", "s3")
        super().__init__(S3Backend(ServerOptions.parse(url, login, pool, timeout, OPTIONS)), nickname)
        self.opener = functools.partial(S3Pool, url, login=login, pool=pool, timeout=timeout)
        self.name = self.backend.name
        self.timeout = self.backend.timeout
        self.server = self.backend.server
        self.bucket = self.backend.bucket


class S3Backend(ServerBackend, BatchRemoving, DatedListing, Searchable, Surveyed, Tagged, TagListing):
    durability = "depends on the server"
    peeks_cheaply = True
    writes_in_order = False

    def __init__(self, options: ServerOptions) -> None:
        self._options = options.extra
        self._login, self.bucket, path = parse_address(options.url)
        prefix = path.rstrip("/")
        if len(prefix.encode()) > 128:
            raise BadConfig("the prefix in an S3 address may have at most 128 bytes; shorten it")
        super().__init__(options, server_of(self._options, self._login, self.bucket), _TIME_RESOLUTION)
        self._prefix = f"{prefix}/{self.name}/".lstrip("/")
        self._client_lock = threading.Lock()
        self._clients: dict[bool, Any] = {}
        self._probing = threading.Lock()
        self._supported: dict[bool, _Conditions] = {}
        """The conditions that the server supports, by whether objects are uploaded in parts."""
        self._conditional_deletes: bool | None = None
        self._write_seconds = 0.0
        """How long a write of the latest probe took."""
        self._listings = ListingCheck(self.bucket)
        self._written_at = -math.inf
        """When the last write succeeded, unless one has failed since."""
        forks.connected.add(self)
        bucket = f"s3://{self.bucket}/{quote(prefix)}".rstrip("/")
        place = _place_options(self._options)
        self.where = options.pool_at(with_options(bucket, place))
        login = "the key in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY" if self._login else ""
        self.argument = StoreArgument(options.pool_at(with_options(bucket, self._options | place)), login)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        self.give_id(records)

        def put(item: tuple[bytes, Encoded]) -> None:
            if replace:
                self._put(self._name(item[0]), pack(*item), {})
            else:
                self._replace_if(item[0], None, item[1])

        self._change_each(put, list(batch.items()))

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])
        if after is None:
            return before is not None and self._remove_if(encoded, before)
        self.give_id([key])
        return self._replace_if(encoded, before, after)

    def require_exact_swap(self, after: Encoded) -> None:
        supported = self._conditions(pack(b"", after))
        if supported.form and not supported.exact:
            raise StorageError(
                f"{self.server} ignores If-Match for an object that was deleted, so a conditional write could bring a "
                "forgotten entry back; docs/operate/servers.md says which servers honour it (ENOTSUP)",
                reason="ENOTSUP",
                executed="no",
            )

    def _replace_if(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        pieces = pack(key, after)
        supported = self._conditions(pieces)
        self._require(supported.creates if before is None else bool(supported.form), pieces)
        name = self._name(key)
        head = self._head(name)
        if before is None:
            return self._create(name, pieces, head) is not None
        if head is None or head["Metadata"].get(_DIGEST) != _digest(pack(key, before)):
            return False
        return self._put(name, pieces, {"IfMatch": supported.form.format(_tag(head))}) is not None

    def _create(
        self, name: str, pieces: list[bytes | memoryview], head: Mapping[str, Any] | None
    ) -> str | None:
        """Store an object in place of `head`, and return its tag. Return None only if a record was seen there.

        A false condition does not show that: a tombstone may have come or gone.
        """
        form = self._conditions(pieces).form
        for _ in range(CONFLICT_TRIES):
            if _is_record(head):
                return None
            condition = {"IfNoneMatch": "*"}
            if head is not None:
                self._require(bool(form), pieces)
                condition = {"IfMatch": form.format(_tag(head))}
            if (tag := self._put(name, pieces, condition)) is not None:
                return tag
            with before_change():
                head = self._head(name)
        if _is_record(head):
            return None
        raise self._error("write", f"others keep creating and deleting {name}", "EBUSY", "try again")

    def write_tagged(self, key: str, tag: str | None, record: Encoded) -> str | None:
        (encoded,) = encode_keys(self, [key])
        pieces = pack(encoded, record)
        supported = self._conditions(pieces)
        self._require(supported.creates and supported.exact, pieces)
        self.give_id([key])
        name = self._name(encoded)
        if tag is None:
            return self._create(name, pieces, None)
        return (
            self._put(name, pieces, {"IfMatch": supported.form.format(tag)}) if _TAG.fullmatch(tag) else None
        )

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        self._require(bool(self._conditions([]).form), [])
        head = self._head(self._name(key))
        if head is None or head["Metadata"].get(_DIGEST) != _digest(pack(key, record)):
            return False
        return self._remove_object(key, head)

    def remove_tagged(self, key: str, tag: str) -> bool:
        # Some servers confirm the conditional deletion of an object that does not exist.
        (encoded,) = encode_keys(self, [key])
        head = self._head(self._name(encoded))
        if head is None or not _is_record(head) or _tag(head) != tag:
            return False
        return self._remove_object(encoded, head)

    def _remove_object(self, key: bytes, head: Mapping[str, Any]) -> bool:
        form = self._conditions([]).form
        self._require(bool(form), [])
        condition = {"IfMatch": form.format(_tag(head))}
        # An object without a version id in a versioned bucket gets a tombstone, which every server handles well.
        if head.get("VersionId") != "null" and self._deletes_conditionally(form):
            return self._delete(self._name(key), condition)
        return self._put(self._name(key), [_TOMBSTONE], condition) is not None

    def _delete(self, name: str, condition: dict[str, str]) -> bool:
        delete = self._client(once=True).delete_object
        return (
            self._change("delete", lambda: delete(Bucket=self.bucket, Key=name, **condition), condition)
            is not None
        )

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        return sum(self._change_each(lambda key: remove_if(self, key, records[key]), list(records)))

    def remove(self, keys: Sequence[str]) -> int:
        def remove(key: bytes) -> bool:
            name = self._name(key)
            head = self._head(name)
            if head is not None:
                self._delete(name, {})
            return _is_record(head)

        return sum(self._change_each(remove, encode_keys(self, keys)))

    def clear(self) -> None:
        names = [listed["Key"] for listed in self._list(tombstones=True)]
        with after_change(self):
            for group in batched(names, _PAGE, strict=False):
                if not self._delete_at_once(group):
                    self._each(lambda name: self._delete(name, {}), group)

    def _delete_at_once(self, names: Sequence[str]) -> bool:
        """Return False if the server has no such request, as Google Cloud Storage."""
        from botocore.exceptions import ClientError

        request = {"Objects": [{"Key": name} for name in names], "Quiet": True}
        with self._translate_errors("delete"):
            try:
                answer = self._client(once=True).delete_objects(Bucket=self.bucket, Delete=request)
            except ClientError as error:
                if s3_errors.is_not_offered(error):
                    return False
                raise
        if errors := answer.get("Errors"):  # they come with status 200
            code = errors[0].get("Code", "EIO")
            problem = f"{len(errors)} objects were not deleted, such as {errors[0].get('Key')}"
            raise self._error("delete", problem, s3_errors.REASONS.get(code, code), s3_errors.ACCESS_ADVICE)
        return True

    def keys(self) -> list[str]:
        return list(buffers.foreseen(self.keys_named(""), len))

    def keys_named(self, prefix: str) -> Iterator[str]:
        return (key for key, _ in self.tags_named(prefix))

    def tags_named(self, prefix: str) -> Iterator[tuple[str, str]]:
        require_open(self)
        return ((key, _tag(listed)) for key, listed in self._with_keys(self._list()))

    def _with_keys(self, objects: Iterator[Listed]) -> Iterator[tuple[str, Listed]]:
        while named := {one["Key"].removeprefix(self._prefix): one for one in islice(objects, _PAGE)}:
            hashed = [name for name in named if name.endswith(HASHED_SUFFIX)]
            inside = dict(zip(hashed, self._each(self._key_inside, hashed), strict=True))
            for name, listed in named.items():
                key = inside[name] if name in inside else decode_file_name(name, MAX_NAME)
                if key is not None:
                    yield key, listed

    def applications(self) -> set[str]:
        return {RecordPlace.of(key).application for key, _ in self._sizes_of(None)}

    def survey(self, application: str, largest: int) -> Survey:
        return survey_records(self._sizes_of(application), application, largest)

    def _sizes_of(self, application: str | None) -> Iterator[tuple[str, int]]:
        """Yield the keys and sizes of all records of this application, and of some of each other one.

        The name of a long key is its hash, so those records are not beside the others of their application.
        """
        require_open(self)

        def next_start(last: Listed) -> str | None:
            key = decode_file_name(last["Key"].removeprefix(self._prefix), MAX_NAME)
            if key is None or last["Size"] == len(_TOMBSTONE) or application == "":
                return None
            if RecordPlace.of(key).application in ("", application):
                return None
            return (
                self._prefix
                + file_name(f"{key.partition('/')[0]}/".encode()).removesuffix(RECORD_SUFFIX)
                + "~"
            )

        return ((key, listed["Size"]) for key, listed in self._with_keys(self._list(skip=next_start)))

    def measure(self, *, sizes: bool) -> Usage:
        lengths = [listed["Size"] for listed in self._list()]
        return Usage(len(lengths), sum(lengths))

    def probe(self) -> None:
        name = f"{self._prefix}ready.probe"
        self._head(name)
        if self.clock.now() - self._written_at > PROBE_WRITE_INTERVAL:
            with before_change():
                self._put(name, [b"probe"], {})
            with contextlib.suppress(StorageError):  # a user who may not delete can still store entries
                self._delete(name, {})

    def identity(self) -> PoolIdentity:
        return PoolIdentity(f"{self.bucket}/{self._prefix}")  # the protocol has no id of a server

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        return [tagged and tagged[0] for tagged in self.read_tagged(keys)]

    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, str] | None]:
        records = self._each(self._entry, encode_keys(self, keys))
        if any(records):
            self._note_content()
        return records

    def tags(self, keys: Sequence[str]) -> list[str | None]:
        heads = self._each(lambda key: self._head(self._name(key)), encode_keys(self, keys))
        return [_tag(head) if head and _is_record(head) else None for head in heads]

    def sizes(self, keys: Sequence[str]) -> list[int | None]:
        names = list(map(self._name, encode_keys(self, keys)))
        wanted = sorted(set(names))
        found: list[Listed] = []
        while len(wanted) > 1:  # each page begins at the first name that is still unknown
            with self._translate_errors("list"):
                page = self._client().list_objects_v2(
                    Bucket=self.bucket,
                    Prefix=common_prefix([wanted[0], wanted[-1]]),
                    StartAfter=wanted[0][:-1],
                    MaxKeys=min(_PAGE, _NAMES_PER_REQUEST * len(wanted)),
                )
            listed = {item["Key"]: item for item in page.get("Contents", ())}
            known = bisect_right(wanted, max(listed, default="")) if page.get("IsTruncated") else len(wanted)
            found += [listed[name] for name in wanted[:known] if name in listed]
            del wanted[:known]
            if known * _NAMES_PER_REQUEST <= len(listed):  # they are scattered among many others
                break
        sizes: dict[str, int | None] = {}
        with self._translate_errors("list"):
            sizes |= ((item["Key"], item["Size"]) for item in self._listings.confirmed(self._client(), found))
        sizes |= zip(wanted, map(_whole_size, self._each(self._head, wanted)), strict=True)
        return [None if size == len(_TOMBSTONE) else size for size in map(sizes.get, names)]

    def keys_from(self, prefix: str) -> Iterator[str]:
        return buffers.foreseen((key for key, _, _ in self.dates_from(prefix)), len)

    def dates_from(self, prefix: str) -> Iterator[tuple[str, int, float]]:
        for listed in self._list(file_name(prefix.encode()).removesuffix(RECORD_SUFFIX)):
            if key := decode_file_name(listed["Key"].removeprefix(self._prefix), MAX_NAME):
                yield key, listed["Size"], listed["LastModified"].timestamp() + _TIME_RESOLUTION

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        prefixes = self._each(lambda key: self._read_prefix(self._name(key), size), keys)
        return [prefix[1] if prefix and _is_record(prefix[0]) else None for prefix in prefixes]

    def find(self, keys: Sequence[str]) -> list[bool]:
        return self._each(lambda key: _is_record(self._head(self._name(key))), encode_keys(self, keys))

    def _entry(self, key: bytes) -> tuple[Encoded, str] | None:
        """Return an object's record and tag; read it again when the connection ended in the middle."""
        from botocore.exceptions import BotoCoreError, HTTPClientError

        name = self._name(key)
        whole = memoryview(b"")
        with self._translate_errors("read", absent_is_none=True):
            for again in range(TRIES - 1, -1, -1):
                response = self._client().get_object(Bucket=self.bucket, Key=name)
                with contextlib.closing(response["Body"]) as body:
                    if _is_directory(response) or not _is_record(response):
                        return None
                    if len(whole) != response["ContentLength"]:
                        whole = buffers.allocate(response["ContentLength"])
                    at = 0
                    try:
                        while at < len(whole) and (count := body.readinto(whole[at : at + (1 << 20)])):
                            at += count
                            report_progress(SYSTEM.now())
                    except BotoCoreError, HTTPClientError, OSError:
                        if not again:
                            raise
                if at == len(whole):
                    return unpack(whole, key, self._describe_entry(key)), _tag(response)
            raise Corrupt(f"{self._describe_entry(key)} ended after {at} of {len(whole)} bytes; try again")
        return None

    def fingerprint(self, key: str) -> object:
        require_open(self)
        head = self._head(self._name(key.encode()))
        return head and head["Metadata"].get(_DIGEST)

    def _head(self, name: str) -> Mapping[str, Any] | None:
        """Return an object's metadata, None for no object. HEAD would not report a missing bucket."""
        return (self._read_prefix(name, 1) or (None,))[0]

    def _read_prefix(self, name: str, size: int) -> tuple[Mapping[str, Any], bytes] | None:
        """Return an object's metadata and its first bytes; None for no object."""
        try:
            with self._translate_errors("read", absent_is_none=True):
                response = self._client().get_object(
                    Bucket=self.bucket, Key=name, Range=f"bytes=0-{size - 1}"
                )
                with contextlib.closing(response["Body"]) as body:
                    return response, body.read()
        except StorageError as error:
            if error.reason != "InvalidRange":
                raise
            return {"Metadata": {}}, b""  # an empty object is damaged, but it exists and can be deleted
        return None

    def _list(
        self, start: str = "", *, tombstones: bool = False, skip: Skip | None = None
    ) -> Iterator[Listed]:
        """Yield the listing of every entry's object whose name, after the pool's prefix, begins with `start`."""
        with self._translate_errors("list"):
            client = self._client()
            objects = listing(client, self.bucket, self._prefix + start, skip)
            hidden = self._name(ID_KEY.encode())
            records = (listed for listed in objects if listed["Key"].endswith((RECORD_SUFFIX, HASHED_SUFFIX)))
            entries = (listed for listed in records if listed["Key"] != hidden)
            for listed in self._listings.confirmed(client, entries):
                if tombstones or listed["Size"] != len(_TOMBSTONE):
                    yield listed

    def _key_inside(self, name: str) -> str | None:
        """Return the key of an object whose name is a hash."""
        beginning = self._read_prefix(self._prefix + name, MAX_KEY_BYTES * 4)
        if beginning is None or not _is_record(beginning[0]):
            return None
        return key_in(io.BytesIO(beginning[1]), name, f"{name} in {self.server}", MAX_NAME)

    # -- writing -----------------------------------------------------------------------------------------

    def _put(self, name: str, pieces: list[bytes | memoryview], condition: dict[str, str]) -> str | None:
        large = _size(pieces) > PART
        try:
            stored = self._change(
                "write", lambda: self._upload(name, pieces, condition, large=large), condition
            )
        except StorageError:
            self._written_at = -math.inf
            raise
        if stored:
            self._written_at = self.clock.now()
        return stored

    def _change[Result](
        self, doing: str, request: Callable[[], Result], condition: dict[str, str]
    ) -> Result | None:
        """Make a request that takes effect at most once. Return its result, or None if its condition failed."""
        tries = 1
        while True:
            try:
                with self._translate_errors(doing, once=True, condition=condition):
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
            self.clock.sleep(delay)
            tries += 1

    def _upload(
        self, name: str, pieces: list[bytes | memoryview], condition: dict[str, str], *, large: bool
    ) -> str:
        """Upload an object, a `large` one in parts, and return its tag. The request that stores it is not repeated."""
        place = {"Bucket": self.bucket, "Key": name}
        metadata = {"Metadata": {_DIGEST: _digest(pieces)}}
        client = self._client(once=True)
        if not large:
            return _tag(client.put_object(**place, **metadata, **condition, Body=b"".join(pieces)))
        again = self._client()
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
            return _tag(
                client.complete_multipart_upload(**upload, **condition, MultipartUpload={"Parts": parts})
            )
        except BaseException:
            with contextlib.suppress(Exception):  # the bucket's own rules remove incomplete uploads
                again.abort_multipart_upload(**upload)
            raise

    def _conditions(self, pieces: Sequence[bytes | memoryview]) -> _Conditions:
        """Return the conditions that this server supports for objects of this size.

        Tested once, with temporary objects.
        """
        large = _size(pieces) > PART
        with self._probing:
            for parts in (False, True)[: 1 + large]:
                if parts in self._supported:
                    continue
                if not parts:
                    self._require_listings()
                try:
                    supported = self._probe_races(self.probe_conditions(parts), large=parts)
                except StorageError as error:
                    if error.reason not in _UNKNOWN:
                        raise
                    supported = _Conditions()
                if parts and not self._supported[False].creates:
                    # Swift refuses the second upload, but not one at the same moment.
                    supported = _Conditions()
                self._supported[parts] = supported
            return self._supported[large]

    def _require_listings(self) -> None:
        """Refuse a bucket that lists only whole directories, as AWS's directory buckets do."""
        from botocore.exceptions import ClientError

        start = self._prefix + _PROBE_PREFIX
        with self._translate_errors("list"):
            try:
                self._client().list_objects_v2(Bucket=self.bucket, Prefix=start, StartAfter=start, MaxKeys=1)
            except ClientError as error:  # a user who may not list can still swap
                if s3_errors.is_not_offered(error):
                    advice = "it must list names by any prefix and in order, so use a general purpose bucket"
                    raise self._error("use", error, "EINVAL", advice) from None

    def probe_conditions(self, large: bool) -> _Conditions:
        name = self._probe_name()
        with self._removed_after_errors(name):
            return self._try_conditions(name, large)

    @contextlib.contextmanager
    def _removed_after_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except StorageError as error:
            if error.reason not in ("ECONNREFUSED", "ETIMEDOUT"):
                with contextlib.suppress(StorageError):  # a later probe removes it
                    self._delete(name, {})
            raise

    def _try_conditions(self, name: str, large: bool) -> _Conditions:
        place = {"Bucket": self.bucket, "Key": name}

        def put(**condition: str) -> bool:
            upload = functools.partial(self._upload, place["Key"], [b"probe"], condition, large=large)
            return self._change("swap", upload, condition) is not None

        began = self.clock.now()
        creates = put(IfNoneMatch="*") and not put(IfNoneMatch="*")
        self._write_seconds = (self.clock.now() - began) / 2
        with self._translate_errors("swap", absent_is_none=True):
            tag = self._client().get_object(**place)["ETag"].strip('"')
            forms = [form for form in ('"{}"', "{}") if put(IfMatch=form.format(tag))]
            enforced = bool(forms) and not put(IfMatch=forms[0].format("0" * 32))
            self._client().delete_object(**place)
            if not enforced:
                return _Conditions(creates)
            if recreated := put(IfMatch=forms[0].format(tag)):
                self._client().delete_object(**place)
            return _Conditions(creates, forms[0], exact=not recreated)
        return _Conditions()

    def _probe_races(self, supported: _Conditions, *, large: bool) -> _Conditions:
        """Return those of the conditions that also hold when requests overlap."""
        if supported == _Conditions():
            return supported
        with contextlib.suppress(StorageError):  # a user who may not list can still swap
            self._remove_abandoned_probes()
        races: list[Callable[[], bool]] = []
        if supported.creates:
            races.append(functools.partial(self._has_one_winner, "", large=large))
        if supported.form:
            races.append(functools.partial(self._has_one_winner, supported.form, large=large))
        if not large:  # the request that completes an upload in parts has no body that could wait
            if supported.creates:
                races.append(functools.partial(self._notices_overtaking, ""))
            if supported.form:
                races.append(functools.partial(self._notices_overtaking, supported.form))
            if supported.exact:
                races.append(functools.partial(self._notices_overtaking, supported.form, by_delete=True))
        return supported if all(self._each(operator.call, races)) else _Conditions()

    def _has_one_winner(self, form: str, *, large: bool) -> bool:
        race = self._new_race(form, large=large)
        return s3_races.has_one_winner([race.put_if] * RACERS, race.patience, race.delete)

    def _notices_overtaking(self, form: str, *, by_delete: bool = False) -> bool:
        race = self._new_race(form)
        change = race.delete if by_delete else race.put
        has_survived = s3_races.survives_overtaking(race.put_if, change, race.patience)
        race.delete()
        return not has_survived

    def _deletes_atomically(self, form: str) -> bool:
        race = self._new_race(form)
        return s3_races.has_one_winner([race.put_if, race.delete_if], race.patience, race.delete)

    def _new_race(self, form: str, *, large: bool = False) -> _Race:
        """Prepare a race to replace a temporary object on an `If-Match` of this form, or with "" to create it."""
        name = self._probe_name()

        def put(condition: dict[str, str]) -> str | None:
            body = secrets.token_bytes(16)  # an equal object would keep the ETag
            with self._removed_after_errors(name):
                return self._change(
                    "swap", lambda: self._upload(name, [body], condition, large=large), condition
                )

        condition = {"IfMatch": form.format(put({}))} if form else {"IfNoneMatch": "*"}
        return _Race(
            put=lambda: put({}) is not None,
            put_if=lambda: put(condition) is not None,
            delete=lambda: self._delete(name, {}),
            delete_if=lambda: self._delete(name, condition),
            patience=min(max(MIN_PATIENCE, _PATIENCE_FACTOR * self._write_seconds), self.timeout / 4),
        )

    def _probe_name(self) -> str:
        return f"{self._prefix}{_PROBE_PREFIX}{secrets.token_hex(8)}{_PROBE_SUFFIX}"

    def _remove_abandoned_probes(self) -> None:
        """Remove the temporary objects of programs that ended during their probe."""
        with self._translate_errors("list"):
            client = self._client()
            objects = listing(client, self.bucket, self._prefix + _PROBE_PREFIX)
            old = (
                listed
                for listed in objects
                if listed["Key"].endswith(_PROBE_SUFFIX)
                and listed["LastModified"].timestamp() < recent_time(self.clock) - PROBE_LIFETIME
            )
            names = [listed["Key"] for listed in self._listings.confirmed(client, old)]
        self._each(lambda name: self._delete(name, {}), names)

    def _deletes_conditionally(self, form: str) -> bool:
        """Whether the server honours `If-Match` in a DELETE. Tested once, with a temporary object."""
        with self._probing:
            if self._conditional_deletes is None:
                name = self._probe_name()
                with self._translate_errors("delete"):
                    tag = self._put(name, [b"probe"], {})
                    try:
                        refused = not self._delete(name, {"IfMatch": form.format("0" * 32)})
                        self._conditional_deletes = (
                            refused
                            and self._delete(name, {"IfMatch": form.format(tag)})
                            and self._deletes_atomically(form)
                        )
                    except StorageError:  # the server, or an old botocore, does not know the header
                        self._conditional_deletes = False
                    self._client().delete_object(Bucket=self.bucket, Key=name)
            return self._conditional_deletes

    def _require(self, supported: bool, pieces: Sequence[bytes | memoryview]) -> None:
        if not supported:
            large = f" for objects over {PART >> 20} MiB, which go in parts" if _size(pieces) > PART else ""
            raise StorageError(
                f"{self.server} ignores If-Match or If-None-Match{large}, at least when requests overlap, so "
                "compare-and-swap is not safe there; docs/operate/servers.md says which servers honour them (ENOTSUP)",
                reason="ENOTSUP",
                executed="no",
            )

    # -- the server --------------------------------------------------------------------------------------

    def _server_time(self) -> float:
        from email.utils import mktime_tz, parsedate_tz  # botocore has loaded it by now

        with self._translate_errors("read"):
            answer = self._client().list_objects_v2(Bucket=self.bucket, Prefix=self._prefix, MaxKeys=1)
        date = parsedate_tz(answer["ResponseMetadata"]["HTTPHeaders"].get("date"))
        if date is None:
            problem = "its answer has no Date header"
            advice = "store entries with a ttl in another server"
            raise self._error("read the time for", problem, "EPROTO", advice)
        return mktime_tz(date)

    def _each[Result, Item](self, operation: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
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

    def _change_each[Result, Item](
        self, change: Callable[[Item], Result], items: Sequence[Item]
    ) -> list[Result]:
        """Make changes in parallel. The error says that the call may have run, unless every change was refused."""
        unrefused: set[int] = set()

        def run(index: int) -> Result:
            unrefused.add(index)
            try:
                return change(items[index])
            except StorageError as error:
                if error.executed == "no":
                    unrefused.discard(index)
                raise

        with after_change(self, unrefused):
            return self._each(run, range(len(items)))

    def _client(self, *, once: bool = False) -> Any:
        """Return a botocore client; with `once`, one that repeats only a request that was refused."""
        with self._client_lock:
            require_open(self)
            if once not in self._clients:
                self._clients[once] = self._new_client(1 if once else TRIES)
            return self._clients[once]

    def _new_client(self, tries: int) -> Any:
        from botocore.exceptions import BotoCoreError

        try:
            client = new_client(self._options, self._login, self.timeout, tries)
        except (BotoCoreError, ValueError) as error:
            raise self._error("use", error, "EINVAL", f"write {EXAMPLE}") from None
        s3_races.allow_races(client)
        return client

    @contextlib.contextmanager
    def _translate_errors(
        self, doing: str, *, once: bool = False, absent_is_none: bool = False, condition: Container[str] = ()
    ) -> Iterator[None]:
        """Translate boto's errors. A false `condition`, or with `absent_is_none` no object, only ends the block."""
        self._require_own_store()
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
            failure = self._error(doing, error, reason, advice, unknown=once and not is_refused)
        else:
            return
        raise failure

    def _name(self, key: bytes) -> str:
        """Return the name of an entry's object."""
        return self._prefix + file_name(key, MAX_NAME)

    def close(self) -> None:
        with self._client_lock:
            clients, self._clients = self._clients, {}
        for client in clients.values():
            client.close()

    def leave_to_parent(self) -> None:
        """Set aside the parent's connections in a forked child."""
        forks.inherited.extend(self._clients.values())
        self._client_lock = threading.Lock()
        self._probing = threading.Lock()
        self._clients = {}


def server_of(options: Mapping[str, str], login: tuple[str, str] | None, bucket: str) -> ServerAddress:
    """Return the server of an address, for messages. Raises BadConfig for an invalid endpoint."""
    scheme, _, host = options.get("endpoint", "https://AWS").partition("://")
    if scheme not in ("http", "https") or "@" in host:
        raise BadConfig(
            "an S3 endpoint must look like https://s3.example.org:9000; the key goes before the bucket"
        )
    return ServerAddress("S3", f"{host.rstrip('/')}, bucket {bucket}", login[1] if login else "")


def _place_options(options: Mapping[str, str]) -> dict[str, str | None]:
    """Return the option that chooses the server, wherever botocore takes it from. A profile may have an endpoint."""
    variables = os.environ
    endpoint = (
        options.get("endpoint") or variables.get("AWS_ENDPOINT_URL_S3") or variables.get("AWS_ENDPOINT_URL")
    )
    if endpoint:
        return {"endpoint": endpoint.rstrip("/")}
    return {"profile": options.get("profile") or variables.get("AWS_PROFILE")}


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


def _is_record(answer: Mapping[str, Any] | None) -> bool:
    return answer is not None and answer["Metadata"].get(_DIGEST) != _digest([_TOMBSTONE])


def _tag(answer: Mapping[str, Any]) -> str:
    return str(answer.get("ETag", _EMPTY_TAG)).strip('"')


def _whole_size(head: Mapping[str, Any] | None) -> int | None:
    """Return the size of an object, given the answer to a request for its beginning."""
    if head is None:
        return None
    return int(
        head["ContentRange"].rpartition("/")[2] if "ContentRange" in head else head.get("ContentLength", 0)
    )


def _is_directory(answer: Mapping[str, Any]) -> bool:
    """Whether an answer describes a directory rather than an object.

    SeaweedFS answers a GET of `a` with status 200 when only `a/b` exists. Unlike an empty object, it has no ETag.
    """
    return not answer["ContentLength"] and not answer.get("ETag", "").strip('"')


def _size(pieces: Sequence[bytes | memoryview]) -> int:
    return sum(memoryview(piece).nbytes for piece in pieces)


def _digest(pieces: Iterator[bytes | memoryview] | Sequence[bytes | memoryview]) -> str:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()
