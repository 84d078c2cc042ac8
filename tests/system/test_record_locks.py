"""Record locks exclude threads and processes as flock does. tests/guest tries them on SMB, where they are used."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest

from laila.system.files.record_locks import RecordLock


def user(path: Path) -> RecordLock:
    return RecordLock(path, lambda: os.open(path, os.O_RDWR | os.O_CREAT))


def another_process_gets(path: Path, *, shared: bool = False) -> bool:
    if not (pid := os.fork()):
        with contextlib.suppress(BaseException):
            os._exit(user(path).try_lock(shared=shared))
        os._exit(2)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, 1)
    return bool(code)


@pytest.mark.parametrize("shared", [False, True])
def test_another_user_in_the_process_does_not_end_the_lock(tmp_path: Path, shared: bool) -> None:
    path = tmp_path / "lock"
    (tmp_path / "alias").symlink_to(".")
    holder, other, idle = user(path), user(tmp_path / "alias/lock"), user(path)
    assert holder.try_lock(shared=shared)
    assert not other.try_lock(shared=False)
    assert other.try_lock(shared=True) == shared
    other.close()
    other.close()
    assert not another_process_gets(path)
    assert another_process_gets(path, shared=True) == shared
    holder.close()
    assert another_process_gets(path)
    descriptor = idle.fd
    idle.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)
