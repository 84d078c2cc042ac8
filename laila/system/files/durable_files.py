"""Durable files and directories, and directories that only this user can write.

System errors are translated into a StorageError that says what to do.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Self

from laila.errors import BadConfig, LailaError, StorageError
from laila.system.files import fs_group
from laila.system.files.paths import expanded, local_path
from laila.system.files.revalidation import revalidate
from laila.system.runtime.interrupts import ignoring

if TYPE_CHECKING:
    from laila.codec import Buffer

Rename = Callable[[Path, str | os.PathLike[str]], None]
"""A replacement for `os.rename`, such as that of a lock's holder (staging.py)."""

TEMPORARY = ".tmp"
OLD = 60.0
"""Seconds after which an unlocked file is assumed to have been left by a dead writer."""
_TRIES = 3
_DIRECTORY = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NO_FLUSH = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
"""Errors of file systems without F_FULLFSYNC, such as network volumes. There fsync is all that can be done."""
NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)
"""Errors of file systems without hard links."""
_BUSY = (errno.EAGAIN, errno.EACCES)
_DISK_FULL = "free space on it; the files there are unchanged"
_NOT_ALLOWED = "ask its owner for permission, or run as another user"
_UNREACHABLE = "the volume was unmounted or its server is unreachable: check the mount, then try again"
_ADVICE = {
    errno.ENOSPC: _DISK_FULL,
    errno.EDQUOT: _DISK_FULL,
    errno.EACCES: _NOT_ALLOWED,
    errno.EPERM: _NOT_ALLOWED,
    errno.EROFS: "it is mounted read-only: only reading works there",
    errno.ENOTDIR: "a file is where a directory is expected",
    errno.ESTALE: "another machine has removed it, or it is no longer exported: try again, then check the mount",
    errno.ENOTCONN: _UNREACHABLE,
    errno.EIO: _UNREACHABLE,
    errno.EHOSTDOWN: _UNREACHABLE,
    errno.ETIMEDOUT: _UNREACHABLE,
    errno.ENODEV: _UNREACHABLE,
    errno.EBADF: "this mount emulates locks and refuses this one: see `laila volume check`",
    errno.ENOLCK: "this mount has no locks available: see `laila volume check`",
}


def identity(path: Path) -> tuple[int, int]:
    """Return the device and inode number, which distinguish a file from a later one with the same name."""
    status = os.stat(path)  # noqa: PTH116  # at each call of a replica, and Path takes twice as long
    return status.st_dev, status.st_ino


def make_directory(path: Path, *, private: bool = False, below: Path | None = None) -> None:
    """Create a directory and its parents durably. Does nothing if it exists.

    Args:
        path: The directory.
        private: Give access only to this user, instead of also to the parent directory's group.
        below: An ancestor that is never created. If it is missing, FileNotFoundError is raised.
    """
    missing = list(
        itertools.takewhile(
            lambda ancestor: ancestor != below and not ancestor.exists(), [path, *path.parents]
        )
    )
    for directory in reversed(missing):
        try:
            directory.mkdir(mode=0o700 if private else 0o777)
        except FileExistsError:  # another process created it first, and NFS may remember that it was missing
            revalidate(directory)
        else:
            if not private:
                share(directory, directory.parent)
        sync_directory(directory.parent)
    # Unlike `is_dir`, this tells a file from a directory that has vanished.
    if not stat.S_ISDIR(path.stat().st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))


def share(path: Path | int, directory: Path) -> bool:
    """Give a new file or directory the group permissions of its parent directory, independent of the umask.

    Users of one group, and containers that run as different users, change the same files. Returns False if it had
    these permissions already. For a path, this includes `hand_over`.
    """
    if not isinstance(path, int):
        hand_over(path)
    with ignoring(OSError):  # a volume without modes, or a file that another user has replaced
        group_bits = directory.stat().st_mode & 0o070
        mode = os.stat(path).st_mode  # noqa: PTH116  # the path may be a descriptor
        wanted = mode | (group_bits if stat.S_ISDIR(mode) else group_bits & 0o060)
        if wanted == mode:
            return False
        os.chmod(path, stat.S_IMODE(wanted))  # noqa: PTH101  as above
    return True


