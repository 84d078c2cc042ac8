"""What volumes do to a store: read-only, full, unmounted, forbidden."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from pathlib import Path

import pytest

from laila.errors import StorageError
from laila.maif import create_maif
from laila.stores.shared import SharedArtifactStore
from laila.system.files import mounts
from tests.stores.shared.child import run
from tests.stores.shared.mounts import mounted

pytestmark = pytest.mark.real

READ_ONLY = """
import os, subprocess, sys
from pathlib import Path
from laila.errors import LailaError
from laila.stores.shared import SharedArtifactStore
shared = Path(sys.argv[1])
with SharedArtifactStore(shared) as store:
    store.create("doc", "text")
    store.create("other", "text")
    Path(shared, "other.lock").unlink()
subprocess.run(["mount", "-o", "remount,ro", shared], check=True)
before = sorted(os.listdir(shared))
with SharedArtifactStore(shared) as store:
    for name in ("doc", "other"):
        for load in (store.load, store.load_cached, store.load_cached):
            assert load(name).get_content_list()[0]["text"] == "text"
        with store.locked_artifact(name, "r") as path:
            assert Path(path).exists()
        assert store.history(name)[-1].sequence == 1
        assert store.holder(name) is None
    assert store.names() == ["doc", "other"]
    assert store.exists("doc") and not store.exists("none")
    for write in (lambda: store.create("doc", "x"), lambda: store.create("new", "x"), lambda: store.remove("doc")):
        try:
            write()
        except LailaError as error:
            print(type(error).__name__, error)
        else:
            raise AssertionError("written to a read-only volume")
assert sorted(os.listdir(shared)) == before
"""


def test_readers_on_a_read_only_mount(shared: Path) -> None:
    output = run(READ_ONLY, shared, before=mounted(shared)).splitlines()
    assert len(output) == 3
    assert all("read-only" in line.lower() for line in output), output


FULL = """
import os, sys
from laila.errors import StorageError
from laila.maif import create_maif
from laila.stores.shared import SharedArtifactStore
with SharedArtifactStore(sys.argv[1]) as store:
    store.create("doc", "old")
    big = create_maif("big")
    big.add_binary(os.urandom(8 << 20))
    for write in (lambda: store.save("doc", big), lambda: store.save("new", big)):
        try:
            write()
        except StorageError as error:
            print(error.reason, error)
    assert store.load("doc").get_content_list()[0]["text"] == "old"
    assert store.load("doc").sequence == 1
    assert store.names() == ["doc"]
    assert not [name for name in os.listdir(sys.argv[1]) if name.endswith(".tmp")]
    store.create("doc", "there is space for this")
"""


def test_a_full_volume_keeps_the_old_version(shared: Path) -> None:
    output = run(FULL, shared, before=mounted(shared, "size=4m")).splitlines()
    assert [line.split()[0] for line in output] == ["ENOSPC", "ENOSPC"]
    assert all("free space" in line for line in output), output


@pytest.mark.parametrize("renamed", [False, True], ids=["its content", "its name"])
def test_a_disk_that_fails_says_whether_the_new_version_is_there(
    store: SharedArtifactStore, monkeypatch: pytest.MonkeyPatch, renamed: bool
) -> None:
    store.create("doc", "first")
    real = os.fsync

    def failing(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode) == renamed:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        real(descriptor)

    with monkeypatch.context() as broken:
        broken.setattr(os, "fsync", failing)
        with pytest.raises(StorageError) as caught:
            store.add("doc", "second")
    assert store.load("doc").sequence == 1 + renamed
    assert ("is already in place" in str(caught.value)) == renamed


FULL_CACHE = """
import os, sys
from laila.errors import StorageError
from laila.maif import create_maif
from laila.stores.shared import SharedArtifactStore
with SharedArtifactStore(sys.argv[1], sys.argv[2]) as store:
    big = create_maif("big")
    big.add_binary(os.urandom(3 << 20))
    store.save("one", big)
    other = create_maif("other")
    other.add_binary(os.urandom(3 << 20))
    store.save("two", other)
    store.load_cached("one")
    store.load_cached("two")  # frees space for itself
    huge = create_maif("huge")
    huge.add_binary(os.urandom(8 << 20))
    store.save("huge", huge)
    try:
        store.load_cached("huge")
    except StorageError as error:
        print(error.reason, error)
    assert store.load("huge").verify()
    assert store.load_cached("two").verify()
