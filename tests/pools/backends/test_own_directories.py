"""Links in the places that we clean up: refused, and what they lead to stays as it is."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from laila.agents import DistributedAgent
from laila.errors import StorageError
from laila.pools import FilesystemPool
from laila.pools.entries import constant
from laila.stores.shared import SharedArtifactStore

OPENS: dict[str, tuple[str, Callable[[Path], Any]]] = {
    "unfinished files of a pool": (".tmp", FilesystemPool),
    "entries of a pool": ("3f", FilesystemPool),
    "the lock of a pool": (".swap", FilesystemPool),
    "records of a shared store": (".laila", SharedArtifactStore),
    "unfinished files of agents": ("agents/.new", lambda path: DistributedAgent("worker", str(path))),
    "the clock of agents": ("agents/.clock", lambda path: DistributedAgent("worker", str(path))),
}


@pytest.mark.parametrize("what", OPENS)
def test_a_link_to_elsewhere_is_refused(what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))
    name, use = OPENS[what]
    elsewhere, place = tmp_path / "elsewhere", tmp_path / "place"
    for file in (elsewhere / "old" / "file", elsewhere / "000000000000001"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        os.utime(file, (0, 0))
    os.utime(elsewhere / "old", (0, 0))
    link = place / name
    link.parent.mkdir(parents=True)
    link.symlink_to(elsewhere)
    with pytest.raises(StorageError, match="symbolic link"):
        use(place)
    assert sorted(path.name for path in elsewhere.rglob("*")) == ["000000000000001", "file", "old"]


def test_links_that_come_later_are_not_followed(tmp_path: Path) -> None:
    secret, other = tmp_path / "secret", FilesystemPool(tmp_path / "other")
    secret.touch(mode=0o600)
    other["kept"] = 1
    (tmp_path / "pool").mkdir()
    (tmp_path / "pool").chmod(0o770)
    with other, FilesystemPool(tmp_path / "pool") as pool:
        (shard,) = (path for path in other.path.iterdir() if len(path.name) == 2)
        (pool.path / shard.name).symlink_to(shard)
        assert list(pool.keys()) == []
        pool.empty()
        assert other["kept"] == 1
        with pytest.raises(StorageError, match="symbolic link"):
            pool["kept"] = 2
        assert other["kept"] == 1
        (pool.path / shard.name).unlink()
        (pool.path / ".swap").unlink(missing_ok=True)
        (pool.path / ".swap").symlink_to(secret)
        with pytest.raises(StorageError, match="symbolic link"):
            pool["kept"] = 2
        assert secret.stat().st_mode & 0o777 == 0o600, "its rights were widened for the pool's group"


def test_a_directory_that_becomes_a_link_while_the_pool_is_open_is_not_followed(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path / "other") as other, FilesystemPool(tmp_path / "pool") as pool:
        other["kept"] = pool["kept"] = 1
        (shard,) = (path for path in pool.path.iterdir() if len(path.name) == 2)
        shard.rename(tmp_path / "moved")
        shard.symlink_to(other.path / shard.name)
        record = constant(2).record
        for use in (
            lambda: pool["kept"],
            lambda: "kept" in pool,
            lambda: pool.put("kept", record),
            lambda: pool.put("kept", record),
            lambda: pool.swap("kept", other.get("kept"), record),
            lambda: pool.put_many([("kept", record)], replace=False),
            lambda: pool.delete("kept"),
        ):
            with pytest.raises(StorageError, match="symbolic link"):
                use()
        assert other["kept"] == 1
        shard.unlink()
        shard.mkdir()
        (shard / "kept.rec").symlink_to(other.path / shard.name / "kept.rec")
        with pytest.raises(StorageError, match="ELOOP"):
            pool["kept"]
        pool["kept"] = 2
        assert (pool["kept"], other["kept"]) == (2, 1)


def test_a_link_in_place_of_the_unfinished_files_is_not_emptied(tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "file").touch()
    with FilesystemPool(tmp_path / "pool") as pool:
        pool["kept"] = 1
        (scratch,) = (pool.path / ".tmp").iterdir()
        scratch.rename(tmp_path / "moved")
        scratch.symlink_to(elsewhere)
    assert (elsewhere / "file").exists()
