"""Members in the simulator, under scripted faults."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from laila.errors import HistoryCompacted, MembershipBusy
from laila.replication import client, protocol, timeouts
from laila.replication.commands import Delete, Status, Transaction
from laila.replication.member import retention, state_machine
from laila.replication.protocol import ANY
from laila.replication.raft.messages import MemberInfo
from laila.replication.storage import history
from laila.replication.storage.wal import PADDING
from laila.trust.keyring import Role
from tests.replication import programs
from tests.replication.cluster import Cluster
from tests.replication.programs import connect
from tests.replication.scripts import LARGE, delete, followers, head, member, read, write
from tests.replication.simulated_disk import PowerLoss

pytestmark = pytest.mark.linux


def test_a_rolled_back_disk_gets_a_new_id(world: Cluster, tmp_path: Path) -> None:
    victim = followers(world)[0]
    old_id = member(victim).raft.id
    shutil.copytree(victim.disk.root, tmp_path / "snapshot")
    write(world, {b"ekey": b"value"})
    world.until(world.has_converged, "it did not get the write")
    victim.crash(power=False)
    shutil.rmtree(victim.disk.root)
    (tmp_path / "snapshot").rename(victim.disk.root)
    world.invariants.acknowledged.clear()  # the rollback itself breaks that promise
    victim.start()
    world.until(lambda: member(victim).raft.id != old_id and world.has_converged(), "it was not rebuilt")
    assert member(victim).machine.table.get(b"ekey") is not None


def test_a_blank_disk_does_not_help_a_stale_member_to_a_majority(world: Cluster) -> None:
    first, (second, stale) = head(world), followers(world)
    stale.crash(power=False)
    write(world, {b"ekey": b"value"})
    first.crash(power=False)
    second.crash(power=False)
    shutil.rmtree(second.disk.root / ".laila")
    second.start()
    stale.start()
    world.pass_time(10)
    assert world.leader() is None
    first.start()
    world.until(world.has_converged, "the store did not recover")
    assert read(world, b"ekey")


def test_a_member_that_is_needed_for_the_quorum_gets_a_snapshot(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "STALLED_BYTES", 0)
    first, (second, behind) = head(world), followers(world)
    behind.crash(power=False)
    write(world, {b"/large.maif": LARGE})
    world.pass_time(5)
    first.crash(power=False)
    behind.start()
    world.until(lambda: world.leader() is second, "nobody was elected")
    assert write(world, {b"ekey": b"value"})
    assert world.invariants.snapshots
    assert (behind.disk.root / "large.maif").read_bytes() == LARGE


def test_a_full_store_keeps_a_few_entries_for_a_member_that_restarts(world: Cluster) -> None:
    """It has no space for a snapshot."""
    write(world, {b"ekey": b"value"})
    world.pass_time(5)
    late = followers(world)[0]
    late.crash(power=False)
    for machine in world.machines.values():
        machine.disk.full = "new files"
    world.pass_time(5)
    delete(world, b"ekey")
    world.pass_time(5)
    late.start()
    world.until(world.has_converged, "it did not catch up")
    assert not world.invariants.snapshots


def test_members_that_were_given_up_form_no_store_of_their_own(world: Cluster) -> None:
    survivor, lost = head(world), followers(world)
    for machine in lost:
        machine.crash(power=False)
    store, id = member(survivor).directory.identity.store, member(survivor).raft.id
    world.invariants.paused = True  # they hold only within one epoch
    world.ask(survivor, protocol.Found(ANY, store, 1, (MemberInfo(id, survivor.advertised),), 10_000))
    for machine in lost:
        machine.start()
    world.pass_time(10)
    assert [machine for machine in world.machines.values() if member(machine).raft.leader] == [survivor]


def test_a_leader_of_an_earlier_epoch_is_not_followed(world: Cluster) -> None:
    """The members that were given up have gone on among themselves, so their term is the higher one."""
    survivor, lost = head(world), followers(world)
    world.cut = {pair for one in lost for pair in ((one.node, survivor.node), (survivor.node, one.node))}
    world.pass_time(0.1)
    raft, store = member(survivor).raft, member(survivor).directory.identity.store
    world.invariants.paused = True  # they hold only within one epoch
    world.ask(survivor, protocol.Found(ANY, store, 1, (MemberInfo(raft.id, survivor.advertised),), 10_000))
    term = raft.term
    for _ in range(3):
        lost[0].run(lambda: member(lost[0]).raft.campaign(transfer=True))
        world.pass_time(0.5)
    assert member(lost[0]).raft.term > term
    world.cut.clear()
    world.pass_time(3)
    assert (raft.leader_id, raft.term) == (raft.id, term)


def test_a_session_that_returns_after_its_eviction_repeats_no_transaction(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One thread of a client has lost an answer, and another thread writes before the first one tries again."""

    def status_of(transaction: Transaction) -> int:
        return int(world.ask(head(world), protocol.Write(ANY, transaction, (), False))[0])

    monkeypatch.setattr(state_machine, "MAX_SESSIONS", 1)
    unanswered = Transaction(b"session", 1, 1, 0, (Delete(b"ekey"),))
    assert status_of(unanswered) == Status.COMMITTED
    seen = write(world, {b"ekey": b"of another client"})
    assert status_of(Transaction(b"session", 2, 1, seen, (Delete(b"eother"),))) == Status.COMMITTED
    assert status_of(unanswered) == Status.SESSION_EXPIRED
    assert read(world, b"ekey") == b"of another client"


