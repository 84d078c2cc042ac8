"""Disk space that is set aside in a file, because removing data needs some space too."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from pathlib import Path

from laila.system.files.durable_files import closing, open_shared, refuse_links
from laila.system.runtime.causes import cause_chain
from laila.system.runtime.interrupts import ignoring, raise_if_interrupt

_BLOCK = 1 << 20
_MIN_KEPT_FREE = 2 << 20
_MAX_KEPT_FREE = 64 << 20


def kept_free(disk_size: int) -> int:
    """Return the bytes of a disk that new data must leave free, so that a replica on it can still remove rows."""
    return max(_MIN_KEPT_FREE, min(disk_size // 16, _MAX_KEPT_FREE))


def is_full(error: BaseException | None) -> bool:
    """Whether this error, or one that has caused it, says that a disk or a quota is full."""
    for cause in cause_chain(error):
        reason = getattr(cause, "reason", None) or errno.errorcode.get(getattr(cause, "errno", 0))
        if reason in ("ENOSPC", "EDQUOT"):
            return True
    return False


@dataclass(frozen=True, slots=True)
class Reserve:
    """A file without content that matters. Any process that uses the same data may resize or release it."""

    path: Path
    in_own_directory: bool = True
    """Whether laila has made its directory, which must then not be a symbolic link."""

    def size(self) -> int:
        try:
            return self.path.stat().st_size
        except OSError as error:
            raise_if_interrupt(error)
            return 0

    def resize(self, size: int) -> None:
        """Make the reserve take this many bytes. Raises OSError, and then leaves it as it was."""
        if self.in_own_directory:
            refuse_links(self.path.parent)
        with closing(open_shared(self.path, os.O_WRONLY | os.O_NOFOLLOW)) as descriptor:
            reached = os.fstat(descriptor).st_size
            try:
                if size > reached:
                    allocate_blocks(descriptor, reached, size)
                reached = size
            finally:
                os.ftruncate(descriptor, reached)

    def refill(self, size: int) -> None:
        """Make the reserve take at least this many bytes, or else as large a part of them as there is space for."""
        present = self.size()
        for wanted in (size, size // 2, size // 4):
            with ignoring(OSError):
                if wanted > present:
                    self.resize(wanted)
                return

    def release(self, size: int | None = None) -> None:
        """Give back this many bytes, or all. The file stays, since creating one takes space as well."""
        if present := self.size():
            with ignoring(OSError):
                self.resize(0 if size is None else max(0, present - size))


def allocate_blocks(descriptor: int, start: int, end: int) -> None:
    """Make this range of a file take space on its disk. Raises OSError."""
    try:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(descriptor, start, end - start)
            return
    except OSError as error:
        if is_full(error):
            raise
    while start < end:  # random, because a file system may compress
        start += os.pwrite(descriptor, os.urandom(min(end - start, _BLOCK)), start)
