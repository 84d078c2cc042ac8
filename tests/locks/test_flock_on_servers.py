"""flock locks under the answers of file servers, imitated on a local disk. tests/guest has the real servers."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from laila.errors import LockTimeout, LockUnavailable
from laila.locks import FlockService, flock, lock_file_state, lockfile
from laila.locks.lockfile import LockFile
from laila.system.files.mounts import mount_of
from tests.support.clock import ManualClock

REAL = fcntl.flock


@pytest.fixture
def clock() -> Iterator[ManualClock]:
    clock = ManualClock()
    yield clock
    clock.advance(flock.PROBE_INTERVAL)  # the probe of a released hold ends when it wakes


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: ManualClock) -> Iterator[FlockService]:
    mount = replace(mount_of(tmp_path), fstype="nfs4")
    monkeypatch.setattr(lockfile, "mount_of", lambda path: mount)
    monkeypatch.setattr(lockfile, "fstype_by_device", {})
    with FlockService(tmp_path, clock=clock) as opened:
        yield opened


def test_a_held_lock_that_smb_reports_as_eacces_is_busy(
    service: FlockService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def smb(descriptor: int, operation: int) -> None:
        try:
            REAL(descriptor, operation)
        except BlockingIOError:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES)) from None

    monkeypatch.setattr(fcntl, "flock", smb)
    with FlockService(tmp_path) as other, other.lock("job"):
        assert service.lock("job").try_acquire() is None


def test_a_waiter_on_nfs3_does_not_block_in_the_kernel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount = replace(mount_of(tmp_path), fstype="nfs")
    monkeypatch.setattr(lockfile, "mount_of", lambda path: mount)
    monkeypatch.setattr(lockfile, "fstype_by_device", {})
    calls = Mock(wraps=REAL)
    monkeypatch.setattr(lock_file_state, "flock", calls)
    with FlockService(tmp_path) as service:
        state = service.lock("job").state
        state.release(state.block(shared=False))
    assert [call.args[1] for call in calls.call_args_list] == [fcntl.LOCK_UN]


def test_idle_files_that_have_become_stale_are_opened_again(
    service: FlockService, monkeypatch: pytest.MonkeyPatch
) -> None:
    def nfs3(descriptor: int, operation: int) -> None:
        if not os.fstat(descriptor).st_nlink:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        REAL(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", nfs3)
    with service.lock("job") as first:
        pass
    for path in service.directory.iterdir():
        path.unlink()
    with service.lock("job") as second:
        assert second.token > first.token


def test_a_silent_server_does_not_outlast_the_timeout_and_its_late_grant_is_released(
    service: FlockService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: ManualClock
) -> None:
    answering = clock.event()
    requests = []

    def silent(descriptor: int, operation: Any) -> None:
        requests.append(operation)
        answering.wait()
        REAL(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", silent)
    lock = service.lock("job")
    for _ in range(3):
        with pytest.raises(LockTimeout, match="does not respond.*grace period"):
            clock.run(partial(lock.acquire, 10), limit=10 + flock.RESPONSE_TIME)
    for call in (lock.try_acquire, lock.holder):
        with pytest.raises(LockUnavailable, match="does not respond"):
            clock.run(call, limit=flock.SINGLE_ATTEMPT_TIME)
    assert len(requests) == 1, "retries must not pile up threads"
    answering.set()
    clock.advance(0)
    assert (tmp_path / "job.lock").stat().st_size, "the lock was granted"
    with FlockService(tmp_path, clock=clock) as other:
        other.lock("job").acquire(0)


def test_wait_lost_does_not_wait_for_a_silent_server(
    service: FlockService, monkeypatch: pytest.MonkeyPatch, clock: ManualClock
) -> None:
    answering = clock.event()
    with service.lock("job") as hold:
        assert not clock.run(partial(hold.wait_lost, 2 * service.ttl))
        monkeypatch.setattr(lockfile, "drop_cached", lambda descriptor: answering.wait())
        assert clock.run(hold.wait_lost, limit=service.ttl)
        answering.set()
        assert not hold.lost


def test_a_lock_file_is_revalidated_as_its_file_system_requires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the type, NFSv3 may go on missing the file, and a local disk gets needless system calls."""
    types: list[str | None] = []
    monkeypatch.setattr("laila.locks.lockfile.revalidate", lambda path, fstype=None: types.append(fstype))
    for directory in (tmp_path, tmp_path / "missing"):
        with pytest.raises(FileNotFoundError):
            LockFile.open(str(directory / "job.lock"), create=False)
    assert types == [mount_of(tmp_path).fstype, None]
