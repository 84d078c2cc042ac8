"""Makes many files durable in one call: syncfs(2) writes all unwritten data of a file system.

It replaces individual fsyncs only where it gives the same guarantee and is faster:

- On ext4 and XFS. FUSE does not pass the call on to its server, and other file systems were not tried.
- From Linux 5.17 on. Before 5.8 it reported no failed write, and before 5.17 no failed commit of the journal.
- While the machine has little unwritten data, because the call also waits for the data of other programs.
"""

from __future__ import annotations

import errno
import functools
import os
import re
from collections.abc import Callable
from pathlib import Path

FILE_SYSTEMS = frozenset({"ext4", "xfs"})
MIN_FSYNCS = 4
"""The minimum number of fsyncs worth replacing. One sync of the file system took as long as two or three of them."""
OLDEST_KERNEL = (5, 17)
MEMINFO = Path("/proc/meminfo")
_KIB_PER_FSYNC = 256  # a disk writes about this much in the time of one fsync
_MAX_DIRTY_KIB = 256 << 10


def is_safe(fstype: str) -> bool:
    """Whether `sync` is as durable as fsync on this kind of file system."""
    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return fstype in FILE_SYSTEMS and release >= OLDEST_KERNEL


def is_faster(fsyncs: int) -> bool:
    """Whether `sync` is available and is currently likely to be faster than the given number of fsyncs."""
    if fsyncs < MIN_FSYNCS or system_call() is None:
        return False
    try:
        unwritten = re.findall(rb"^(?:Dirty|Writeback): +(\d+) kB", MEMINFO.read_bytes(), re.MULTILINE)
    except OSError:
        return False
    return len(unwritten) == 2 and sum(map(int, unwritten)) <= min(fsyncs * _KIB_PER_FSYNC, _MAX_DIRTY_KIB)


def sync(directory: int) -> None:
    """Make all files and names durable on the file system of this open directory. Call it only after `is_faster`.

    Raises OSError if any write to the file system has failed since the directory was opened; so open it first.
    """
    function = system_call()
    assert function is not None
    if number := function(directory):
        raise OSError(number, os.strerror(number))
    # Without a journal, ext4 writes its inode tables after syncfs has flushed the disk's cache. This flushes it again.
    os.fsync(directory)


@functools.cache
def system_call() -> Callable[[int], int] | None:
    """syncfs of the C library, as a function that returns 0 or the errno. None if it is missing or forbidden."""
    try:
        import ctypes  # Python has no os.syncfs

        native = ctypes.CDLL(None, use_errno=True).syncfs
    except ImportError, OSError, AttributeError:
        return None

    def call(descriptor: int) -> int:
        return ctypes.get_errno() if native(descriptor) else 0

    return call if call(-1) == errno.EBADF else None  # a seccomp filter gives another errno
