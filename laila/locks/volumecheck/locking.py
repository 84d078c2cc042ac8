"""The two kinds of lock on an open file, taken without waiting.

`flock` belongs to the open file. `fcntl` locks one byte for the process, and closing any descriptor of the file in that
process releases it. So a process must not open a file with an `fcntl` lock twice.

Run as a standalone program that needs only the standard library, `locking.py DIRECTORY-DESCRIPTOR NAME HOW` is the
holder that dies in the check: it takes a lock, prints "held" or the name of the error, and keeps the lock until it is
killed, its input ends, or a minute is over.

The check of a volume needs no common clock: a counter that loses increments shows that locks do not exclude.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import sys

FLOCK = "flock"
FCNTL = "fcntl"
METHODS = (FLOCK, FCNTL)
EXCLUSIVE = "exclusive"
SHARED = "shared"
MODES = (EXCLUSIVE, SHARED)
_WOULD_BLOCK = (errno.EAGAIN, errno.EACCES)
MAX_HOLD_TIME = 60
"""Seconds after which the holder exits, in case the node that started it is gone."""


def try_lock(descriptor: int, how: str, mode: str) -> bool:
    """Try to lock; return whether the lock was free. Raises OSError if locks do not work."""
    operation = (fcntl.LOCK_EX if mode == EXCLUSIVE else fcntl.LOCK_SH) | fcntl.LOCK_NB
    try:
        if how == FLOCK:
            fcntl.flock(descriptor, operation)
        else:
            fcntl.lockf(descriptor, operation, 1, 0)
    except OSError as error:
        if error.errno in _WOULD_BLOCK:
            return False
        raise
    return True


def release(descriptor: int, how: str) -> None:
    """Release the lock. Raises OSError."""
    if how == FLOCK:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    else:
        fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, 0)


def errno_name(error: OSError) -> str:
    """Return the name of the error, such as ENOLCK."""
    return errno.errorcode.get(error.errno or 0, type(error).__name__)


def hold(directory: int, name: str, how: str) -> bool:
    """Take a lock and hold it until stdin is closed. Return whether the lock was free."""
    signal.alarm(MAX_HOLD_TIME)
    try:
        file = os.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=directory)
        status = "held" if try_lock(file, how, EXCLUSIVE) else "EAGAIN"
    except OSError as error:
        status = errno_name(error)
    print(status, flush=True)
    return status == "held" and not sys.stdin.read()


if __name__ == "__main__":
    sys.exit(not hold(int(sys.argv[1]), sys.argv[2], sys.argv[3]))
