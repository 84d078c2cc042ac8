"""Entries in this process's memory.

One dict has the records. A read takes no lock; a write takes one for the few instructions that update the byte count
and check the limits. Closing empties the dict, so every read misses, and only a miss checks `closed`.

Buffers are kept, never copied. Records are immutable by contract (see backend.py). A writable buffer is returned as a
read-only view of itself, so that a reader cannot change what other readers get.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping, Sequence
from typing import ClassVar

from laila.codec import Encoded
from laila.errors import LimitExceeded
from laila.pools.backend import Backend, Searchable, Usage, Versioned, check_key, require_open
from laila.pools.backends.name_index import NameIndex, has_same_name
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.ids import random_id
from laila.system.memory.buffers import readonly, same
from laila.system.runtime.forks import unlocked_in_child

_SHORT_KEY = 256  # characters; an ASCII key up to this length cannot exceed MAX_KEY_BYTES
_RECORD_OVERHEAD = 400
"""Bytes of Python objects for each record. CPython 3.11 takes 190, or 470 with a name, a version and a ttl."""
_BUFFER_OVERHEAD = 450
"""Bytes of Python objects for each buffer of a record, measured with CPython 3.11."""
MAX_UNINDEXED = 1000
"""New records are indexed in groups of this size, which is faster than one by one, and before a listing."""


class MemoryPool(Pool):
    """A pool in this process's memory. Its entries are lost when the process exits.

    Entries are never evicted: a put that would exceed a limit raises LimitExceeded and changes nothing.

    Example:
        >>> import laila
        >>> from laila.pools import MemoryPool
        >>> pool = laila.memory.extend(MemoryPool(nickname="scratch", max_bytes=2**20))
        >>> entry_id = laila.memorize(laila.constant(42), pool="scratch").wait()
        >>> pool[entry_id]
        42

    Args:
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        max_entries: The maximum number of records. None means no limit.
        max_bytes: The memory that the records may take, in bytes: their encoded size, their ids, and about 400 bytes
            for each. None means no limit.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=False, shared=False)
    kind: ClassVar[str] = "memory"
    is_per_node = True
    backend: MemoryBackend

    def __init__(
        self, *, nickname: str | None = None, max_entries: int | None = None, max_bytes: int | None = None
    ) -> None:
        super().__init__(MemoryBackend(max_entries, max_bytes), nickname)

    @property
    def max_entries(self) -> int | None:
        """The maximum number of records, or None. It can be assigned."""
        return self.backend.max_entries

    @max_entries.setter
    def max_entries(self, limit: int | None) -> None:
        self.backend.max_entries = limit

    @property
    def max_bytes(self) -> int | None:
        """The memory that the records may take in bytes, or None. It can be assigned."""
        return self.backend.max_bytes

    @max_bytes.setter
    def max_bytes(self, limit: int | None) -> None:
        self.backend.max_bytes = limit


