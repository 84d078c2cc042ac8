"""The file of a sqlite pool, and the connections to it.

Strategy: write-ahead log with full synchronisation, so a commit is one fsync and readers never wait for writers.
Threads write one after the other behind a lock of this process (fairer than SQLite's polling), processes behind BEGIN
IMMEDIATE. A connection serves one operation at a time and goes back to a stack. So there are as many connections as
operations that ran at once, and a thread that ends leaves none open. After any error but a full disk, a connection is
closed, not reused.

Even a deletion adds to the log, and the log can be emptied only if the file has space to grow by the new pages in it.
So a write commits only once a reserve covers that growth and a margin. On a full disk the log is emptied, and free
pages are given back. Only a deletion may use the margin, since another program could take it at once.

Rules
- Code in this process may open and close the file through SQLite only: otherwise POSIX would drop its locks. `stat` is
  allowed.
- A forked child never uses its parent's connections: they are kept unused, and the child opens its own.
- On a read-only file system SQLite reads a file without a log only if it is declared immutable. But the file may
  change, because it may be mounted elsewhere for writing. So after each read the file must be as it was when it was
  opened; if it changed, it is opened and read again.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import math
import os
import shutil
import sqlite3
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from laila.errors import BadValue, Corrupt, LailaError, LimitExceeded, StorageError, UnsafeVolume
from laila.pools.backend import REFUSALS, before_change
from laila.system.files.durable_files import identity, make_directory, reported, share, sync_directory
from laila.system.files.mounts import NETWORK, Disk, remember, require_mounted
from laila.system.files.reserve import Reserve, is_full
from laila.system.files.volume_verdict import SAFE, VolumeGuard, assess
from laila.system.runtime import forks
from laila.system.runtime.clock import SYSTEM

WAIT_SECONDS = 30.0
"""Seconds that a write waits for other writers before it fails with EBUSY."""
PAGE = 8192
"""Bytes of a page: reads 64 MiB 1.5 to 2 times as fast as SQLite's default of 4096, and 100 bytes equally fast."""
MARGIN = 256 << 10
"""Bytes that are reserved for the log of one deletion from a small file. The reserve changes in steps of this size."""
_LOG_RATIO = 128
"""Deleting a value logs the pages that list its pages and chunks: at most its size divided by this ratio."""
_MAX_MARGIN = 32 << 20
"""Bytes that are logged when the largest possible entry, of 4 GiB, is deleted."""
_SHRINK_WAIT_MS = 500  # for readers, which keep the log from being emptied
_LOW_SPACE = 32 << 20  # bytes; with less free space, deletions shrink the file
TIME_STEP = 0.02
"""Seconds after which a file system is certain to give a changed file a different mtime."""
MAX_REREADS = 100
"""Maximum number of times that a read starts again because another process changed the file."""

_APPLICATION = 0x4C61_696C  # "Lail", in the file's header
_VERSION = 2
_SCHEMA = (
    """CREATE TABLE records (
        key BLOB PRIMARY KEY,
        name BLOB,                  -- the beginning of its name in listings, if it has one
        lengths BLOB NOT NULL,      -- u64 little endian each: head, then every buffer
        checksum INTEGER NOT NULL,  -- crc32 of key, lengths, content
        size INTEGER NOT NULL,      -- bytes of the content: head, then every buffer
        content BLOB NOT NULL       -- its first chunk
    )""",
    "CREATE INDEX names ON records (name) WHERE name IS NOT NULL",
    "CREATE TABLE chunks (key BLOB, number INTEGER, data BLOB NOT NULL, PRIMARY KEY (key, number))",
    "CREATE TABLE totals (entries INTEGER NOT NULL, bytes INTEGER NOT NULL)",
    "INSERT INTO totals VALUES (0, 0)",
    """CREATE TRIGGER added AFTER INSERT ON records BEGIN
        UPDATE totals SET entries = entries + 1, bytes = bytes + new.size; END""",
    """CREATE TRIGGER removed AFTER DELETE ON records BEGIN
        UPDATE totals SET entries = entries - 1, bytes = bytes - old.size; END""",
    """CREATE TRIGGER replaced AFTER UPDATE ON records BEGIN
        UPDATE totals SET bytes = bytes + new.size - old.size; END""",
    f"PRAGMA application_id = {_APPLICATION}",
    f"PRAGMA user_version = {_VERSION}",
)


