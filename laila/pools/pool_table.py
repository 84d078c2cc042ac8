"""The `Table` of a pool, whose rows are records of its backend."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice
from typing import NamedTuple

import msgspec

from laila.codec import Buffer, Encoded
from laila.coordination.lock_queue import LOCK_SPACES
from laila.coordination.lock_queues import LockQueues
from laila.coordination.survey import ENTRIES, Survey
from laila.coordination.table import (
    ANY_VERSION,
    APPLICATION_SEPARATOR,
    DirectTable,
    ListedRow,
    SizedRow,
    StoredRow,
    TableInfo,
    status_byte_of,
)
from laila.errors import BadConfig, Corrupt, StorageError
from laila.pools import record_format
from laila.pools.applications import ROW_PREFIX, RecordPlace, applications_in, entry_name, survey_backend
from laila.pools.backend import Backend, DatedListing, Searchable, Served, Tagged, before_change
from laila.pools.changes import Changes
from laila.pools.entries import record_digest
from laila.pools.expiry import recent_time
from laila.pools.ids import TABLE_ROW
from laila.servers.server_clock import ServerClock
from laila.system.memory.buffers import readonly_view
from laila.system.name_rules import is_application_name
from laila.system.runtime.clock import Clock
from laila.system.runtime.subscriptions import Subscription, Wake

FORMAT = b"table 1"
IDENTITY = "table/identity"
_HASHED = "#"
_MAX_STEM = 240
"""The longest key that is stored as it is.