def hand_over(path: Path | str) -> None:
    """As root, give a new file of a store to the owner of its directory, whom `sudo` would otherwise lock out.

    Files outside stores, such as keys and backups, stay root's.
    """
    if os.geteuid() != 0:
        return
    file = Path(path)
    # The owner can replace any part of the path with a link, so the directory is opened once, and no link is followed.
    with (
        ignoring(OSError),
        closing(os.open(file.parent, _DIRECTORY & ~os.O_NOFOLLOW)) as directory,
    ):
        owner = os.fstat(directory)
        if owner.st_uid == 0 or not (".laila" in file.parts or file.with_name(".laila").is_dir()):
            return
        status = os.lstat(file.name, dir_fd=directory)
        if status.st_uid == 0 and (status.st_nlink == 1 or stat.S_ISDIR(status.st_mode)):
            os.chown(file.name, owner.st_uid, owner.st_gid, dir_fd=directory, follow_symlinks=False)


@contextlib.contextmanager
def closing(descriptor: int) -> Iterator[int]:
    """Close the descriptor when the block ends."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def open_or_create(path: Path | str, flags: int, *, directory: int | None = None) -> int:
    """Open a file, and create it if it is missing, even when another node creates it at the same moment.

    In that case MooseFS 3.0 returns EEXIST although O_EXCL was not used; a second attempt opens the file.
    """
    for _ in range(_TRIES):
        with contextlib.suppress(FileExistsError):
            return os.open(path, flags | os.O_CREAT | os.O_CLOEXEC, 0o666, dir_fd=directory)
    return os.open(path, flags | os.O_CREAT | os.O_CLOEXEC, 0o666, dir_fd=directory)


def open_shared(path: Path | str, flags: int) -> int:
    """Open or create a file. If this process created it, its group gets the permissions of the directory."""
    descriptor = open_or_create(path, flags)
    status = os.fstat(descriptor)
    if status.st_uid == os.geteuid() and not status.st_mode & 0o020:
        share(descriptor, Path(path).parent)
    hand_over(path)
    return descriptor


def refuse_links(*directories: Path) -> None:
    """Raise OSError (ELOOP) when one of these directories is a symbolic link: files would be written, moved and removed
    somewhere else. A missing directory is allowed.
    """
    for directory in directories:
        if directory.is_symlink():
            message = "it is a symbolic link, where a directory is made and cleaned up: remove the link"
            raise OSError(errno.ELOOP, message, str(directory))


def open_directory(path: Path | str) -> int:
    """Open a directory, as `dir_fd` for the files in it. Raises OSError (ELOOP) when it is a symbolic link."""
    try:
        return os.open(path, _DIRECTORY)
    except NotADirectoryError:
        refuse_links(Path(path))
        raise


def inside(path: Path) -> contextlib.AbstractContextManager[int]:
    """Open a directory as `open_directory` does, and close the descriptor when the block ends."""
    return closing(open_directory(path))


def flush_drive(descriptor: int) -> None:
    """Flush the write cache of this file's drive. On Linux, fsync has already done that.

    On macOS, fsync leaves the data in the drive's cache, and F_FULLFSYNC empties that cache (fcntl(2) there).
    """
    if command := vars(fcntl).get("F_FULLFSYNC"):  # `hasattr` would build an error message for every fsync
        try:
            fcntl.fcntl(descriptor, command)
        except OSError as error:
            if error.errno not in _NO_FLUSH:
                raise


def fsync(descriptor: int) -> None:
    """Make an open file or directory durable, on every system."""
    os.fsync(descriptor)
    flush_drive(descriptor)


def fdatasync(descriptor: int) -> None:
    """Make an open file durable, without its timestamps where the system supports that."""
    getattr(os, "fdatasync", os.fsync)(descriptor)
    flush_drive(descriptor)


def drop_cached(descriptor: int, at: int = 0, size: int = 0) -> None:
    """Drop these bytes of a file from the page cache, by default all. macOS has no call for that."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, at, size, os.POSIX_FADV_DONTNEED)