class Mode(enum.Enum):
    """How the file is opened; the value is SQLite's URI query."""

    WRITABLE = "mode=rwc"
    READ_ONLY = "mode=ro"
    IMMUTABLE = "mode=ro&immutable=1"


class _PoolDatabase(sqlite3.Connection):
    """A connection that knows its file."""

    file: tuple[int, int]

    def end(self, path: Path) -> None:
        """Close the connection, unless that could delete another disk's log.

        On close, SQLite deletes the log at `path`, even if another disk has been mounted there, because it compares
        only inode numbers. So the connection is leaked when the inode numbers match and the devices do not.
        """
        with contextlib.suppress(OSError):
            now = identity(path)
            if now != self.file and now[1] == self.file[1]:
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
                return
        self.close()


def admitted_volume(path: Path) -> VolumeGuard:
    """Return the guard of a database's volume, without writing anything. Raises UnsafeVolume and StorageError.

    No other machine may open the file, because the index of SQLite's log is in shared memory.
    """
    if not path.exists():
        require_mounted(path.parent)
    verdict = assess(path.parent)
    shared = verdict.mount.fstype in NETWORK or (verdict.answer == SAFE and not verdict.one_kernel)
    if shared:
        raise UnsafeVolume(
            f"{path} is on a network volume ({verdict.mount}), where SQLite loses rows as soon as two machines open "
            "the file; keep it on a local disk, or use a FilesystemPool there",
            reason="UNSAFE",
        )
    volume = VolumeGuard(path.parent)
    volume.admit()
    return volume


