"""A block that the disk cannot read is an error, and not the end of the process (SIGBUS)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.artifacts import Artifact, create_maif
from laila.codec import Encoded
from laila.errors import StorageError
from laila.lab.drivers.linux import disks
from laila.pools import FilesystemPool

MIB = 1 << 20
pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(
        bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
    ),
]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[tuple[disks.LoopDisks, Path]]:
    loop_disks, place = disks.LoopDisks(tmp_path / "disks", 64), tmp_path / "disk"
    place.mkdir()
    assert loop_disks.provision({"disk": place})["kind"] == disks.EXT4
    yield loop_disks, place
    assert loop_disks.remove() == []


def lose_the_end(loop_disks: disks.LoopDisks, place: Path) -> None:
    """Of the disk: what lies there cannot be read any more."""
    loop_disks.unmount("disk")
    loop_disks.mount("disk", place)  # so that nothing of it is in memory
    (image,) = [path for path in loop_disks.directory.rglob("*") if path.is_file()]
    os.truncate(image, 24 * MIB)


def test_entries_and_artifacts_on_a_disk_that_loses_blocks(disk: tuple[disks.LoopDisks, Path]) -> None:
    loop_disks, place = disk
    artifact = create_maif("doc")
    artifact.add_binary(os.urandom(20 * MIB))
    artifact.save(place / "doc.maif")
    del artifact  # which may have its file mapped
    with FilesystemPool(place / "pool") as pool:
        pool.put("key", Encoded(b"", (os.urandom(20 * MIB),)))
    (place / "pool" / ".format").unlink()  # it may lie in the lost part too; then the pool does not open
    lose_the_end(loop_disks, place)
    with FilesystemPool(place / "pool") as pool, pytest.raises(StorageError, match="EIO"):
        pool.get("key")
    with pytest.raises(StorageError, match="EIO"):
        Artifact.load(place / "doc.maif", read_up_to=MIB).verify()
