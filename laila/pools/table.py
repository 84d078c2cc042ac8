"""`Table`: what stores, agents and locks need of a pool, which is rows of bytes that are replaced on a condition.

A key is `SPACE/NAME`, such as `tasks/image-1`. Every write gives its row a new *version*, and names the version that it
expects to replace. That is enough for two workers to agree on who runs a task:

    ann = table.put("tasks/image-1", None, b"claimed by Ann")    # None expects no row; it returns the new version
    bob = table.put("tasks/image-1", None, b"claimed by Bob")    # returns None, because there is a row now
    table.wait("tasks/image-1", ann, 60)                         # Bob waits until that version is gone
    table.put("tasks/image-1", ann, b"done by Ann")              # succeeds only if nobody has taken the task over

A version never returns, even if a row gets its earlier value again. So a write that was delayed for an hour cannot
succeed by accident, and one whose answer was lost can safely be sent again (tables/retrying_table.py).

Beside its value, which may be large, a row has a small *summary* that can be read by itself. The first byte of the
summary is the row's *status byte*. It is cheaper still: a worker asks for those of hundreds of tasks in one request, to
skip the finished ones.

Rows are no entries: listings omit them, and they never expire. `PoolTable` below keeps them in any backend, and
`ReplicaTable` on replicas. One conformance suite (tests/tables/test_table_conformance.py) tests every implementation.
"""

from __future__ import annotations

import hashlib
import math
import os
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from itertools import islice
from queue import Empty, SimpleQueue
from typing import NamedTuple, TypeVar

import msgspec

from laila.codec import Buffer, Encoded
from laila.errors import BadConfig, Busy, Closed, Corrupt, StorageError
from laila.pools import record_format
from laila.pools.backend import Backend, DatedListing, Searchable, Served, Tagged, before_change
from laila.pools.changes import Changes
from laila.pools.entries import record_digest
from laila.pools.expiry import recent_time
from laila.pools.ids import TABLE_ROW
from laila.pools.lock_queue import LOCK_SPACES, LockCall, Reply, Submission
from laila.pools.lock_queues import LockQueues
from laila.pools.server_clock import ServerClock
from laila.pools.subscriptions import Subscription, Wake
from laila.system.buffers import readonly_view
from laila.system.clock import SYSTEM, Clock, Pace
from laila.system.closable import Closable
from laila.system.display.store_argument import StoreArgument

T = TypeVar("T")

ANY_VERSION = "*"
"""Makes a write unconditional."""
ARTIFACTS = "artifacts"
"""The space whose rows a replica also publishes as files."""
APPLICATION_SEPARATOR = "@"
"""Follows the space in the keys of an application: `tasks@shop/image-1` (pools/application_table.py)."""
FORMAT = b"table 1"
_CONTENT = (ARTIFACTS, "agents", "tasks", "removed")
_IDENTITY = "table/identity"
_PREFIX = "laila-"
_HASHED = "#"
_MAX_STEM = 240
"""The longest key that is stored as it is.

A longer key is replaced by its hash here, because S3 could not list it by its space otherwise.
"""
_DAMAGED = "damaged"
"""The version of a damaged row in a backend without tags. It is good only for deleting the row."""
_BYTE_VALUES = 256
_SCAN_ROWS = 16
_SCAN_BYTES = 1 << 20
_MAX_CONFLICTS = 1000
_MAX_PAUSE = 3600.0
"""A queue takes no infinite timeout."""


class StoredRow(NamedTuple):
    """A row as it was read. A damaged one has only its `version`, so that it can be replaced or deleted.

    Attributes:
        version: An opaque string that changes with every write, and never returns.
        summary: A few hundred bytes that can be read without the value. The first one is the row's *status byte*.
    """

    version: str
    summary: bytes = b""
    value: Buffer = b""


