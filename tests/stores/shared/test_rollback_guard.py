"""The memory of the highest versions seen: it only grows, whoever writes it and wherever that is killed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from laila.errors import ArtifactNotFound, RolledBack, StorageError
from laila.stores.rollback_guard import HighWaterMark, RollbackGuard
from laila.stores.shared import SharedArtifactStore
from laila.system.files import revalidation
from tests.stores.shared.child import at_once

ROOT_A, ROOT_B = "aa" * 32, "bb" * 32


def mark(sequence: int, root: str = ROOT_A) -> HighWaterMark:
    return HighWaterMark(sequence, root)


def test_nothing_was_seen_at_first(tmp_path: Path) -> None:
    assert RollbackGuard(tmp_path).highest("doc") is None


def test_the_highest_is_remembered_by_others_too(tmp_path: Path) -> None:
    mine, theirs = RollbackGuard(tmp_path), RollbackGuard(tmp_path)
    for sequence in (1, 2, 5, 3):
        mine.record("doc", mark(sequence))
    assert mine.highest("doc") == theirs.highest("doc") == mark(5)
    theirs.record("doc", mark(7))
    assert mine.highest("doc") == mark(7)
    assert [path.name for path in (tmp_path / "doc").iterdir()] == [f"7.{ROOT_A}"]
    assert mine.highest("other") is None


def test_a_lower_one_noted_by_who_knows_nothing_changes_nothing(tmp_path: Path) -> None:
    RollbackGuard(tmp_path).record("doc", mark(5))
    RollbackGuard(tmp_path).record("doc", mark(4))
    assert RollbackGuard(tmp_path).highest("doc") == mark(5)
    assert [path.name for path in (tmp_path / "doc").iterdir()] == [f"5.{ROOT_A}"]


@pytest.mark.parametrize("fresh", [False, True], ids=["in this process", "from the disk"])
def test_two_roots_of_one_number_are_a_fork(tmp_path: Path, fresh: bool) -> None:
    seen = RollbackGuard(tmp_path)
    seen.record("doc", mark(5))
    with pytest.raises(RolledBack, match="two versions 5"):
        (RollbackGuard(tmp_path) if fresh else seen).record("doc", mark(5, ROOT_B))
    assert RollbackGuard(tmp_path).highest("doc") == mark(5)


def test_what_a_killed_writer_left_counts(tmp_path: Path) -> None:
    """Killed between adding the new one and removing the old one."""
    seen = RollbackGuard(tmp_path)
    seen.record("doc", mark(5))
    (tmp_path / "doc" / f"6.{ROOT_B}").touch()
    assert seen.highest("doc") == mark(6, ROOT_B)
    seen.record("doc", mark(7))
    assert [path.name for path in (tmp_path / "doc").iterdir()] == [f"7.{ROOT_A}"]


@pytest.mark.parametrize(
    "name", ["rubbish", "0.aa", "-1.aabbccdd", "7", "7.xyz", "007.aabbccdd", f"\u0667.{ROOT_A}"]
)
def test_other_files_say_nothing(tmp_path: Path, name: str) -> None:
    (tmp_path / "doc").mkdir()
    (tmp_path / "doc" / name).touch()
    assert RollbackGuard(tmp_path).highest("doc") is None


def test_forgetting(tmp_path: Path) -> None:
    seen = RollbackGuard(tmp_path)
    seen.record("doc", mark(5))
    seen.forget("doc")
    seen.forget("doc")
    assert seen.highest("doc") is None
    seen.record("doc", mark(1, ROOT_B))
    assert seen.highest("doc") == mark(1, ROOT_B)


def test_a_memory_that_cannot_be_kept_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "doc").write_text("a file where a directory should be")
    with pytest.raises(StorageError, match="ENOTDIR"):
        RollbackGuard(tmp_path).highest("doc")


RECORDING = f"""
import sys
from pathlib import Path
from {RollbackGuard.__module__} import HighWaterMark, RollbackGuard
guard = RollbackGuard(Path(sys.argv[1]))
print("ready", flush=True)
sys.stdin.readline()
for sequence in range(int(sys.argv[2]), 400, 4):
    guard.record("doc", HighWaterMark(sequence, {ROOT_A!r}))
"""


@pytest.mark.real
def test_many_processes_at_once(tmp_path: Path) -> None:
    at_once(RECORDING, *((tmp_path, start) for start in range(1, 5)))
    assert RollbackGuard(tmp_path).highest("doc") == mark(399)


# -- what is in between on network file systems --------------------------------------------------------


@pytest.fixture
def networked(store: SharedArtifactStore) -> SharedArtifactStore:
    """A store that takes its volume for one of many kernels, where a rename may leave nothing for a moment."""
    store._engine._directory.mount = replace(
        store._engine._directory.mount, fstype="fuse.glusterfs", source="server:/volume"
    )
    return store


def back_after_a_pause(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Move the artifact away until a reader has paused between two attempts."""

    def sleep(seconds: float) -> None:
        if seconds and (shared / "away").exists():
            (shared / "away").rename(shared / "doc.maif")

    (shared / "doc.maif").rename(shared / "away")
    monkeypatch.setattr(revalidation, "time", SimpleNamespace(sleep=sleep))


@pytest.mark.parametrize("way", ["load", "load_cached", "history"])
def test_a_file_that_is_not_there_for_a_moment(
    networked: SharedArtifactStore, shared: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    networked.create("doc", "one")
    back_after_a_pause(shared, monkeypatch)
    assert getattr(networked, way)("doc")
    assert networked.exists("doc")


def test_an_older_version_that_is_shown_for_a_moment(
    networked: SharedArtifactStore, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    networked.create("doc", "one")
    older = (shared / "doc.maif").read_bytes()
    networked.create("doc", "two")
    back_after_a_pause(shared, monkeypatch)
    (shared / "doc.maif").write_bytes(older)
    assert networked.load("doc").sequence == 2


def test_what_is_not_there_at_all_is_told_within_a_bounded_time(
    networked: SharedArtifactStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(revalidation, "time", SimpleNamespace(sleep=pauses.append))
    with pytest.raises(ArtifactNotFound):
        networked.load("doc")
    assert not networked.exists("doc")
    assert sum(pauses) < 1