"""


def test_a_full_cache_frees_space_or_says_so(shared: Path, tmp_path: Path) -> None:
    output = run(FULL_CACHE, shared, tmp_path / "cache", before=mounted(tmp_path / "cache", "size=5m"))
    assert output.startswith("ENOSPC cannot copy into the cache")
    assert "local_cache" in output


NO_MEMORY = """
import itertools, os, sys
from laila.errors import StorageError
from laila.stores.shared import SharedArtifactStore
from laila.pools import SqlitePool
shared, cache, kind = sys.argv[1:]
address = shared if kind == "volume" else SqlitePool(f"{cache}.sqlite")
with SharedArtifactStore(address, f"{cache}-of-another") as other, SharedArtifactStore(address, cache) as store:
    other.create("doc", "one")
    try:
        for number in itertools.count():  # until no file more fits
            open(f"{cache}/{number}", "x").close()
    except OSError:
        pass
    for use in (store.load, lambda name: store.create(name + "2", "two")):
        try:
            use("doc")
        except StorageError as error:
            print(error.reason, "local_cache" in str(error))
    for number in range(20):
        os.unlink(f"{cache}/{number}")
    print(store.names(), store.load("doc").texts)
"""


@pytest.mark.parametrize("kind", ["volume", "pool"])
def test_a_version_that_cannot_be_remembered_is_neither_read_nor_saved(
    shared: Path, tmp_path: Path, kind: str
) -> None:
    cache = tmp_path / "cache"
    output = run(NO_MEMORY, shared, cache, kind, before=mounted(cache, "size=5m,nr_inodes=100"))
    assert output.splitlines() == ["ENOSPC True", "ENOSPC True", "['doc'] ['one']"]


GONE = """
import os, subprocess, sys
from laila.errors import ArtifactNotFound, StorageError
from laila.stores.shared import SharedArtifactStore
shared, real = sys.argv[1:]
for directory in (real, shared):
    os.mkdir(directory)
mount = lambda: subprocess.run(["mount", "--bind", real, shared], check=True)
mount()
with SharedArtifactStore(shared) as store:
    store.create("doc", "text")
    store.load_cached("doc")
    subprocess.run(["umount", "-l", shared], check=True)
    for use in (store.load, store.load_cached, store.exists, lambda n: store.create(n, "x"), store.remove,
                lambda n: store.names()):
        try:
            print("answered", use("doc"))
        except StorageError as error:
            print(error.reason, error)
    assert os.listdir(shared) == [], "something was written where the volume had been mounted"
    mount()
    store.add("doc", "more")
    assert store.load("doc").sequence == 2
"""


def test_a_volume_that_is_unmounted_in_the_middle(tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    output = run(GONE, ours / "shared", ours / "real", before=mounted(ours)).splitlines()
    assert len(output) == 6
    assert all(line.startswith("ESTALE") and "mount it" in line for line in output), output


BARE = """
import os, subprocess, sys
from laila import ReplicatedStore
from laila.errors import QuorumLost, StorageError
from laila.maif import create_maif
from laila.stores.shared import SharedArtifactStore
base = sys.argv[1]
disks = [f"{base}/disk{number}" for number in range(4)]
for disk in disks:
    os.makedirs(disk), os.mkdir(f"{disk}-real")

def mount(*some):
    for disk in some:
        subprocess.run(["mount", "--bind", f"{disk}-real", disk], check=True)

def unmount(*some):
    for disk in some:
        subprocess.run(["umount", disk], check=True)

mount(*disks)
shared, *places = [f"{disk}/store" for disk in disks]
with SharedArtifactStore(shared) as store:
    store.create("doc", "text")
with ReplicatedStore(places) as store:
    store.save("doc", create_maif("doc"))
unmount(*disks)
for opening in (lambda: SharedArtifactStore(shared), lambda: ReplicatedStore(places)):
    try:
        print("opened", opening())
    except (StorageError, QuorumLost) as error:
        print(error)
mount(*disks[:3])
with ReplicatedStore(places) as store:  # two of three
    artifact = store.load("doc")
    artifact.add_text("more")
    store.save("doc", artifact)
