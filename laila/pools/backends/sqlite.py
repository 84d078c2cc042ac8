"""Entries in one SQLite file. Batches are atomic, and on disk before a put returns.

Strategy: a record is one row. Bytes after its first CHUNK bytes are in rows of `chunks`, because SQLite's blobs are
limited to 1 GB and blobs of 16 MiB are as fast. A checksum over key, lengths and content detects corrupted pages, which
SQLite does not. Triggers update the totals, so that count and size need no scan.

sqlite_database.py opens, shares and locks the file, and handles full disks, read-only mounts and forks.
"""

from __future__ import annotations

import itertools
import os
import sqlite3
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from laila.codec import Encoded
from laila.errors import Corrupt, StorageError
from laila.pools.backend import (
    PEEK,
    Backend,
    BatchRemoving,
    Peek,
    Searchable,
    Shared,
    TagListing,
    Usage,
    after_change,
    check_key,
    decode_keys,
    encode_keys,
    encode_records,
    remove_unchanged,
    require_open,
)
from laila.pools.backends.name_index import indexed_name, name_range
from laila.pools.backends.sqlite_database import Database
from laila.pools.base import Pool, PoolCapabilities, pool_path
from laila.servers.store_argument import StoreArgument
from laila.system.files.reserve import is_full
from laila.system.memory import buffers

CHUNK = 1 << 20
"""Bytes of a record in one row."""

_INSERT = "INSERT INTO records VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (key) DO NOTHING"
_UPDATE = (
    "UPDATE records SET lengths = ?3, checksum = ?4, size = ?5, content = ?6 WHERE key = ?1 AND name IS ?2"
)
_RENAME = "UPDATE records SET name = ?2, lengths = ?3, checksum = ?4, size = ?5, content = ?6 WHERE key = ?1"
_SELECT = "SELECT lengths, checksum, size, content FROM records WHERE key = ?"
_PEEK = (
    "SELECT CAST(substr(content, 1, ?) AS BLOB), CAST(size AS INTEGER), CAST(substr(lengths, 1, 8) AS BLOB) "
    "FROM records WHERE key = ?"
)
_FINGERPRINT = "SELECT checksum, lengths FROM records WHERE key = ?"
_EXISTS = "SELECT 1 FROM records WHERE key = ?"


