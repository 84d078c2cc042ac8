"""Backups: what they contain while the store changes, which ones are refused, and what a restore writes."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import shutil
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.artifacts import TrustSet
from laila.errors import ConditionFailed, Corrupt, QuorumLost, UntrustedSigner
from laila.maif import create_maif
from laila.peering.transport.identity import Identity
from laila.pools import ReplicatedPool
from laila.stores.replicated.backup import dump as dumping
from laila.stores.replicated.backup import restore as restoring
from laila.stores.replicated.backup.archive import VerifiedBackup
from laila.stores.replicated.backup.restore import restore_backup
from laila.stores.replicated.members.bootstrap import Bootstrap
from laila.stores.replicated.register.entry_writes import payload_of
from laila.stores.replicated.store import ReplicatedStore
from tests.stores.replicated.versions import NEW_SECRET, OLD_SECRET
from tests.support.effort import amount

Open = Callable[..., ReplicatedStore]


@pytest.fixture
def members() -> int:
    """How many replicas a store has. Most tests are about the content of a backup, which does not depend on it."""
    return amount(1, 3)


on_three = pytest.mark.parametrize("members", [3], ids=["three"])


@pytest.fixture
def open_store(tmp_path: Path, members: int) -> Iterator[Open]:
    """Opens the store with this name as a new program, which has a key of its own."""
    with contextlib.ExitStack() as stack:

        def open_store(name: str, members: int = members, secret: str = OLD_SECRET) -> ReplicatedStore:
            replicas = [tmp_path / f"{name}{number}" for number in range(members)]
            store = ReplicatedStore(replicas, identity=Identity.ephemeral(), secret=secret, background=False)
            return stack.enter_context(store)

        yield open_store


@pytest.fixture
def store(open_store: Open) -> ReplicatedStore:
    store = open_store("old")
    for text in ("first", "second"):
        with store.edit("plan", create=True) as plan:
            plan.add_text(text)
        store.entries.write("entry:key", [text.encode()])
    return store


@pytest.fixture
def pool(store: ReplicatedStore) -> Iterator[ReplicatedPool]:
    with ReplicatedPool(store) as pool:
        yield pool


def dumped(store: ReplicatedStore) -> bytes:
    file = io.BytesIO()
    dumping.dump(store, file.write)
    return file.getvalue()


def verified(data: bytes, trust: TrustSet = TrustSet(secret=OLD_SECRET)) -> VerifiedBackup:  # noqa: B008
    return VerifiedBackup(io.BytesIO(data), "the backup", trust)


def entry(store: ReplicatedStore) -> bytes:
    return bytes(payload_of(store.entries.read("entry:key")))


def save_checkpoint(pool: ReplicatedPool, step: int) -> None:
    leaves = {"named": laila.constant(step, nickname="step"), "unnamed": laila.constant(step)}
    laila.Manifest(leaves, nickname="checkpoint").memorize(pool=pool).wait()


def load_checkpoint(pool: ReplicatedPool) -> Any:
    return laila.Manifest(laila.remember("checkpoint", pool=pool).data).remember(pool=pool).data


def before(monkeypatch: pytest.MonkeyPatch, owner: Any, method: str, action: Callable[..., object]) -> None:
    original = getattr(owner, method)

    def call(*arguments: Any) -> Any:
        action(*arguments)
        return original(*arguments)

    monkeypatch.setattr(owner, method, call)


@on_three
@pytest.mark.parametrize(
    ("restored", "secret"), [(1, OLD_SECRET), (5, NEW_SECRET)], ids=["same", "new secret"]
)
def test_signatures_and_versions_survive(
    store: ReplicatedStore, open_store: Open, restored: int, secret: str
) -> None:
    store.save("forgotten", create_maif("writer"))
    store.forget("forgotten")
    with store.edit("plan"):  # its lock is not saved
        backup = verified(dumped(open_store("old")))
    report = restore_backup(open_store("new", restored, secret), backup, secret)
    assert sorted(report.restored) == ["entry:key", "plan"]
    new = open_store("new", restored, secret)
    assert (new.load("plan").digest, entry(new)) == (store.load("plan").digest, b"second")
    with new.edit("plan") as plan:
        plan.add_text("third")
    assert [version.sequence for version in new.history("plan")] == [1, 2, 3]


def test_a_pool_keeps_histories_deadlines_and_manifests(pool: ReplicatedPool, open_store: Open) -> None:
    pool.store.entries.write("entry:key", None)
    variable = laila.variable(0, nickname="counter")
    expiring = laila.constant("token", ttl=3600)
    for value in (variable, variable.evolve(1), expiring):
        laila.memorize(value, pool=pool).wait()
    pool["k" * 500] = bytes(5 << 20)
    save_checkpoint(pool, 7)
    with ReplicatedPool(open_store("new")) as new:
        restore_backup(new.store, verified(dumped(pool.store)), OLD_SECRET)
        assert new.store.entries.names() == pool.store.entries.names()
        assert load_checkpoint(new) == [7, 7]
        assert len(new.index.candidates(variable.global_id)) == 2
        version = new.get_versioned(expiring.global_id)[1]
        assert version == pool.get_versioned(expiring.global_id)[1]
        assert float(version.partition("~")[2]) > time.time()


@on_three
def test_a_stale_replica_and_a_missing_one_hide_no_write(
    store: ReplicatedStore, open_store: Open, tmp_path: Path
) -> None:
    store.close()
    (tmp_path / "old0").rename(tmp_path / "away")
    with open_store("old") as writer:
        writer.save("late", create_maif("writer"))
        writer.entries.write("entry:key", [b"third"])
        writer.forget("plan")
    (tmp_path / "away").rename(tmp_path / "old0")
    (tmp_path / "old1").rename(tmp_path / "away")
    new = open_store("new")
    restore_backup(new, verified(dumped(open_store("old"))), OLD_SECRET)
    assert (new.names(), entry(new)) == (["late"], b"third")


@pytest.mark.parametrize("replacements", [1, 3])
def test_a_manifest_that_is_replaced_meanwhile_is_whole(
    pool: ReplicatedPool, open_store: Open, monkeypatch: pytest.MonkeyPatch, replacements: int
) -> None:
    save_checkpoint(pool, 0)
    steps = list(range(replacements, 0, -1))
    before(monkeypatch, dumping._Dump, "_add_all", lambda *_: steps and save_checkpoint(pool, steps.pop()))
    backup = verified(dumped(pool.store))
    assert not backup.summary.incomplete_manifests
    with ReplicatedPool(open_store("new")) as new:
        restore_backup(new.store, backup, OLD_SECRET)
        assert load_checkpoint(new) == [replacements] * 2


def test_a_manifest_that_never_rests_is_reported(
    pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_checkpoint(pool, 0)
    steps = iter(range(1, 100))
    monkeypatch.setattr(dumping, "_MANIFEST_ATTEMPTS", 2)
    before(monkeypatch, dumping._Dump, "_add_all", lambda *_: save_checkpoint(pool, next(steps)))
    assert verified(dumped(pool.store)).summary.incomplete_manifests == [
        laila.resolve_global_id("checkpoint")
    ]


def test_every_truncation_and_every_changed_byte_is_refused(store: ReplicatedStore) -> None:
    store.forget("plan")
    data = dumped(store)
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(Corrupt):
                verified(damaged)
    with pytest.raises(Corrupt):
        verified(data + b"\n")


def test_text_that_a_trusted_program_has_saved_is_no_summary(store: ReplicatedStore) -> None:
    start = b"laila backup 1\n"
    signer, sha256 = store.load("plan").signer, hashlib.sha256(start).hexdigest()
    with store.edit("backup", create=True) as note:
        note.add_text(json.dumps({"store": "any", "signer": signer, "sha256": sha256}))
    with store._call() as limit:
        copy = store._register.read("backup", limit)
    with pytest.raises(Corrupt):
        verified(start + struct.pack("<HQ32x", 0, copy.size) + bytes(copy.read(0, copy.size)))


def test_a_backup_from_another_secret_needs_trust(store: ReplicatedStore) -> None:
    data = dumped(store)
    with pytest.raises(UntrustedSigner, match="--also-accept") as refusal:
        verified(data, TrustSet(secret=NEW_SECRET))
    assert verified(data, TrustSet([refusal.value.signer])).summary.artifacts == 1


def test_a_file_that_changes_after_its_verification_is_refused(
    store: ReplicatedStore, open_store: Open
) -> None:
    store.forget("plan")
    file, new = io.BytesIO(dumped(store)), open_store("new")
    backup = VerifiedBackup(file, "the backup", TrustSet(secret=OLD_SECRET))
    file.getbuffer()[file.getvalue().index(b"second")] ^= 1
    with pytest.raises(Corrupt, match="has changed"):
        restore_backup(new, backup, OLD_SECRET)
    assert new.entries.names() == []


@on_three
def test_an_interrupted_restore_continues(
    store: ReplicatedStore, open_store: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*progress: object) -> None:
        raise QuorumLost("interrupted")

    backup = verified(dumped(store))
    monkeypatch.setattr(restoring, "_BATCH_NAMES", 1)
    with pytest.raises(QuorumLost):
        restore_backup(open_store("new"), backup, OLD_SECRET, progress=interrupt)
    report = restore_backup(open_store("new"), backup, OLD_SECRET)
    assert [report.unchanged, report.restored] == [[name] for name in backup.digests]


def test_newer_data_is_replaced_only_on_request(store: ReplicatedStore, open_store: Open) -> None:
    backup, operator = verified(dumped(store)), open_store("old")
    store.forget("plan")
    store.entries.write("entry:key", [b"newer"])
    with pytest.raises(ConditionFailed, match="2 of the backup's names"):
        restore_backup(operator, backup, OLD_SECRET)
    assert restore_backup(operator, backup, OLD_SECRET, "keep").kept == ["entry:key", "plan"]
    assert (store.names(), entry(store)) == ([], b"newer")
    assert len(restore_backup(operator, backup, OLD_SECRET, "overwrite").overwritten) == 2
    # This program has seen the newer versions, and would refuse a rollback.
    assert (list(store.load("plan").texts), entry(store)) == (["first", "second"], b"second")


@pytest.mark.parametrize(("on_conflict", "current"), [("keep", 3), ("overwrite", 1)])
def test_the_histories_of_a_variable_are_merged(open_store: Open, on_conflict: Any, current: int) -> None:
    with ReplicatedPool(open_store("old")) as old, ReplicatedPool(open_store("new")) as new:
        variable = laila.variable(0, nickname="counter")
        for step, pool in enumerate([old, old, new, new], 1):
            laila.memorize(variable, pool=pool).wait()
            variable = variable.evolve(step)
        restore_backup(new.store, verified(dumped(old.store)), OLD_SECRET, on_conflict)
        assert laila.remember("counter", pool=new).data == current
        assert len(new.index.candidates(variable.global_id)) == 4
        laila.forget(variable.global_id, pool=new).wait()
        assert new.store.entries.names() == []


@pytest.mark.parametrize(("phase", "winner"), [("prepare", b"newer"), ("accept", b"second")])
@on_three
def test_a_write_during_the_restore_is_reported(
    store: ReplicatedStore, open_store: Open, monkeypatch: pytest.MonkeyPatch, phase: str, winner: bytes
) -> None:
    store.forget("plan")
    new, program = open_store("new", 1), open_store("new", 1)
    before(monkeypatch, new._register, phase, lambda *_: program.entries.write("entry:key", [b"newer"]))
    assert restore_backup(new, verified(dumped(store)), OLD_SECRET).contested == ["entry:key"]
    assert entry(program) == winner


@on_three
def test_a_program_of_the_lost_store_stays_out_of_the_new_one(
    store: ReplicatedStore, open_store: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It retries all the time, so it meets the replicas while they have fresh votes and no identities yet."""

    def retry(*_: object) -> None:
        store._members.expire_identities()
        store.compare()

    backup = verified(dumped(store))
    store.close()
    store = open_store("old")
    for replica in tmp_path.glob("old?"):
        shutil.rmtree(replica)
    before(monkeypatch, Bootstrap, "_enroll", retry)
    assert len(restore_backup(open_store("old"), backup, OLD_SECRET).restored) == 2
    with pytest.raises(QuorumLost, match="open the store again"):
        store.load("plan")