A longer key is replaced by its hash here, because S3 could not list it by its space otherwise.
"""
_DAMAGED = "damaged"
"""The version of a damaged row in a backend without tags. It is good only for deleting the row."""
_BYTE_VALUES = 256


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

    @cached_property
    def _lock_queues(self) -> LockQueues:
        backend = self._backend
        is_polled = isinstance(backend, DatedListing)
        return LockQueues(self, self.local_clock, is_direct=isinstance(backend, Served), is_polled=is_polled)

    def info(self) -> TableInfo:
        if (info := self.stored_info()).id:
            return info
        try:
            self.put(IDENTITY, None, os.urandom(16), FORMAT)
        except StorageError as error:
            if error.reason not in ("EACCES", "EROFS"):
                raise
        return self.stored_info()

    def create_id(self) -> None:
        """Give the table an id if it has none, even on a server without conditional writes."""
        try:
            if self.info().id:
                return
        except StorageError as error:
            if error.reason != "ENOTSUP":
                raise
        # Processes that begin together may replace each other's id here, so none of them reads it back now.
        if not self.stored_info().id:
            self.put(IDENTITY, ANY_VERSION, os.urandom(16), FORMAT)

    def stored_info(self) -> TableInfo:
        (row,) = self.get([IDENTITY])
        if row is not None and row.summary != FORMAT:
            raise BadConfig(
                f"the artifacts and tasks in {self.location} have a format that this version of laila does not know; "
                "use the version that wrote them, or another pool"
            )
        clock = self._backend.clock
        resolution = clock.resolution if isinstance(clock, ServerClock) else 0.0
        found = bytes(row.value).hex() if row else ""
        if isinstance(self._backend, Served):
            self._backend.note_table(found)
        return TableInfo(found, resolution=resolution)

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
        stored = list(map(record_key, keys))
        if values:
            return self._read(stored)
        if not isinstance(self._backend, Tagged):
            rows = {key: row._replace(value=b"") for key, row in self.scan(keys)}
            return list(map(rows.get, keys))
        tags = {key: tag for key, tag in zip(stored, self._tagged.tags(stored), strict=True) if tag}
        heads = dict(zip(tags, self._heads(list(tags)), strict=True))
        return [(head := heads.get(key)) and StoredRow(tags[key], head.summary) for key in stored]

    def summary(self, key: str) -> bytes | None:
        (head,) = self._heads([record_key(key)])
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
            return self._backend.tags(list(map(record_key, keys)))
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
        stored = record_key(key)
        head = msgspec.msgpack.encode(_Head(os.urandom(12), key, summary))
        value = readonly_view(value)
        size = record_format.packed_size(stored.encode(), Encoded(head, (value, b"")))
        record = Encoded(head, (value, bytes((status_byte_of(summary) - size) % _BYTE_VALUES)))
        if version != ANY_VERSION:
            written = self._tagged.write_tagged(stored, version, record)
        else:
            self._backend.write({stored: record})
            written = ANY_VERSION
        if written:
            self._changes.notify([stored])
        return written

    def delete(self, key: str, version: str) -> bool:
        stored = record_key(key)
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
        stored = record_key(key)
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
                lambda stored: self._tagged.read_tagged([stored])[0], record_key(key), version
            )
        except Corrupt:
            return version != _DAMAGED
        return (current and current[1]) != version

    def names(self, space: str, limit: int | None = None) -> list[str]:
        return self._names(space, islice(self._rows_from(f"{ROW_PREFIX}{space}/"), limit))

    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        starts = [prefix, _HASHED] if prefix else [""]  # a long name is stored as its hash
        keys = (key for start in starts for key in self._rows_from(f"{ROW_PREFIX}{space}/{start}"))
        return [name for name in self._names(space, keys) if name.startswith(prefix) and name > after], False

    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        stored = list(map(record_key, keys))
        found = zip(self._tagged.sizes(stored), self._heads(stored), strict=True)
        return [SizedRow(size, head.summary) if size and head else None for size, head in found]

    def _names(self, space: str, keys: Iterable[str]) -> list[str]:
        """Return the sorted names of the rows in these records."""
        prefix = f"{ROW_PREFIX}{space}/"
        names = {key[len(prefix) : -len(TABLE_ROW)] for key in keys}
        hashed = [name for name in names if name.startswith(_HASHED)]
        heads = self._heads([prefix + name + TABLE_ROW for name in hashed]) if hashed else ()
        long_names = [head.key.partition("/")[2] for head in heads if head]
        return sorted([*names.difference(hashed), *filter(None, long_names)])

    def listing(self, space: str) -> list[ListedRow]:
        if not isinstance(self._backend, DatedListing):
            return super().listing(space)
        prefix = f"{ROW_PREFIX}{space}/"
        rows = {}
        for key, size, written_before in self._backend.dates_from(prefix):
            if key.startswith(prefix) and key.endswith(TABLE_ROW):
                name = key[len(prefix) : -len(TABLE_ROW)]
                rows[name] = ListedRow(name, size % _BYTE_VALUES, written_before)
        if any(name.startswith(_HASHED) for name in rows):
            return [rows.get(name, ListedRow(name)) for name in self.names(space)]
        return sorted(rows.values())

    def applications(self, space: str) -> list[str]:
        prefix = f"{ROW_PREFIX}{space}{APPLICATION_SEPARATOR}"
        return sorted({key.removeprefix(prefix).partition("/")[0] for key in self._rows_from(prefix)})

    def application_names(self) -> list[str]:
        return sorted(filter(is_application_name, applications_in(self._backend)))

    def survey(self, application: str, largest: int = 0) -> Survey:
        spaces, items = survey_backend(self._backend, application, largest)
        names = self._names_of([item.name for item in items])
        return Survey(spaces, [item._replace(name=names[item.name]) for item in items])

    def _names_of(self, keys: list[str]) -> dict[str, str]:
        """Return the names by which users know the records with these keys."""
        places = {key: RecordPlace.of(key) for key in keys}
        names = {key: place.name for key, place in places.items()}
        entries = [key for key in keys if places[key].space == ENTRIES]
        for key, peek in zip(entries, self._backend.peek(entries) if entries else (), strict=True):
            if peek is not None:
                names[key] = entry_name(names[key], peek[0])
        hashed = [key for key in keys if places[key].space != ENTRIES and names[key].startswith(_HASHED)]
        for key, head in zip(hashed, self._heads(hashed) if hashed else (), strict=True):
            if head is not None and head.key:
                names[key] = head.key.partition("/")[2]
        return names

    def _rows_from(self, prefix: str) -> Iterator[str]:
        """Yield the keys of the records that are rows, and begin with this prefix."""
        for key in self._tagged.keys_from(prefix):
            if key.startswith(prefix) and key.endswith(TABLE_ROW):
                yield key

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        return [size and size % _BYTE_VALUES for size in self._tagged.sizes(list(map(record_key, keys)))]


def lock_records(backend: Backend) -> set[str]:
    """Return the keys of the records that locks need: their rows, and the identity by which clients know the table."""
    prefixes = tuple(ROW_PREFIX + space for space in LOCK_SPACES)
    keys = {
        key
        for key in with_tags(backend).keys_from(ROW_PREFIX)
        if key.startswith(prefixes) and key.endswith(TABLE_ROW)
    }
    if keys:
        keys.add(record_key(IDENTITY))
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


def table_id(identity: Encoded | None) -> str:
    """Return the id in the record of the row `IDENTITY`, or "" if there is none."""
    return "" if identity is None else bytes(_row(identity, "").value).hex()


def record_key(key: str) -> str:
    """Return the key under which a backend has a row."""
    space, _, name = key.partition("/")
    stored = f"{ROW_PREFIX}{key}{TABLE_ROW}"
    is_long = 3 * len(stored.encode()) > _MAX_STEM and record_format.file_name(
        stored.encode(), _MAX_STEM
    ).endswith(record_format.HASHED_SUFFIX)
    if is_long or name.startswith(_HASHED):
        return f"{ROW_PREFIX}{space}/{_HASHED}{hashlib.sha256(name.encode()).hexdigest()}{TABLE_ROW}"
    return stored


def _head(data: bytes) -> _Head:
    try:
        return msgspec.msgpack.decode(data, type=_Head)
    except msgspec.DecodeError, UnicodeError:
        return _Head(b"", "", b"")


def _row(record: Encoded, tag: str) -> StoredRow:
    return StoredRow(tag, _head(record.head).summary, record.buffers[0] if record.buffers else b"")
