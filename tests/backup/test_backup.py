"""Backups: what they contain while the store changes, which ones are refused, and what a restore writes."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import shutil
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import ReplicatedPool, ReplicatedStore
from laila.artifacts import Signer, TrustSet
from laila.backup import restore as restoring
from laila.backup.archive import BackupReader, VerifiedBackup, no_progress
from laila.backup.dump import Dump
from laila.backup.restore import restore_backup
from laila.backup.table_site import ReplicaSite
from laila.backup.tally import RestoreReport
from laila.codec import Buffer
from laila.errors import ConditionFailed, Corrupt, LailaError, QuorumLost, UntrustedSigner
from laila.pools import Pool
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring
from tests.stores.replicated.support import NEW_SECRET, OLD_SECRET, Cluster, artifact


class Program:
    """A store and a pool on the same replicas."""

    def __init__(self, store: ReplicatedStore, secret: str) -> None:
        self.store, self.pool, self.secret = store, ReplicatedPool(store._client()), Keyring([secret])
        self.trust = TrustSet(secret=self.secret)

    def dump(self, progress: Any = no_progress) -> bytes:
        file, signer = io.BytesIO(), Signer.of(Identity.ephemeral(), self.secret)
        site = ReplicaSite(self.pool, self.trust, self.secret)
        dump = Dump(site.id, signer, self.trust, file.write, progress)
        site.export(dump)
        dump.finish()
        return file.getvalue()

    def restore(self, backup: bytes | VerifiedBackup, *options: Any) -> RestoreReport:
        backup = verified(backup) if isinstance(backup, bytes) else backup
        return restore_backup(ReplicaSite(self.pool, self.trust, self.secret), backup, self.trust, *options)


Open = Callable[..., Program]


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[Open]:
    """Opens the store with this name as a new program, which has a key of its own."""
    with contextlib.ExitStack() as stack:

        def opened(name: str, members: int = 1, secret: str = OLD_SECRET) -> Program:
            replicas = [tmp_path / f"{name}{number}" for number in range(members)]
            store = ReplicatedStore(replicas, identity=Identity.ephemeral(), secret=secret)
            return Program(stack.enter_context(store), secret)

        yield opened


@pytest.fixture
def old(opened: Open) -> Program:
    program = opened("old")
    for text in ("first", "second"):
        with program.store.edit("plan", create=True) as plan:
            plan.add_text(text)
        program.pool["key"] = text
    return program


def verified(data: bytes, trust: TrustSet | None = None) -> VerifiedBackup:
    return VerifiedBackup(io.BytesIO(data), "the backup", trust or TrustSet(secret=OLD_SECRET))


def load_checkpoint(pool: Pool, key: str = "checkpoint") -> Any:
    return laila.Manifest(laila.remember(key, pool=pool).data).remember(pool=pool).data


@pytest.mark.parametrize("secret", [OLD_SECRET, NEW_SECRET], ids=["same secret", "new secret"])
def test_signatures_and_versions_survive(old: Program, opened: Open, secret: str) -> None:
    with old.store.edit("plan"):  # its lock is not saved
        data = old.dump()
    assert opened("new", 3, secret).restore(data) == RestoreReport(restored=2)
    new = opened("new", 3, secret)
    assert (new.store.load("plan").digest, new.pool["key"]) == (old.store.load("plan").digest, "second")
    with new.store.edit("plan") as plan:
        plan.add_text("third")
    assert [version.sequence for version in new.store.history("plan")] == [1, 2, 3]


def test_revisions_do_not_repeat_after_a_restore(old: Program, opened: Open) -> None:
    """The target may be older than the backup's store, which has gone on after the backup."""
    lost, data = opened("lost"), old.dump()
    for number in range(20):
        lost.pool["token"] = number
    old.pool.delete("key")
    old.restore(data)
    assert int(old.pool.get_versioned("key")[1]) > int(lost.pool.get_versioned("token")[1])


@pytest.mark.real
def test_a_backup_is_one_revision_although_the_store_changes(tmp_path: Path, opened: Open) -> None:
    def advance(*_: object) -> None:
        step = next(steps)
        leaves = {
            "named": laila.constant(step, nickname="step"),
            "large": laila.constant([step, bytes(100_000)]),
        }
        laila.Manifest(leaves, nickname="checkpoint").memorize(pool=writer.pool).wait()
        writer.store.save("plan", artifact(str(step)))
        writer.pool.delete(f"filler{step}")

    with Cluster(tmp_path) as cluster:
        writer, reader = (
            Program(cluster.start().store(), cluster.secret),
            Program(cluster.store(), cluster.secret),
        )
        steps = iter(range(1000))
        writer.pool.put_many([(f"filler{n}", laila.constant(bytes(60_000)).record) for n in range(80)])
        advance()
        keys = writer.pool.keys(include_index=True)
        data = reader.dump(lambda done, *_: done % 8 or advance())
    (new := opened("new")).restore(verified(data, TrustSet(secret=cluster.secret)))
    assert sorted(new.pool.keys(include_index=True)) == sorted(keys)
    assert (load_checkpoint(new.pool), new.store.load("plan").texts) == ([0, [0, bytes(100_000)]], ["0"])


