"""The SQLite file of a directory replica's name table (name_table.py): its transactions, its lock, and its salvage.

The file has three tables of `(id, data)`. `heads` has a small row for each name, `spare_heads` has the same rows in
other pages, and `bodies` has the bytes of small entries. A changed head gets a new, higher id, so inserts are
sequential, and a process finds the changes of others by reading the ids above the last one that it knows.

- SQLite has no checksums, and a damaged B-tree may simply omit rows. So each head ends with a CRC-32, and row 0 has the
  `TableSummary` of all heads.
- The file uses a rollback journal. SQLite's own write-ahead log needs shared memory, which network volumes lack, and
  drops committed transactions without an error when it is damaged.
- Every access holds a flock, which is the kind of lock that `laila volume check` verifies.
- On a network volume that lock can be lost, and nothing would stop a late write to the file or its journal. So the file
  is never changed there: each commit is made in a copy, which replaces it through a staging directory (staging.py).
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
import sqlite3
import stat
import struct
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from laila.codec import Buffer
from laila.common.system.durable_files import (
    AtomicWrite,
    move_durably,
    storage_error,
    sync_directory,
    sync_file,
)
from laila.common.system.mounts import ONE_KERNEL
from laila.common.system.staging import DIRECT, Changes
from laila.errors import Corrupt, LailaError, StorageError
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.storage.directory_layout import (
    TABLE_SUFFIX,
    DirectoryLayout,
    ShortLock,
    forget_cached,
    status_of,
    sync_if_writable,
)
from laila.stores.shared.store_directory import Fingerprint

HEADS, SPARE_HEADS, _BODIES = "heads", "spare_heads", "bodies"
TRAILER = 12
"""The size of the id and the CRC-32 at the end of a head."""
_SUMMARY = struct.Struct(">QQ")
_ROWS_PER_STATEMENT = 64
"""Each statement releases the GIL, so one per row would make a checkpoint compete with requests for every row."""
_FORK_WAIT = 5.0
"""Seconds that a fork waits for a running transaction."""
_DAMAGE = (
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_ERROR,  # the statements are fixed, so the schema is wrong
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_TOOBIG,
)
_ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""UnicodeDecodeError: SQLite's message quotes a damaged schema."""


class TableSummary(NamedTuple):
    """The highest id, and the sum of the checksums of all heads."""

    last_id: int = 0
    checksum: int = 0


@dataclass(slots=True)
class Transaction:
    """The rows that one commit adds and removes."""

    heads: list[bytes] = field(default_factory=list)
    bodies: list[tuple[int, Buffer]] = field(default_factory=list)
    old_heads: list[int] = field(default_factory=list)
    old_bodies: list[int] = field(default_factory=list)


def sealed(content: bytes, id: int) -> bytes:
    """Return the head with this content."""
    content += id.to_bytes(8)
    return content + zlib.crc32(content).to_bytes(4)


def id_of(head: bytes) -> int:
    return int.from_bytes(head[-TRAILER:-4])


def checksum_of(head: bytes) -> int:
    return int.from_bytes(head[-4:])