class MemoryBackend(Backend, Searchable, Versioned):
    recheck_interval = math.inf

    def __init__(self, max_entries: int | None, max_bytes: int | None) -> None:
        self.max_entries = max_entries
        self.max_bytes = max_bytes
        self._records: dict[str, Encoded] = {}
        self._versions: dict[str, str] = {}
        """The random version of each record for which one was asked. A digest would keep the I/O thread busy."""
        self._names = NameIndex()
        self._unindexed: dict[str, None] = {}
        """The keys that are not indexed yet. Not a set, because indexing is faster in the order of the writes."""
        self._nbytes = 0
        self._writing = unlocked_in_child(threading.Lock())

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        records = list(map(self._records.get, keys))
        if None in records or not records:
            require_open(self)
            for key, record in zip(keys, records, strict=True):
                if record is None:
                    check_key(key)
        return records

    def find(self, keys: Sequence[str]) -> list[bool]:
        return [record is not None for record in self.read(keys)]

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        with self._writing:
            self._place(records if replace else self._absent(records))

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        check_key(key)
        with self._writing:
            if not same(self.read([key])[0], before):
                return False
            if after is None:
                self._drop(key)
            else:
                self._place({key: after})
        return True

    def remove(self, keys: Sequence[str]) -> int:
        with self._writing:
            require_open(self)
            return sum(map(self._drop, keys))

    def keys(self) -> list[str]:
        require_open(self)
        return list(self._records)

    def keys_named(self, prefix: str) -> list[str]:
        require_open(self)
        with self._writing:
            self._index()
            keys = self._names.keys(prefix)
        return list(keys)

    def measure(self, *, sizes: bool) -> Usage:
        require_open(self)
        return Usage(len(self._records), self._nbytes)

    def clear(self) -> None:
        require_open(self)
        self.close()

    def close(self) -> None:
        with self._writing:
            self._versions.clear()
            self._records.clear()
            self._names = NameIndex()
            self._unindexed.clear()
            self._nbytes = 0

    def read_versioned(self, key: str) -> tuple[Encoded, str] | None:
        check_key(key)
        with self._writing:
            (record,) = self.read([key])
            if record is None:
                return None
            if key not in self._versions:
                self._versions[key] = random_id()
            return record, self._versions[key]

    def write_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        check_key(key)
        with self._writing:
            require_open(self)
            holds = key not in self._records if version is None else self._versions.get(key) == version
            if not holds:
                return None
            self._place({key: record})
            version = random_id()
            self._versions[key] = version
        return version

    def remove_if(self, key: str, version: str) -> bool:
        with self._writing:
            require_open(self)
            return self._versions.get(key) == version and self._drop(key)

    # The caller of each method below has the lock.

    def _absent(self, batch: Mapping[str, Encoded]) -> dict[str, Encoded]:
        return {key: record for key, record in batch.items() if key not in self._records}

    def _place(self, batch: Mapping[str, Encoded]) -> None:
        """Store the records if there is capacity. Their fields are read by index, which is faster than by name."""
        records = self._records
        grown = 0
        has_buffers = False
        added = []
        renamed = []
        for key, record in batch.items():
            if record[1]:
                grown += _size(record)
                has_buffers = True
            else:
                grown += len(record[0])
            if (old := records.get(key)) is None:
                added.append(key)
                grown += _ID_OVERHEAD if len(key) == 36 and key.isascii() else _overhead(key)
            else:
                grown -= _size(old) if old[1] else len(old[0])
                if not has_same_name(old[0], record[0]):
                    renamed.append(key)
        if self.closed or self.max_entries is not None or self.max_bytes is not None:
            self._check_capacity(len(added), grown)
        if has_buffers:
            batch = {key: readonly(record) for key, record in batch.items()}
        if self._versions:
            for key in batch:
                self._versions.pop(key, None)
        for key in renamed:
            self._unindex(key, records[key])
            added.append(key)
        records |= batch
        self._nbytes += grown
        for key in added:
            self._unindexed[key] = None
        if len(self._unindexed) > MAX_UNINDEXED:
            self._index()

    def _drop(self, key: str) -> bool:
        self._versions.pop(key, None)
        if (record := self._records.get(key)) is None:
            return False
        self._unindex(key, record)
        del self._records[key]
        self._nbytes -= _size(record) + _overhead(key)
        return True

    def _index(self) -> None:
        self._names.add(self._unindexed, self._records)
        self._unindexed.clear()

    def _unindex(self, key: str, record: Encoded) -> None:
        if key in self._unindexed:
            del self._unindexed[key]
        else:
            self._names.remove(key, record)

    def _check_capacity(self, entries: int, grown: int) -> None:
        """Raise if `entries` more records, or `grown` more bytes, exceed a limit."""
        require_open(self)
        count = len(self._records) + entries
        nbytes = self._nbytes + grown
        if self.max_entries is not None and entries > 0 and count > self.max_entries:
            raise LimitExceeded(
                f"{self.owner} is full: {count} entries would exceed max_entries={self.max_entries}",
                limit="max_entries", allowed=self.max_entries, got=count,
            )  # fmt: skip
        if self.max_bytes is not None and grown > 0 and nbytes > self.max_bytes:
            raise LimitExceeded(
                f"{self.owner} is full: {nbytes} bytes would exceed max_bytes={self.max_bytes}",
                limit="max_bytes", allowed=self.max_bytes, got=nbytes,
            )  # fmt: skip


def _size(record: Encoded) -> int:
    return record.nbytes + _BUFFER_OVERHEAD * len(record.buffers)


def _overhead(key: str) -> int:
    """Return the memory that a record takes beside its content. Its key is kept twice: also in the index of names."""
    if len(key) <= _SHORT_KEY and key.isascii():
        return _RECORD_OVERHEAD + 2 * len(key)
    return _RECORD_OVERHEAD + len(check_key(key)) + len(key) * (1 if key.isascii() else 4)


_ID_OVERHEAD = _overhead(random_id())
DefaultPool = MemoryPool
