"""What MooseFS 3.0 does differently, and stores, locks and agents bear: no MooseFS is needed."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from laila.agents import DistributedAgent
from laila.locks import connect, lockfile


def test_two_nodes_make_one_file_on_moosefs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """There a plain open(O_CREAT) may answer EEXIST; the second try works."""
    real = os.open
    seen: set[Any] = set()

    def moosefs(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if flags & os.O_CREAT and not flags & os.O_EXCL and path not in seen:
            seen.add(path)
            if not os.path.lexists(path):
                os.close(real(path, flags | os.O_EXCL, 0o666, dir_fd=dir_fd))
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        return real(path, flags, mode, dir_fd=dir_fd)

    monkeypatch.setattr(os, "open", moosefs)
    with connect(f"{tmp_path}/locks") as service, service.lock("report").hold(timeout=60):
        pass
    with DistributedAgent("worker", tmp_path / "agents") as agent:
        agent.register()
        agent.heartbeat()
    assert len(seen) > 3


@pytest.mark.disk
@pytest.mark.linux
def test_what_is_written_and_locked_is_synced_on_network_volumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """MooseFS 3.0 takes up to 30 s to unlock a file that two nodes wrote without fsync."""
    monkeypatch.setattr(lockfile, "fstype_by_device", {tmp_path.stat().st_dev: "fuse.mfs"})
    real = os.fdatasync
    synced: set[int] = set()
    monkeypatch.setattr(os, "fdatasync", lambda file: (synced.add(os.fstat(file).st_ino), real(file)))
    with connect(str(tmp_path)) as service, service.lock("report").hold(timeout=60):
        pass
    assert synced == {place.stat().st_ino for place in tmp_path.iterdir() if place.stat().st_size}
    assert len(synced) == 2