class TableFile:
    """The file of one table. Its other methods are called inside `locked`, which translates their errors."""

    def __init__(self, layout: DirectoryLayout, timeouts: Timeouts) -> None:
        self._layout, self._timeouts = layout, timeouts
        self.path = str(layout.table)
        self._journal = f"{self.path}-journal"
        self._lock = ShortLock(layout, "table", timeouts)
        self._connection: sqlite3.Connection | None = None
        self._for_writing = False
        self.changes: Changes = DIRECT
        """The means to rename and remove files, while the lock is held for writing."""
        self.inode: tuple[int, int] | None = None
        """The device and inode of the file that was last opened, or None if it was missing."""
        self._closed = False
        with _forking:
            _files.add(self)

    @contextlib.contextmanager
    def locked(self, writing: bool) -> Iterator[None]:
        """Hold the table's lock. Raises Corrupt if the block finds damage, and StorageError."""
        if writing:
            self._layout.make_metadata_dirs()
        self._lock.acquire(shared=not writing)
        try:
            if writing and not self._for_writing:
                self.disconnect()  # SQLite may have opened the file read-only, before its disk became writable
                self._for_writing = True
            if writing:
                with self._layout.changing("table") as self.changes:
                    yield
            else:
                self._layout.revalidate()
                yield
        except BaseException as error:
            self.disconnect()  # rolls back
            if isinstance(error, LailaError) or not isinstance(error, (OSError, *_ERRORS)):
                raise
            raise self._translated(error, "write" if writing else "read") from error
        finally:
            if self._closed or not self._in_place:
                self.disconnect()
            self._lock.release()

    @property
    def _in_place(self) -> bool:
        return self._layout.fstype in ONE_KERNEL

    def close(self) -> None:
        """Close the connection now, or at the end of a running call, whose disk may hang."""
        self._closed = True
        if self._lock.mutex.acquire(blocking=False):
            try:
                self.disconnect()
            finally:
                self._lock.mutex.release()

    # -- reading --

    def open(self) -> Fingerprint | None:
        """Use the file that is at the path now. Return its fingerprint, or None if there is none."""
        status = status_of(self.path)
        inode = None if status is None else (status.st_dev, status.st_ino)
        if inode != self.inode:
            self.disconnect()
            self.inode = inode
        if status is None:
            return None
        if not stat.S_ISREG(status.st_mode):
            raise Corrupt("it is not a regular file")
        self.drop_pages()
        return Fingerprint.of(status)

    def summary(self, table: str = HEADS) -> TableSummary:
        data = self._data(table, 0)
        if data is None or not _is_intact(0, data):
            raise Corrupt("its summary is damaged")
        return TableSummary(*_SUMMARY.unpack_from(data))

    def heads(self, after: int, table: str = HEADS) -> Iterator[bytes]:
        """Yield the heads whose id is greater than `after`."""
        for id, data in self._rows(table, after):
            if not _is_intact(id, data):
                raise Corrupt("a row has a wrong checksum")
            yield data

    def body(self, id: int) -> bytes | None:
        """Return the unverified bytes of an entry, or None if they are missing."""
        return self._data(_BODIES, id)

    def verify(self) -> None:
        """Read both copies of all heads from the disk."""
        self.disconnect()
        forget_cached(self.path)
        for table in (HEADS, SPARE_HEADS):
            if sum(map(checksum_of, self.heads(0, table))) != self.summary(table).checksum:
                raise Corrupt("rows are missing")

    def drop_pages(self) -> None:
        """Empty SQLite's cache, which does not notice changes that were made without SQLite."""
        if self._connection is not None:
            self._connection.execute("PRAGMA shrink_memory")

    def sync(self) -> None:
        """Make the last commit durable, in case its writer was killed before it had synced the emptied journal."""
        with contextlib.suppress(FileNotFoundError), Path(self._journal).open("rb") as journal:
            sync_if_writable(journal.fileno())

    def _data(self, table: str, id: int) -> bytes | None:
        rows = self._connected().execute(f"SELECT data FROM {table} WHERE id = ?", (id,)).fetchall()  # noqa: S608  # a constant
        return rows[0][0] if rows and type(rows[0][0]) is bytes else None

    def _rows(self, table: str, after: int) -> Iterator[tuple[int, bytes]]:
        query = f"SELECT id, data FROM {table} WHERE id > ? ORDER BY id"  # noqa: S608  # a constant
        with contextlib.closing(self._connected().execute(query, (after,))) as rows:
            yield from rows

    # -- writing --

    def commit(self, changes: Transaction, summary: TableSummary) -> Fingerprint:
        """Write the changes atomically and durably. Return the fingerprint of the file."""
        if not self._in_place:
            return self._commit_in_copy(changes, summary)
        _apply(self._connected(), changes, summary)
        # A write in the same tick of the kernel's clock would leave the mtime as it is. It cannot once that lies in the
        # past, so the fingerprint need not settle.
        past = time.time_ns() - 1_000_000_000 | 1
        with contextlib.suppress(OSError):  # the file belongs to another user
            os.utime(self.path, ns=(past, past))
        status = os.lstat(self.path)
        if (status.st_dev, status.st_ino) != self.inode:
            raise OSError(errno.ESTALE, "it was replaced")
        fingerprint = Fingerprint.of(status)
        return Fingerprint(fingerprint.stat_fields) if status.st_mtime_ns == past else fingerprint

    def _commit_in_copy(self, changes: Transaction, summary: TableSummary) -> Fingerprint:
        self.disconnect()
        with AtomicWrite(self._layout.incoming) as file:
            shutil.copyfile(self.path, file.path)
            with contextlib.closing(self._connect_unpublished(file)) as copy:
                _apply(copy, changes, summary)
            file.sync()
            status = file.publish(self.path, rename=self.changes.replace)
        self.inode = status.st_dev, status.st_ino
        return Fingerprint.of(status)

    def _connect_unpublished(self, file: AtomicWrite) -> sqlite3.Connection:
        # Where flock is emulated, SQLite's locks would conflict with that of the temporary file.
        connection = self._connect(file.path, "nolock=1")
        connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        return connection

    def rewrite(self, heads: Sequence[bytes], bodies: Iterable[int]) -> None:
        """Create the file anew, with these heads, and these bodies of the old file, which is quarantined."""
        summary = TableSummary(max(map(id_of, heads), default=0), sum(map(checksum_of, heads)))
        with AtomicWrite(self._layout.incoming) as file:
            with contextlib.closing(self._connect_unpublished(file)) as new:
                new.execute("BEGIN")
                for table in (HEADS, SPARE_HEADS, _BODIES):
                    new.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, data BLOB)")
                for table in (HEADS, SPARE_HEADS):
                    _insert(new, table, _head_rows(heads, summary))
                _insert(new, _BODIES, ((id, self.readable_body(id) or b"") for id in sorted(bodies)))
                new.execute("COMMIT")
            file.sync()
            self.disconnect()
            self._quarantine()
            file.publish(self.path, rename=self.changes.replace)

    # -- damage --

    def salvage(self, take: Callable[[bytes], object]) -> TableSummary | None:
        """Pass each intact head of a damaged file to `take`. Return the summary, if it is intact."""
        status, summaries = status_of(self.path), []
        if status is None or not stat.S_ISREG(status.st_mode):
            return None
        with self._layout.table.open("rb") as file:
            file.read(1)  # SQLite reports a disk that is failing as a whole as damage, but it may recover
        self._connection = self._connect(self._layout.table, "mode=rw")
        self._connection.execute("PRAGMA writable_schema = ON")  # otherwise a truncated file is refused
        for table in (HEADS, SPARE_HEADS):
            with self._skipping_damage():
                summaries.append(self.summary(table))
            for head in self._readable_heads(table):
                take(head)
        return max(summaries, default=None)

    def _readable_heads(self, table: str) -> Iterator[bytes]:
        after, step = 0, 1
        while after < 1 << 62:
            with self._skipping_damage():
                for id, data in self._rows(table, after):
                    if id > after and _is_intact(id, data):
                        after, step = id, 1
                        yield data
                return
            after, step = after + step, step + step // 4 + 1  # look for the end of the damaged pages

    def readable_body(self, id: int) -> bytes | None:
        """Like `body`, but damaged pages count as missing."""
        data = None
        with self._skipping_damage():
            data = self.body(id)
        return data

    @contextlib.contextmanager
    def _skipping_damage(self) -> Iterator[None]:
        try:
            yield
        except (Corrupt, *_ERRORS) as error:
            if not isinstance(self._translated(error, "read"), Corrupt):
                raise

    def _quarantine(self) -> None:
        """Keep the old file. It also stays in place until it is replaced, so that a kill loses no intact row."""
        target = self._layout.quarantine / f"{secrets.token_hex(16)}{TABLE_SUFFIX}"
        status = status_of(self.path)
        if status is not None and stat.S_ISREG(status.st_mode):
            try:
                os.link(self.path, target)
            except OSError:  # a volume without hard links
                sync_file(shutil.copyfile(self.path, target))
            sync_directory(target.parent)
        elif status is not None:
            move_durably(self._layout.table, target)
        move_durably(Path(self._journal), Path(f"{target}-journal"))

    # -- the connection --

    def disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._for_writing = False
        if connection is not None:
            connection.close()

    def _connected(self) -> sqlite3.Connection:
        if self._connection is None:
            self._connection = self._connect(self._layout.table, "mode=rw")
            self._connection.executescript(
                "PRAGMA journal_mode = TRUNCATE; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON;"
                "PRAGMA cache_size = 64; PRAGMA cache_spill = 4096"  # pages; spilling early would cost fsyncs
            )
        return self._connection

    def _connect(self, path: Path, options: str) -> sqlite3.Connection:
        connection = sqlite3.connect(
            f"{path.as_uri()}?{options}",
            uri=True,
            timeout=self._timeouts.lock,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=16,  # each keeps the bytes that were last bound to it
        )
        connection.text_factory = bytes
        connection.executescript(
            "PRAGMA cell_size_check = ON; PRAGMA trusted_schema = OFF; PRAGMA secure_delete = OFF"
        )
        return connection

    def _translated(self, error: Exception, doing: str) -> Corrupt | StorageError:
        if isinstance(error, OSError):
            return storage_error(f"{doing} {self.path}", error)
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        if code & 0xFF in _DAMAGE:
            return Corrupt(str(error))
        if code == sqlite3.SQLITE_READONLY and os.access(self.path, os.W_OK):
            return Corrupt("its header forbids writing")
        number = {sqlite3.SQLITE_FULL: errno.ENOSPC, sqlite3.SQLITE_BUSY: errno.EBUSY}.get(
            code & 0xFF, errno.EIO
        )
        if code & 0xFF in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM):
            with contextlib.suppress(OSError):
                number = errno.EROFS if os.statvfs(self.path).f_flag & os.ST_RDONLY else errno.EACCES
        return storage_error(f"{doing} {self.path}", OSError(number, str(error)))


