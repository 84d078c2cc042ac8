"""Locks on SMB, where `flock` does not hold.

The SMB client of Linux serves all opens of a file on one machine from one handle. Closing any of them releases every
`flock` on that handle, even the lock of another process (docs/evidence/smb-flock-ends-with-another-close.sh). A POSIX
record lock is released only by a close in its own process. So each process opens a lock file once, and its threads
share that descriptor and take turns. On the server both kinds are the same byte-range lock, so they exclude each other.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
import weakref
from collections.abc import Callable

from laila.system.runtime.forks import in_child
from laila.system.runtime.interrupts import ignoring

OPEN_FLAGS = os.O_SYNC
"""Add these when opening the file: with them it does not share a handle with the `flock` of another program."""


class _OpenFile:
    """A file in this process, with the number of its users and of those that hold its lock."""

    def __init__(self) -> None:
        self.mutex = threading.RLock()  # a finalizer may close another user while it is held
        self.fd = -1
        self.users = 0
        self.holders = 0
        self.shared = False


_files: weakref.WeakValueDictionary[str, _OpenFile] = weakref.WeakValueDictionary()
_files_mutex = threading.RLock()


class RecordLock:
    """One user of a lock file. It excludes other users as if it had an open file description with `flock` of its own.

    Args:
        path: The file.
        open_file: Opens it and returns the descriptor. It is not called while the file has another user.
    """

    def __init__(self, path: str | os.PathLike[str], open_file: Callable[[], int]) -> None:
        directory, name = os.path.split(path)
        key = f"{os.path.realpath(directory)}/{name}"
        with _files_mutex:
            file = _files.setdefault(key, _OpenFile())
        with file.mutex:
            if not file.users:
                file.fd = open_file()
            file.users += 1
        self.fd = file.fd
        self._file = file
        self._pid = os.getpid()
        self._holds = False

    def try_lock(self, *, shared: bool) -> bool:
        """Take the lock and return True, unless others hold it. Raises OSError."""
        file = self._file
        with file.mutex:
            if file.holders and not (shared and file.shared):
                return False
            if not file.holders:
                try:
                    fcntl.lockf(file.fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
                except OSError as error:
                    if error.errno in (errno.EACCES, errno.EAGAIN):
                        return False
                    raise
            file.holders += 1
            file.shared = shared
            self._holds = True
        return True

    def close(self) -> None:
        """Release the lock, if it is held, and stop using the file. Idempotent; never raises."""
        fd, self.fd = self.fd, -1
        if fd < 0 or self._pid != os.getpid():
            return
        file = self._file
        with file.mutex, ignoring(OSError):  # a volume that went away has released the lock
            file.users -= 1
            file.holders -= self._holds
            if not file.users:
                file.fd = -1
                os.close(fd)
            elif self._holds and not file.holders:
                fcntl.lockf(fd, fcntl.LOCK_UN)


def _leave_to_parent() -> None:
    global _files_mutex  # another thread of the parent may have held it
    _files_mutex = threading.RLock()
    for file in _files.values():
        with ignoring(OSError):
            os.close(file.fd)
    _files.clear()


in_child(_leave_to_parent)
