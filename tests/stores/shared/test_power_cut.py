"""A version that was read once survives a power cut, also when its writer had not made it durable yet."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.lab.drivers.linux import disks
from laila.pools import FilesystemPool
from laila.stores.shared import SharedArtifactStore
from tests.stores.shared.child import Child

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(
        bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
    ),
]
STOPS = """
import os, sys
from laila.artifacts import file_writer
from laila.pools.backends import filesystem

def never(path):
    print("renamed", flush=True)
    input()
"""
IN_A_STORE = f"""{STOPS}
from laila.stores.shared import SharedArtifactStore
with SharedArtifactStore(sys.argv[1]) as store:
    store.create("doc", "one")
    file_writer.sync_directory = never
    store.create("doc", "two")
"""
IN_A_POOL = f"""{STOPS}
from laila.codec import Encoded
with filesystem.FilesystemPool(sys.argv[1]) as pool:
    pool.put("key", Encoded(b"one"))
    filesystem.sync_directory = never
    pool.swap("key", Encoded(b"one"), Encoded(b"two"))
"""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[tuple[disks.LoopDisks, Path]]:
    loop_disks, place = disks.LoopDisks(tmp_path / "disks", 32), tmp_path / "disk"
    place.mkdir()
    assert loop_disks.provision({"disk": place})["kind"] == disks.EXT4
    yield loop_disks, place
    assert loop_disks.remove() == []


def cut(loop_disks: disks.LoopDisks, place: Path, child: Child) -> None:
    """The power fails before the writer goes on."""
    loop_disks.cut("disk", place)
    child.process.kill()
    child.process.wait()
    loop_disks.unmount("disk")
    loop_disks.mount("disk", place)


def test_a_version_that_was_read(disk: tuple[disks.LoopDisks, Path]) -> None:
    loop_disks, place = disk
    subprocess.run(["sync", "-f", place], check=True)
    with Child(IN_A_STORE, place / "shared") as child:
        assert child.hear() == "renamed"
        with SharedArtifactStore(place / "shared") as store:
            assert store.load("doc").sequence == 2
        cut(loop_disks, place, child)
    with SharedArtifactStore(place / "shared") as store:
        assert store.load("doc").sequence == 2
        store.create("doc", "three")


def test_an_entry_of_a_pool_that_was_read(disk: tuple[disks.LoopDisks, Path]) -> None:
    loop_disks, place = disk
    with Child(IN_A_POOL, place / "pool") as child:
        assert child.hear() == "renamed"
        with FilesystemPool(place / "pool") as pool:
            found = pool.get("key")
            assert found is not None
            assert bytes(found.head) == b"two"
        cut(loop_disks, place, child)
    with FilesystemPool(place / "pool") as pool:
        found = pool.get("key")
        assert found is not None
        assert bytes(found.head) == b"two"