def test_a_new_leader_does_not_take_members_for_down_before_it_has_asked_them(world: Cluster) -> None:
    first, (successor, slow) = head(world), followers(world)
    slow.paused_until = world.now + 0.8
    first.run(lambda: member(first).lead().hand_over({member(successor).raft.id}))
    world.until(lambda: (new := member(successor).raft.leader) and new.may_reconfigure, "it was not elected")
    log = member(successor).raft.log
    remaining = tuple(one for one in log.membership if one.address != first.advertised)
    assert isinstance(
        world.ask(successor, protocol.Reconfigure(ANY, log.membership_index, remaining)), MembershipBusy
    )


def test_a_large_transaction_causes_no_election_and_is_read_whole(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_machine, "OPERATIONS_PER_STEP", 1)  # each pause takes a millisecond here
    term, counts = member(head(world)).raft.term, set()
    for tenth in range(50):
        world.after(
            tenth / 10,
            lambda: head(world).handle(
                protocol.Totals(ANY), lambda one: counts.add(one[1].get(b"e", (0,))[0])
            ),
        )
    write(world, {b"e%d" % number: b"" for number in range(1500)})
    world.pass_time(2)
    assert member(head(world)).raft.term == term
    assert counts - {0} == {1500}


def test_an_idle_store_keeps_only_its_live_data(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "HISTORY", 3.0)
    monkeypatch.setattr(timeouts, "NO_PROGRESS", 3.0)
    keys = [b"e%d" % number for number in range(300)]
    first = write(world, {b"elarge": LARGE})
    write(world, dict.fromkeys(keys, bytes(1000)))
    delete(world, b"elarge", *keys)
    world.pass_time(15)
    for one in world.members():
        assert one.raft.log.base == one.raft.log.last
        assert not one.directory.values.digests()
        assert sum(path.stat().st_size for path in one.directory.root.glob(".laila/table*")) < 150_000
    assert "no longer kept" in world.ask(head(world), protocol.NextChange(ANY, (b"elarge",), first))[1]


def test_a_watch_of_an_absent_key_survives_large_writes_of_others(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 1000)
    start = write(world, {b"eother": bytes(2000)})
    write(world, {b"eother": b""})
    world.pass_time(5)
    created = write(world, {b"ekey": b"value"})
    assert world.ask(head(world), protocol.NextChange(ANY, (b"ekey",), start))[1][1] == created
    assert "no longer kept" in world.ask(head(world), protocol.NextChange(ANY, (b"eother",), start - 1))[1]


def test_a_waiting_watcher_is_not_left_behind_by_the_writes_of_others(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "MAX_WATCH_LAG", 2)
    wait = protocol.AwaitLabels(ANY, b"nw/", b"nw0", write(world, {b"eother": b""}), 1.0)
    write(world, {b"eother": b""})
    assert world.ask(head(world), wait) is False
    for _ in range(2):
        write(world, {b"eother": b""})
    assert world.ask(head(world), wait) is True


@pytest.mark.parametrize("leader_sends_history", [True, False])
def test_a_member_that_got_a_snapshot_has_the_changes_for_a_watcher_that_is_behind(
    world: Cluster, monkeypatch: pytest.MonkeyPatch, leader_sends_history: bool
) -> None:
    monkeypatch.setattr(retention, "STALLED_BYTES", 0)
    monkeypatch.setattr("laila.replication.storage.table.PAGE_BYTES", 300)
    if not leader_sends_history:  # as in 0.1.0, it then knows no snapshot with the id that it is asked for
        monkeypatch.setattr(protocol, "history_id", lambda _: os.urandom(16))
    late = followers(world)[0]
    late.crash(power=False)
    values = [b"seen", LARGE, b"", bytes(400), b"last"]
    revisions = [write(world, {b"ekey": value}) for value in values]
    world.pass_time(5)
    late.start()
    before = member(late)
    world.until(lambda: late.member not in (before, None), "a snapshot to be installed")
    world.pass_time(20)
    table = member(late).machine.table
    rows = {b"ekey": table.get(b"ekey")}
    if not leader_sends_history:
        with pytest.raises(HistoryCompacted):
            table.history.next_change(rows, revisions[0])
        return
    changes = [table.history.next_change(rows, revision) for revision in revisions[:-1]]
    assert [change.revision for change in changes] == revisions[1:]
    assert [change.row.value for change in changes[1:]] == values[2:]
    assert member(late).directory.values.path(changes[0].row.digest).read_bytes() == LARGE


