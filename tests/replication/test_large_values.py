"""The lifetime of large values, whose rule is at the top of laila/replication/member/retention.py."""

from __future__ import annotations

import errno
import math
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila import Policy
from laila.errors import BadValue, Busy, Corrupt, NotFound
from laila.net.long_poll import MAX_HOLD, LongPoll
from laila.replication import client, protocol, timeouts, window
from laila.replication.member import retention
from laila.replication.protocol import ANY
from laila.replication.remote import OWN, RemoteTransport
from laila.replication.states import BEHIND, OK
from laila.replication.storage import history, values
from laila.system.runtime.activity import Activity
from tests.replication import programs
from tests.replication.cluster import Cluster
from tests.replication.programs import connect
from tests.replication.scheduler import current_thread
from tests.replication.scripts import (
    LARGE,
    admin,
    delete,
    digest,
    files,
    followers,
    head,
    large_value,
    member,
    read,
    rot,
    state,
    wipe,
    write,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.linux
SETTLED = 3 * timeouts.CHECKPOINT
"""The seconds after which all members have removed the files without a name."""


@pytest.fixture(autouse=True)
def without_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 0)


def test_a_snapshot_keeps_its_values_until_it_is_closed(world: Cluster) -> None:
    write(world, {b"ekey": LARGE})
    snapshot, *_ = world.ask(head(world), protocol.OpenSnapshot(ANY, 0))
    delete(world, b"ekey")
    world.pass_time(SETTLED)
    assert [files(machine) for machine in (head(world), *followers(world))] == [1, 0, 0]
    world.ask(head(world), protocol.CloseSnapshot(ANY, snapshot))
    world.pass_time(SETTLED)
    assert not files(head(world))