class SqlitePool(Pool):
    """A durable pool in a single SQLite file.

    Each commit is fsynced before a put returns, and `put_many` and `delete_many` are one transaction each. Any number
    of threads and processes on one machine may share the file. A network volume is refused, because it does not support
    SQLite's write-ahead log. The space of deleted entries is reused, and the file shrinks only if the disk is nearly
    full. A second file, `PATH-reserve`, keeps some space free, so that entries can be removed from a full disk.

    Example:
        >>> from laila.pools import SqlitePool
        >>> with SqlitePool("entries.sqlite") as pool:
        ...     pool["answer"] = 42
        ...     pool["answer"]
        42

    Args:
        path: The file, which is created if it is missing. A read-only one can still be read. The default is
            `laila/pools/NICKNAME.sqlite` under `XDG_DATA_HOME` or `~/.local/share`.
        nickname: The name under which `laila.memory.extend` registers the pool by default.

    Raises:
        BadConfig: There is neither a path nor a valid nickname.
        BadValue: The file belongs to another application, or has another schema version.
        Corrupt: The file is damaged, or is not a SQLite database.
        StorageError: The file cannot be opened.
        UnsafeVolume: The file is on a network volume, or on one where locks are known not to work.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=True, blocking=True, shared=True)
    kind: ClassVar[str] = "sqlite"
    is_per_node = True
    backend: SqliteBackend

    def __init__(self, path: str | os.PathLike[str] | None = None, *, nickname: str | None = None) -> None:
        self.path = pool_path(path, nickname, ".sqlite")
        super().__init__(SqliteBackend(self.path), nickname)
        self.opener = partial(SqlitePool, self.path)


class SqliteBackend(Backend, BatchRemoving, Searchable, Shared, TagListing):
    recheck_interval = 0.1  # SQLite tells no other process about a commit

    def __init__(self, path: Path) -> None:
        self.path = path
        self.where = str(path)
        self.argument = StoreArgument(f"sqlite:{path}")
        self._database = Database(path)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)

        def store(connection: sqlite3.Connection) -> None:
            for key, record in batch.items():
                _store(connection, key, record, replace=replace)

        self._database.write(store)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])

        def swap(connection: sqlite3.Connection) -> bool:
            if not buffers.same(self._select(connection, encoded), before):
                return False
            if after is None:
                _delete(connection, [encoded])
            else:
                _store(connection, encoded, after, replace=True)
            return True

        return self._database.write(swap, frees_space=after is None)

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        encoded = encode_records(self, records)

        def remove(connection: sqlite3.Connection) -> int:
            keys = [key for key in encoded if buffers.same(self._select(connection, key), encoded[key])]
            return _delete(connection, keys) if keys else 0

        try:
            return self._database.write(remove, frees_space=True)
        except StorageError as error:
            if not is_full(error):
                raise
        # The log may still have space for one at a time.
        return remove_unchanged(self, records, in_batch=False)

    def remove(self, keys: Sequence[str]) -> int:
        encoded = encode_keys(self, keys)
        try:
            return self._database.write(lambda connection: _delete(connection, encoded), frees_space=True)
        except StorageError as error:
            if not is_full(error) or len(keys) < 2:
                raise
        # The log has no space for all of them at once, but each part frees space for the next.
        removed = self.remove(keys[: len(keys) // 2])
        with after_change(self):
            return removed + self.remove(keys[len(keys) // 2 :])

    def clear(self) -> None:
        def delete_all(connection: sqlite3.Connection) -> None:
            connection.execute("DELETE FROM chunks")
            connection.execute("DELETE FROM records")

        require_open(self)
        try:
            self._database.write(delete_all, frees_space=True)
        except StorageError as error:
            if not is_full(error):
                raise
            self.remove(self.keys())

    def keys(self) -> list[str]:
        return self._keys("SELECT key FROM records")

    def keys_with(self, text: str) -> list[str]:
        return self._keys("SELECT key FROM records WHERE instr(key, ?) > 0", text.encode())

    def keys_named(self, prefix: str) -> list[str]:
        return self._keys("SELECT key FROM records WHERE name >= ? AND name < ?", *name_range(prefix))

    def keys_in_order(self, prefix: str, start: str, count: int) -> list[tuple[bytes, str]]:
        select = f"SELECT name, key FROM records WHERE name >= ? AND name < ? ORDER BY name LIMIT {count:d}"  # noqa: S608
        rows = self._rows(select, name_range(start)[0], name_range(prefix)[1])
        return list(zip((name for name, _ in rows), decode_keys(self, (key for _, key in rows)), strict=True))

    def tags_named(self, prefix: str) -> Iterable[tuple[str, object]]:
        select = "SELECT key, checksum, lengths FROM records"
        if prefix:
            rows = self._rows(f"{select} WHERE name >= ? AND name < ?", *name_range(prefix))
        else:
            rows = self._rows(select)
        return zip(decode_keys(self, (row[0] for row in rows)), (row[1:] for row in rows), strict=True)

    def _keys(self, sql: str, *values: bytes) -> list[str]:
        def select(connection: sqlite3.Connection) -> list[str]:
            with closing(connection.execute(sql, values)) as rows:
                return decode_keys(self, buffers.foreseen((key for (key,) in rows), len))

        require_open(self)
        return self._database.read(select)

    def probe(self) -> None:
        self.measure(sizes=False)

    def measure(self, *, sizes: bool) -> Usage:
        rows = self._rows("SELECT entries, bytes FROM totals")
        if not rows or not all(isinstance(total, int) for total in rows[0]):
            raise Corrupt(f"{self.path} is damaged: its totals are gone")
        return Usage(*rows[0])

    def _rows(self, sql: str, *values: bytes) -> list[Any]:
        require_open(self)
        return self._database.read(lambda connection: connection.execute(sql, values).fetchall())

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        encoded = encode_keys(self, keys)

        def select(connection: sqlite3.Connection) -> list[Encoded | None]:
            if len(encoded) == 1:  # one statement reads one snapshot by itself
                return [self._select(connection, encoded[0])]
            return _in_snapshot(connection, lambda: [self._select(connection, key) for key in encoded])

        return self._database.read(select)

    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, object] | None]:
        def select(connection: sqlite3.Connection, key: bytes) -> tuple[Encoded, object] | None:
            record = self._select(connection, key)
            return record and (record, connection.execute(_FINGERPRINT, (key,)).fetchone())

        encoded = encode_keys(self, keys)
        return self._database.read(
            lambda connection: _in_snapshot(connection, lambda: [select(connection, key) for key in encoded])
        )

    def fingerprint(self, key: str) -> object:
        require_open(self)
        return self._database.read(
            lambda connection: connection.execute(_FINGERPRINT, (check_key(key),)).fetchone()
        )

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        encoded = encode_keys(self, keys)
        rows = self._database.read(
            lambda connection: [connection.execute(_PEEK, (PEEK, key)).fetchone() for key in encoded]
        )
        return [None if row is None else _peek(*row) for row in rows]

    def find(self, keys: Sequence[str]) -> list[bool]:
        encoded = encode_keys(self, keys)
        return self._database.read(
            lambda connection: [connection.execute(_EXISTS, (key,)).fetchone() is not None for key in encoded]
        )

    def _select(self, connection: sqlite3.Connection, key: bytes) -> Encoded | None:
        row = connection.execute(_SELECT, (key,)).fetchone()
        if row is None:
            return None
        lengths, checksum, size, content = row
        if not (isinstance(lengths, bytes) and isinstance(size, int) and isinstance(content, bytes)):
            raise self._damaged(key)
        if len(content) < size:
            if not connection.in_transaction:  # several rows: read again, in one snapshot
                return _in_snapshot(connection, lambda: self._select(connection, key))
            content = self._assemble(connection, key, content, size)
        if zlib.crc32(content, zlib.crc32(lengths, zlib.crc32(key))) != checksum:
            raise self._damaged(key)
        view = memoryview(content).toreadonly()
        buffers.count_small(len(view))
        ends = list(itertools.accumulate(struct.unpack(f"<{len(lengths) // 8}Q", lengths)))
        if ends[-1] != len(view):
            raise self._damaged(key)
        slices = tuple(view[start:end] for start, end in itertools.pairwise(ends))
        return Encoded(bytes(view[: ends[0]]), slices)

    def _assemble(self, connection: sqlite3.Connection, key: bytes, first: bytes, size: int) -> memoryview:
        """Return the whole content of a record of several rows."""
        (others,) = connection.execute(
            "SELECT sum(length(data)) FROM chunks WHERE key = ?", (key,)
        ).fetchone()
        if len(first) + (others or 0) != size:  # before memory is allocated for it
            raise self._damaged(key)
        whole = buffers.allocate(size)
        whole[: len(first)] = first
        position = len(first)
        for (chunk,) in connection.execute("SELECT data FROM chunks WHERE key = ? ORDER BY number", (key,)):
            whole[position : position + len(chunk)] = chunk
            position += len(chunk)
        return whole

    def _damaged(self, key: bytes) -> Corrupt:
        return Corrupt(
            f"{self.path} is damaged: entry {key[:80].decode(errors='replace')!r} has wrong content; "
            f"restore the file from a replica"
        )

    def close(self) -> None:
        self._database.close()


def _peek(beginning: bytes | None, size: int | None, head_length: bytes | None) -> Peek:
    """Return a row's beginning without the buffers that follow its head. A damaged row may have nulls."""
    return (beginning or b"")[: int.from_bytes(head_length or b"", "little")], size or 0