def test_a_snapshot_has_the_sessions_of_its_transactions(world: Cluster) -> None:
    """Otherwise a member that was rebuilt from it would run a repeated transaction again."""
    transaction = Transaction(b"session", 1, 1, 0, (Delete(b"ekey"),))
    world.ask(head(world), protocol.Write(ANY, transaction, (), False))
    _, _, sessions = world.ask(head(world), protocol.OpenSnapshot(ANY, 0, True))
    assert [id for id, _ in sessions] == [b"session"]


@pytest.mark.parametrize("seed", range(4))
def test_an_installed_snapshot_survives_a_power_loss(
    world: Cluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(retention, "STALLED_BYTES", 0)
    late = followers(world)[0]
    late.crash(power=False)
    write(world, {b"ekey": b"value"})
    world.pass_time(5)
    late.start()
    id, before = member(late).raft.id, member(late)
    while late.member in (before, None):
        world.pass_time(0.001)
    world.chance.seed(seed)
    late.crash(power=True)
    late.start()
    assert member(late).raft.id == id
    assert member(late).machine.table.get(b"ekey")


def test_a_power_loss_while_the_log_is_replaced_is_not_taken_for_damage(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a snapshot, the new segment is durable, and the old one with its padding has not been removed yet."""

    def sync_until_both_exist(descriptor: int, path: str) -> None:
        sync(descriptor, path)
        if path == str(log) and late.member is None and set(log.iterdir()) > before:
            raise PowerLoss

    monkeypatch.setattr(retention, "STALLED_BYTES", 0)
    late = followers(world)[0]
    id = member(late).raft.id
    late.crash(power=False)
    write(world, {b"ekey": b"value"})
    world.pass_time(5)
    late.start()
    log = late.disk.metadata / "log"
    before = set(log.iterdir())
    with max(before - {log / "synced"}).open("ab") as segment:
        segment.write(PADDING)
        segment.flush()
        os.fsync(segment.fileno())
    sync = late.disk.sync
    with monkeypatch.context() as patch:
        patch.setattr(late.disk, "sync", sync_until_both_exist)
        world.until(lambda: late.replica is None, "the log was not replaced")
    late.start()
    assert member(late).raft.id == id
    assert member(late).machine.table.get(b"ekey")


@pytest.mark.parametrize("size", [100, len(LARGE)])
def test_a_read_of_several_pages_has_one_revision(
    world: Cluster, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr("laila.replication.storage.table.PAGE_BYTES", 1 if size < len(LARGE) else 1 << 20)
    keys, writer = [b"e%d" % number for number in range(3)], connect(world)

    def overwrite() -> None:
        while True:
            programs.put(writer, {key: os.urandom(size) for key in keys})
            client.time.sleep(0.3)

    def revisions() -> tuple[set[int], set[int]]:
        slow = connect(world, slowness=0.4)
        return {row.revision for row in slow.get(keys)}, set(slow.scan(b"e", lambda row: row.revision))

    world.start_program(overwrite)
    world.pass_time(0.5)
    assert list(map(len, world.run_program(revisions))) == [1, 1]


def test_a_new_leader_shows_a_watcher_no_revision_before_an_acknowledged_write(world: Cluster) -> None:
    """The client would take it for a rollback."""

    def ask_all() -> bool:
        for machine in others:
            machine.run(lambda machine=machine: machine.replica.handle(request, answers.append, Role.READ))
        return any(isinstance(answer, tuple) for answer in answers)

    first = write(world, {b"efirst": b""}, label=b"label")
    world.until(world.has_converged, "the first write was not applied")
    leader = head(world)
    others = [machine for machine in world.voters() if machine is not leader]
    acknowledged: list[int] = []
    world.start_program(lambda: acknowledged.append(programs.put(connect(world), {b"esecond": b""})))
    while not acknowledged:
        world.pass_time(0.0001)
    leader.crash(power=False)
    request = protocol.LabelChanges(ANY, b"label", b"label\xff", first - 1, first, b"")
    answers: list[object] = []
    for _ in range(100_000):
        if ask_all():
            break
        world.pass_time(0.0005)
    assert min(answer[0] for answer in answers if isinstance(answer, tuple)) >= acknowledged[0]
