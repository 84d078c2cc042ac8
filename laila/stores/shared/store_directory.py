"""The paths of a store's files, and checks that its volume is safe and is still the one that was opened.

<shared>/<name>.maif                    the artifact, replaced by rename only
<shared>/<name>.lock                    its lock file
<shared>/.<name>.maif.<random>.tmp      a version being written
<shared>/.laila/format                  the format of the directory (format_file.py)
<shared>/.laila/staging/                a directory for each holder of a lock (staging.py)
<shared>/.laila/vouchers                key certificates that were renewed
<shared>/.laila/restored.maif           a signed record that a backup was restored
<shared>/.laila/removed/<name>.maif     a signed version that records that the artifact was removed
<shared>/.laila/latest/<name>.version   the number and the root of the latest version
<shared>/.laila/plain/<name>.ids        the ids of earlier files without a lineage (lineage.py)
<shared>/.laila/earlier/, expiring/     replaced versions, and the names that have a ttl (kept_files.py)

A fingerprint shows whether a file may have changed, without reading it. Changing a file updates its ctime, which no
program can set. But that clock moves in steps, so a second change within one step does not show (Git calls this
"racy"). Therefore a fingerprint taken sooner than `SETTLE_TIME` seconds after the file's last change proves nothing,
and is marked as `unsettled`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path

from laila.errors import RolledBack, StorageError
from laila.servers.store_argument import StoreArgument
from laila.stores.rollback_guard import HighWaterMark
from laila.stores.shared.store_birth import StoreBirth
from laila.system.files.durable_files import (
    closing,
    fsync,
    identity,
    make_directory,
    open_shared,
    refuse_links,
    reported,
    reported_unless_missing,
    sync_directory,
)
from laila.system.files.format_file import SHARED, FormatFile
from laila.system.files.mounts import Mount, mount_of, remember, require_mounted
from laila.system.files.reserve import Reserve
from laila.system.files.revalidation import SMB, list_current, read_current, revalidate
from laila.system.name_rules import check_name, is_name
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.interrupts import ignoring

SUFFIX = ".maif"
_TEMPORARY = re.compile(r"\.(?P<name>.+)\.maif\.[0-9a-f]{12}\.tmp", re.DOTALL)
METADATA_DIR = ".laila"
FORMAT = f"{METADATA_DIR}/format"
_REMOVED = "removed"
_LATEST = re.compile(rb"0([0-9]{18}) ([0-9a-f]{64})\n")
_VOLATILE = ("tmpfs", "ramfs")


class StoreDirectory:
    """The directory of one store. The constructor creates the directory if it is missing."""

    def __init__(self, shared_path: str | os.PathLike[str], home: Path | None = None) -> None:
        """`home`: the directory of this user's caches and of the mount records (see mounts.py)."""
        self.root = Path(shared_path).absolute()
        self.argument = StoreArgument(str(self.root))
        with reported_unless_missing(f"use {self.root} as a store"):
            revalidate(self.root / FORMAT, mount_of(self.root).fstype)
            if not self.root.is_dir() or _empty(self.root):
                require_mounted(self.root, home)
                make_directory(self.root)
            self._opened = identity(self.root)
            self.staging = self.root / METADATA_DIR / "staging"
            self.restored = self.root / METADATA_DIR / "restored.maif"
            refuse_links(self.root / METADATA_DIR, self.root / METADATA_DIR / _REMOVED)
        self.reserve = Reserve(self.root / METADATA_DIR / "reserve")
        self.format = FormatFile(self.root, self.root / FORMAT, SHARED)
        self.format.check()
        remember(self.root, home)
        self.mount = mount_of(self.root)
        self.key = _key(self.root, self.mount)
        self._birth = StoreBirth(self.root / FORMAT, self.restored, is_local=self.mount.one_kernel)
        prefix = re.sub(r"[^A-Za-z0-9_]+", "-", self.root.name).strip("-")[:40]
        self.cache_name = f"{prefix or 'store'}-{self.key[:24]}"  # readable and unique

    def artifact(self, name: str) -> Path:
        """The path of an artifact. Raises BadName."""
        return self.root / f"{check_name('artifact', name)}{SUFFIX}"

    def removed(self, name: str) -> Path:
        """The path of the version that records the removal of an artifact."""
        return self.root / METADATA_DIR / _REMOVED / f"{check_name('artifact', name)}{SUFFIX}"

    def revalidate(self, path: Path) -> None:
        """Make the next access to `path` see the changes of other machines."""
        revalidate(path, self.mount.fstype)

    def exists(self, path: Path) -> bool:
        """Whether there is a file at `path` now. Raises OSError."""
        try:
            return self.read_current(path, lambda: self.require_file(path))
        except FileNotFoundError:
            return False

    def require_file(self, path: Path) -> bool:
        """Return True, or raise FileNotFoundError. Unlike `stat`, opening a file on SMB always asks the server."""
        if self.mount.fstype not in SMB:
            return bool(path.stat())
        os.close(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        return True

    def read_current[T](self, path: Path, read: Callable[[], T], *, expected: bool = False) -> T:
        """Call `read` on the current file at `path`. If that file is `expected`, try again while it is missing."""
        if self.mount.one_kernel:
            return read()
        transient = (RolledBack, FileNotFoundError) if expected else RolledBack
        return read_current(path, self.mount.fstype, read, lambda error: isinstance(error, transient))

    def unfinished(self) -> dict[str, list[Path]]:
        """The temporary files by artifact: of versions that are being written, and of writers that were killed."""
        by_name: dict[str, list[Path]] = {}
        with reported_unless_missing(f"list {self.root}"), os.scandir(self.root) as entries:
            for entry in entries:
                match = _TEMPORARY.fullmatch(entry.name)
                if match and is_name(match["name"]):
                    by_name.setdefault(match["name"], []).append(Path(entry.path))
        return by_name

    def make_tombstone_directory(self) -> None:
        """Create the directory for `removed` durably. Symbolic links in its path are refused."""
        removed = self.root / METADATA_DIR / _REMOVED
        refuse_links(removed.parent, removed)
        make_directory(removed, below=self.root)

    def require(self) -> None:
        """Raise StorageError when the directory that was opened is unreachable, or now has an unknown format.

        The same volume, mounted again, is accepted. A blank directory or another store in its place is not.
        """
        try:
            now = identity(self.root)
        except OSError as error:
            raise self._unmounted_error() from error
        has_moved = now != self._opened
        if has_moved:
            if _key(self.root, mount_of(self.root)) != self.key:
                raise self._unmounted_error()
            self._opened = now
        if not self._birth.is_same_store(has_moved=has_moved):
            with reported_unless_missing(f"use {self.root} as a store"):
                refuse_links(self.root / METADATA_DIR)  # that would be the more precise cause
            raise StorageError(
                f"{self.root} is now blank or another store, so this program leaves it alone; put the store back, or "
                f"restore it and run {self.argument.command('backup restored')}. To start over, open it again",
                reason="ESTALE",
            )
        self.format.check()

    def _unmounted_error(self) -> StorageError:
        return StorageError(
            f"{self.root} is unreachable: it is gone, or {self.mount} is no longer mounted there; mount it, then try "
            "again. If the directory was deleted, restore it, or open the store again to start over; then run "
            f"{self.argument.command('backup restored')}",
            reason="ESTALE",
        )


class PlainFileList:
    """The `PlainFileArchive` of one name. Only the holder of its lock uses it. Raises StorageError."""

    def __init__(self, directory: StoreDirectory, name: str) -> None:
        self._directory = directory
        self._path = directory.root / METADATA_DIR / "plain" / f"{name}.ids"

    def __contains__(self, file_id: str) -> bool:
        with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"read {self._path}"):
            return file_id.encode() in self._directory.read_current(self._path, self._path.read_bytes)
        return False

    def add(self, file_ids: Sequence[str]) -> None:
        with reported(f"write {self._path}"):
            refuse_links(self._path.parent)
            make_directory(self._path.parent, below=self._directory.root)
            with os.fdopen(open_shared(self._path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW), "a") as file:
                print(*file_ids, file=file, flush=True)
                fsync(file.fileno())
            sync_directory(self._path.parent)