def _store(connection: sqlite3.Connection, key: bytes, record: Encoded, *, replace: bool) -> None:
    head = record.head
    sizes = (
        [len(head), *(memoryview(buffer).nbytes for buffer in record.buffers)]
        if record.buffers
        else [len(head)]
    )
    lengths = struct.pack(f"<{len(sizes)}Q", *sizes)
    checksum = zlib.crc32(head, zlib.crc32(key + lengths))
    for buffer in record.buffers:
        checksum = zlib.crc32(buffer, checksum)
    first: bytes | memoryview = head
    others: list[bytes | memoryview] = []
    if record.buffers or len(head) >= CHUNK:
        first, *others = buffers.chunks([head, *record.buffers], CHUNK)
    row = key, indexed_name(key.decode(), record.head), lengths, checksum, sum(sizes), first
    if not connection.execute(_INSERT, row).rowcount:
        if not replace:
            return
        connection.execute("DELETE FROM chunks WHERE key = ?", (key,))
        if not connection.execute(_UPDATE, row).rowcount:  # setting the same name would write its index too
            connection.execute(_RENAME, row)
    for number, chunk in enumerate(others, 1):
        connection.execute("INSERT INTO chunks VALUES (?, ?, ?)", (key, number, chunk))


def _delete(connection: sqlite3.Connection, keys: list[bytes]) -> int:
    batch = [(key,) for key in keys]
    connection.executemany("DELETE FROM chunks WHERE key = ?", batch)
    return connection.executemany("DELETE FROM records WHERE key = ?", batch).rowcount


def _in_snapshot[Result](connection: sqlite3.Connection, operation: Callable[[], Result]) -> Result:
    """Run several statements on one snapshot."""
    connection.execute("BEGIN")
    result = operation()
    connection.execute("COMMIT")
    return result
