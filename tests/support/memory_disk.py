"""Temporary directories in memory, for tests that call fsync thousands of times.

On a disk, fsync takes half of their processor time and most of their duration, and proves nothing: a killed process
loses no write either way. The tests of power loss record the system calls or use a block device of their own.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

_TMPFS = "/dev/shm"  # noqa: S108  only for mkdtemp
_MIN_FREE = 2 << 30  # a container has only 64 MiB by default


def memory_directory(prefix: str) -> Path:
    """Create a directory on tmpfs, or among the other temporary files if there is no room. The caller removes it."""
    usable = os.access(_TMPFS, os.W_OK) and shutil.disk_usage(_TMPFS).free >= _MIN_FREE
    return Path(tempfile.mkdtemp(prefix=prefix, dir=_TMPFS if usable else None)).resolve()


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Replaces pytest's fixture where a conftest.py imports it. Tests marked `disk` stay on the disk."""
    if request.node.get_closest_marker("disk"):
        yield tmp_path_factory.mktemp("disk")
        return
    path = memory_directory("laila-test-")
    yield path
    shutil.rmtree(path, ignore_errors=True)
