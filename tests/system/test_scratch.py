"""Where a command keeps a large value, and what happens if no disk takes it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from laila.errors import StorageError
from laila.system.files.extents import THRESHOLD
from laila.system.files.mounts import mount_of
from laila.system.memory import buffers
from laila.system.memory.scratch import Scratch

pytestmark = pytest.mark.linux
TMPFS = "/dev/shm"  # noqa: S108  # nothing is written there
LARGE = THRESHOLD + 1


def test_a_tmpfs_is_no_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setenv("LAILA_STATE_DIR", TMPFS)
    assert Scratch(0).directory != TMPFS
    monkeypatch.setenv("TMPDIR", TMPFS)
    scratch = Scratch(max_in_memory=LARGE)
    with scratch.in_use():
        assert len(buffers.allocate(LARGE)) == len(scratch.collect([bytes(LARGE)])) == LARGE
        with pytest.raises(StorageError, match="set TMPDIR"):
            buffers.allocate(LARGE + 1)
        with pytest.raises(StorageError, match="set TMPDIR"):
            scratch.collect([bytes(LARGE), b"x"])
    assert len(buffers.allocate(LARGE + 1)) == LARGE + 1


@pytest.mark.disk
def test_a_value_that_the_disk_cannot_take_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if mount_of(tmp_path).is_in_memory:
        pytest.skip("the tests' directory is not on a disk")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with Scratch(0).in_use(), pytest.raises(StorageError, match="TMPDIR") as refusal:
        buffers.allocate(shutil.disk_usage(tmp_path).total)
    assert refusal.value.reason == "ENOSPC"
