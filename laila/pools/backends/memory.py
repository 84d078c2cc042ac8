"""Entries in this process's memory.

Strategy: one dict. A read is one dict lookup without a lock; a write takes a lock for the few instructions that update
the byte count and check the limits. Closing empties the dict, so every read misses, and only a miss checks `closed` and
upstream.

Buffers are kept, never copied. Records are immutable by contract (see base.py). A writable buffer is returned as a
read-only view of itself, so that a reader cannot change what other readers get.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar

from laila.codec import Encoded
from laila.errors import LimitExceeded
from laila.pools.base import Pool, PoolCapabilities, check_key
from laila.pools.entries import EXPIRING
from laila.pools.ids import random_id
from laila.system.buffers import readonly, same
from laila.system.forks import unlocked_in_child
from laila.system.mutex import new_mutex

_SHORT_KEY = 256  # characters; an ASCII key up to this length cannot exceed MAX_KEY_BYTES


def _total(records: Iterable[Encoded]) -> int:
    return sum(record.nbytes for record in records)


def _checked(items: Sequence[tuple[str, Encoded]]) -> dict[str, Encoded]:
    batch: dict[str, Encoded] = {}
    for key, record in items:
        check_key(key)
        batch[key] = readonly(record)
    return batch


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
        max_bytes: The maximum total size of the encoded records, in bytes. None means no limit.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=False, shared=False)
    kind: ClassVar[str] = "memory"
    _recheck_interval = math.inf

    def __init__(
        self, *, nickname: str | None = None, max_entries: int | None = None, max_bytes: int | None = None
    ) -> None:
        super().__init__(nickname)
        self.max_entries = max_entries
        self.max_bytes = max_bytes
        self._records: dict[str, Encoded] = {}
        self._versions: dict[str, str] = {}
        """A record gets a random version when one is first asked for. A digest would keep the I/O thread busy."""
        self._subscribed = self._subscriptions.by_key
        self._nbytes = 0
        self._writing = unlocked_in_child(new_mutex())

    def get(self, key: str) -> Encoded | None:
        record = self._records.get(key)
        if record is None:
            if self._closed:
                self._check_open()
            if self._upstream is not None:
                return super().get(key)
            check_key(key)
        elif self._expiry.in_use and record[0][:1] == EXPIRING:
            return super().get(key)
        return record

    def put(self, key: str, record: Encoded) -> None:
        if record[0][:1] == EXPIRING:
            super().put(key, record)
            return
        if type(key) is not str or len(key) > _SHORT_KEY or not key.isascii():
            check_key(key)
        size = len(record[0])
        if record[1]:
            record = readonly(record)
            size = record.nbytes
        records = self._records
        with self._writing:
            old = records.get(key)
            grown = size
            if old is not None:
                grown -= old.nbytes if old[1] else len(old[0])
            if self._closed or self.max_entries is not None or self.max_bytes is not None:
                self._check_room(int(old is None), grown)
            if self._versions:
                self._versions.pop(key, None)
            records[key] = record
            self._nbytes += grown
        if self._subscribed and key in self._subscribed:
            self._subscriptions.notify((key,))

    def _put_many(self, items: Sequence[tuple[str, Encoded]], *, replace: bool) -> None:
        batch = _checked(items)
        with self._writing:
            if not replace:
                batch = {key: record for key, record in batch.items() if key not in self._records}
            self._place(batch)
        self._subscriptions.notify(batch)

    def _replace_if(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        batch = {} if after is None else _checked([(key, after)])
        with self._writing:
            self._check_open()
            if not same(self._records.get(key), before):
                return False
            if after is None:
                self._drop_versions([key])
                self._nbytes -= self._records.pop(key).nbytes
            self._place(batch)
        self._subscriptions.notify(batch)
        return True

    def get_versioned(self, key: str) -> tuple[Encoded, str] | None:
        check_key(key)
        with self._writing:
            return self._versioned(key)

    def put_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        items = self._expiry.before_write([(key, record)])
        batch = _checked(items)
        with self._writing:
            _, current = self._versioned(key) or (None, None)
            if current != version:
                return None
            self._place(batch)
            version = self._versions[key] = random_id()
        self._expiry.after_write(items)
        self._subscriptions.notify(batch)
        return version

    def _versioned(self, key: str) -> tuple[Encoded, str] | None:
        """Return a record and its version. Called under the lock."""
        self._check_open()
        [record] = self._expiry.hide([key], [self._records.get(key)])
        if record is None:
            return None
        if key not in self._versions:
            self._versions[key] = random_id()
        return record, self._versions[key]

    def _drop_versions(self, keys: Iterable[str]) -> None:
        if self._versions:
            for key in keys:
                self._versions.pop(key, None)

    def _place(self, batch: dict[str, Encoded]) -> None:
        """Store the records if there is room. Called under the lock."""
        records = self._records
        old = [records[key] for key in batch if key in records]
        grown = _total(batch.values()) - _total(old)
        self._check_room(len(batch) - len(old), grown)
        self._drop_versions(batch)
        records.update(batch)
        self._nbytes += grown

    def _check_room(self, entries: int, grown: int) -> None:
        """Raise if `entries` more records, or `grown` more bytes, exceed a limit. Called under the lock."""
        self._check_open()
        count, nbytes = len(self._records) + entries, self._nbytes + grown
        if self.max_entries is not None and entries > 0 and count > self.max_entries:
            raise LimitExceeded(
                f"{self!r} is full: {count} entries would exceed max_entries={self.max_entries}",
                limit="max_entries", allowed=self.max_entries, got=count,
            )  # fmt: skip
        if self.max_bytes is not None and grown > 0 and nbytes > self.max_bytes:
            raise LimitExceeded(
                f"{self!r} is full: {nbytes} bytes would exceed max_bytes={self.max_bytes}",
                limit="max_bytes", allowed=self.max_bytes, got=nbytes,
            )  # fmt: skip

    def delete_many(self, keys: Sequence[str]) -> int:
        with self._writing:
            self._check_open()
            self._drop_versions(keys)
            gone = [record for key in keys if (record := self._records.pop(key, None)) is not None]
            self._nbytes -= _total(gone)
        return len(gone)

    def empty(self) -> None:
        with self._writing:
            self._check_open()
            self._versions.clear()
            self._records.clear()
            self._nbytes = 0

    def _all_keys(self) -> Iterator[str]:
        self._check_open()
        return iter(list(self._records))

    def count(self) -> int:
        self._check_open()
        return len(self._records)

    def nbytes(self) -> int:
        self._check_open()
        return self._nbytes

    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
        self._check_open()
        records = list(map(self._records.get, keys))
        if None in records:
            for key, record in zip(keys, records, strict=True):
                if record is None:
                    check_key(key)
        return records

    def _close(self) -> None:
        with self._writing:
            self._versions.clear()
            self._records.clear()
            self._nbytes = 0


DefaultPool = MemoryPool
