"""Each test meets an error or a warning of the stores, follows its advice, and sees it go."""

from __future__ import annotations

import contextlib
import errno
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from laila import ReplicatedStore, SharedArtifactStore
from laila.artifacts import Signer, TrustSet, default_identity
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactNotFound,
    BadConfig,
    BadValue,
    Closed,
    Denied,
    LockLost,
    RolledBack,
    StorageError,
    UntrustedSigner,
)
from laila.maif import load_maif
from laila.replication.batch import Batch, Value
from laila.replication.opening import open_client
from laila.trust.authorities import credential
from laila.trust.identity import Identity
from laila.trust.keyring import Role
from tests.node.replicated_nodes import address_of
from tests.stores.machines import Site, artifact_with, command
from tests.stores.replicated.support import Cluster
from tests.support.system_calls import failing

shared_only = pytest.mark.parametrize("site", ["shared"], indirect=True)
replicated_only = pytest.mark.parametrize("site", ["replicated"], indirect=True)


def write(site: Site, secret: str | None = "first") -> None:
    with site.store_on("writer", secret) as store:
        store.save("plan", artifact_with("one"))


# -- trust --


@pytest.mark.parametrize("readers_secret", [None, "first"])
def test_give_the_writer_the_secret_and_save_again(site: Site, readers_secret: str | None) -> None:
    write(site, None)
    with pytest.raises(UntrustedSigner, match="save it again, or add the key") as caught:
        site.texts(secret=readers_secret)
    with site.store_on("reader", readers_secret, trust=TrustSet([caught.value.signer])) as store:
        assert store.load("plan").texts == ["one"]
    with site.store_on("writer") as store:
        store.save("plan", store.load("plan"))
    assert site.texts() == ["one"]


@shared_only
def test_save_a_plain_file_again(site: Site) -> None:
    with site.machine("writer", None):
        site.save_plainly(artifact_with("one"))
    with pytest.raises(UntrustedSigner, match="save it again"):
        site.texts()
    with site.machine("writer"):
        site.save_plainly(load_maif(site.file()))
    assert site.texts() == ["one"]


def test_name_the_secret_or_accept_the_old_one_or_renew(site: Site) -> None:
    write(site)
    with pytest.raises(UntrustedSigner, match="name the secret's file"):
        site.texts(secret=None)
    assert site.texts() == ["one"]
    with site.store_on("reader", "second") as running:
        with pytest.raises(UntrustedSigner, match="LAILA_ALSO_ACCEPT.*laila secret renew"):
            running.load("plan")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_ALSO_ACCEPT", str(site.secret("first")))
            assert site.texts(secret="second") == ["one"]
        assert site.renew("first", "second") == 0
        assert running.load("plan").texts == ["one"]
        assert site.renew("second", "third") == 0
        assert command("artifact", "verify", site.file(), "--secret-file", site.secret("third")) == 0
    assert site.texts(secret="third") == ["one"]