class LatestVersionFile:
    """Lets the version numbers of a name continue on any node after its artifact was damaged or deleted by hand.

    It can only raise the next number, and readers never use it. So it is neither signed nor fsynced, and its errors
    fail no write.
    """

    def __init__(self, directory: StoreDirectory, name: str) -> None:
        self._directory = directory
        self._path = directory.root / METADATA_DIR / "latest" / f"{name}.version"

    def read(self) -> HighWaterMark | None:
        self._directory.revalidate(self._path)
        with ignoring(OSError), closing(os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)) as file:
            if match := _LATEST.match(os.read(file, 100)):
                return HighWaterMark(int(match[1]), match[2].decode())
        return None

    def write(self, mark: HighWaterMark) -> None:
        with ignoring(OSError):
            refuse_links(self._path.parent)
            if not self._path.parent.is_dir():
                make_directory(self._path.parent, below=self._directory.root)
            with closing(open_shared(self._path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
                os.write(file, f"{mark.sequence:019} {mark.root}\n".encode())

    def remove(self) -> None:
        with ignoring(OSError):
            refuse_links(self._path.parent)
            self._path.unlink()


def names_in(directory: Path, suffix: str = "", *, checked: bool = True) -> list[str]:
    """Return the sorted names that end with `suffix`, without it. A missing directory counts as empty.

    With `checked`, only names that `check_name` accepts are returned. Raises StorageError.
    """
    with reported_unless_missing(f"list {directory}"):
        try:
            files = list_current(directory)
        except FileNotFoundError, NotADirectoryError:
            return []
    names = (file[: len(file) - len(suffix)] for file in files if file.endswith(suffix))
    return sorted(name for name in names if not checked or is_name(name))


def has_store(directory: Path) -> bool:
    """Return whether a store or agents have written to a directory. Raises StorageError."""
    with reported(f"read {directory}"):
        if (directory / FORMAT).exists():
            return True
    # Programs of the public MAIF library write only artifacts.
    return any(names_in(directory / part, SUFFIX) for part in ("", "agents", "results"))


def _empty(directory: Path) -> bool:
    """Whether the directory has no files of a store."""
    with os.scandir(directory) as entries:
        return not any(entry.name.endswith(SUFFIX) for entry in entries)


def _key(root: Path, mount: Mount) -> str:
    """The identity of a store on this machine: a hash of its path and of the volume that is mounted there."""
    # Two tmpfs differ only in their device number. For other file systems that number can change with each boot.
    device = mount.device if mount.fstype in _VOLATILE else ""
    parts = (str(root.resolve()), mount.fstype, mount.source, mount.root, device)
    return hashlib.sha256("\0".join(parts).encode("utf-8", "surrogateescape")).hexdigest()


SETTLE_TIME = 0.05
"""Seconds until a file's times show any further change: several steps of the clock that they come from."""
COARSE_SETTLE_TIME = 2.5
"""Seconds until a file's times show any further change, where they have a resolution of one or two seconds."""
_stat_fields = attrgetter("st_dev", "st_ino", "st_size", "st_mode", "st_ctime_ns", "st_mtime_ns")


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The identity, size and timestamps of a file.

    `unsettled` is the number of seconds until a change would be detectable, or 0 if it already would be.
    """

    stat_fields: tuple[int, ...]
    unsettled: float = field(default=0.0, compare=False)

    @classmethod
    def of(cls, status: os.stat_result, *, now: float | None = None) -> Fingerprint:
        """Take the fingerprint of a fresh `lstat` result. `now` is Unix time by the file system's clock."""
        age = (SYSTEM.wall() if now is None else now) - status.st_ctime
        coarse = status.st_ctime_ns % 1_000_000_000 == 0
        unsettled = min(max(0.0, (COARSE_SETTLE_TIME if coarse else SETTLE_TIME) - age), COARSE_SETTLE_TIME)
        return cls(_stat_fields(status), unsettled)

    def matches(self, later: os.stat_result) -> bool:
        """Whether a later `lstat` result shows the file unchanged since this fingerprint."""
        return not self.unsettled and self.stat_fields == _stat_fields(later)