assert os.listdir(disks[3]) == [], "something was written where the disk is to be mounted"
mount(disks[3])
with ReplicatedStore(places) as store, SharedArtifactStore(shared) as other:
    assert store.load("doc").sequence == 2
    assert store.admin.compare()["ok"]
    assert other.load("doc").sequence == 1
"""


def test_no_store_begins_where_a_disk_is_not_mounted(tmp_path: Path) -> None:
    """It would be an empty one, and the healthy disk would be taken for one that was put back."""
    output = run(BARE, tmp_path / "ours", before=mounted(tmp_path / "ours")).splitlines()
    assert len(output) == 2
    assert "disk0 when a store was last used there: mount it" in output[0]
    assert "disk1 when a store was last used there: mount it" in output[1]


def test_no_store_begins_below_a_mount_point_of_fstab(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fstab = tmp_path / "fstab"
    fstab.write_text(f"# what is mounted\nLABEL=data {tmp_path}/disk ext4 defaults 0 2\n")
    monkeypatch.setattr(mounts, "FSTAB", fstab)
    with pytest.raises(StorageError, match=f"the volume of {tmp_path}/disk in {fstab} is not mounted"):
        SharedArtifactStore(tmp_path / "disk" / "store")
    SharedArtifactStore(tmp_path / "disk2").close()


FORBIDDEN = """
import os, sys
from pathlib import Path
from laila.errors import LailaError
from laila.stores.shared import SharedArtifactStore
shared, cache = sys.argv[1:]
with SharedArtifactStore(shared) as store:  # as root; what is imported where it is used is imported now
    for name in ("doc", "secret"):
        store.create(name, "text")
        store.load_cached(name)
    store.remove("secret")
    store.create("secret", "text")
os.chmod(Path(shared, "secret.maif"), 0o600)
os.mkdir(cache)
os.chown(cache, 65534, 65534)
from laila.artifacts import TrustSet, default_identity
me = default_identity()
os.setegid(65534)
os.seteuid(65534)
with SharedArtifactStore(shared, cache, identity=me, timeout=1) as store:
    assert store.load("doc").get_content_list()[0]["text"] == "text"
    assert store.load_cached("doc").get_content_list()[0]["text"] == "text"
    with store.locked_artifact("doc") as path:
        assert Path(path).exists()
    for use in (lambda: store.create("doc", "x"), lambda: store.create("new", "x"), lambda: store.remove("doc"),
                lambda: store.load("secret"), lambda: store.load_cached("secret")):
        try:
            print("answered", use())
        except LailaError as error:
            print(type(error).__name__, error)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_another_user_who_may_only_read() -> None:
    with tempfile.TemporaryDirectory() as base:  # pytest's own directories are closed to others
        Path(base).chmod(0o755)
        output = run(FORBIDDEN, f"{base}/shared", f"{base}/cache").splitlines()
    assert len(output) == 5
    assert all("EACCES" in line for line in output), output


def test_a_place_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageError, match="ENOTDIR"):
        SharedArtifactStore(tmp_path / "file")
    with pytest.raises(StorageError, match="ENOTDIR"):
        SharedArtifactStore(tmp_path / "file" / "below")


def test_an_artifact_that_is_a_directory(store: SharedArtifactStore, shared: Path) -> None:
    (shared / "doc.maif").mkdir()
    (shared / "doc.maif" / "x").mkdir()
    for use in (store.load, store.load_cached):
        with pytest.raises(Exception, match=r"doc\.maif") as caught:
            use("doc")
        assert type(caught.value).__module__ == "laila.errors"


def test_housekeeping_is_not_written_through_a_link(
    store: SharedArtifactStore, shared: Path, tmp_path: Path
) -> None:
    (tmp_path / "elsewhere").mkdir()
    store.create("doc", "one")
    (shared / ".laila").rename(shared / "moved")
    (shared / ".laila").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StorageError, match="symbolic link"):
        store.add("doc", "two")
    with pytest.raises(StorageError, match="symbolic link"):
        store.remove("doc")
    assert list((tmp_path / "elsewhere").iterdir()) == []
    assert store.load("doc").verify()


def test_an_artifact_of_much_memory_is_put_and_read(store: SharedArtifactStore) -> None:
    data = os.urandom(5 << 20)
    artifact = create_maif("big")
    artifact.add_binary(data)
    store.save("big", artifact)
    for load in (store.load, store.load_cached, store.load_cached):
        assert bytes(load("big").get_content_list()[0]["content"]) == data