def test_every_truncation_and_every_changed_byte_is_refused(old: Program) -> None:
    old.store.remove("plan")
    data = old.dump()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            require_refused(damaged)
    require_refused(data + b"\n")


def require_refused(data: bytes) -> None:
    with pytest.raises(Corrupt):
        verified(data)
    with pytest.raises(Corrupt):
        BackupReader(io.BytesIO(data), "the backup").verify(TrustSet(secret=OLD_SECRET))


def test_many_entries_take_few_writes(opened: Open) -> None:
    old = opened("old")
    old.pool.put_many([(f"key{number}", laila.constant(bytes(1000)).record) for number in range(1000)])
    site = ReplicaSite(old.pool, old.trust, old.secret)
    writes = list[Buffer]()
    dump = Dump(site.id, Signer.of(Identity.ephemeral(), old.secret), old.trust, writes.append)
    site.export(dump)
    dump.finish()
    assert len(writes) < 10
    data = b"".join(writes)
    assert BackupReader(io.BytesIO(data), "").verify(old.trust).entries == 1000
    assert opened("new").restore(data).restored == 1000


def test_text_that_a_trusted_program_has_saved_is_no_summary(old: Program, tmp_path: Path) -> None:
    start = b"laila backup 2\n"
    summary = {
        "store": "any",
        "signer": old.store.load("plan").signer,
        "sha256": hashlib.sha256(start).hexdigest(),
    }
    old.store.save("backup", artifact(json.dumps(summary)))
    file = (tmp_path / "old0/backup.maif").read_bytes()
    with pytest.raises(Corrupt):
        verified(start + struct.pack("<HQ32x", 0, len(file) - 64) + file)


def test_a_backup_from_another_secret_needs_trust(old: Program) -> None:
    data = old.dump()
    with pytest.raises(UntrustedSigner, match="--also-accept") as refusal:
        verified(data, TrustSet(secret=NEW_SECRET))
    assert verified(data, TrustSet([refusal.value.signer])).summary.artifacts == 1


def test_a_file_that_changes_after_its_verification_is_refused(old: Program, opened: Open) -> None:
    old.store.remove("plan")
    file, new = io.BytesIO(old.dump()), opened("new")
    backup = VerifiedBackup(file, "the backup", TrustSet(secret=OLD_SECRET))
    file.getbuffer()[file.getvalue().index(b"second")] ^= 1
    with pytest.raises(Corrupt, match="has changed"):
        new.restore(backup)
    assert new.pool.count() == 0


def test_an_interrupted_restore_continues(old: Program, opened: Open) -> None:
    def interrupt(done: int, *_: object) -> None:
        if done == 2:
            raise QuorumLost("interrupted")

    with pytest.raises(QuorumLost):
        opened("new").restore(old.dump(), "fail", interrupt)
    assert opened("new").restore(old.dump()) == RestoreReport(restored=1, unchanged=1)


def test_newer_data_is_replaced_only_on_request(old: Program, opened: Open) -> None:
    data, operator = old.dump(), opened("old")
    old.store.save("plan", artifact("newer"))
    old.pool["key"] = "newer"
    with pytest.raises(ConditionFailed, match="2 of the backup's names"):
        operator.restore(data)
    assert operator.restore(data, "keep") == RestoreReport(kept=2)
    assert (old.store.load("plan").texts, old.pool["key"]) == (["newer"], "newer")
    assert operator.restore(data, "overwrite") == RestoreReport(overwritten=2)
    plan = old.store.load("plan")
    assert (plan.texts, plan.sequence, old.pool["key"]) == (["first", "second"], 4, "second")


@pytest.mark.parametrize(("on_conflict", "current"), [("keep", 3), ("overwrite", 1)])
def test_the_histories_of_a_variable_are_merged(opened: Open, on_conflict: Any, current: int) -> None:
    old, new, variable = opened("old"), opened("new"), laila.variable(0, nickname="counter")
    for step, program in enumerate([old, old, new, new], 1):
        laila.memorize(variable, pool=program.pool).wait()
        variable = variable.evolve(step)
    new.restore(old.dump(), on_conflict)
    assert laila.remember("counter", pool=new.pool).data == current
    # An overwrite stores the backup's value once more, as the highest version.
    assert len(new.pool.index.candidates(variable.global_id)) == (5 if on_conflict == "overwrite" else 4)
    laila.forget(variable.global_id, pool=new.pool).wait()
    assert new.pool.count() == 0


def test_a_write_during_the_restore_stays(
    old: Program, opened: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(*_: object, **__: object) -> None:
        new.pool["key"] = "newer"
        new.store.save("plan", artifact("newer"))

    new = opened("new")
    monkeypatch.setattr(restoring._Restore, "certify_writers", write)
    new.restore(old.dump())
    assert (new.store.load("plan").texts, new.pool["key"]) == (["newer"], "newer")


def test_a_program_of_the_lost_store_stays_out_of_the_new_one(
    old: Program, opened: Open, tmp_path: Path
) -> None:
    data = old.dump()
    shutil.rmtree(tmp_path / "old0")
    opened("old").restore(data)
    with pytest.raises(LailaError, match="another store"):
        old.store.load("plan")
