"""flock locks under the answers of file servers, imitated on a local disk. tests/guest has the real servers."""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LockTimeout, LockUnavailable
from laila.locks import FlockService, flock, lockfile
from laila.locks.lockfile import LockFile
from laila.system.files.mounts import mount_of
from tests.support.waiting import wait_until

REAL = fcntl.flock


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FlockService]:
    mount = replace(mount_of(tmp_path), fstype="nfs4")
    monkeypatch.setattr(lockfile, "mount_of", lambda path: mount)
    monkeypatch.setattr(lockfile, "fstype_by_device", {})
    with FlockService(tmp_path) as opened:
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
    service: FlockService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering, granted, requests = threading.Event(), threading.Event(), []

    def silent(descriptor: int, operation: Any) -> None:
        requests.append(operation)
        assert answering.wait(60)
        REAL(descriptor, operation)
        granted.set()

    monkeypatch.setattr(flock, "RESPONSE_TIME", 0.05)
    monkeypatch.setattr(flock, "SINGLE_ATTEMPT_TIME", 0.05)
    monkeypatch.setattr(fcntl, "flock", silent)
    lock = service.lock("job")
    for _ in range(3):
        with pytest.raises(LockTimeout, match="does not respond.*grace period"):
            lock.acquire(0.01)
    for call in (lock.try_acquire, lock.holder):
        with pytest.raises(LockUnavailable, match="does not respond"):
            call()
    assert len(requests) <= 1, "retries must not pile up threads"
    answering.set()
    assert granted.wait(60)
    monkeypatch.setattr(flock, "SINGLE_ATTEMPT_TIME", 60)
    wait_until(lambda: (tmp_path / "job.lock").stat().st_size, "the late grant")
    with FlockService(tmp_path) as other, other.lock("job", timeout=30):
        pass


def test_wait_lost_does_not_wait_for_a_silent_server(
    service: FlockService, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering = threading.Event()
    monkeypatch.setattr(flock, "VOLUME_TTL", 0.2)
    with service.lock("job") as hold:
        monkeypatch.setattr(lockfile, "drop_cached", lambda descriptor: answering.wait(60))
        assert hold.wait_lost(30)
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
