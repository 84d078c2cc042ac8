"""A turn at replacing a file: over when the lock is lost, and when somebody with a later turn has been there."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.agents.signed_files import AgentFiles
from laila.artifacts import Signer, TrustSet, create_maif
from laila.errors import LockLost, LockTimeout
from laila.locks import FlockService
from laila.stores.shared.store_locks import StoreLocks
from laila.system.files.volume_verdict import VolumeGuard
from laila.trust.identity import Identity


def opened(directory: Path, timeout: float) -> AgentFiles:
    files = AgentFiles(directory, TrustSet())
    locking = StoreLocks(files, VolumeGuard(files.root), None, timeout=timeout, node="")
    files.enable_writing(Signer(Identity.ephemeral()), locking, lambda: 0)
    return files


@pytest.fixture
def files(tmp_path: Path) -> Iterator[AgentFiles]:
    files = opened(tmp_path, 5)
    yield files
    files.locking.close()


def version(path: Path, fence: int) -> None:
    artifact = create_maif("x")
    artifact.add_text("hello")
    artifact.name_as("x", sequence=1, fence=fence)
    artifact.save(path)


def test_a_file_of_a_later_turn(files: AgentFiles, tmp_path: Path) -> None:
    """Its fencing token is greater than this one's: nothing may be replaced any more."""
    path = tmp_path / "x.maif"
    with files.lock("a test", tmp_path / "x.maif") as turn:
        turn.check(path)
        for fence in (0, turn.fence - 1, turn.fence):
            version(path, fence)
            turn.check(path)
        version(path, turn.fence + 1)
        with pytest.raises(LockLost, match="try again"):
            turn.check(path)
        path.write_bytes(b"no artifact")
        turn.check(path)


def test_a_lost_lock(files: AgentFiles, tmp_path: Path) -> None:
    """The lock's file was removed, so somebody else may hold the lock of that name by now."""
    with files.lock("a test", tmp_path / "x.maif") as turn:
        (tmp_path / "agent_states.lock").unlink()
        with pytest.raises(LockLost):
            turn.check(tmp_path / "x.maif")


def test_waiting_for_a_turn(files: AgentFiles, tmp_path: Path) -> None:
    """Ends after the timeout; `try_lock` does not wait."""
    with FlockService(tmp_path) as other:
        with other.lock("agent_states").hold(5):
            hurried = opened(tmp_path, 0)
            with pytest.raises(LockTimeout):
                hurried.lock("a test", tmp_path / "x.maif")
            hurried.locking.close()
            assert files.try_lock("a test", tmp_path / "x.maif") is None
        turn = files.try_lock("a test", tmp_path / "x.maif")
        assert turn is not None
        with turn:
            pass
