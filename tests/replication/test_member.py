"""Members in the simulator, under scripted faults."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from laila.errors import BadValue, MembershipBusy, NotFound
from laila.replication import timeouts
from laila.replication.commands import Operation, Result, Status, pack
from laila.replication.member import housekeeping, state_machine
from laila.replication.member.member import Member
from laila.replication.storage import history
from tests.replication.simulator import Machine, Simulation

pytestmark = pytest.mark.linux
_sequences = itertools.count(1)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Simulation]:
    with Simulation(1, tmp_path.resolve(), size=3).running() as simulation, monkeypatch.context() as patch:
        patch.setattr(housekeeping, "LOG_BYTES", 1 << 20)
        patch.setattr(state_machine, "MAX_SESSIONS", 100)
        yield simulation


def head(world: Simulation) -> Machine:
    world.until(world.leader, "there is no leader")
    machine = world.leader()
    assert machine is not None
    return machine


def followers(world: Simulation) -> list[Machine]:
    return [machine for machine in world.machines.values() if machine is not head(world)]


def member(machine: Machine) -> Member:
    assert machine.member is not None
    return machine.member


def put(key: bytes, value: bytes, ttl: float | None = None) -> tuple[Any, ...]:
    return Operation.PUT, key, value, len(value), hashlib.sha256(value).digest(), None, None, ttl, None, True


def write(world: Simulation, *operations: Any, values: Any = ()) -> Result:
    sequence = next(_sequences)
    transaction = b"test", sequence, sequence, 0, pack(operations), ()
    return Result(*world.ask(head(world), "write", transaction, values, False))


def write_large(world: Simulation, key: bytes, value: bytes) -> bytes:
    digest = hashlib.sha256(value).digest()
    assert world.ask(head(world), "upload", b"id", digest, len(value), 0, value, False) is True
    assert world.ask(head(world), "spread", digest, len(value)) is True
    write(world, (Operation.PUT, key, None, *put(key, value)[3:]), values=[(digest, len(value))])
    return digest


def exists(world: Simulation, key: bytes) -> bool:
    return world.ask(head(world), "get", [key], False)[1][0] != (None,)


def test_a_rolled_back_disk_gets_a_new_id(world: Simulation, tmp_path: Path) -> None:
    victim = followers(world)[0]
    old_id = member(victim).raft.id
    shutil.copytree(victim.disk.root, tmp_path / "snapshot")
    write(world, put(b"ekey", b"value"))
    world.until(world.has_converged, "it did not get the write")
    victim.crash(power=False)
    shutil.rmtree(victim.disk.root)
    (tmp_path / "snapshot").rename(victim.disk.root)
    world.invariants.acknowledged.clear()  # the rollback itself breaks that promise
    victim.start()
    world.until(lambda: member(victim).raft.id != old_id and world.has_converged(), "it was not rebuilt")
    assert member(victim).machine.table.get(b"ekey") is not None


def test_a_blank_disk_does_not_help_a_stale_member_to_a_majority(world: Simulation) -> None:
    first, (second, stale) = head(world), followers(world)
    stale.crash(power=False)
    write(world, put(b"ekey", b"value"))
    first.crash(power=False)
    second.crash(power=False)
    shutil.rmtree(second.disk.root / ".laila")
    second.start()
    stale.start()
    world.pass_time(10)
    assert world.leader() is None
    first.start()
    world.until(world.has_converged, "the store did not recover")
    assert exists(world, b"ekey")


def test_a_member_that_is_needed_for_the_quorum_gets_a_snapshot(
    world: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(housekeeping, "LOG_BYTES", 0)
    first, (second, behind) = head(world), followers(world)
    behind.crash(power=False)
    write_large(world, b"/large.maif", b"large")
    world.pass_time(5)
    first.crash(power=False)
    behind.start()
    world.until(lambda: world.leader() is second, "nobody was elected")
    assert write(world, put(b"ekey", b"value")).status == Status.COMMITTED
    assert world.counts["snapshots"]
    assert (behind.disk.root / "large.maif").read_bytes() == b"large"


def test_members_that_were_given_up_form_no_store_of_their_own(world: Simulation) -> None:
    survivor, lost = head(world), followers(world)
    for machine in lost:
        machine.crash(power=False)
    store, id = member(survivor).directory.identity.store, member(survivor).raft.id
    world.invariants = mock.Mock(revision=0)  # they hold only within one epoch
    world.ask(survivor, "found", store, 1, [(id, survivor.node, True)], 10_000)
    for machine in lost:
        machine.start()
    world.pass_time(10)
    assert [machine for machine in world.machines.values() if member(machine).raft.leader] == [survivor]


def test_a_new_leader_does_not_take_members_for_down_before_it_has_asked_them(world: Simulation) -> None:
    first, (successor, slow) = head(world), followers(world)
    slow.paused_until = world.now + 0.8
    first.run(lambda: member(first).lead().hand_over({member(successor).raft.id}))
    world.until(lambda: (new := member(successor).raft.leader) and new.may_reconfigure, "it was not elected")
    log = member(successor).raft.log
    remaining = [one for one in log.membership if one.address != first.node]
    assert isinstance(world.ask(successor, "reconfigure", log.membership_index, remaining), MembershipBusy)


def test_damaged_values_are_fetched_from_another_member(world: Simulation) -> None:
    write(world, put(b"esmall", b"small"))
    digest = write_large(world, b"/large.maif", b"large")
    world.until(world.has_converged, "not all have the values")
    victim, *others = world.machines.values()
    member(victim).machine.table.database.execute("UPDATE rows SET value = x'00' WHERE key = ?", (b"esmall",))
    (victim.disk.root / "large.maif").write_bytes(b"wrong")
    for key in (b"esmall", b"/large.maif"):
        assert world.ask(victim, "check", key, 0)[1]
        assert world.ask(victim, "repair", key)
        assert world.ask(victim, "check", key, 0)[1] == ""
    for machine in (victim, *others):
        member(machine).directory.values.path(digest).write_bytes(b"wrong")
    assert isinstance(world.ask(victim, "repair", b"/large.maif"), NotFound)


@pytest.mark.parametrize("statement", ["UPDATE rows SET revision = 1", "DELETE FROM rows"])
def test_a_scrub_finds_a_damaged_table_and_the_member_is_rebuilt(world: Simulation, statement: str) -> None:
    write(world, put(b"ekey", b"value"))
    world.pass_time(5)
    victim = followers(world)[0]
    old_id = member(victim).raft.id
    victim.crash(power=False)
    with contextlib.closing(
        sqlite3.connect(victim.disk.root / ".laila/table", isolation_level=None)
    ) as database:
        database.execute(statement)
    victim.start()
    id, *_ = world.ask(victim, "open_snapshot", 0)
    world.ask(victim, "scrub", id, b"")
    world.until(lambda: member(victim).raft.id != old_id and world.has_converged(), "it was not rebuilt")
    assert member(victim).machine.table.get(b"ekey") is not None
    assert list(victim.disk.root.glob(".laila/quarantine/*/table"))


def test_one_fast_clock_expires_nothing_even_on_the_leader(world: Simulation) -> None:
    write(world, put(b"ekey", b"value", ttl=10.0))
    head(world).clock_offset = 3600
    world.pass_time(5)
    assert exists(world, b"ekey")
    world.pass_time(5)
    assert not exists(world, b"ekey")


def test_a_large_transaction_causes_no_election_and_is_read_whole(
    world: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_machine, "_STEP", 1)  # each pause takes a millisecond here
    term, counts = member(head(world)).raft.term, set()
    for tenth in range(50):
        world.after(
            tenth / 10,
            lambda: head(world).handle(("totals", ""), lambda one: counts.add(one[1].get(b"e", (0,))[0])),
        )
    write(world, *(put(b"e%d" % number, b"") for number in range(1500)))
    world.pass_time(2)
    assert member(head(world)).raft.term == term
    assert counts - {0} == {1500}


@pytest.mark.parametrize(
    "operations",
    [
        [None],
        [put(b"ekey", b"value")[:-1]],
        [put(b"ekey", b"one"), put(b"ekey", b"two")],
        [put(b"/not a published name", b"value")],
        [(Operation.PUT, b"ekey", b"other", *put(b"ekey", b"value")[3:])],
        [(Operation.PUT, b"ekey", None, *put(b"ekey", b"never uploaded")[3:])],
    ],
)
def test_an_invalid_transaction_changes_nothing(world: Simulation, operations: list[Any]) -> None:
    assert write(world, put(b"efirst", b"value"), *operations).status == Status.INVALID
    assert not exists(world, b"efirst")
    assert isinstance(world.ask(head(world), "write", ("nonsense",), (), False), BadValue)


def test_an_idle_store_keeps_only_its_live_data(world: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "HISTORY", 3.0)
    monkeypatch.setattr(timeouts, "NO_PROGRESS", 3.0)
    keys = [b"e%d" % number for number in range(300)]
    write_large(world, b"elarge", b"large")
    write(world, *(put(key, bytes(1000)) for key in keys))
    first = write(world, *((Operation.DELETE, key) for key in (b"elarge", *keys))).revision - 2
    world.pass_time(15)
    for one in world.members():
        assert one.raft.log.base == one.raft.log.last
        assert not one.directory.values.digests()
        assert sum(path.stat().st_size for path in one.directory.root.glob(".laila/table*")) < 150_000
    assert "no longer kept" in world.ask(head(world), "next_change", [b"elarge"], first)[1]


def test_a_watch_of_an_absent_key_survives_large_writes_of_others(
    world: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 1000)
    start = write(world, put(b"eother", bytes(2000))).revision
    write(world, put(b"eother", b""))
    world.pass_time(5)
    created = write(world, put(b"ekey", b"value")).revision
    assert world.ask(head(world), "next_change", [b"ekey"], start)[1][1] == created
    assert "no longer kept" in world.ask(head(world), "next_change", [b"eother"], start - 1)[1]