def sync_file(path: Path | str) -> None:
    """Make the file's bytes durable (fsync)."""
    with closing(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        fsync(descriptor)


def start_writing(descriptor: int, at: int) -> None:
    """Start writeback of a file from this offset on, so that a later fsync finishes sooner."""
    with ignoring(OSError):  # it is only a hint
        drop_cached(descriptor, at)  # Linux writes dirty pages, and keeps them


def sync_directory(path: Path) -> None:
    """Make the directory's entries durable (fsync)."""
    with closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        try:
            fsync(descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:  # some file systems cannot sync directories, and need not
                raise


class AtomicWrite:
    """A new file that gets its final name only once it is complete and on disk. Its methods raise OSError.

    Leaving the `with` block removes the file, unless it was published.

    Args:
        directory: Where the temporary file is created.
        name: The temporary name. Without one, the file is locked (flock) while its writer lives, so that `sweep` can
            recognize the files of killed writers.
        private: Give access only to this user, instead of also to the directory's group.
    """

    def __init__(self, directory: Path, *, name: str = "", private: bool = False) -> None:
        self._directory = directory
        self.path = directory / (name or f"{secrets.token_hex(8)}{TEMPORARY}")
        self._locked = not name
        self._private = private
        self._descriptor = -1
        self._published = False

    def __enter__(self) -> Self:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
        self._descriptor = os.open(self.path, flags, 0o600 if self._private else 0o666)
        if not self._private:
            share(self._descriptor, self._directory)
            hand_over(self.path)
        if self._locked:
            with ignoring(OSError):  # volumes without flock are refused, or never swept
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return self

    def __exit__(self, *error: object) -> None:
        if not self._published:
            with ignoring(OSError):
                self.path.unlink()
        with ignoring(OSError):  # an unmounted volume raised at an earlier call
            os.close(self._descriptor)

    def write(self, data: Buffer) -> None:
        write_all(self._descriptor, data)

    def sync(self) -> None:
        fsync(self._descriptor)

    def publish(
        self, target: str | os.PathLike[str], *, durably: bool = True, rename: Rename | None = None
    ) -> os.stat_result:
        """Rename the file to `target`. Return its status there. Without `durably`, the caller syncs the directory."""
        (rename or os.rename)(self.path, target)
        self._published = True
        if durably:
            sync_directory(Path(target).parent)
        return os.fstat(self._descriptor)


def replace_durably(
    path: Path,
    data: Buffer,
    mode: int | None = 0o644,
    *,
    directory: Path | None = None,
    rename: Rename | None = None,
) -> None:
    """Replace a small file atomically and durably: after a crash it has either the old or the new content.

    The temporary file is written in `directory`, by default next to `path`. With `mode=None`, the permissions come
    from the umask and the directory. Raises OSError.
    """
    beside = "" if directory else f"{path.name}.{secrets.token_hex(6)}{TEMPORARY}"
    with AtomicWrite(directory or path.parent, name=beside) as file:
        file.write(data)
        if mode is not None:
            os.fchmod(file._descriptor, mode)
        file.sync()
        file.publish(path, rename=rename)


def try_flock(descriptor: int, operation: int) -> bool:
    """Take a flock without waiting. Return False if another holder has it. Raises OSError.

    The SMB client of Linux reports a held lock as EACCES, where flock(2) has EWOULDBLOCK.
    """
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in _BUSY:
            return False
        raise
    return True


def sweep(directory: Path, older: float = OLD, *, suffix: str = TEMPORARY) -> int:
    """Remove the files that dead writers left. Return how many. Raises OSError."""
    removed = 0
    with os.scandir(directory) as entries:
        files = [entry for entry in entries if entry.name.endswith(suffix)]
    for file in files:
        with contextlib.suppress(FileNotFoundError):
            if time.time() - file.stat(follow_symlinks=False).st_mtime > older:
                removed += remove_unlocked(file.path)
    return removed


def remove_unlocked(path: str | Path, access: int = os.O_RDWR) -> bool:
    """Remove a file and return True, unless another process has locked it (flock). Raises OSError."""
    with closing(os.open(path, access | os.O_CLOEXEC | os.O_NOFOLLOW)) as descriptor:
        if not try_flock(descriptor, fcntl.LOCK_EX):
            return False
        os.unlink(path)  # noqa: PTH108  # scandir gives a str
    return True


def add_name(path: Path, new: Path) -> bool:
    """Hard-link a file to a second name. Among concurrent writers exactly one succeeds, without a lock.

    Return False if the name is taken. The caller must sync the directory. Raises OSError.
    """
    try:
        new.hardlink_to(path)
    except FileExistsError:
        # A network file system may have created the link, lost the answer, and tried again.
        revalidate(new)
        return os.path.samestat(os.lstat(path), os.lstat(new))
    return True


@contextlib.contextmanager
def reported(doing: str, passing: tuple[type[Exception], ...] = (LailaError,)) -> Iterator[None]:
    """Translate an OSError in the block into a StorageError with advice. The errors in `passing` propagate."""
    try:
        yield
    except passing:
        raise
    except OSError as error:
        raise storage_error(doing, error) from error


def write_all(descriptor: int, data: Buffer) -> None:
    """Write all bytes to an open file. Raises OSError."""
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def reported_unless_missing(doing: str) -> contextlib.AbstractContextManager[None]:
    """Translate an OSError in the block into a StorageError, except for FileNotFoundError."""
    return reported(doing, (LailaError, FileNotFoundError))


def storage_error(doing: str, error: OSError) -> StorageError:
    """Return a StorageError that names the failed operation, the reason and a remedy."""
    reason = errno.errorcode.get(error.errno or 0, type(error).__name__)
    advice = _ADVICE.get(error.errno or 0, "check the volume, then try again")
    return StorageError(f"cannot {doing}: {error.strerror or error} ({reason}); {advice}", reason=reason)


# ---- directories that only this user can write: for verified copies and the record of versions seen ----

_OTHERS = stat.S_IWGRP | stat.S_IWOTH
_FS_GROUP_HINT = (
    ". On Kubernetes, `fsGroup` sets that mode at each mount: keep the cache in LAILA_STATE_DIR, or set "
    "`fsGroupChangePolicy: OnRootMismatch`"
)


def cache_home() -> Path:
    """The cache directory of this user or node: LAILA_STATE_DIR/cache when that is set, else XDG's cache directory.

    So nodes on one machine that have their own state directories also have their own caches.
    Raises BadConfig for a user without a home.
    """
    if state := _state_directory():
        return state / "cache"
    home = Path(os.environ.get("XDG_CACHE_HOME", ""))
    if not home.is_absolute():  # the XDG specification says to ignore a relative path
        home = expanded("~/.cache", "set LAILA_STATE_DIR or XDG_CACHE_HOME to a directory")
    return local_path(home, "XDG_CACHE_HOME") / "laila"


def _state_directory() -> Path | None:
    state = os.environ.get("LAILA_STATE_DIR")
    return local_path(state, "LAILA_STATE_DIR").absolute() if state else None


def private_directory(base: Path, name: str) -> Path:
    """Return `base/name`, creating it with mode 0700 if needed. Its content is trusted, so only this user may write.

    A directory that others can modify is refused rather than repaired, because they may already have changed it. The
    exception is what Kubernetes does to a state directory (fs_group.py).

    Raises:
        BadConfig: Others may write to the directory, or another user owns it.
        StorageError: The directory cannot be created.
    """
    advice = "give a local_cache, or set LAILA_STATE_DIR or XDG_CACHE_HOME, where this user may write"
    with reported(f"make the private directory {base} ({advice})"):
        make_directory(base, private=True)
        if state := _state_directory():
            fs_group.restore_privacy(base, state)
        _require_private(base, base.stat(), allow_sticky=True)
        directory = base / name
        with contextlib.suppress(FileExistsError):
            directory.mkdir(mode=0o700)
        status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode):
        raise StorageError(
            f"{directory} is not a directory; remove it, or give another local_cache", reason="ENOTDIR"
        )
    _require_private(directory, status, allow_sticky=False)
    return directory


def _require_private(path: Path, status: os.stat_result, *, allow_sticky: bool) -> None:
    uid = os.geteuid()
    sticky = allow_sticky and bool(status.st_mode & stat.S_ISVTX)
    if status.st_uid not in ((uid, 0) if allow_sticky else (uid,)):
        raise BadConfig(
            f"{path} belongs to user {status.st_uid}, who could change files that are trusted here; give a local_cache "
            "that belongs to this user"
        )
    if status.st_mode & _OTHERS and not sticky:
        hint = _FS_GROUP_HINT if fs_group.has_marks(status) else ""
        raise BadConfig(
            f"{path} may be written by others (mode {stat.S_IMODE(status.st_mode):o}), who could change files that are "
            f"trusted here; check its files and run chmod go-w on it, or give another local_cache{hint}"
        )
