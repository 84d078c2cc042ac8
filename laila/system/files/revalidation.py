"""Reading the current file on a network volume, whichever names and attributes its client has cached.

With default mount options, Linux remembers which file a name led to, and that a name was missing: for up to a minute on
NFS (nfs(5), `acdirmax` and `lookupcache`), and for a second on SMB. Taking a lock does not clear those caches.

Asking the server about the directory makes NFS forget its names, unless the client has directory delegations. Linux 7.2
overlooks a change that it learns of together with a delegation, and keeps the old names indefinitely
(docs/evidence/nfs-directory-delegation-hides-changes.sh). Listings are still right, and so is the lookup before a link.

NFSv3 notices a change only by its timestamp, and so does NFSv4 with NFS-Ganesha. Servers before Linux 6.13 give all
changes in one tick of their clock the same one, and a client then overlooks even its own. A client cannot tell such
servers from others, so on any NFS a name is looked up again, and cached listings and contents are dropped.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path

from laila.errors import LailaError
from laila.system import libc
from laila.system.runtime.interrupts import ignoring

NFS = frozenset({"nfs", "nfs4"})
"""The file system types of NFS mounts."""
SMB = frozenset({"cifs", "smb3"})
"""The file system types of SMB mounts."""
MISSING = (errno.ENOENT, errno.ESTALE)
"""The errors for a file that is gone. NFS reports ESTALE if another machine removed it after it was looked up."""
RETRY_DELAYS = (0.0, 0.0, 0.0, 0.005, 0.01, 0.02, 0.04, 0.08, 0.1, 0.1)
"""Seconds between attempts to read a file that another machine is replacing."""
OLD_FILE_TIMEOUT = 10.0
"""Seconds to wait until no process on an SMB client has a replaced file open."""
_OLD_FILE_PAUSE = 0.05
_REPAIR_ATTEMPTS = 10
_AT_FDCWD = -100
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_BASIC_STATS = 0x7FF
_STATX_SIZE = 256


def revalidate(path: str | os.PathLike[str], fstype: str | None = None) -> None:
    """Make the next access to `path` see what the file server has now. Never raises.

    Args:
        path: A file or directory, which may be missing.
        fstype: The type of its file system, if that is known. On other types than NFS and SMB nothing is done.
    """
    if fstype is not None and fstype not in NFS and fstype not in SMB:
        return
    path = os.fspath(path)
    parent = os.path.dirname(path)  # noqa: PTH120  # faster than Path
    if not refresh_directory(parent) and parent != path:
        revalidate(parent, fstype)
        refresh_directory(parent)
    _look_up_again(path)
    if fstype not in SMB:
        _find_if_listed(path)


def refresh_directory(path: str | os.PathLike[str]) -> bool:
    """Ask the server whether a directory has changed, so that NFS forgets its names. Return False if it is missing."""
    return _statx(os.fsencode(path)) not in MISSING


def _find_if_listed(path: str) -> None:
    """Make NFS find a file that it remembers as missing, although the server lists it. Never raises."""
    for _ in range(_REPAIR_ATTEMPTS):
        with ignoring(OSError):
            if os.path.lexists(path):
                return
            drop_pages(Path(path).parent)
            # In a small directory the listing itself corrects the name.
            if listed_inode(path) is None or os.path.lexists(path):
                return
            _forget_missing(path)


def refresh_listing(directory: str | os.PathLike[str]) -> None:
    """Make the next listing show what other machines have just changed, even if that is the directory itself."""
    if not refresh_directory(directory):
        revalidate(directory)
    drop_pages(directory)


def drop_pages(path: str | os.PathLike[str]) -> None:
    """Drop the cached contents of a file or directory, if it exists. macOS has no call for that."""
    if not hasattr(os, "posix_fadvise"):
        return
    with ignoring(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)


def _look_up_again(path: str | os.PathLike[str]) -> None:
    """Make the client ask the server about a name; on NFS, only if it remembers a file there.

    It does so before it creates a link. Nothing is created, because a directory cannot be linked.
    """
    with ignoring(OSError):
        os.link(os.path.dirname(path), path)  # noqa: PTH120  # faster than Path


def _forget_missing(path: str | os.PathLike[str]) -> None:
    """Make NFS forget that a file was missing. Raises OSError."""
    try:
        os.utime(Path(path).parent)  # a change that the client notices; it also returns a delegation
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EROFS):
            raise
        # This process may not create it, so the kernel opens it instead, and asks the server by name.
        os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, 0))


def _statx(path: bytes) -> int:
    """Call statx(2) with AT_STATX_FORCE_SYNC, and return the error number or 0."""
    import ctypes  # only network volumes need it

    if function := getattr(libc.library(), "statx", None):
        result = ctypes.create_string_buffer(_STATX_SIZE)
        if function(_AT_FDCWD, path, _AT_STATX_FORCE_SYNC, _STATX_BASIC_STATS, result) == 0:
            return 0
        if (number := ctypes.get_errno()) not in (errno.ENOSYS, errno.EPERM):
            return number
    try:  # macOS, an old C library, or a filter of system calls
        with os.scandir(path) as entries:
            next(entries, None)
    except OSError as error:
        return error.errno or 0
    return 0


def read_current[T](
    path: str | os.PathLike[str],
    fstype: str,
    read: Callable[[], T],
    is_transient: Callable[[Exception], bool] = lambda error: False,
) -> T:
    """Revalidate `path` and call `read`. Repeat both if another machine has replaced the file meanwhile.

    `is_transient` selects further errors after which to try again. The error of the last attempt is raised.
    """

    def attempt() -> T:
        revalidate(path, fstype)
        if fstype in NFS:
            drop_pages(path)
        return read()

    for delay in RETRY_DELAYS:
        try:
            return attempt()
        except (OSError, LailaError) as error:
            # An SMB server refuses to open a file while its writer still renames it.
            is_being_renamed = fstype in SMB and _has_errno(error, errno.EBUSY)
            if not (is_stale(error) or is_being_renamed or is_transient(error)):
                raise
        time.sleep(delay)
    return attempt()


def await_current(path: str | os.PathLike[str], fstype: str) -> None:
    """Wait until opening `path` leads to the file that the server has. Call it under the lock. Raises OSError.

    While a process has a file open, an SMB client serves all opens of that name from it, even after it was replaced.
    """
    if fstype not in SMB:
        return
    deadline = time.monotonic() + OLD_FILE_TIMEOUT
    while True:
        revalidate(path, fstype)
        listed = listed_inode(path)
        opened = None
        with contextlib.suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:  # noqa: PTH123
            opened = os.fstat(file.fileno()).st_ino
        if opened == listed:
            return
        if time.monotonic() > deadline:
            advice = "close it, and mount with serverino"
            raise OSError(errno.EBUSY, f"a process on this machine has an old version of it open; {advice}")
        time.sleep(_OLD_FILE_PAUSE)


def listed_inode(path: str | os.PathLike[str]) -> int | None:
    """Return the inode number of a file from a listing, or None. Unlike `stat`, it does not use cached names."""
    parent, name = os.path.split(path)
    with contextlib.suppress(FileNotFoundError), os.scandir(parent) as entries:
        return next((entry.inode() for entry in entries if entry.name == name), None)
    return None


def list_current(directory: str | os.PathLike[str]) -> list[str]:
    """Like `os.listdir`, but with what other machines have just changed."""
    refresh_listing(directory)
    return os.listdir(directory)  # noqa: PTH208  # names are wanted


def is_stale(error: BaseException) -> bool:
    """Whether this error, or the one that it explains, is about a stale file handle."""
    return _has_errno(error, errno.ESTALE)


def _has_errno(error: BaseException, number: int) -> bool:
    return number in (getattr(error, "errno", None), getattr(error.__cause__, "errno", None))
