"""The files of a directory replica: paths, locks, suspect marks and damaged files.

<directory>/<name>.maif                   the newest live version, replaced by rename only
<directory>/.laila/format                 the format of the directory (format_file.py)
<directory>/.laila/replica.json           the identity
<directory>/.laila/membership.maif        the newest membership document
<directory>/.laila/ballot                 the acceptor's state
<directory>/.laila/vouchers               key certificates for a new cluster secret
<directory>/.laila/table                  entries and promises (name_table.py); SQLite adds table-journal
<directory>/.laila/values/<digest>        the bytes of a large entry
<directory>/.laila/gone/<name>.maif       a tombstone
<directory>/.laila/suspect/<name>         why the files of this name do not count
<directory>/.laila/quarantine/            damaged files, under other names
<directory>/.laila/incoming/              versions that are being written
<directory>/.laila/log/                   the write-ahead log
<directory>/.laila/locks/                 lock files
<directory>/.laila/staging/               on a network volume: a directory for each holder of a lock (staging.py)

- No symbolic link below the directory itself is followed.
- A directory that lost its identity (unmounted, another disk mounted) counts as unavailable, not as empty.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import re
import secrets
import stat
import threading
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

from laila.common.system.durable_files import (
    closing,
    drop_cached,
    fsync,
    identity,
    make_directory,
    open_shared,
    replace_durably,
    reported,
    storage_error,
    sync_directory,
    try_flock,
)
from laila.common.system.format_file import REPLICA, REPLICA_WITH_TABLE, SHARED, FormatFile
from laila.common.system.macos import IS_MACOS
from laila.common.system.mounts import ONE_KERNEL, Disk
from laila.common.system.revalidation import NFS, refresh_directory, refresh_name
from laila.common.system.staging import DIRECT, Changes, Staging
from laila.errors import LockLost, LockTimeout, LockUnavailable, StorageError
from laila.locks import LockService, connect
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.versions import Suspect, is_version_name
from laila.stores.shared.store_directory import FORMAT, METADATA_DIR, SUFFIX, names_in

AnyPath = TypeVar("AnyPath", str, Path)

READING = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
"""The flags for opening a file that any program may have put there."""
UNREADABLE = ("EIO", "EILSEQ", "EUCLEAN", "EBADMSG", "ELOOP")
"""The errno names for bytes that a disk cannot return, or returns damaged."""
STRIPES = 64
_DISK = re.compile(r"\((EROFS|ENOSPC|EDQUOT|EACCES|EPERM)\)")
"""Finds the errno name in the message about a lock file that cannot be written."""
MAX_MARK_SIZE = 2000
"""The maximum size of a suspect mark, in bytes."""
_MARK = re.compile(rb"([0-9a-f]{16})\n(.*)", re.DOTALL)
LOG_SUFFIX, TABLE_SUFFIX, _ENTRY_SUFFIX, _NAME_SUFFIX = ".log", ".table", ".entry", ".name"
"""The suffixes in quarantine of a log segment, a name table, the bytes of an entry, and the name of that entry."""
_MIN_LOCK_PAUSE, _MAX_LOCK_PAUSE = 0.0002, 0.002
PARTS = ("gone", "suspect", "quarantine", "incoming", "log", "locks", "values")


class DirectoryLayout:
    """The paths and the suspect marks of one directory replica. The file system is not touched before `open`."""

    def __init__(self, root: str | os.PathLike[str], *, create: bool = True) -> None:
        self.root = Path(root).absolute()
        self.metadata_dir = self.root / METADATA_DIR
        self.identity = self.metadata_dir / "replica.json"
        self.membership = self.metadata_dir / f"membership{SUFFIX}"
        self.ballot = self.metadata_dir / "ballot"
        self.certificates = self.metadata_dir / "vouchers"
        self.table = self.metadata_dir / "table"
        self.records = {
            "stamp": self.identity,
            "membership": self.membership,
            "ballot": self.ballot,
            "vouchers": self.certificates,
        }
        """The file of each record, by the record's name. Its lock file has that name too."""
        self.gone, self.suspect, self.quarantine, self.incoming, self.log, self.locks, self.values = (
            self.metadata_dir / part for part in PARTS
        )
        # A replica adopts the artifacts of a shared store. The reverse would overlook the log and the suspect marks.
        self.format = FormatFile(
            self.root, self.root / FORMAT, REPLICA, adopts=(SHARED,), upgraded=REPLICA_WITH_TABLE
        )
        self.fstype = ""
        """The type of the file system, once the directory is open."""
        self.is_local = False
        """Whether only one kernel uses the file system, so that a `stat` shows every change immediately."""
        self._create = create
        self._live = f"{self.root}/"
        self._tombstones = f"{self.gone}/"
        self._marks = f"{self.suspect}/"
        self._made = False

    def live_file(self, name: str) -> str:
        """The path of a live version. The caller has checked the name."""
        return self.current(f"{self._live}{name}{SUFFIX}")

    def gone_file(self, name: str) -> str:
        """The path of a tombstone. The caller has checked the name."""
        return self.current(f"{self._tombstones}{name}{SUFFIX}")

    def current(self, path: AnyPath) -> AnyPath:
        """Return `path`, once it leads to the file that it had on the server at the last `revalidate`, or later."""
        refresh_name(path, self.fstype)
        return path

    def open(self) -> None:
        """Create the directory if it is missing and `create` is set. Raises StorageError."""
        with reported(f"use {self.root} as a replica"):
            if not self.root.is_dir() and self._create:
                make_directory(self.root)
            if not self.root.exists():
                raise StorageError(
                    f"{self.root} does not exist; mount its volume, or create an empty directory to have this replica "
                    "rebuilt in it",
                    reason="ENOENT",
                )
            if not self.root.is_dir():
                raise NotADirectoryError(20, "it is not a directory")
        self.fstype = Disk(self.root).fstype
        self.revalidate()
        self.format.check()
        self.require_real()

    def revalidate(self) -> None:
        """Make the next accesses see the changes of other machines."""
        if self.fstype in NFS:
            for directory in (self.root, self.metadata_dir, self.gone, self.suspect, self.values):
                refresh_directory(directory)
            for file in (self.root / FORMAT, self.table, *self.records.values()):
                refresh_name(file, self.fstype)

    @contextlib.contextmanager
    def changing(self, lock: str) -> Iterator[Changes]:
        """Yield the means to rename and remove files under this lock, which the caller has just acquired.

        Raises StorageError.
        """
        if self.fstype in ONE_KERNEL:
            yield DIRECT
            return
        try:
            with contextlib.ExitStack() as stack:
                with reported(f"write to {self.root}"):
                    staging = stack.enter_context(
                        Staging(self.root, self.metadata_dir / "staging", lock, self.fstype)
                    )
                self.revalidate()
                yield staging
        except LockLost as error:
            raise StorageError(f"cannot write to {self.root}: {error}", reason="ENOLCK") from error

    def inode(self) -> tuple[int, int]:
        """Return the device and inode, which tell this directory from another at the same path. Raises StorageError."""
        try:
            return identity(self.root)
        except OSError as error:
            raise self.unavailable() from error

    def unavailable(self) -> StorageError:
        return StorageError(
            f"{self.root} is unavailable: the directory that was opened there is gone; mount it again or put it back, "
            "then try again",
            reason="ESTALE",
        )

    def require_real(self) -> None:
        """Raise StorageError if one of the metadata directories is not a real directory."""
        for directory in (self.metadata_dir, *(self.metadata_dir / part for part in PARTS)):
            with reported(f"stat {directory}"), contextlib.suppress(FileNotFoundError):
                if not stat.S_ISDIR(directory.lstat().st_mode):
                    raise StorageError(
                        f"{directory} is not a directory; remove it, because the replica keeps its records there",
                        reason="ENOTDIR",
                    )

    def make_metadata_dirs(self, *, again: bool = False) -> None:
        """Create the metadata directories durably; `again` if one was found missing. Raises StorageError."""
        if self._made and not again and self.incoming.is_dir():
            return
        self.require_real()
        with reported(f"create {self.metadata_dir}"):
            for part in PARTS:
                make_directory(self.metadata_dir / part, below=self.root)  # its volume may have gone
        self.format.write(self.incoming)
        self._made = True

    def set_aside(self, path: str, name: str, changes: Changes) -> None:
        """Move a damaged file to quarantine, if it exists. The caller holds the lock of the name. Raises OSError."""
        if changes.move(path, self.quarantine / f"{name}.{secrets.token_hex(4)}{SUFFIX}"):
            sync_directory(self.quarantine)
            sync_directory(Path(path).parent)

    def quarantine_file_of_entry(self, name: str) -> Path:
        """Return a new path for a damaged entry. Its name may not be a file name, so it is written beside it."""
        path = self.quarantine / f"{secrets.token_hex(16)}{_ENTRY_SUFFIX}"
        replace_durably(path.with_suffix(_NAME_SUFFIX), name.encode(), None, directory=self.incoming)
        return path

    def quarantined(self) -> list[str]:
        """The names of the artifacts, entries, log segments and tables in quarantine, sorted. Raises StorageError."""
        names = set()
        for file in names_in(self.quarantine, checked=False):
            if file.endswith(SUFFIX):
                names.add(file.removesuffix(SUFFIX).rpartition(".")[0])
            elif file.endswith((LOG_SUFFIX, TABLE_SUFFIX)):
                names.add(file)
            elif file.endswith(_ENTRY_SUFFIX):
                try:
                    names.add(contents((self.quarantine / file).with_suffix(_NAME_SUFFIX)).decode())
                except (OSError, ValueError):
                    names.add(file)
        return sorted(filter(is_version_name, names))

    # -- suspect marks; these methods raise OSError --

    def mark_of(self, name: str) -> Suspect | None:
        """Return the mark of this name, or None if it is not suspect."""
        try:
            descriptor = os.open(self.current(self._marks + name), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        except FileNotFoundError:
            return None
        with closing(descriptor):
            data, status = os.read(descriptor, MAX_MARK_SIZE), os.fstat(descriptor)
        if found := _MARK.fullmatch(data):
            return Suspect(found[2].decode("utf-8", "replace"), found[1].decode())
        # On a full disk the mark was written without its id: derive one from the file's inode and time.
        digest = hashlib.sha256(b"%d %d" % (status.st_ino, status.st_ctime_ns) + data).hexdigest()[:16]
        return Suspect("the version here was damaged or lost", digest)

    def mark(self, name: str, reason: str) -> None:
        """Durably write a new mark, which consists of an id and a readable reason.

        The id is random, so that the repair of one loss does not clear the mark of a later one.
        """
        with closing(open_shared(self._marks + name, os.O_WRONLY | os.O_NOFOLLOW)) as descriptor:
            with contextlib.suppress(OSError):  # on a full disk the empty file is the mark
                os.truncate(descriptor, 0)
                os.write(descriptor, f"{secrets.token_hex(8)}\n{reason}".encode()[:MAX_MARK_SIZE])
            fsync(descriptor)
        sync_directory(self.suspect)

    def clear_mark(self, name: str, changes: Changes) -> None:
        """Remove the mark. A power failure may bring it back, which costs one comparison."""
        changes.remove(self.suspect / name)

    def marked(self) -> set[str]:
        """Return the names that have a mark."""
        try:
            return set(os.listdir(self.suspect))  # noqa: PTH208  # names are wanted
        except FileNotFoundError:
            return set()


class Stripes:
    """The flock files of a replica: `STRIPES` of them shared by all names, and one for each record.

    The locks are not re-entrant, and the metadata directories must already exist.
    """

    def __init__(self, layout: DirectoryLayout, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> None:
        self._timeouts = timeouts
        self._layout = layout
        self._directory, self._root = layout.locks, layout.root
        self._mutex = threading.Lock()
        self._service: LockService | None = None
        self._closed = False

    def name(self, name: str, timeout: float | None = None) -> contextlib.AbstractContextManager[Changes]:
        """Hold the lock of a name against all other writers. Raises StorageError."""
        if not IS_MACOS:
            return self.record(_stripe(name), timeout)
        return self._both_cases(name, timeout)

    @contextlib.contextmanager
    def _both_cases(self, name: str, timeout: float | None) -> Iterator[Changes]:
        with contextlib.ExitStack() as held:  # names that differ only in case may share one file
            stripes = sorted({_stripe(name), _stripe(name.casefold())})
            changes = {stripe: held.enter_context(self.record(stripe, timeout)) for stripe in stripes}
            yield changes[_stripe(name)]

    @contextlib.contextmanager
    def record(self, record: str, timeout: float | None = None) -> Iterator[Changes]:
        """Hold the lock of a record against all other writers. Raises StorageError after `timeout` seconds."""
        service, seconds = self._opened(), self._timeouts.lock if timeout is None else timeout
        try:
            hold = service.lock(record).acquire(seconds)
        except LockTimeout as error:
            raise StorageError(
                f"cannot write to {self._root}: its lock {record!r} was held for {seconds:g} s by "
                f"{error.holder or 'another process'}; stop that process if it is hung, then try again",
                reason="EBUSY",
            ) from error
        except LockUnavailable as error:
            if match := _DISK.search(str(error)):
                number = getattr(errno, match[1])
                reason = OSError(number, os.strerror(number))
                raise storage_error(f"write to {self._root}", reason) from error
            raise StorageError(f"cannot write to {self._root}: {error}", reason="ENOLCK") from error
        with hold, self._layout.changing(record) as changes:
            yield changes

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            service, self._service = self._service, None
        if service is not None:
            service.close()

    def _opened(self) -> LockService:
        with self._mutex:
            if self._closed:
                raise StorageError(f"the replica {self._root} is closed; open it again", reason="EBADF")
            if self._service is None:
                self._service = connect(f"flock:{self._directory}", create=False)
            return self._service


class ShortLock:
    """A flock that is taken for nearly every request. `with` holds it exclusively; threads always exclude each other.

    Unlike those of `Stripes`, it writes no record of its holder, so it is cheap and works on a read-only disk.
    """

    def __init__(self, layout: DirectoryLayout, name: str, timeouts: Timeouts) -> None:
        self._layout, self._timeouts = layout, timeouts
        self._path = f"{layout.locks}/{name}.lock"
        self.mutex = threading.Lock()
        self._descriptor = -1

    def acquire(self, *, shared: bool = False) -> None:
        """Raises StorageError."""
        deadline = time.monotonic() + self._timeouts.lock
        if not self.mutex.acquire(timeout=self._timeouts.lock):
            raise self._busy()
        try:
            self._descriptor = self._open(shared)
            if self._descriptor >= 0:
                self._flock(fcntl.LOCK_SH if shared else fcntl.LOCK_EX, deadline)
        except BaseException as error:
            self.release()
            if isinstance(error, OSError) and not isinstance(error, StorageError):
                raise storage_error(f"lock {self._path}", error) from error
            raise

    def release(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        try:
            if descriptor >= 0:
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may have a copy of the descriptor
                finally:
                    os.close(descriptor)
        except OSError:  # the volume has gone, and the lock with it
            pass
        finally:
            self.mutex.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        self.release()

    def _open(self, shared: bool) -> int:
        """Open the lock file. Return -1 to a reader that can neither find nor create it, as in a read-only backup."""
        flags = READING if shared else READING | os.O_RDWR
        try:
            return os.open(self._path, flags)
        except FileNotFoundError:
            if shared and not os.access(self._layout.locks, os.W_OK):
                return -1
        if not shared:
            self._layout.make_metadata_dirs(again=True)
        return open_shared(self._path, flags)

    def _flock(self, operation: int, deadline: float) -> None:
        pause = _MIN_LOCK_PAUSE
        while not try_flock(self._descriptor, operation):
            if time.monotonic() >= deadline:
                raise self._busy()
            time.sleep(pause)
            pause = min(2 * pause, _MAX_LOCK_PAUSE)

    def _busy(self) -> StorageError:
        return StorageError(
            f"cannot use {self._layout.root}: {self._path} was locked for {self._timeouts.lock:g} s; stop the process "
            "that holds it if it is hung, then try again",
            reason="EBUSY",
        )


def _stripe(name: str) -> str:
    return f"{zlib.crc32(name.encode()) % STRIPES:02}"


def contents(path: str | os.PathLike[str]) -> bytes:
    """Read a file up to its initial size, without following a symbolic link. Raises OSError."""
    with open(path, "rb", opener=lambda name, _: os.open(name, READING)) as file:
        return file.read(os.fstat(file.fileno()).st_size)


def status_of(path: str) -> os.stat_result | None:
    """Return the `lstat` of a file, or None if it is missing. Raises OSError."""
    try:
        return os.lstat(path)
    except FileNotFoundError:
        return None


def forget_cached(path: str | Path) -> None:
    """Drop the file from the page cache, where the system can do that, so that it is read from the disk."""
    with closing(os.open(path, READING)) as descriptor, contextlib.suppress(OSError):
        drop_cached(descriptor)


def sync_if_writable(descriptor: int) -> None:
    """Make a file that another process wrote durable. Raises OSError."""
    try:
        fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS):  # a read-only file system has nothing to write
            raise
