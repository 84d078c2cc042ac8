"""A busy leader asks only the fastest quorum, and no client waits long for that choice. All times are simulated."""

from __future__ import annotations

import statistics
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from laila.errors import StorageError
from laila.replication import timeouts
from laila.replication.client import Client
from laila.replication.commands import Delete, Put, Result, Transaction
from laila.replication.member import hedge
from laila.replication.protocol import ANY, HandOver, Write
from laila.replication.raft import leader
from laila.replication.states import OK
from tests.replication.cluster import MIN_DELAY, Cluster, Machine
from tests.replication.programs import connect, put
from tests.replication.scripts import admin, digest, followers, head, large_value, member, state

pytestmark = pytest.mark.linux

USUAL = 0.01
"""The longest time of a call that nothing delays."""
MAX_DELAY = 0.05


@pytest.fixture(autouse=True)
def fast_network(world: Cluster) -> None:
    world.until(world.has_converged, "the members did not converge")
    world.max_delay = MIN_DELAY
    world.pass_time(0.5)


@pytest.fixture
def rare_ticks(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A tick reaches all followers, and so would make up for a decision that is missing."""
    monkeypatch.setattr(timeouts, "TICK", 60.0)
    world.pass_time(0.2)


def write(client: Client) -> None:
    put(client, {b"ekey": b"value"})


def read(client: Client) -> None:
    client.get([b"ekey"])


def repeat(world: Cluster, call: Callable[[Client], object], count: int) -> list[float]:
    """Make calls in a row, and return the time of each as soon as the last one has ended."""
    client = connect(world)
    durations: list[float] = []

    def program() -> None:
        for _ in range(count):
            began = world.now
            call(client)
            durations.append(world.now - began)

    thread = world.start_program(program)
    while not thread.dead:
        assert world.now < 30, "a call hangs"
        world.pass_time(MIN_DELAY)
    return durations


def lag(world: Cluster, follower: Machine) -> int:
    return member(head(world)).raft.log.last - member(follower).raft.log.last


def quorum_first(world: Cluster) -> list[Machine]:
    progress = member(head(world)).lead().leader.followers

    def position(follower: Machine) -> tuple[int, int]:
        own = progress[member(follower).raft.id]
        return own.match, own.round

    return sorted(followers(world), key=position, reverse=True)


def trailing(world: Cluster) -> Machine:
    """Write until a follower lacks some entries, and return that one."""
    while lag(world, last := quorum_first(world)[-1]) < 3:
        repeat(world, write, 1)
    return last


@pytest.mark.usefixtures("rare_ticks")
@pytest.mark.parametrize(("world", "lags"), [(3, [0, 8]), (5, [0, 0, 8, 8])], indirect=["world"])
def test_only_a_quorum_gets_each_write_of_a_busy_leader(world: Cluster, lags: list[int]) -> None:
    repeat(world, write, 10)
    assert [lag(world, follower) for follower in quorum_first(world)] == lags


def test_the_others_catch_up_at_the_next_tick(world: Cluster) -> None:
    last = trailing(world)
    world.pass_time(timeouts.TICK + USUAL)
    assert lag(world, last) == 0


@pytest.mark.usefixtures("rare_ticks")
def test_the_withheld_bytes_are_bounded(world: Cluster) -> None:
    last = trailing(world)
    lags = []
    for _ in range(8):
        repeat(world, lambda client: put(client, {b"ekey": bytes(leader.MAX_WITHHELD_BYTES // 4)}), 1)
        lags.append(lag(world, last))
    assert lags[3:] == [0, 1, 2, 3, 0]


@pytest.mark.usefixtures("rare_ticks")
def test_an_entry_with_a_large_value_is_not_withheld(world: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedge, "DELAY", 60.0)
    last = trailing(world)
    repeat(world, lambda client: put(client, {b"ekey": large_value()}), 1)
    world.pass_time(MAX_DELAY)
    assert lag(world, last) == 0


@pytest.mark.usefixtures("rare_ticks")
@pytest.mark.parametrize("world", [5], indirect=True)
def test_a_change_of_members_is_not_withheld(world: Cluster) -> None:
    last = trailing(world)
    leadership = member(head(world)).lead()
    log = member(head(world)).raft.log
    removed = quorum_first(world)[-2].advertised
    remaining = tuple(one for one in log.membership if one.address != removed)
    head(world).run(lambda: leadership.reconfigure(lambda _: None, log.membership_index, remaining))
    world.pass_time(USUAL)
    assert member(last).raft.log.membership == remaining


@pytest.mark.usefixtures("rare_ticks")
@pytest.mark.parametrize("call", [write, read])
@pytest.mark.parametrize("slowness", [0.04, 1000.0], ids=["slow", "paused"])
@pytest.mark.parametrize("world", [3, 5], indirect=True)
def test_a_follower_of_the_quorum_delays_one_call(
    world: Cluster, slowness: float, call: Callable[[Client], None]
) -> None:
    repeat(world, call, 5)
    quorum_first(world)[0].slowness = slowness
    first, *later = repeat(world, call, 30)
    assert USUAL < first < MAX_DELAY
    assert max(later) < USUAL


@pytest.mark.parametrize("call", [write, read])
def test_a_follower_that_is_only_a_little_slow_is_replaced_too(
    world: Cluster, call: Callable[[Client], None]
) -> None:
    for slow in followers(world):
        slow.slowness = 0.005
        assert statistics.mean(repeat(world, call, 50)[20:]) < USUAL
        slow.slowness = 0.0


@pytest.mark.usefixtures("rare_ticks")
def test_a_deposed_leader_does_not_hedge(world: Cluster) -> None:
    """Its heartbeat would have the old term with its successor's commit index."""
    repeat(world, read, 3)
    former = head(world)
    first, second = quorum_first(world)
    first.slowness = 1000.0
    former.run(lambda: member(former).lead().read(lambda _: None, None, lambda: None))
    world.pass_time(USUAL / 2)
    heard = member(second).exchange.from_leader
    member(former).raft.campaign()
    world.pass_time(MAX_DELAY)
    assert member(second).exchange.from_leader == heard


def test_a_trailing_member_is_ready_and_is_verified_at_the_latest_revision(world: Cluster) -> None:
    began = world.now
    while world.now < began + timeouts.LAG + 0.5:
        repeat(world, write, 5)
        assert set(map(state, world.machines.values())) == {OK}
    trailing(world)
    answers = world.run_program(lambda: admin(world).check(b"ekey"))
    latest = member(head(world)).machine.table.get(b"ekey")
    assert [row.revision for row, _ in answers.values()] == [latest.revision] * 3


@pytest.mark.usefixtures("rare_ticks")
def test_a_leader_that_hands_over_leaves_nobody_trailing(world: Cluster) -> None:
    last = trailing(world)
    former = head(world)
    end = member(former).raft.log.last
    quorum_first(world)[0].paused_until = world.now + 1
    former.handle(HandOver(ANY), lambda _: None)
    world.pass_time(USUAL)
    assert member(last).raft.log.last == end


@pytest.mark.usefixtures("rare_ticks")
def test_the_space_of_a_trailing_member_excludes_what_it_has_yet_to_get(world: Cluster) -> None:
    reported = member(trailing(world)).exchange.free_bytes
    member(head(world)).exchange.free_bytes = 2 * reported
    with pytest.raises(StorageError, match="no space"):
        member(head(world)).lead().admission.require_space(reported)


@pytest.mark.usefixtures("rare_ticks")
def test_a_write_does_not_decode_what_a_full_member_lacks(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = member(trailing(world)).raft.id
    answers, _ = member(head(world)).exchange.answers()
    (answer,) = [answer for answer in answers if answer.sender.id == full]
    answer.sender = replace(answer.sender, free_bytes=0)
    monkeypatch.setattr("laila.replication.member.admission.footprint_of", lambda _: pytest.fail("decoded"))
    member(head(world)).lead().admission.require_space(1)


def test_an_early_answer_is_final_and_follows_the_published_file(world: Cluster) -> None:
    """The leader answers before it writes a transaction's last row."""
    machine = head(world)
    path = member(machine).directory.files.path(b"/name.maif")
    answers = []
    for keys in ([b"ekey"], [b"eother", None], [b"/name.maif"]):
        operations = tuple(Put(key, b"", 0, digest(b"")) if key else Delete(b"ekey") for key in keys)
        request = Write(ANY, Transaction(b"session", len(answers), 0, 0, operations), (), False)
        machine.handle(request, lambda result: answers.append((Result(*result).deleted, path.exists())))
        world.pass_time(MAX_DELAY)
    assert answers == [(0, False), (1, False), (0, True)]