class ListedRow(NamedTuple):
    """A row's name, and the hints that a listing gives about it.

    Attributes:
        status_byte: That of the row, or 0 if the listing does not show it.
        written_before: A Unix time by the server's clock, or infinity if the listing shows none.
    """

    name: str
    status_byte: int = 0
    written_before: float = math.inf


class TableInfo(NamedTuple):
    """The constant facts about a table.

    Attributes:
        id: The same for all its users, whichever address they have. Empty until one of them could write it.
        detects_rollback: Whether the storage notices by itself that an older state was put back.
        resolution: The seconds by which its clock may lag.
    """

    id: str
    detects_rollback: bool = False
    resolution: float = 0.0


class Table(Closable):
    """Rows by key. Thread-safe. Each call on one row is atomic, and a write is as durable as the pool's.

    All methods raise the errors of the pool, whose `executed` says whether a write may have taken effect.
    """

    location: str
    """The whole address, without a login. A copy of a table has the same id, but another location."""
    argument: StoreArgument | None = None
    """How a command reaches the table, if one can."""

    @abstractmethod
    def info(self) -> TableInfo:
        """Describe the table, and give a new one its id. Raises BadConfig if it has an unknown format."""

    def stored_info(self) -> TableInfo:
        """Describe the table without changing it, so a new one has no id. Raises like `info`."""
        return self.info()

    def has_store(self) -> bool:
        """Return whether any program has used the table. This changes nothing."""
        return bool(self.stored_info().id) or self.has_content()

    def has_content(self) -> bool:
        """Return whether there are rows of artifacts, agents or tasks."""
        return any(self.names(space, 1) or self.applications(space) for space in _CONTENT)

    @abstractmethod
    def time(self) -> float:
        """Return the Unix time by the server's clock."""

    @abstractmethod
    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        """Return the row of each key. Without `values`, a summary may be newer than the version beside it."""

    @abstractmethod
    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        """Write a row if it has this version, or with None if there is none. Return the new version, or else None."""

    @abstractmethod
    def delete(self, key: str, version: str) -> bool:
        """Delete a row if it has this version, and return whether it did."""

    @abstractmethod
    def names(self, space: str, limit: int | None = None) -> list[str]:
        """Return the names in a space, sorted. With a `limit`, return any that many."""

    @abstractmethod
    def applications(self, space: str) -> list[str]:
        """Return the applications that have rows in their part of a space, sorted."""

    @abstractmethod
    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        """Return True as soon as a row does not have this version. None stands for no row.

        A change that was made before the call counts too, so none is missed between a read and the wait. The result is
        False after `timeout` seconds, which may be infinite. It may be False earlier, so callers loop. Raises Closed if
        the table is closed meanwhile.

        Where a server does not report a change, the row is read again from time to time. A `patient` wait does that
        less often, and suits a caller that may wait for days.
        """

    @abstractmethod
    def end_waits(self) -> None:
        """Make every wait raise Closed, now and later. It takes no lock, so a signal handler may call it."""

    @abstractmethod
    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        """Make calls on the queues of locks once, without blocking. `reply` gets the outcome, unless this raises."""

    def persist(self, call: Callable[[], T]) -> T:
        """Make a call on this table, and repeat it during an outage if the table does so with its own."""
        return call()

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        """Return the status byte of each row, or 0 if its summary is empty. Many rows need only a few requests."""
        return [row and _status_byte(row.summary) for row in self.get(keys, values=False)]

    def summary(self, key: str) -> bytes | None:
        """Return the summary of a row, or None if there is no row. The version can cost a read of the value."""
        (row,) = self.get([key], values=False)
        return row and row.summary

    def listing(self, space: str) -> list[ListedRow]:
        """Return the `names` of a space. Where each read is a request, as on S3, they come with hints."""
        return list(map(ListedRow, self.names(space)))

    def next_change(self, key: str, *, patient: bool = False) -> Callable[[float], bool]:
        """Return a function that waits like `wait`, for the given seconds, until a row is no longer as it is now.

        Call this first, then look at the row, and then wait.
        """
        return partial(self.wait, key, self.versions([key])[0], patient=patient)

    def versions(self, keys: Sequence[str]) -> list[str | None]:
        """Return the version of each row."""
        return [row.version if row else None for row in self.get(keys, values=False)]

    def scan(self, keys: Sequence[str]) -> Iterator[tuple[str, StoredRow]]:
        """Yield the existing rows with their keys. The larger they are, the fewer are read at once."""
        remaining = iter(keys)
        count = 1
        while batch := list(islice(remaining, count)):
            rows = [(key, row) for key, row in zip(batch, self.get(batch), strict=True) if row]
            yield from rows
            are_small = sum(len(row.value) for _, row in rows) < _SCAN_BYTES
            count = min(2 * count, _SCAN_ROWS) if are_small else 1

    def update(self, key: str, change: Callable[[bytes], bytes]) -> None:
        """Replace a value, which is empty if there is no row, with what `change` makes of it."""
        for _ in range(_MAX_CONFLICTS):
            (row,) = self.get([key])
            if self.put(key, row and row.version, change(bytes(row.value) if row else b"")):
                return
        raise Busy(f"others keep changing {key} in {self.location}; try again")

    def close(self) -> None:
        """End the waits, and release what the table has opened itself."""
        self.end_waits()

    @cached_property
    def clock(self) -> ServerClock:
        """The server's clock, for readings that need no request each."""
        return ServerClock.of(self.time)


