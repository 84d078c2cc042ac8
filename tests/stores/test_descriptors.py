"""A loaded artifact holds no file descriptor, so a program can keep thousands of them."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path

import pytest

from laila import ReplicatedStore, SharedArtifactStore
from laila.artifacts import Artifact, create_maif, input_buffer
from laila.errors import ArtifactCorrupt
from laila.stores import rows
from laila.system.files import maps
from laila.system.files.mounts import mount_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.linux
DATA = os.urandom(1_100_000)


def shard() -> Artifact:
    artifact = create_maif("shard")
    artifact.add_binary(DATA)
    return artifact


def open_files(directory: Path) -> int:
    """Count this process's descriptors of files below a directory, even of removed ones."""
    count = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if descriptor.readlink().is_relative_to(directory):
                count += 1
    return count


def are_intact(artifacts: list[Artifact]) -> bool:
    return all(artifact.get_content_list()[0]["content"] == DATA for artifact in artifacts)


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for temporary files."""
    (directory := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    return directory


def test_from_a_cold_and_a_warm_cache(tmp_path: Path) -> None:
    with SharedArtifactStore(tmp_path / "volume", tmp_path / "cache") as store:
        store.save("shard", shard())
        kept = [store.load_cached("shard")]
        wait_until(lambda: kept.append(store.load_cached("shard")) or store._engine.cache.counts["hits"])
    assert open_files(tmp_path) == 0
    assert are_intact(kept)


def test_from_a_mapped_file_that_is_removed_later(tmp_path: Path) -> None:
    saved = shard()
    saved.save(tmp_path / "shard.maif", read_up_to=0)
    kept = [saved, Artifact.load(tmp_path / "shard.maif", read_up_to=0)]
    (tmp_path / "shard.maif").unlink()
    assert open_files(tmp_path) == 0
    assert are_intact(kept)


def test_from_a_network_volume(tmp_path: Path, temporary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shard().save(tmp_path / "shard.maif")
    monkeypatch.setattr(type(mount_of(tmp_path)), "one_kernel", False)
    kept = [Artifact.load(tmp_path / "shard.maif", read_up_to=0)]
    assert open_files(tmp_path) == 0
    assert are_intact(kept)


def test_from_a_table(tmp_path: Path, temporary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "IN_MEMORY", 100_000)
    kept = [shard()]
    with ReplicatedStore([tmp_path / "replica"]) as store:
        store.save("shard", kept[0])
        kept.append(store.load("shard"))
    assert open_files(tmp_path) == 0
    assert are_intact(kept)


@pytest.mark.parametrize("kernel", ["new", "old"])
def test_a_truncated_map_is_an_error_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kernel: str
) -> None:
    if kernel == "old":
        monkeypatch.setattr(maps, "can_populate", lambda: False)
    (path := tmp_path / "data").write_bytes(DATA * 3)
    source = input_buffer.InputBuffer.open(path, read_up_to=0)
    assert source.read(5, source.size) == (DATA * 3)[5:]
    os.truncate(path, 3 << 20)
    for at in (0, source.size - 1):
        with pytest.raises(ArtifactCorrupt, match="truncated"):
            source.view(at, source.size - at)