class Database:
    """Transactions on the SQLite file `path`. Thread-safe.

    Raises BadValue if the file belongs to another program or has another version.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._log = path.parent / f"{path.name}-wal"
        self._reserve = Reserve(path.parent / f"{path.name}-reserve", in_own_directory=False)
        self._writing = threading.Lock()
        self._idle: list[_PoolDatabase] = []
        self._opened_as = (0, 0, False)
        self._covered_pages = 0
        self._reserved_growth = 0
        self._refusal = ""
        self._closed = False
        with reported(f"open {path}"):
            self._volume = admitted_volume(path)
            make_directory(path.parent)
            remember(path.parent)
        try:
            self._open()
        except StorageError as error:
            if not is_full(error):
                raise
            self._reserve.release()  # the index of the log needs a new file
            self._open()
            self._reserve.refill(self._margin())
        forks.connected.add(self)

    def read[Result](self, operation: Callable[[sqlite3.Connection], Result]) -> Result:
        """Return the result of `operation`. Its statements see one snapshot only if it runs BEGIN and COMMIT."""
        for _ in range(MAX_REREADS):
            try:
                with self._borrowed("read") as connection:
                    result = operation(connection)
                if self._unchanged():
                    return result
            except LailaError:
                if self._unchanged():
                    raise
            self._reopen()
        raise StorageError(f"cannot read {self.path}: it keeps changing", reason="EBUSY")

    def write[Result](
        self, operation: Callable[[sqlite3.Connection], Result], *, frees_space: bool = False
    ) -> Result:
        """Run `operation` in a transaction that is on disk when this returns. On a full disk it is tried twice."""
        self._volume.require()
        if not self._writable():
            self._check_file()  # otherwise a new file would be created where its disk is no longer mounted
            self._reopen()  # it may be writable now
            if not self._writable():
                raise StorageError(
                    f"cannot write {self.path}: it is read-only ({self._refusal})",
                    reason=self._refusal,
                    executed="no",
                )
        writing = self._writing
        if not writing.acquire(timeout=WAIT_SECONDS):
            raise StorageError(
                f"cannot write {self.path}: other threads kept it locked for {WAIT_SECONDS:g} s (EBUSY)",
                reason="EBUSY",
                executed="no",
            )
        try:
            return self._transact_with_space(operation, frees_space)
        finally:
            writing.release()

    def _transact_with_space[Result](
        self, operation: Callable[[sqlite3.Connection], Result], frees_space: bool
    ) -> Result:
        was_full = False
        try:
            return self._transact(operation, frees_space)
        except StorageError as error:
            if not (was_full := is_full(error)):
                raise
            self._free_up_space(frees_space)
            return self._transact(operation, frees_space)
        finally:
            if was_full or (frees_space and self._free_bytes() < _LOW_SPACE):
                self._free_up_space(frees_space)
                self._reserve.refill(self._margin())

    def _transact[Result](
        self, operation: Callable[[sqlite3.Connection], Result], frees_space: bool
    ) -> Result:
        with self._borrowed("write") as connection:
            connection.execute("BEGIN IMMEDIATE")
            result = operation(connection)
            pages = connection.execute("PRAGMA page_count").fetchone()[0]
            if pages != self._covered_pages and not frees_space:
                with before_change(), reported(f"write {self.path}"):
                    self._cover(pages)
            connection.execute("COMMIT")
        # The commit of so much has emptied the log, unless there are readers.
        if self._reserved_growth > _LOW_SPACE:
            with contextlib.suppress(OSError):
                self._cover(pages)
        return result

    # -- full disks --------------------------------------------------------------------------------------

    def _cover(self, pages: int) -> None:
        """Reserve the space that the file needs to grow to this many pages, and the margin. Raises OSError."""
        growth = max(0, pages * PAGE - self.path.stat().st_size)
        margin = _margin_for(pages * PAGE)
        needed = margin + math.ceil(growth / MARGIN) * MARGIN
        reserved = self._reserve.size()
        if not needed <= reserved <= max(needed, margin + _LOW_SPACE):
            self._reserve.resize(reserved := needed)
        self._covered_pages = pages
        self._reserved_growth = reserved - margin

    def _margin(self) -> int:
        try:
            return _margin_for(self.path.stat().st_size)
        except OSError:
            return MARGIN

    def _free_up_space(self, with_margin: bool) -> None:
        """Give the disk the space of the reserve, of the log and of free pages, as far as that is possible."""
        with contextlib.suppress(OSError):
            self._reserve.resize(0 if with_margin else min(self._margin(), self._reserve.size()))
        self._covered_pages = 0
        with contextlib.suppress(StorageError), self._borrowed("write") as connection:
            connection.execute(f"PRAGMA busy_timeout = {_SHRINK_WAIT_MS}")
            try:
                self._shrink(connection)
            finally:
                connection.execute(f"PRAGMA busy_timeout = {WAIT_SECONDS * 1000:.0f}")

    def _shrink(self, connection: sqlite3.Connection) -> None:
        free_pages = math.inf
        while not connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
            before, free_pages = free_pages, connection.execute("PRAGMA freelist_count").fetchone()[0]
            if not 0 < free_pages < before:
                return
            pages = self._free_bytes() // PAGE // 6  # moving one also changes those that point to it
            connection.executescript(f"PRAGMA incremental_vacuum({max(1, pages)})")

    def _free_bytes(self) -> int:
        try:
            return shutil.disk_usage(self.path).free
        except OSError:  # the file is gone, so there is nothing to shrink
            return _LOW_SPACE

    def _writable(self) -> bool:
        return self.mode is Mode.WRITABLE

    def close(self) -> None:
        """Close every connection; those in use are closed when their operation ends. The last one removes the log."""
        self._closed = True
        forks.connected.discard(self)
        self._drop_idle()
        with contextlib.suppress(OSError):
            if self._reserved_growth and not self._log.exists() and self._reserve.size():
                self._reserve.resize(self._margin())

    # -- connections -------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _borrowed(self, doing: str) -> Iterator[sqlite3.Connection]:
        self._check_file()
        connection = None
        try:
            connection = self._take_idle() or self._connect(self.mode)
            yield connection
        except BaseException as error:
            failure = _translated(error, self.path, doing) if isinstance(error, sqlite3.Error) else error
            if connection is not None:
                self._roll_back(connection, keep=is_full(failure))
            if failure is not error:
                raise failure from error
            raise
        self._idle.append(connection)
        if self._closed:
            self._drop_idle()

    def _roll_back(self, connection: _PoolDatabase, *, keep: bool) -> None:
        """Roll back a failed transaction.

        On a full disk the connection is kept: the last one removes the log's index, and a new one needs space.
        """
        with contextlib.suppress(sqlite3.Error):
            if keep and not self._closed:
                connection.rollback()
                self._idle.append(connection)
                return
        connection.end(self.path)

    def _take_idle(self) -> _PoolDatabase | None:
        with contextlib.suppress(IndexError):
            while True:
                connection = self._idle.pop()
                if connection.file == self._identity:
                    return connection
                connection.end(self.path)  # it was in use while another disk was mounted
        return None

    def _drop_idle(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().end(self.path)

    def _connect(self, mode: Mode) -> _PoolDatabase:
        connection = sqlite3.connect(
            f"{self.path.as_uri()}?{mode.value}",
            uri=True,
            timeout=WAIT_SECONDS,
            isolation_level=None,
            check_same_thread=False,
            factory=_PoolDatabase,
        )
        try:
            if mode is Mode.WRITABLE:
                connection.execute(f"PRAGMA page_size = {PAGE}")  # of a new file
                # In a database that has pages, this would be a write.
                if not connection.execute("PRAGMA page_count").fetchone()[0]:
                    _retry_while_busy(lambda: connection.execute("PRAGMA auto_vacuum = INCREMENTAL"))
                _retry_while_busy(lambda: connection.execute("PRAGMA journal_mode = WAL"))
            connection.execute("PRAGMA synchronous = EXTRA")  # with a log the same as FULL
            connection.execute("PRAGMA fullfsync = ON")  # where fsync alone does not reach the disk
            connection.execute(f"PRAGMA journal_size_limit = {64 << 20}")
            connection.execute("PRAGMA secure_delete = FAST")  # Debian's default would log every deleted page
            connection.execute("PRAGMA cell_size_check = ON")
            connection.execute("PRAGMA trusted_schema = OFF")
            connection.file = identity(self.path)
        except BaseException:
            connection.close()
            raise
        return connection

    # -- opening -----------------------------------------------------------------------------------------

    def _open(self) -> None:
        """Open the file for writing if possible, else for reading.

        Check its header; create the tables in a new file.
        """
        existed = self.path.exists()
        if not existed:
            with contextlib.suppress(OSError):  # then SQLite creates it, or reports the error
                os.mknod(self.path, stat.S_IFREG | 0o666)  # opens nothing; the log gets the same mode
                share(self.path, self.path.parent)
        try:
            self._try_open(Mode.WRITABLE)
        except sqlite3.Error as error:
            problem = _translated(error, self.path, "open")
            if (
                not existed
                or not isinstance(problem, StorageError)
                or problem.reason not in _READ_ONLY_REASONS
            ):
                raise problem from error
            self._refusal = problem.reason
            self._open_for_reading()
        with reported(f"open {self.path}"):
            self._identity = identity(self.path)
            self._disk = Disk(self.path.parent)
            if not existed:
                sync_directory(self.path.parent)

    def _open_for_reading(self) -> None:
        try:
            self._try_open(Mode.READ_ONLY)
        except sqlite3.Error as error:
            if self._log.exists():
                raise StorageError(
                    f"cannot read {self.path}: its last writes are in {self._log.name}, and only a "
                    f"process that may write can recover them; open it once where it is writable (EROFS)",
                    reason="EROFS",
                ) from error
            SYSTEM.sleep(TIME_STEP)  # so that a later change gets another mtime
            self._opened_as = self._fingerprint()
            try:
                self._try_open(Mode.IMMUTABLE)
            except sqlite3.Error as again:
                raise _translated(again, self.path, "open") from again

    def _try_open(self, mode: Mode) -> None:
        connection = self._connect(mode)
        try:
            connection.execute("BEGIN IMMEDIATE" if mode is Mode.WRITABLE else "BEGIN")
            application, version, tables = connection.execute(
                "SELECT a.application_id, v.user_version, (SELECT count(*) FROM sqlite_master) "
                "FROM pragma_application_id AS a, pragma_user_version AS v"
            ).fetchone()
            if mode is Mode.WRITABLE and (application, version, tables) == (0, 0, 0):
                for statement in _SCHEMA:
                    connection.execute(statement)
            elif application != _APPLICATION:
                raise BadValue(f"{self.path} is a SQLite database of another program; choose another path")
            elif version != _VERSION:
                raise BadValue(
                    f"{self.path} has schema version {version}; this version of laila reads {_VERSION}"
                )
            connection.execute("COMMIT")
        except BaseException:
            connection.close()
            raise
        self.mode = mode
        self._idle.append(connection)

    def _reopen(self) -> None:
        self._drop_idle()
        self._open()

    def _unchanged(self) -> bool:
        """Whether an immutable file is unchanged; in other modes SQLite itself detects changes."""
        return self.mode is not Mode.IMMUTABLE or self._fingerprint() == self._opened_as

    def _fingerprint(self) -> tuple[int, int, bool]:
        """Return values that differ after another process has written."""
        with reported(f"read {self.path}"):
            status = self.path.stat()
            return status.st_mtime_ns, status.st_size, self._log.exists()

    def _check_file(self) -> None:
        """Raise if the file went away; SQLite would continue with a deleted file."""
        with reported(f"use {self.path}"):
            if (not self.path.exists() or identity(self.path) != self._identity) and self._disk.exchanged():
                make_directory(self.path.parent)
                self._reopen()
            if identity(self.path) != self._identity:
                raise StorageError(
                    f"{self.path} is not the file that was opened; was its volume unmounted or replaced?",
                    reason="ESTALE",
                )

    def leave_to_parent(self) -> None:
        """Set aside the parent's connections in a forked child, without closing them."""
        forks.inherited.extend(self._idle)
        self._idle = []
        self._writing = threading.Lock()