class Waiters:
    """The threads that wait in one table. Each sleeps on a queue, which even a signal handler may fill."""

    def __init__(self) -> None:
        self._queues: set[SimpleQueue[bool]] = set()
        self._ended = False

    @contextmanager
    def waiter(self, clock: Clock = SYSTEM) -> Iterator[SimpleQueue[bool]]:
        """Yield the queue of a new waiter. Its `put` is the waiter's `Wake`."""
        wakeups = clock.queue()
        self._queues.add(wakeups)
        try:
            yield wakeups
        finally:
            self._queues.discard(wakeups)

    def sleep(self, wakeups: SimpleQueue[bool], seconds: float) -> bool:
        """Sleep until a wake-up, for at most this long. Return whether a change is certain. Raises Closed."""
        is_certain = False
        if not self._ended:
            with suppress(Empty):
                is_certain = wakeups.get(timeout=min(max(seconds, 0.0), _MAX_PAUSE))
                while True:  # one read serves all that have piled up
                    is_certain |= wakeups.get_nowait()
        if self._ended:
            raise Closed("the table was closed while this call waited for a change")
        return is_certain

    def end(self) -> None:
        self._ended = True
        for wakeups in self._queues.copy():
            wakeups.put(False)


class DirectTable(Table):
    """A table whose storage this process reaches itself, and which can therefore notify it of changes.

    A thread waits in `wait`. A node holds the waits of its clients with `subscribe`, and needs no thread for them.
    """

    def __init__(self, location: str) -> None:
        self.location = location
        self._waiters = Waiters()

    @property
    def local_clock(self) -> Clock:
        """The clock that times the waits of this process."""
        return SYSTEM

    @abstractmethod
    def subscribe(
        self, key: str, version: str | None, seconds: float, wake: Wake, *, patient: bool = False
    ) -> Subscription:
        """For the next `seconds`, call `wake` whenever a row may have lost this version. Never blocks."""

    @abstractmethod
    def time_bounds(self) -> tuple[float, float]:
        """Ask the server for its Unix time, and return the earliest and the latest that it was during the call."""

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        return self._lock_queues.submit(calls, reply)

    def serve_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        """Submit the calls of a node's client. The calls of all its clients share their writes."""
        self._lock_queues.is_direct = False
        return self.submit_lock_calls(calls, reply)

    @cached_property
    def _lock_queues(self) -> LockQueues:
        return self._new_lock_queues()

    def _new_lock_queues(self) -> LockQueues:
        return LockQueues(self, self.local_clock)

    def has_changed(self, key: str, version: str | None) -> bool:
        """Return whether a row does not have this version."""
        return self.versions([key]) != [version]

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        clock = self.local_clock
        deadline = clock.now() + timeout
        pace = Pace()
        rest = 0.0
        with self._waiters.waiter(clock) as wakeups:
            subscription = self.subscribe(key, version, timeout, wakeups.put, patient=patient)
            try:
                while True:
                    pause = max(next(subscription.pauses), rest)
                    if self._waiters.sleep(wakeups, min(pause, deadline - clock.now())):
                        return True
                    began = clock.now()
                    if self.has_changed(key, version):
                        return True
                    if clock.now() >= deadline:
                        return False
                    rest = pace.pause(clock.now() - began)
            finally:
                subscription.cancel()

    def end_waits(self) -> None:
        self._waiters.end()