@pytest.mark.real
@replicated_only
def test_renew_the_store_of_a_node_by_its_address(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(site.volume) as cluster, site.machine("operator"):
        cluster.start([cluster.node("node")]).store().save("plan", artifact_with("one"))
        reader = cluster.store(trust=TrustSet(secret=site.secret("second")))
        secrets = "--secret-file", cluster.nodes.secret_file, "--also-accept", site.secret("second")
        assert command("secret", "renew", "--store", site.volume, *secrets) != 0
        assert "list the nodes, as laila://" in capsys.readouterr().err
        with pytest.raises(UntrustedSigner):
            reader.load("plan")
        assert command("secret", "renew", "--store", address_of(cluster.members), *secrets) == 0
        assert reader.load("plan").texts == ["one"]


def test_a_writer_needs_the_secret_or_the_read_write_credential(site: Site) -> None:
    write(site)
    for role in (Role.READ, Role.WRITE):
        site.secret(role.name).write_text(credential(site.secret("first").read_text(), role))
    for secret in (None, "READ"):
        with site.store_on("writer", secret) as store, pytest.raises(Denied, match="LAILA_SECRET_FILE"):
            store.add("plan", "unreadable")
        with site.store_on("writer", secret) as store, pytest.raises(Denied):
            store.save("a new name", artifact_with("unreadable"))
    with site.store_on("writer", "WRITE") as store:
        store.add("plan", "two")
    assert site.texts() == ["one", "two"]
    with site.machine("writer", None), site.open(trust=TrustSet([default_identity()])) as store:
        store.add("plan", "for readers that pin the key")


def test_get_rid_of_an_artifact_of_another_cluster(site: Site) -> None:
    def get_rid(**options: TrustSet) -> None:
        with site.open(**options) as store:
            if site.kind == "shared":
                store.remove("plan")
            store.save("plan", artifact_with("ours"))

    write(site, "other")
    with site.machine("operator"):
        with pytest.raises(UntrustedSigner, match=r"trust=TrustSet.default\(\)"):
            get_rid()
        get_rid(trust=TrustSet.default())
    assert site.texts() == ["ours"]


def test_trust_your_own_key(site: Site) -> None:
    other = Identity.ephemeral()
    trust = TrustSet([other])
    with (
        site.store_on("writer", trust=trust) as store,
        pytest.raises(UntrustedSigner, match="add the key") as caught,
    ):
        store.save("plan", artifact_with("one"))
    for options in ({"trust": trust, "identity": other}, {"trust": trust.with_keys(caught.value.signer)}):
        with site.store_on("writer", **options) as store:
            store.save("plan", artifact_with("one"))


@replicated_only
def test_add_a_file_that_was_not_adopted(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    with site.machine("stranger", None):
        site.save_plainly(artifact_with("theirs"))
    with site.machine("writer"):
        artifact_with("a minority").save(site.file())
    with site.store_on("writer") as store:
        assert store.names() == []
        path = str(site.directories[1] / "plan.maif")
        assert f"store.save('plan', load_maif({path!r}))" in caplog.text
        store.save("plan", load_maif(path))
    assert site.texts() == ["theirs"]


# -- writes --


def test_load_again_or_save_a_copy(site: Site) -> None:
    write(site)
    with site.store_on("writer") as store:
        stale = store.load("plan")
        store.add("plan", "two")
        with pytest.raises(AlreadyPublished, match="load it again.*save a copy"):
            store.save("plan", stale)
        store.save("plan", store.load("plan"))
        store.save("plan", stale.copy())
        with pytest.raises(BadValue, match="save a copy"):
            store.save("other", stale)
        store.save("other", stale.copy())
        store.remove("plan")
        with pytest.raises(AlreadyPublished, match="removed since.*save a copy"):
            store.save("plan", stale)
        store.save("plan", stale.copy())
    with pytest.raises(Closed, match="open it again"):
        store.names()
    assert site.texts() == site.texts("other") == ["one"]


@shared_only
def test_create_it_first_and_redo_the_work(site: Site) -> None:
    with site.store_on("writer") as store:
        with pytest.raises(ArtifactNotFound, match=r"create\(\) it first"):
            store.add("plan", "two")
        store.create("plan", "one")
        with pytest.raises(LockLost, match="redo"), store.edit("plan") as plan:
            plan.add_text("two")
            unlocked = load_maif(site.file())
            unlocked.add_text("without the lock")
            site.file().write_bytes(unlocked.to_bytes())
        store.add("plan", "two")
    assert site.texts() == ["one", "without the lock", "two"]


@replicated_only
def test_edit_it_again(site: Site) -> None:
    with site.store_on("writer") as store:
        with pytest.raises(AlreadyPublished, match="edit that one"), store.edit("plan", create=True) as plan:
            plan.add_text("two")
            write(site)
        store.add("plan", "two")
    assert site.texts() == ["one", "two"]


@replicated_only
def test_remove_what_is_no_artifact(site: Site) -> None:
    write(site)
    batch = Batch()
    batch.put(b"/plan.maif", Value([b"rubbish"]))
    client = open_client(site.directories)
    with contextlib.closing(client.transport):
        client.commit(batch)
    with pytest.raises(ArtifactCorrupt, match="remove it"):
        write(site)
    with site.store_on("writer") as store:
        store.remove("plan")
    write(site)


@shared_only
def test_list_the_names_and_create_a_new_artifact(site: Site) -> None:
    write(site)
    with site.store_on("writer") as store:
        with pytest.raises(ArtifactNotFound, match=r"names\(\) and .* list"):
            store.load("plans")
        (name,) = store.names()
        removed = artifact_with()
        removed.name_as(name, sequence=2, parent=store.load(name).root, tombstone=True)
        removed.save(site.root / "tombstone.maif")
        with pytest.raises(BadValue, match="create a new artifact"):
            store.save(name, removed)
        store.create(name, "new")
    assert site.texts() == ["new"]


@shared_only
def test_redo_a_save_after_losing_the_lock(site: Site) -> None:
    def overtake() -> None:
        site.file().with_suffix(".lock").unlink()
        with site.open() as other, ThreadPoolExecutor(1) as thread:
            thread.submit(other.add, "plan", "two").result()

    def work(**options: Any) -> None:
        with store.locked_artifact("plan", "w") as path:
            plan = load_maif(path)
            plan.add_text("three")
            plan.save(path, **options)

    write(site)
    with site.store_on("writer") as store:
        with pytest.raises(LockLost, match="removed this save; load it again and redo"):
            work(before_publish=overtake)
        work()
    assert site.texts() == ["one", "two", "three"]


# -- disks --


@shared_only
@pytest.mark.parametrize(
    ("number", "advice"),
    [
        (errno.ENOSPC, "free space"),
        (errno.EACCES, "permission"),
        (errno.EIO, "check the mount, then try again"),
    ],
)
def test_repair_the_disk_and_put_it_again(site: Site, number: int, advice: str) -> None:
    write(site)
    with site.store_on("writer") as store:
        plan = store.load("plan")
        plan.add_text("two")
        with failing("replace", number), pytest.raises(StorageError, match=advice):
            store.save("plan", plan)
        assert site.texts() == ["one"]
        store.save("plan", plan)
    assert site.texts() == ["one", "two"]


@shared_only
def test_open_a_deleted_store_again(site: Site) -> None:
    write(site)
    with site.store_on("writer") as store:
        shutil.rmtree(site.volume)
        with pytest.raises(StorageError, match="open the store again to start over"):
            store.names()
    write(site)
    assert site.texts() == ["one"]


@shared_only
def test_remove_a_link_and_make_the_cache_private(site: Site) -> None:
    link = site.directories[0] / ".laila"
    link.symlink_to(site.root)
    with pytest.raises(StorageError, match="remove the link"):
        write(site)
    link.unlink()
    with site.store_on("writer") as store:
        cache = Path(store.local_cache)
    cache.chmod(0o777)
    with pytest.raises(BadConfig, match="chmod go-w"):
        write(site)
    cache.chmod(0o755)
    write(site)


@replicated_only
def test_recover_replicas_that_were_rolled_back(site: Site) -> None:
    write(site)
    snapshot = shutil.copytree(site.volume, site.root / "snapshot")
    with site.store_on("writer") as running:
        running.add("plan", "a mistake")
        shutil.rmtree(site.volume)
        shutil.copytree(snapshot, site.volume)
        with pytest.raises(RolledBack, match="laila replicas recover"):
            running.load("plan")
        assert command("replicas", "recover", "--store", site.directories[0]) == 0
        running.add("plan", "two")
    assert site.texts() == ["one", "two"]


# -- backups --


@replicated_only
def test_name_an_intact_backup_and_trust_its_signers(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    write(site)
    backup = site.root / "backup"
    with site.store_on("job") as store:
        assert command("backup", "create", backup, "--store", site.directories[0]) == 0
        trust_job = "--trust", Signer.of(default_identity()).public_key.hex()
        trust_writer = "--trust", store.load("plan").signer
    truncated = site.root / "truncated"
    truncated.write_bytes(backup.read_bytes()[:-1])
    restore = "backup", "restore", "--store", f"replicas:{site.root}/new"
    with site.machine("operator", None):
        for words, advice in (
            ([site.file()], "name a file that"),
            ([truncated], "copy it again"),
            ([backup], " ".join(trust_job)),
            ([backup, *trust_job], " ".join(trust_writer)),
        ):
            assert command(*restore, *words) != 0
            assert advice in capsys.readouterr().err
        assert command(*restore, backup, *trust_job, *trust_writer) == 0
    with site.machine("reader"), ReplicatedStore([site.root / "new"]) as store:
        assert store.load("plan").texts == ["one"]


@replicated_only
@pytest.mark.parametrize("remedy", ["laila secret renew", "remove"])
def test_complete_a_backup(site: Site, remedy: str, capsys: pytest.CaptureFixture[str]) -> None:
    write(site)
    backup = "backup", "create", site.root / "backup", "--store", site.directories[0]
    with site.store_on("job", "second") as store:
        assert command(*backup) == 1
        assert remedy in capsys.readouterr().err
        if remedy == "remove":
            store.remove("plan")
            store.save("notes", artifact_with("new"))  # an empty backup would replace no file
        else:
            assert site.renew("first", "second") == 0
        assert command(*backup) == 0


# -- files that were changed --


@shared_only
@pytest.mark.parametrize("forked", [False, True], ids=["older", "forked"])
@pytest.mark.parametrize("remedy", ["put back", "forget_seen", "backup restored"])
def test_a_running_store_follows_the_remedy_of_another_process(site: Site, forked: bool, remedy: str) -> None:
    write(site)
    with site.store_on("writer") as running:
        other = running.load("plan")
        if forked:
            other.add_text("fork")
        running.add("plan", "two")
        newest = running.load("plan")
        other.save(site.file())
        with pytest.raises(RolledBack, match="forget_seen.*laila backup restored"):
            running.load("plan")
        if remedy == "put back":
            newest.save(site.file())
        elif remedy == "forget_seen":
            with site.open() as store:
                store.forget_seen("plan")
        else:
            assert command("backup", "restored", "--store", site.directories[0]) == 0
        running.add("plan", "three")
        assert running.load("plan").texts == [*(newest if remedy == "put back" else other).texts, "three"]
        other.save(site.file())
        with pytest.raises(RolledBack):
            running.load("plan")


@shared_only
def test_one_backup_is_restored_twice_from_new_machines(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    write(site)
    backup = shutil.copytree(site.volume, site.root / "backup")
    with site.store_on("writer") as running:
        for job in ("first job", "second job"):
            running.add("plan", "a mistake")
            shutil.rmtree(site.volume)
            with pytest.raises(StorageError, match="restore it"):
                running.load("plan")
            shutil.copytree(backup, site.volume)
            for secret in (None, "other", "first"):
                with site.machine(job, secret):
                    assert (command("backup", "restored", "--store", site.directories[0]) == 0) == (
                        secret == "first"
                    )
            assert "LAILA_SECRET_FILE" in capsys.readouterr().err
            assert running.load("plan").texts == ["one"]


@shared_only
@pytest.mark.parametrize("damage", ["a changed byte", "another artifact"])
def test_restore_it_from_a_copy(site: Site, damage: str) -> None:
    write(site)
    copy = site.file().read_bytes()
    with site.store_on("writer") as store:
        if damage == "another artifact":
            shutil.copy(store.create("other", "other"), site.file())
        else:
            site.file().write_bytes(copy.replace(b"one", b"One", 1))
        with pytest.raises(ArtifactCorrupt, match="from a replica or a copy"):
            store.load_cached("plan")
        site.file().write_bytes(copy)
        assert store.load_cached("plan").texts == ["one"]


@shared_only
def test_remove_a_damaged_format_file(site: Site) -> None:
    write(site)
    file = site.directories[0] / ".laila/format"
    file.write_text("?")
    with pytest.raises(StorageError, match="remove that"):
        site.texts()
    file.unlink()
    assert site.texts() == ["one"]


@replicated_only
def test_open_a_replica_with_the_replicated_store(site: Site) -> None:
    write(site)
    with site.machine("reader"):
        with pytest.raises(StorageError, match="open it with ReplicatedStore"):
            SharedArtifactStore(site.directories[0])
        with ReplicatedStore(site.directories[:1]) as store:
            assert store.load("plan").texts == ["one"]


@shared_only
def test_remove_what_is_in_the_place_of_the_cache(site: Site) -> None:
    write(site)
    with site.store_on("reader") as store:
        cache = Path(store.local_cache)
    shutil.rmtree(cache)
    cache.touch()
    with pytest.raises(StorageError, match="remove it, or give another local_cache"):
        site.texts()
    with site.store_on("reader", local_cache=site.root / "another") as store:
        assert store.load_cached("plan").texts == ["one"]
    cache.unlink()
    assert site.texts() == ["one"]
