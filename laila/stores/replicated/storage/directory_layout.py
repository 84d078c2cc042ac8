"""The files of a directory replica: paths, locks, suspect marks and damaged files.

<directory>/<name>.maif                   the newest live version, replaced by rename only
<directory>/.laila/format                 the format of the directory (format_file.py)
<directory>/.laila/replica.json           the identity
<directory>/.laila/membership.maif        the newest membership document
<directory>/.laila/ballot                 the acceptor's state
<directory>/.laila/vouchers               key certificates for a new cluster secret
<directory>/.laila/gone/<name>.maif       a tombstone
<directory>/.laila/suspect/<name>         why the files of this name do not count
<directory>/.laila/quarantine/            damaged files, under other names
<directory>/.laila/incoming/              versions that are being written
<directory>/.laila/log/                   the write-ahead log
<directory>/.laila/locks/                 lock files

- No symbolic link below the directory itself is followed.
- A directory that lost its identity (unmounted, another disk mounted) counts as unavailable, not as empty.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import secrets
import stat
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path

from laila.common.name_rules import is_name
from laila.common.system.durable_files import (
    closing,
    fsync,
    identity,
    make_directory,
    move_durably,
    open_shared,
    reported,
    storage_error,
    sync_directory,
)
from laila.common.system.format_file import REPLICA, SHARED, FormatFile
from laila.common.system.macos import IS_MACOS
from laila.errors import LockTimeout, LockUnavailable, StorageError
from laila.locks import LockService, connect
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.versions import Suspect
from laila.stores.shared.store_directory import FORMAT, METADATA_DIR, SUFFIX, names_in

READING = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
"""The flags for opening a file that any program may have put there."""
UNREADABLE = ("EIO", "EILSEQ", "EUCLEAN", "EBADMSG", "ELOOP")
"""The errno names for bytes that a disk cannot return, or returns damaged."""
STRIPES = 64
_DISK = re.compile(r"\((EROFS|ENOSPC|EDQUOT|EACCES|EPERM)\)")
"""Finds the errno name in the message about a lock file that cannot be written."""
_MAX_MARK_SIZE = 2000
"""The maximum size of a suspect mark, in bytes."""
_MARK = re.compile(rb"([0-9a-f]{16})\n(.*)", re.DOTALL)
LOG_SUFFIX = ".log"
"""The suffix of a log segment in quarantine."""
PARTS = ("gone", "suspect", "quarantine", "incoming", "log", "locks")


class DirectoryLayout:
    """The paths and the suspect marks of one directory replica. The file system is not touched before `open`."""

    def __init__(self, root: str | os.PathLike[str], *, create: bool = True) -> None:
        self.root = Path(root).absolute()
        self.metadata_dir = self.root / METADATA_DIR
        self.identity = self.metadata_dir / "replica.json"
        self.membership = self.metadata_dir / f"membership{SUFFIX}"
        self.ballot = self.metadata_dir / "ballot"
        self.certificates = self.metadata_dir / "vouchers"
        self.records = {
            "stamp": self.identity,
            "membership": self.membership,
            "ballot": self.ballot,
            "vouchers": self.certificates,
        }
        """The file of each record, by the record's name. Its lock file has that name too."""
        self.gone, self.suspect, self.quarantine, self.incoming, self.log, self.locks = (
            self.metadata_dir / part for part in PARTS
        )
        # A replica adopts the artifacts of a shared store. The reverse would overlook the log and the suspect marks.
        self.format = FormatFile(self.root, self.root / FORMAT, REPLICA, adopts=(SHARED,))
        self._create = create
        self._live = f"{self.root}/"
        self._tombstones = f"{self.gone}/"
        self._marks = f"{self.suspect}/"
        self._made = False

    def live_file(self, name: str) -> str:
        """The path of a live version. The caller has checked the name."""
        return f"{self._live}{name}{SUFFIX}"

    def gone_file(self, name: str) -> str:
        """The path of a tombstone. The caller has checked the name."""
        return f"{self._tombstones}{name}{SUFFIX}"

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
        self.format.check()
        self.require_real()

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

    def make_metadata_dirs(self) -> None:
        """Create the metadata directories durably. Raises StorageError."""
        if self._made and self.incoming.is_dir():
            return
        self.require_real()
        with reported(f"create {self.metadata_dir}"):
            for part in PARTS:
                make_directory(self.metadata_dir / part, below=self.root)  # its volume may have gone
        self.format.write(self.incoming)
        self._made = True

    def set_aside(self, path: str, name: str) -> None:
        """Move a damaged file to quarantine, if it exists. The caller holds the lock of the name. Raises OSError."""
        move_durably(Path(path), self.quarantine / f"{name}.{secrets.token_hex(4)}{SUFFIX}")

    def quarantined(self) -> list[str]:
        """The names of the artifacts and the log segments in quarantine, sorted. Raises StorageError."""
        files = names_in(self.quarantine, checked=False)
        names = {file.removesuffix(SUFFIX).rpartition(".")[0] for file in files if file.endswith(SUFFIX)}
        return sorted(filter(is_name, names | {file for file in files if file.endswith(LOG_SUFFIX)}))

    # -- suspect marks; these methods raise OSError --

    def mark_of(self, name: str) -> Suspect | None:
        """Return the mark of this name, or None if it is not suspect."""
        try:
            descriptor = os.open(self._marks + name, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        except FileNotFoundError:
            return None
        with closing(descriptor):
            data, status = os.read(descriptor, _MAX_MARK_SIZE), os.fstat(descriptor)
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
                os.write(descriptor, f"{secrets.token_hex(8)}\n{reason}".encode()[:_MAX_MARK_SIZE])
            fsync(descriptor)
        sync_directory(self.suspect)

    def clear_mark(self, name: str) -> None:
        """Remove the mark. A power failure may bring it back, which costs one comparison."""
        (self.suspect / name).unlink(missing_ok=True)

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
        self._directory, self._root = layout.locks, layout.root
        self._mutex = threading.Lock()
        self._service: LockService | None = None
        self._closed = False

    def name(self, name: str, timeout: float | None = None) -> contextlib.AbstractContextManager[object]:
        """Hold the lock of a name against all other writers. Raises StorageError."""
        if not IS_MACOS:
            return self.record(_stripe(name), timeout)
        with contextlib.ExitStack() as held:  # names that differ only in case may share one file
            for stripe in sorted({_stripe(name), _stripe(name.casefold())}):
                held.enter_context(self.record(stripe, timeout))
            return held.pop_all()

    @contextlib.contextmanager
    def record(self, record: str, timeout: float | None = None) -> Iterator[None]:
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
        try:
            yield
        finally:
            hold.release()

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


def _stripe(name: str) -> str:
    return f"{zlib.crc32(name.encode()) % STRIPES:02}"


def contents(path: str | os.PathLike[str]) -> bytes:
    """Read a file up to its initial size, without following a symbolic link. Raises OSError."""
    with open(path, "rb", opener=lambda name, _: os.open(name, READING)) as file:
        return file.read(os.fstat(file.fileno()).st_size)