class _Head(NamedTuple):
    nonce: bytes
    """A random value that makes each write unique.

    Tags are digests, so without it an equal row would have its former version again.
    """
    key: str
    summary: bytes


class PoolTable(DirectTable):
    """Rows as the records of a backend.

    A listing of S3 shows no content, but it does show sizes. So each record is padded so that its size modulo 256
    equals its status byte, and one listing answers `status_bytes` for a thousand rows.
    """

    def __init__(self, backend: Backend, changes: Changes, location: str) -> None:
        super().__init__(location)
        self.argument = backend.argument
        self._changes = changes
        self._backend = backend
        self._tagged = with_tags(backend)

    @property
    def local_clock(self) -> Clock:
        return self._backend.clock

    def _new_lock_queues(self) -> LockQueues:
        backend = self._backend
        is_polled = isinstance(backend, DatedListing)
        return LockQueues(self, self.local_clock, is_direct=isinstance(backend, Served), is_polled=is_polled)

    def info(self) -> TableInfo:
        if (info := self.stored_info()).id:
            return info
        try:
            self.put(_IDENTITY, None, os.urandom(16), FORMAT)
        except StorageError as error:
            if error.reason not in ("EACCES", "EROFS"):
                raise
        return self.stored_info()

    def stored_info(self) -> TableInfo:
        (row,) = self.get([_IDENTITY])
        if row is not None and row.summary != FORMAT:
            raise BadConfig(
                f"the artifacts and tasks in {self.location} have a format that this version of laila does not know; "
                "use the version that wrote them, or another pool"
            )
        clock = self._backend.clock
        resolution = clock.resolution if isinstance(clock, ServerClock) else 0.0
        return TableInfo(bytes(row.value).hex() if row else "", resolution=resolution)

    def time(self) -> float:
        return recent_time(self._backend.clock)

    def time_bounds(self) -> tuple[float, float]:
        clock = self._backend.clock
        if not isinstance(clock, ServerClock):
            now = clock.wall()
            return now, now
        reading = clock.read()
        return reading, reading + clock.resolution

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        stored = list(map(_record_key, keys))
        if values:
            return self._read(stored)
        if not isinstance(self._backend, Tagged):
            rows = {key: row._replace(value=b"") for key, row in self.scan(keys)}
            return list(map(rows.get, keys))
        tags = {key: tag for key, tag in zip(stored, self._tagged.tags(stored), strict=True) if tag}
        heads = dict(zip(tags, self._heads(list(tags)), strict=True))
        return [(head := heads.get(key)) and StoredRow(tags[key], head.summary) for key in stored]

    def summary(self, key: str) -> bytes | None:
        (head,) = self._heads([_record_key(key)])
        return head and head.summary

    def _heads(self, keys: Sequence[str]) -> list[_Head | None]:
        """Return the head of each record. One that is too long for a peek, or damaged, is read with its value."""
        heads = [peek and _head(peek[0]) for peek in self._backend.peek(keys)]
        for at, head in enumerate(heads):
            if head is not None and not head.key:
                with suppress(Corrupt):
                    (record,) = self._backend.read([keys[at]])
                    heads[at] = record and _head(record.head)
        return heads

    def versions(self, keys: Sequence[str]) -> list[str | None]:
        if isinstance(self._backend, Tagged):
            return self._backend.tags(list(map(_record_key, keys)))
        return super().versions(keys)

    def _read(self, keys: Sequence[str]) -> list[StoredRow | None]:
        try:
            return [tagged and _row(*tagged) for tagged in self._tagged.read_tagged(keys)]
        except Corrupt:
            if len(keys) > 1:
                return [self._read([key])[0] for key in keys]
            if not isinstance(self._backend, Tagged):
                return [StoredRow(_DAMAGED)]
            return [StoredRow(tag) if tag else None for tag in self._tagged.tags(keys)]

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        if self._backend.swap_refusal:
            raise BadConfig(self._backend.swap_refusal)
        stored = _record_key(key)
        head = msgspec.msgpack.encode(_Head(os.urandom(12), key, summary))
        value = readonly_view(value)
        size = record_format.packed_size(stored.encode(), Encoded(head, (value, b"")))
        record = Encoded(head, (value, bytes((_status_byte(summary) - size) % _BYTE_VALUES)))
        if version != ANY_VERSION:
            written = self._tagged.write_tagged(stored, version, record)
        else:
            self._backend.write({stored: record})
            written = ANY_VERSION
        if written:
            self._changes.notify([stored])
        return written

    def delete(self, key: str, version: str) -> bool:
        stored = _record_key(key)
        if version == ANY_VERSION or (version == _DAMAGED and self.get([key]) == [StoredRow(_DAMAGED)]):
            deleted = bool(self._backend.remove([stored]))
        else:
            deleted = self._tagged.remove_tagged(stored, version)
        if deleted:
            self._changes.notify([stored])
        return deleted

    def subscribe(
        self, key: str, version: str | None, seconds: float, wake: Wake, *, patient: bool = False
    ) -> Subscription:
        stored = _record_key(key)
        hint = partial(wake, False)
        self._changes.subscribe(stored, hint)
        return Subscription(
            partial(self._changes.remove, stored, hint), self._changes.pauses(patient=patient)
        )

    def has_changed(self, key: str, version: str | None) -> bool:
        if isinstance(self._backend, Tagged):
            return super().has_changed(key, version)
        try:  # a large row is not read again and again for its digest
            current = self._changes.read_unless(
                lambda stored: self._tagged.read_tagged([stored])[0], _record_key(key), version
            )
        except Corrupt:
            return version != _DAMAGED
        return (current and current[1]) != version

    def names(self, space: str, limit: int | None = None) -> list[str]:
        prefix = f"{_PREFIX}{space}/"
        names = {key[len(prefix) : -len(TABLE_ROW)] for key in islice(self._rows_from(prefix), limit)}
        hashed = [name for name in names if name.startswith(_HASHED)]
        heads = self._heads([prefix + name + TABLE_ROW for name in hashed]) if hashed else ()
        long_names = [head.key.partition("/")[2] for head in heads if head]
        return sorted([*names.difference(hashed), *filter(None, long_names)])

    def listing(self, space: str) -> list[ListedRow]:
        if not isinstance(self._backend, DatedListing):
            return super().listing(space)
        prefix = f"{_PREFIX}{space}/"
        rows = {}
        for key, size, written_before in self._backend.dates_from(prefix):
            if key.startswith(prefix) and key.endswith(TABLE_ROW):
                name = key[len(prefix) : -len(TABLE_ROW)]
                rows[name] = ListedRow(name, size % _BYTE_VALUES, written_before)
        if any(name.startswith(_HASHED) for name in rows):
            return [rows.get(name, ListedRow(name)) for name in self.names(space)]
        return sorted(rows.values())

    def applications(self, space: str) -> list[str]:
        prefix = f"{_PREFIX}{space}{APPLICATION_SEPARATOR}"
        return sorted({key.removeprefix(prefix).partition("/")[0] for key in self._rows_from(prefix)})

    def _rows_from(self, prefix: str) -> Iterator[str]:
        """Yield the keys of the records that are rows, and begin with this prefix."""
        for key in self._tagged.keys_from(prefix):
            if key.startswith(prefix) and key.endswith(TABLE_ROW):
                yield key

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        return [size and size % _BYTE_VALUES for size in self._tagged.sizes(list(map(_record_key, keys)))]


