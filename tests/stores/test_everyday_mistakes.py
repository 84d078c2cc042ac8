"""A misplaced save, a repair by hand or a command of another user neither loses a write nor locks anyone out."""

from __future__ import annotations

import copy
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from laila import ReplicatedPool, ReplicatedStore, SharedArtifactStore
from laila.connection.opening import open_table
from laila.coordination.table import ANY_VERSION
from laila.errors import AlreadyPublished, BadValue, Denied, StorageError, UntrustedSigner
from laila.maif import load_maif
from laila.pools import MemoryPool, Pool
from laila.system.files import format_file
from tests.coordination.storages import POSTGRES, opened_storage
from tests.peering.support import SECRET
from tests.stores.machines import Site, Store, artifact_with, command
from tests.support.system_calls import Stopped


class PoolSite(Site):
    def __init__(self, root: Path, storage: Pool | str) -> None:
        super().__init__(root, "shared")
        self.storage = storage

    def open(self, **options: Any) -> Store:
        return SharedArtifactStore(self.storage, **options)


@pytest.fixture(params=["shared", "replicated", "pool"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    with MemoryPool() as pool:
        yield PoolSite(tmp_path, pool) if request.param == "pool" else Site(tmp_path, request.param)


@pytest.fixture
def store(site: Site) -> Iterator[Store]:
    with site.store_on("writer") as opened:
        opened.save("plan", artifact_with("one"))
        yield opened


def only(*kinds: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("site", kinds, indirect=True)


# -- saves --


def test_a_copy_of_an_earlier_version_is_refused(site: Site, store: Store) -> None:
    local = store.load("plan").save(site.root / "local.maif")
    store.add("plan", "a mistake")
    with pytest.raises(AlreadyPublished, match="save a copy"):
        store.save("plan", load_maif(local))
    store.remove("plan")
    with pytest.raises(AlreadyPublished, match="removed since"):
        store.save("plan", load_maif(local))
    store.save("plan", load_maif(local).copy())
    assert store.load("plan").sequence > 2


@only("shared", "pool")
def test_a_save_under_a_read_lock_is_refused(site: Site, store: Store) -> None:
    with store.locked_artifact("plan") as path, pytest.raises(BadValue, match="'w'"):
        artifact_with("late").save(path)
    assert site.texts() == ["one"]


@only("shared")
def test_a_save_inside_an_edit_is_refused(site: Site, store: Store) -> None:
    with pytest.raises(BadValue, match="without a save"), store.edit("plan") as plan:
        plan.add_text("two")
        plan.save(plan.path)
    store.add("plan", "two")
    assert site.texts() == ["one", "two"]


@only("shared", "pool")
def test_an_unchanged_save_makes_no_version(site: Site, store: Store) -> None:
    with site.machine("other", None), site.open(secret=site.secret("first")) as other:
        with other.locked_artifact("plan", "w") as path:
            plan = load_maif(path)
            plan.save(path)
            assert store.load_cached("plan").sequence == 1
            plan.add_text("two")
            plan.save(path)
        assert store.load_cached("plan").texts == ["one", "two"]


def test_a_mirror_follows_its_source(site: Site) -> None:
    with (
        site.machine("source"),
        SharedArtifactStore(site.root / "source") as source,
        site.store_on("job") as mirror,
    ):
        source.create("plan", "one")
        for _ in range(2):
            mirror.save("plan", source.load("plan"))
        source.add("plan", "two")
        mirror.save("plan", source.load("plan"))
    assert site.texts() == ["one", "two"]


@only("shared")
def test_a_deep_copy_is_an_independent_object_of_the_same_version(site: Site, store: Store) -> None:
    plan = store.load("plan")
    plan.add_text("two")
    other = copy.deepcopy(plan)
    other.add_text("three")
    store.save("plan", other)
    assert (plan.texts, site.texts()) == (["one", "two"], ["one", "two", "three"])


@only("shared")
@pytest.mark.parametrize("repair", ["remove", "delete by hand", "overwrite"])
def test_numbers_continue_after_a_new_node_replaces_a_damaged_file(
    site: Site, store: Store, repair: str
) -> None:
    store.add("plan", "two")
    os.truncate(site.file(), 500)
    with site.store_on("new") as new:
        if repair == "remove":
            new.remove("plan")
        elif repair == "delete by hand":
            site.file().unlink()
        with new.locked_artifact("plan", "w") as path:
            artifact_with("new").save(path)
    assert store.load("plan").texts == ["new"]


# -- secrets --


def test_a_program_without_the_secret_removes_nothing(site: Site, store: Store) -> None:
    with site.store_on("stranger", None) as stranger, pytest.raises(Denied, match="LAILA_SECRET_FILE"):
        stranger.remove("plan")
    assert store.exists("plan")


@only("shared", "replicated")
def test_a_second_renewal_repairs_a_late_write_under_the_old_secret(site: Site, store: Store) -> None:
    assert site.renew("first", "second") == 0
    with site.store_on("late") as late:
        late.add("plan", "two")
    with pytest.raises(UntrustedSigner, match="laila secret renew"):
        site.texts("plan", "second")
    assert site.renew("first", "second") == 0
    assert site.texts("plan", "second") == ["one", "two"]


# -- adoption --


@only("shared")
def test_no_shared_write_is_acknowledged_after_the_adoption(
    site: Site, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(format_file, "RECHECK", 3600.0)
    before_its_rename = Stopped(lambda: store.add("plan", "late"), 1, only=["rename"])
    with ReplicatedStore(site.directories) as replicated:
        assert isinstance(before_its_rename.finish(), StorageError)
        with pytest.raises(StorageError, match="open it with ReplicatedStore") as raised:
            store.create("notes", "later")
        assert raised.value.__cause__ is not raised.value
        assert not site.file("notes").exists()
        assert replicated.load("plan").texts == ["one"]


@only("replicated")
def test_members_that_are_not_listed_vote_in_the_adoption(site: Site) -> None:
    with site.machine("seed"):
        minority = artifact_with("minority").to_bytes()
        site.save_plainly(artifact_with("majority"))
        site.file().write_bytes(minority)
        ReplicatedPool(site.directories).close()
        with ReplicatedStore(site.directories[:1]) as store:
            assert store.load("plan").texts == ["majority"]


# -- commands --


@only("shared", "replicated")
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_leaves_the_files_of_a_store_to_its_owner(site: Site) -> None:
    for directory in (site.root, *site.directories):
        os.chown(directory, 1234, 1234)
    with site.store_on("root") as store:
        store.save("plan", artifact_with("one"))
        assert site.renew("first", "second") == 0
        if site.kind == "shared":
            store.restored()
        else:
            assert command("backup", "create", site.root / "backup", "--store", site.directories[0]) == 0
    assert [path for path in site.volume.rglob("*") if path.lstat().st_uid != 1234] == []
    assert {path.stat().st_uid for path in site.root.iterdir()} == {0}


@only("shared")
def test_everyone_can_read_the_restore_record(site: Site, store: Store) -> None:
    umask = os.umask(0o077)
    try:
        store.restored()
    finally:
        os.umask(umask)
    assert (site.directories[0] / ".laila/restored.maif").stat().st_mode & 0o044 == 0o044


@only("shared", "pool")
@pytest.mark.parametrize("secret", [None, "first"])
def test_a_restore_record_needs_a_key_that_the_readers_know(site: Site, secret: str | None) -> None:
    with site.store_on("writer", None) as store:
        store.create("plan", "one")
        with (
            site.store_on("operator", secret) as other,
            pytest.raises(UntrustedSigner, match="LAILA_STATE_DIR"),
        ):
            other.restored()
        store.restored()


@only("shared")
def test_volume_restored_finds_the_stores_of_a_volume(site: Site, store: Store) -> None:
    ReplicatedStore([site.volume / "replica"]).close()
    shutil.rmtree(site.directories[0])
    with pytest.raises(StorageError, match="start over.*laila backup restored"):
        store.names()
    with site.store_on("new") as new:
        assert command("backup", "restored", "--store", site.volume) == 2
        new.create("plan", "new")
        with pytest.raises(StorageError, match="another store.*laila backup restored"):
            store.load("plan")
        assert command("backup", "restored", "--store", site.volume) == 0
    assert store.load("plan").texts == ["new"]


@pytest.mark.parametrize("kind", ["nodes", POSTGRES])
def test_volume_restored_takes_the_address_of_a_pool(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with opened_storage(kind, tmp_path) as address, open_table(address, SECRET) as table:
        site = PoolSite(tmp_path, address)
        site.secret("first").write_text(SECRET)
        with site.store_on("writer") as store, site.machine("operator"):
            store.create("plan", "one")
            (old,) = table.get(["artifacts/plan"])
            store.add("plan", "two")
            table.put("artifacts/plan", ANY_VERSION, old.value, old.summary)
            assert command("backup", "restored", "--store", address) == 0
            assert store.load("plan").texts == ["one"]
    password = urlsplit(address).password or "PASSWORD"
    assert command("backup", "restored", "--store", f"mysql://app:{password}@db/app") == 2
    assert password not in "".join(capsys.readouterr())