def _is_intact(id: int, data: object) -> bool:
    return (
        type(data) is bytes
        and len(data) >= _SUMMARY.size + TRAILER
        and zlib.crc32(data[:-4]) == checksum_of(data)
        and id_of(data) == id
    )


def _head_rows(heads: Iterable[bytes], summary: TableSummary) -> list[tuple[int, bytes]]:
    return [(0, sealed(_SUMMARY.pack(*summary), 0)), *sorted((id_of(head), head) for head in heads)]


def _apply(connection: sqlite3.Connection, changes: Transaction, summary: TableSummary) -> None:
    heads = _head_rows(changes.heads, summary)
    connection.execute("BEGIN IMMEDIATE")
    for table in (HEADS, SPARE_HEADS):
        _delete(connection, table, changes.old_heads)
        _insert(connection, table, heads)
    _delete(connection, _BODIES, changes.old_bodies)
    _insert(connection, _BODIES, changes.bodies)
    connection.execute("COMMIT")


def _insert(connection: sqlite3.Connection, table: str, rows: Iterable[tuple[int, Buffer]]) -> None:
    left = iter(rows)
    while some := list(islice(left, _ROWS_PER_STATEMENT)):
        places = ", ".join(["(?, ?)"] * len(some))
        connection.execute(f"REPLACE INTO {table} VALUES {places}", list(chain.from_iterable(some)))  # noqa: S608  # constants


def _delete(connection: sqlite3.Connection, table: str, ids: Iterable[int]) -> None:
    left = iter(sorted(ids))
    while some := list(islice(left, _ROWS_PER_STATEMENT)):
        connection.execute(f"DELETE FROM {table} WHERE id IN ({', '.join('?' * len(some))})", some)  # noqa: S608  # constants


# -- forks --

_files = weakref.WeakSet[TableFile]()
_forking = threading.Lock()
_held_for_fork = contextlib.ExitStack()


def _before_fork() -> None:
    """Close all connections. SQLite tracks its locks per process, so a child would wait for those of its parent."""
    _held_for_fork.enter_context(_forking)
    for file in list(_files):
        if file._lock.mutex.acquire(timeout=_FORK_WAIT):
            _held_for_fork.callback(file._lock.mutex.release)
            file.disconnect()


def _after_fork() -> None:
    _held_for_fork.pop_all().close()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)