def space_of(key: str) -> str:
    """Return the space of a key, whichever application it belongs to."""
    return key.partition("/")[0].partition(APPLICATION_SEPARATOR)[0]


def lock_records(backend: Backend) -> set[str]:
    """Return the keys of the records that locks need: their rows, and the identity by which clients know the table."""
    prefixes = tuple(_PREFIX + space for space in LOCK_SPACES)
    keys = {
        key
        for key in with_tags(backend).keys_from(_PREFIX)
        if key.startswith(prefixes) and key.endswith(TABLE_ROW)
    }
    if keys:
        keys.add(_record_key(_IDENTITY))
    return keys


def with_tags(backend: Backend) -> Tagged:
    """Return a backend's own tags, or else the digests of its records."""
    return backend if isinstance(backend, Tagged) else _Digests(backend)


class _Digests(Tagged):
    """Tags for any backend, at the cost of reading a record before it is changed."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, str] | None]:
        return [record and (record, record_digest(record)) for record in self._backend.read(keys)]

    def tags(self, keys: Sequence[str]) -> list[str | None]:
        return [tagged and tagged[1] for tagged in self.read_tagged(keys)]

    def sizes(self, keys: Sequence[str]) -> list[int | None]:
        records = (
            self._backend.read([key])[0] if exists else None
            for key, exists in zip(keys, self._backend.find(keys), strict=True)
        )
        return [
            record and record_format.packed_size(key.encode(), record)
            for key, record in zip(keys, records, strict=True)
        ]

    def write_tagged(self, key: str, tag: str | None, record: Encoded) -> str | None:
        return record_digest(record) if self._swap(key, tag, record) else None

    def remove_tagged(self, key: str, tag: str) -> bool:
        return self._swap(key, tag, None)

    def _swap(self, key: str, tag: str | None, after: Encoded | None) -> bool:
        if tag is None:
            return self._backend.swap(key, None, after)
        with before_change():
            (current,) = self.read_tagged([key])
        return current is not None and current[1] == tag and self._backend.swap(key, current[0], after)

    def keys_from(self, prefix: str) -> list[str]:
        backend = self._backend
        return list(backend.keys_named(prefix)) if isinstance(backend, Searchable) else backend.keys()


def _record_key(key: str) -> str:
    space, _, name = key.partition("/")
    stored = f"{_PREFIX}{key}{TABLE_ROW}"
    is_long = 3 * len(stored.encode()) > _MAX_STEM and record_format.file_name(
        stored.encode(), _MAX_STEM
    ).endswith(record_format.HASHED_SUFFIX)
    if is_long or name.startswith(_HASHED):
        return f"{_PREFIX}{space}/{_HASHED}{hashlib.sha256(name.encode()).hexdigest()}{TABLE_ROW}"
    return stored


def _head(data: bytes) -> _Head:
    try:
        return msgspec.msgpack.decode(data, type=_Head)
    except (msgspec.DecodeError, UnicodeError):
        return _Head(b"", "", b"")


def _row(record: Encoded, tag: str) -> StoredRow:
    return StoredRow(tag, _head(record.head).summary, record.buffers[0] if record.buffers else b"")


def _status_byte(summary: bytes) -> int:
    return summary[0] if summary else 0