def _margin_for(file_size: int) -> int:
    """Return the bytes to reserve for the log of one deletion, whose value may fill the whole file."""
    return MARGIN + min(file_size // _LOG_RATIO, _MAX_MARGIN) // MARGIN * MARGIN


def _retry_while_busy(operation: Callable[[], object]) -> None:
    """Repeat while the file is busy: changing the journal mode does not wait for other processes that open the file."""
    until = SYSTEM.now() + WAIT_SECONDS
    while True:
        try:
            operation()
            return
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or SYSTEM.now() > until:
                raise
            SYSTEM.sleep(0.005)


_REASONS = {
    sqlite3.SQLITE_FULL: "ENOSPC",
    sqlite3.SQLITE_BUSY: "EBUSY",
    sqlite3.SQLITE_LOCKED: "EBUSY",
    sqlite3.SQLITE_PROTOCOL: "EBUSY",
    sqlite3.SQLITE_IOERR: "EIO",
    sqlite3.SQLITE_NOMEM: "ENOMEM",
}
_REFUSED = (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM)
_READ_ONLY_REASONS = ("EROFS", "EACCES")
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_FORMAT)


def _translated(error: sqlite3.Error, path: Path, doing: str) -> LailaError:
    code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    primary = code & 0xFF
    if primary in _DAMAGED:
        return Corrupt(f"{path} is damaged, or not a SQLite database: {error}; restore it from a replica")
    if primary == sqlite3.SQLITE_TOOBIG or isinstance(error, sqlite3.DataError):
        return LimitExceeded(f"cannot {doing} {path}: SQLite says {error}", limit="sqlite_blob")
    reason = _REASONS.get(primary, getattr(error, "sqlite_errorname", type(error).__name__))
    if code == sqlite3.SQLITE_IOERR_SHMSIZE:
        reason = "ENOSPC"  # the log's index could not grow
    elif primary in _REFUSED:
        reason = _refusal(path)
    return StorageError(
        f"cannot {doing} {path}: {error} ({reason})",
        reason=reason,
        executed="no" if reason in REFUSALS else "maybe",
    )


def _refusal(path: Path) -> str:
    """Return the errno name for SQLite's errors "unable to open" and "read-only"."""
    if path.is_dir():
        return "EISDIR"
    with contextlib.suppress(OSError):
        if os.statvfs(path.parent).f_flag & os.ST_RDONLY:
            return "EROFS"
    return "EACCES"
