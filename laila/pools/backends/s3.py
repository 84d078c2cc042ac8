"""Entries in an S3 bucket or a compatible server, through botocore, with one object per entry.

Strategy: an object contains the bytes of an entry's file (record_format.py) under that file's name, and a digest in its
metadata. S3 replaces whole objects. `swap` compares the digest, and then puts on the condition that the ETag is still
the same (`If-Match`), or that there is no object (`If-None-Match: *`). Large objects are uploaded in parts, on the same
condition. Batches are several requests at once.

Rules
- s3_objects.py makes the requests, and decides which are sent again.
- A condition is used only after a probe has shown that the server keeps it (s3_conditions.py).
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
import io
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import batched, islice
from typing import Any, ClassVar
from urllib.parse import quote, urlencode

from laila.codec import Encoded
from laila.coordination.survey import Survey
from laila.errors import BadConfig, Corrupt, StorageError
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
from laila.pools.backends.s3_address import EXAMPLE, OPTIONS, parse_address, place_options, server_of
from laila.pools.backends.s3_client import TRIES
from laila.pools.backends.s3_conditions import ConditionProbe
from laila.pools.backends.s3_listing import Listed, Skip, listing
from laila.pools.backends.s3_objects import (
    CONFLICT_TRIES,
    DIGEST,
    PART,
    S3Objects,
    digest_of,
    each,
    is_large,
    tag_of,
)
from laila.pools.backends.server import ServerBackend, ServerOptions
from laila.pools.base import Pool, PoolCapabilities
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
from laila.servers.server_address import require_library, with_options
from laila.servers.store_argument import StoreArgument
from laila.system.memory import buffers
from laila.system.runtime import forks
from laila.system.runtime.activity import report_progress
from laila.system.runtime.clock import SYSTEM
from laila.system.texts import common_prefix

MAX_NAME = 255 - len(RECORD_SUFFIX)
"""Longest encoded key in the name of an object. AWS allows names of 1024 bytes, but MinIO and SeaweedFS allow 255
between two slashes, and Garage allows 479 in all (docs/operate/servers.md).
"""
PROBE_WRITE_INTERVAL = 60.0
"""Seconds for which a successful write spares a probe its own, since writes cost money and may leave versions."""

_TOMBSTONE = b"-"
_TAG = re.compile(r"[\w+/=.-]+", re.ASCII)
_PAGE = 1000
_NAMES_PER_REQUEST = 20
"""Parsing this many names of a listing takes about as long as one request for an object."""
_TIME_RESOLUTION = 1.0  # seconds, of the Date header and of the times in listings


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
        login, self.bucket, path = parse_address(options.url)
        prefix = path.rstrip("/")
        if len(prefix.encode()) > 128:
            raise BadConfig("the prefix in an S3 address may have at most 128 bytes; shorten it")
        super().__init__(options, server_of(options.extra, login, self.bucket), _TIME_RESOLUTION)
        self._prefix = f"{prefix}/{self.name}/".lstrip("/")
        self.objects = S3Objects(self, self.bucket, options.extra, login)
        self._conditions = ConditionProbe(self, self.objects, self._prefix)
        forks.connected.add(self)
        bucket = f"s3://{self.bucket}/{quote(prefix)}".rstrip("/")
        place = place_options(options.extra)
        self.where = options.pool_at(with_options(bucket, place))
        needs = "the key in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY" if login else ""
        self.argument = StoreArgument(options.pool_at(with_options(bucket, options.extra | place)), needs)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        self.give_id(records)

        def put(item: tuple[bytes, Encoded]) -> None:
            if replace:
                self.objects.put(self._name(item[0]), pack(*item), {})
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
        supported = self._conditions.supported(pack(b"", after))
        if supported.form and not supported.exact:
            raise StorageError(
                f"{self.server} ignores If-Match for an object that was deleted, so a conditional write could bring a "
                "forgotten entry back; docs/operate/servers.md says which servers honour it (ENOTSUP)",
                reason="ENOTSUP",
                executed="no",
            )

    def _require(self, supported: bool, pieces: Sequence[bytes | memoryview]) -> None:
        if not supported:
            large = f" for objects over {PART >> 20} MiB, which go in parts" if is_large(pieces) else ""
            raise StorageError(
                f"{self.server} ignores If-Match or If-None-Match{large}, at least when requests overlap, so "
                "compare-and-swap is not safe there; docs/operate/servers.md says which servers honour them (ENOTSUP)",
                reason="ENOTSUP",
                executed="no",
            )

    def _replace_if(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        pieces = pack(key, after)
        supported = self._conditions.supported(pieces)
        self._require(supported.creates if before is None else bool(supported.form), pieces)
        name = self._name(key)
        head = self.objects.head(name)
        if before is None:
            return self._create(name, pieces, head) is not None
        if head is None or head["Metadata"].get(DIGEST) != digest_of(pack(key, before)):
            return False
        return self.objects.put(name, pieces, {"IfMatch": supported.form.format(tag_of(head))}) is not None

    def _create(
        self, name: str, pieces: list[bytes | memoryview], head: Mapping[str, Any] | None
    ) -> str | None:
        """Store an object in place of `head`, and return its tag. Return None only if a record was seen there.

        A false condition does not show that: a tombstone may have come or gone.
        """
        form = self._conditions.supported(pieces).form
        for _ in range(CONFLICT_TRIES):
            if _is_record(head):
                return None
            condition = {"IfNoneMatch": "*"}
            if head is not None:
                self._require(bool(form), pieces)
                condition = {"IfMatch": form.format(tag_of(head))}
            if (tag := self.objects.put(name, pieces, condition)) is not None:
                return tag
            with before_change():
                head = self.objects.head(name)
        if _is_record(head):
            return None
        raise self.request_error("write", f"others keep creating and deleting {name}", "EBUSY", "try again")

    def write_tagged(self, key: str, tag: str | None, record: Encoded) -> str | None:
        (encoded,) = encode_keys(self, [key])
        pieces = pack(encoded, record)
        supported = self._conditions.supported(pieces)
        self._require(supported.creates and supported.exact, pieces)
        self.give_id([key])
        name = self._name(encoded)
        if tag is None:
            return self._create(name, pieces, None)
        return (
            self.objects.put(name, pieces, {"IfMatch": supported.form.format(tag)})
            if _TAG.fullmatch(tag)
            else None
        )

    def _remove_if(self, key: bytes, record: Encoded) -> bool:
        self._require(bool(self._conditions.supported([]).form), [])
        head = self.objects.head(self._name(key))
        if head is None or head["Metadata"].get(DIGEST) != digest_of(pack(key, record)):
            return False
        return self._remove_object(key, head)

    def remove_tagged(self, key: str, tag: str) -> bool:
        # Some servers confirm the conditional deletion of an object that does not exist.
        (encoded,) = encode_keys(self, [key])
        head = self.objects.head(self._name(encoded))
        if head is None or not _is_record(head) or tag_of(head) != tag:
            return False
        return self._remove_object(encoded, head)

    def _remove_object(self, key: bytes, head: Mapping[str, Any]) -> bool:
        form = self._conditions.supported([]).form
        self._require(bool(form), [])
        condition = {"IfMatch": form.format(tag_of(head))}
        # An object without a version id in a versioned bucket gets a tombstone, which every server handles well.
        if head.get("VersionId") != "null" and self._conditions.deletes_conditionally(form):
            return self.objects.delete(self._name(key), condition)
        return self.objects.put(self._name(key), [_TOMBSTONE], condition) is not None

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        return sum(self._change_each(lambda key: remove_if(self, key, records[key]), list(records)))

    def remove(self, keys: Sequence[str]) -> int:
        def remove(key: bytes) -> bool:
            name = self._name(key)
            head = self.objects.head(name)
            if head is not None:
                self.objects.delete(name, {})
            return _is_record(head)

        return sum(self._change_each(remove, encode_keys(self, keys)))

    def clear(self) -> None:
        names = [listed["Key"] for listed in self._list(tombstones=True)]
        with after_change(self):
            for group in batched(names, _PAGE, strict=False):
                if not self.objects.delete_at_once(group):
                    each(lambda name: self.objects.delete(name, {}), group)

    def keys(self) -> list[str]:
        return list(buffers.foreseen(self.keys_named(""), len))

    def keys_named(self, prefix: str) -> Iterator[str]:
        return (key for key, _ in self.tags_named(prefix))

    def tags_named(self, prefix: str) -> Iterator[tuple[str, str]]:
        require_open(self)
        return ((key, tag_of(listed)) for key, listed in self._with_keys(self._list()))

    def _with_keys(self, objects: Iterator[Listed]) -> Iterator[tuple[str, Listed]]:
        while named := {one["Key"].removeprefix(self._prefix): one for one in islice(objects, _PAGE)}:
            hashed = [name for name in named if name.endswith(HASHED_SUFFIX)]
            inside = dict(zip(hashed, each(self._key_inside, hashed), strict=True))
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
        self.objects.head(name)
        if self.clock.now() - self.objects.written_at > PROBE_WRITE_INTERVAL:
            with before_change():
                self.objects.put(name, [b"probe"], {})
            with contextlib.suppress(StorageError):  # a user who may not delete can still store entries
                self.objects.delete(name, {})

    def identity(self) -> PoolIdentity:
        return PoolIdentity(f"{self.bucket}/{self._prefix}")  # the protocol has no id of a server

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        return [tagged and tagged[0] for tagged in self.read_tagged(keys)]

    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, str] | None]:
        records = each(self._entry, encode_keys(self, keys))
        if any(records):
            self._note_content()
        return records

    def tags(self, keys: Sequence[str]) -> list[str | None]:
        heads = each(lambda key: self.objects.head(self._name(key)), encode_keys(self, keys))
        return [tag_of(head) if head and _is_record(head) else None for head in heads]

    def sizes(self, keys: Sequence[str]) -> list[int | None]:
        names = list(map(self._name, encode_keys(self, keys)))
        wanted = sorted(set(names))
        found: list[Listed] = []
        while len(wanted) > 1:  # each page begins at the first name that is still unknown
            with self.objects.translate_errors("list"):
                page = self.objects.client().list_objects_v2(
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
        with self.objects.translate_errors("list"):
            sizes |= ((item["Key"], item["Size"]) for item in self.objects.confirmed(found))
        sizes |= zip(wanted, map(_whole_size, each(self.objects.head, wanted)), strict=True)
        return [None if size == len(_TOMBSTONE) else size for size in map(sizes.get, names)]

    def keys_from(self, prefix: str) -> Iterator[str]:
        return buffers.foreseen((key for key, _, _ in self.dates_from(prefix)), len)

    def dates_from(self, prefix: str) -> Iterator[tuple[str, int, float]]:
        for listed in self._list(file_name(prefix.encode()).removesuffix(RECORD_SUFFIX)):
            if key := decode_file_name(listed["Key"].removeprefix(self._prefix), MAX_NAME):
                yield key, listed["Size"], listed["LastModified"].timestamp() + _TIME_RESOLUTION

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        prefixes = each(lambda key: self.objects.read_prefix(self._name(key), size), keys)
        return [prefix[1] if prefix and _is_record(prefix[0]) else None for prefix in prefixes]

    def find(self, keys: Sequence[str]) -> list[bool]:
        return each(lambda key: _is_record(self.objects.head(self._name(key))), encode_keys(self, keys))

    def _entry(self, key: bytes) -> tuple[Encoded, str] | None:
        """Return an object's record and tag; read it again when the connection ended in the middle."""
        from botocore.exceptions import BotoCoreError, HTTPClientError

        name = self._name(key)
        whole = memoryview(b"")
        with self.objects.translate_errors("read", absent_is_none=True):
            for again in range(TRIES - 1, -1, -1):
                response = self.objects.client().get_object(Bucket=self.bucket, Key=name)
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
                    return unpack(whole, key, self._describe_entry(key)), tag_of(response)
            raise Corrupt(f"{self._describe_entry(key)} ended after {at} of {len(whole)} bytes; try again")
        return None

    def fingerprint(self, key: str) -> object:
        require_open(self)
        head = self.objects.head(self._name(key.encode()))
        return head and head["Metadata"].get(DIGEST)

    def _list(
        self, start: str = "", *, tombstones: bool = False, skip: Skip | None = None
    ) -> Iterator[Listed]:
        """Yield the listing of every entry's object whose name, after the pool's prefix, begins with `start`."""
        with self.objects.translate_errors("list"):
            client = self.objects.client()
            objects = listing(client, self.bucket, self._prefix + start, skip)
            hidden = self._name(ID_KEY.encode())
            records = (listed for listed in objects if listed["Key"].endswith((RECORD_SUFFIX, HASHED_SUFFIX)))
            entries = (listed for listed in records if listed["Key"] != hidden)
            for listed in self.objects.confirmed(entries):
                if tombstones or listed["Size"] != len(_TOMBSTONE):
                    yield listed

    def _key_inside(self, name: str) -> str | None:
        """Return the key of an object whose name is a hash."""
        beginning = self.objects.read_prefix(self._prefix + name, MAX_KEY_BYTES * 4)
        if beginning is None or not _is_record(beginning[0]):
            return None
        return key_in(io.BytesIO(beginning[1]), name, f"{name} in {self.server}", MAX_NAME)

    # -- the server --------------------------------------------------------------------------------------

    def _server_time(self) -> float:
        from email.utils import mktime_tz, parsedate_tz  # botocore has loaded it by now

        with self.objects.translate_errors("read"):
            answer = self.objects.client().list_objects_v2(Bucket=self.bucket, Prefix=self._prefix, MaxKeys=1)
        date = parsedate_tz(answer["ResponseMetadata"]["HTTPHeaders"].get("date"))
        if date is None:
            problem = "its answer has no Date header"
            advice = "store entries with a ttl in another server"
            raise self.request_error("read the time for", problem, "EPROTO", advice)
        return mktime_tz(date)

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
            return each(run, range(len(items)))

    def _name(self, key: bytes) -> str:
        """Return the name of an entry's object."""
        return self._prefix + file_name(key, MAX_NAME)

    def close(self) -> None:
        self.objects.close()

    def leave_to_parent(self) -> None:
        self.objects.leave_to_parent()
        self._conditions.leave_to_parent()


def _is_record(answer: Mapping[str, Any] | None) -> bool:
    return answer is not None and answer["Metadata"].get(DIGEST) != digest_of([_TOMBSTONE])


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
