"""Temporary directories in memory, for tests that call fsync thousands of times.

On a disk, fsync takes half of their processor time and most of their duration, and proves nothing: a killed process
loses no write either way. The tests of power loss record the system calls or use a block device of their own.
`--thorough` uses the disk throughout.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from tests.support.effort import THOROUGH

_TMPFS = "/dev/shm"  # noqa: S108  only for mkdtemp
_MIN_FREE = 4 << 30  # a container has only 64 MiB by default


def memory_directory(prefix: str) -> Path:
    """Create a directory on tmpfs, or among the other temporary files if there is no space. The caller removes it."""
    usable = (
        not THOROUGH
        and os.uname().sysname == "Linux"
        and os.access(_TMPFS, os.W_OK)
        and shutil.disk_usage(_TMPFS).free >= _MIN_FREE
        and not os.statvfs(_TMPFS).f_flag & os.ST_NOEXEC
    )
    return Path(tempfile.mkdtemp(prefix=prefix, dir=_TMPFS if usable else None)).resolve()