def test_a_backup_does_not_take_a_change_of_leaders_for_damage(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another member leads during the downloads, and lacks a value that only the snapshot still has."""

    def to_leader(request: protocol.Request, deadline: float) -> object:
        wanted = other if type(request) is protocol.Download else first
        if (current := world.leader()) is not wanted:
            current.run(lambda: member(current).lead().hand_over({member(wanted).raft.id}))
            current_thread().sleep(1)
        return reader.transport.to_member(wanted.advertised, request, 0)

    def back_up() -> None:
        with reader.snapshot() as snapshot:
            programs.put(reader, {b"ekey": b"replaced"})
            current_thread().sleep(SETTLED)
            assert not files(other)
            list(snapshot.rows)

    write(world, {b"ekey": LARGE})
    first = head(world)
    other = followers(world)[0]
    reader = connect(world)
    monkeypatch.setattr(reader.transport, "to_leader", to_leader)
    monkeypatch.setattr(reader.transport, "send_ahead", lambda request: None)
    with pytest.raises(NotFound, match="try again"):
        world.run_program(back_up)


def test_a_snapshot_lasts_while_it_is_read(world: Cluster) -> None:
    snapshot, *_ = world.ask(head(world), protocol.OpenSnapshot(ANY, 0))
    for pause, ended in ((0.6, False), (0.6, False), (1.1, True)):
        world.pass_time(pause * timeouts.NO_PROGRESS)
        assert (
            isinstance(world.ask(head(world), protocol.SnapshotPage(ANY, snapshot, b"")), NotFound) == ended
        )


def test_a_snapshot_lasts_while_its_reader_is_busy_with_one_row(world: Cluster) -> None:
    def back_up() -> int:
        with connect(world).snapshot() as snapshot:
            for _ in range(4):
                current_thread().sleep(timeouts.NO_PROGRESS / 2)
                snapshot.renew()
            return len(list(snapshot.rows))

    write(world, {b"ekey": b"value"})
    assert world.run_program(back_up) == 1


def test_a_snapshot_lasts_while_a_member_verifies_the_values_that_it_has(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow_digest_of(path: Path, digest_of=values.digest_of) -> bytes | None:
        if path.is_relative_to(late.disk.root):
            current_thread().sleep(1.5 * timeouts.NO_PROGRESS)
        return digest_of(path)

    monkeypatch.setattr(retention, "STALLED_BYTES", 0)
    write(world, {b"eold": LARGE})
    world.until(world.has_converged, "not all have the value")
    late = followers(world)[0]
    late.crash(power=False)
    write(world, {b"enew": b"value"})
    world.pass_time(SETTLED)
    monkeypatch.setattr(values, "digest_of", slow_digest_of)
    late.start()
    world.until(lambda: state(late) == OK, "it starts over", 2 * timeouts.NO_PROGRESS)


def test_closing_a_snapshot_that_does_not_exist_changes_nothing(world: Cluster) -> None:
    write(world, {b"ekey": LARGE, b"eother": large_value()})
    snapshot, *_ = world.ask(head(world), protocol.OpenSnapshot(ANY, 0))
    for token in (b"", b"unknown", b"unknown"):
        world.ask(head(world), protocol.CloseSnapshot(ANY, token))
    delete(world, b"eother")
    world.pass_time(SETTLED)
    assert files(head(world)) == 2
    assert len(world.ask(head(world), protocol.SnapshotPage(ANY, snapshot, b""))) == 2


def test_a_download_keeps_its_value_while_it_makes_progress(world: Cluster) -> None:
    write(world, {b"ekey": LARGE})
    for offset in range(3):
        assert world.ask(head(world), protocol.Download(ANY, digest(LARGE), offset, 1))[0] == b"\0"
        delete(world, b"ekey")
        world.pass_time(timeouts.NO_PROGRESS / 2)
    world.pass_time(timeouts.NO_PROGRESS)
    assert not files(head(world))


def test_a_dead_writer_leaves_nothing(world: Cluster) -> None:
    size, leader = len(LARGE), head(world)
    assert world.ask(leader, protocol.Upload(ANY, b"one", digest(LARGE), size, 0, LARGE, False)) is True
    assert world.ask(leader, protocol.Spread(ANY, b"one", ((digest(LARGE), size),))) is True
    assert world.ask(leader, protocol.Upload(ANY, b"two", digest(b"ab"), 2, 0, b"a", False)) is False
    world.pass_time(timeouts.NO_PROGRESS + SETTLED)
    assert not any(map(files, world.machines.values()))
    assert not list(leader.disk.metadata.glob("incoming/*"))


def test_progress_with_one_value_of_a_list_keeps_the_earlier_ones(world: Cluster) -> None:
    values, slowness = {b"e%d" % number: large_value() for number in range(5)}, timeouts.NO_PROGRESS / 3
    slow = connect(world, slowness=slowness)
    world.run_program(lambda: programs.put(slow, values), seconds=3 * len(values) * slowness)
    assert read(world, b"e0") == values[b"e0"]


def test_the_last_piece_of_an_upload_has_the_time_for_verifying_the_value(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(request: protocol.Request, **options: Any) -> object:
        if type(request) is protocol.Upload:
            allowances.append(options.get("allowance", 0))
        return client.Client.request(writer, request, **options)

    allowances: list[float] = []
    writer = connect(world)
    monkeypatch.setattr(writer, "request", request)
    monkeypatch.setattr(client, "MAX_WINDOW", 250_000)
    world.run_program(lambda: programs.put(writer, {b"ekey": bytes(300_000)}))
    assert allowances[0] == 0 < allowances[1]  # any piece of the last window may arrive last


def test_a_node_keeps_its_caller_waiting_while_the_leader_has_time_left() -> None:
    view, _, answer = polls = [LongPoll(MAX_HOLD) for _ in range(3)]
    numbers = dict.fromkeys(("epoch", "term", "membership_index", "version"), 1)
    view.end({"store": "store", "id": "own", "leader": "own", "members": [], **numbers})
    own = SimpleNamespace(submit=lambda request: polls.pop(0))
    call = Activity()
    with (
        Policy() as policy,
        closing(RemoteTransport([OWN], policy.communication, "s" * 32, own)) as transport,
        ThreadPoolExecutor() as threads,
    ):
        threads.submit(call.run, transport.to_leader, protocol.Barrier(ANY), math.inf)
        try:
            wait_until(lambda: call.has_advanced(0), "progress")
        finally:
            answer.end(True)


def test_an_upload_must_have_its_digest(world: Cluster) -> None:
    upload = protocol.Upload(ANY, b"lease", digest(b"right"), 5, 0, b"wrong", False)
    assert isinstance(world.ask(head(world), upload), BadValue)
    assert not files(head(world))


def test_a_damaged_file_does_not_count_when_its_value_is_written_again(world: Cluster) -> None:
    write(world, {b"efirst": LARGE})
    world.until(world.has_converged, "not all have the value")
    for machine in followers(world):
        rot(world, machine, LARGE)
    write(world, {b"esecond": LARGE})
    world.until(world.has_converged, "not all have the value")
    wipe(head(world))
    assert read(world, b"esecond") == LARGE


def test_a_member_is_not_rebuilt_from_a_damaged_file(world: Cluster) -> None:
    write(world, {b"ekey": LARGE})
    world.pass_time(SETTLED)
    leader, victim = head(world), followers(world)[0]
    rot(world, leader, LARGE)
    wipe(victim)
    victim.start()
    world.until(lambda: state(victim) == OK == state(leader), "it was not rebuilt")
    assert all(one.directory.values.intact_size(digest(LARGE)) for one in world.members())


def test_a_value_that_all_have_lost_costs_only_its_entry(world: Cluster) -> None:
    leader, (other, late) = head(world), followers(world)
    late.crash(power=False)
    write(world, {b"elost": LARGE})
    write(world, {b"ekept": (kept := large_value())})
    rot(world, leader, LARGE)
    wipe(other)
    late.start()
    assert write(world, {b"enew": b"new"})
    assert read(world, b"ekept") == kept
    other.start()
    world.until(world.has_converged, "the store did not recover")
    with pytest.raises(Corrupt, match="'lost' is damaged on every replica"):
        read(world, b"elost")
    world.pass_time(2)
    report = world.run_program(admin(world).status)
    assert not report["ok"]
    assert all("lacks 1 large values" in row["error"] for row in report["replicas"])
    delete(world, b"elost")
    world.pass_time(SETTLED)
    assert world.run_program(admin(world).status)["ok"]


def test_a_damaged_part_of_a_transaction_stops_no_store(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.replication.batch.MAX_INLINE_OPERATIONS", 200)
    leader, (other, late) = head(world), followers(world)
    late.crash(power=False)
    write(world, {b"e%d" % number: b"value" for number in range(10)})
    part = member(leader).directory.values.digests()[0]
    for machine in (leader, other):
        rot(world, machine, member(machine).directory.values.path(part).read_bytes())
    late.start()
    world.until(world.has_converged, "it did not catch up")
    assert member(late).machine.table.get(b"e9")


def test_a_full_follower_does_not_fill_the_leader(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "STALLED_BYTES", 3 * len(LARGE))
    full = followers(world)[0]
    full.disk.full = "new files"
    for _ in range(12):
        write(world, {b"ekey": large_value()})
    world.pass_time(SETTLED)
    assert files(head(world)) <= 4
    rows = {row["address"]: row for row in world.run_program(admin(world).status)["replicas"]}
    assert rows[full.advertised]["state"] == BEHIND
    assert "has no space" in rows[full.advertised]["error"]
    full.disk.full = ""
    world.until(lambda: state(full) == OK and world.has_converged(), "it did not catch up")


def test_a_stalled_reader_keeps_only_its_allowance(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "STALLED_BYTES", 4 * len(LARGE))
    keys = [b"e%d" % number for number in range(12)]
    write(world, {key: large_value() for key in keys})
    snapshot, *_ = world.ask(head(world), protocol.OpenSnapshot(ANY, 0))
    world.pass_time(timeouts.ANSWER)
    delete(world, *keys)
    world.pass_time(SETTLED)
    assert not files(head(world))
    assert isinstance(world.ask(head(world), protocol.SnapshotPage(ANY, snapshot, b"")), NotFound)


def test_at_most_one_piece_is_unsynced_and_none_of_a_complete_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = values.Values(tmp_path, tmp_path, tmp_path)
    incoming = values.IncomingValue(store.temporary(), digest(b"abc"), 3)
    synced = [0]
    monkeypatch.setattr(values, "fdatasync", lambda descriptor: synced.append(os.fstat(descriptor).st_size))
    for offset, (piece, durable) in enumerate(((b"a", 0), (b"b", 1), (b"c", 3))):
        store.write([values.Piece(incoming, offset, piece)])
        assert synced[-1] == durable


def upload_byte(world: Cluster, offset: int, value: bytes = b"abc") -> object:
    piece = value[offset : offset + 1]
    return world.ask(
        head(world), protocol.Upload(ANY, b"lease", digest(value), len(value), offset, piece, False)
    )


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 1, 2, 0), (0, 2, 0, 1)], ids=str)
def test_the_pieces_of_an_upload_arrive_in_any_order(world: Cluster, order: tuple[int, ...]) -> None:
    assert [upload_byte(world, offset) for offset in order] == [False] * (len(order) - 1) + [True]
    assert member(head(world)).directory.values.read(digest(b"abc"), 0, 10) == b"abc"


def test_a_new_leader_does_not_take_the_rest_of_an_upload(world: Cluster) -> None:
    assert isinstance(upload_byte(world, window.MAX_WINDOW + 1, bytes(2 * window.MAX_WINDOW)), NotFound)
    assert not list(head(world).disk.metadata.glob("incoming/*"))


def test_an_upload_has_a_limited_number_of_gaps_and_of_incomplete_values(world: Cluster) -> None:
    count = 2 * window.MAX_REQUESTS + 1
    *taken, refused = (upload_byte(world, 1 + 2 * number, bytes(1000)) for number in range(count))
    assert (set(taken), type(refused)) == ({False}, NotFound)
    *taken, refused = (upload_byte(world, 0, bytes(2 + number)) for number in range(count - 1))
    assert (set(taken), type(refused)) == ({False}, Busy)


@pytest.mark.parametrize("world", [1], indirect=True)  # otherwise the leader hands over
def test_a_piece_that_cannot_be_written_discards_its_value(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(descriptor: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    assert upload_byte(world, 0) is False
    with monkeypatch.context() as patch:
        patch.setattr(values, "write_all", full)
        assert upload_byte(world, 1).reason == "ENOSPC"
    assert not list(head(world).disk.metadata.glob("incoming/*"))
    assert [upload_byte(world, offset) for offset in range(3)] == [False, False, True]


def test_a_truncated_file_is_repaired(world: Cluster) -> None:
    def truncate() -> None:
        path = member(leader).directory.values.path(digest(value))
        leader.disk.flipped.add(path.stat().st_ino)
        os.truncate(path, len(value) - 1)

    value = os.urandom(3 * len(LARGE))
    write(world, {b"ekey": value})
    world.until(world.has_converged, "not all have the value")
    world.invariants.damaged_values.add(digest(value))
    leader, victim = head(world), followers(world)[0]
    truncate()
    wipe(victim)
    victim.start()
    world.until(
        lambda: all(one.directory.values.intact_size(digest(value)) for one in map(member, (leader, victim))),
        "no repair",
    )
    truncate()
    assert read(world, b"ekey") == value


def test_a_member_adopts_only_what_has_its_digest(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def link_file(path: Path, pieces: list[bytes]) -> bool:
        return path.write_bytes(b"".join(pieces)) > 0

    def adopt(data: bytes) -> int:
        answers: list[object] = []
        request = protocol.Adopt(ANY, b"lease", {(digest(b"right"), 5): [data]}, False, False)
        follower.run(lambda: follower.replica.handle(request, answers.append))
        world.until(lambda: answers, "no answer")
        assert not list(follower.disk.metadata.glob("incoming/*"))
        return files(follower)

    follower = followers(world)[0]
    assert adopt(b"wrong") == 0
    monkeypatch.setattr(values, "link_file", link_file)
    assert (adopt(b"wrong"), adopt(b"right")) == (0, 1)
    follower.crash(power=True)
    assert (follower.disk.metadata / "values" / digest(b"right").hex()).read_bytes() == b"right"
