"""Hung, failing and full disks under large values, with the engine's real limits."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest

from laila.errors import NotLeader
from laila.replication import protocol, timeouts
from laila.replication.protocol import ANY
from laila.replication.states import BEHIND, OK
from tests.replication import disk_trials
from tests.replication.cluster import Cluster, Machine
from tests.replication.invariants import HUNG
from tests.replication.scripts import admin, digest, followers, head, large_value, member, read, state, write

pytestmark = pytest.mark.linux


def status(world: Cluster, machine: Machine) -> Any:
    return world.ask(machine, protocol.GetStatus(ANY))


@pytest.mark.parametrize("trial", disk_trials.TRIALS, ids=lambda trial: trial.__name__)
def test_a_large_value_meets_a_bad_disk(world: Cluster, trial: Callable[[Cluster], None]) -> None:
    disk_trials.run(world, trial)


def test_the_status_names_an_idle_follower_whose_disk_hangs(world: Cluster) -> None:
    disk_trials.settle(world)
    victim = followers(world)[0]
    assert not status(world, victim)["disk_is_late"]
    victim.disk.hung_since = world.now
    world.pass_time(1)
    assert status(world, victim)["disk_is_late"]  # `may-stop` cannot wait for more evidence
    world.pass_time(timeouts.ANSWER + 1)
    report = world.run_program(admin(world).status)
    (row,) = (row for row in report["replicas"] if row["state"] != OK)
    assert (report["ok"], row["address"], row["state"]) == (False, victim.advertised, BEHIND)
    assert "does not respond" in row["error"]
    assert isinstance(world.ask(victim, protocol.Fetch(ANY, b"lease", ())), NotLeader)
    victim.disk.hung_since = math.inf
    world.until(lambda: state(victim) == OK, "it is not ready again")


def test_a_leader_does_not_hand_over_to_a_hung_disk(world: Cluster) -> None:
    disk_trials.settle(world)
    leader = head(world)
    healthy, hung = sorted(followers(world), key=lambda machine: member(machine).raft.id)
    hung.disk.hung_since = world.now
    world.pass_time(HUNG)
    raft = member(leader).raft.leader
    assert raft is not None
    world.until(lambda: not any(one.silent for one in raft.followers.values()), "they never answer alike")
    member(leader).lead().hand_over(set(raft.followers))
    assert raft.successor == member(healthy).raft.id
    assert state(hung) == BEHIND


def test_a_leader_does_not_wait_for_the_fetch_of_a_silent_follower(world: Cluster) -> None:
    silent, refusing = followers(world)
    silent.disk.hung_since = world.now
    refusing.disk.starves_probe = True
    write(world, {b"ekey": b"value"})  # the thread of the first waits for its log from now on
    world.pass_time(HUNG)
    value = large_value()
    world.ask(head(world), protocol.Upload(ANY, b"lease", digest(value), len(value), 0, value, False))
    assert world.ask(head(world), protocol.Spread(ANY, b"lease", ((digest(value), len(value)),))) == 0


def test_a_leader_with_a_hung_disk_serves_reads_while_the_quorum_needs_it(world: Cluster) -> None:
    write(world, {b"ekey": b"value"})
    disk_trials.settle(world)
    followers(world)[0].crash(power=False)
    head(world).disk.hung_since = world.now
    world.pass_time(HUNG)
    assert read(world, b"ekey") == b"value"


def test_a_disk_that_confirms_pieces_is_slow_and_not_hung(world: Cluster) -> None:
    disk_trials.settle(world)
    leader = head(world)
    leader.disk.starves_probe = True
    for _ in range(8):
        write(world, {b"ekey": large_value()})
        world.pass_time(2)
        assert (world.leader(), state(leader)) == (leader, OK)
    world.until(lambda: world.leader() not in (leader, None), "the probe was never held up", HUNG)


def test_an_idle_member_seldom_touches_its_disk(world: Cluster) -> None:
    disk_trials.settle(world)
    disk = head(world).disk
    before = disk.syncs
    for _ in range(4):
        status(world, head(world))  # as its node does
        world.pass_time(timeouts.ANSWER)
    assert 0 < disk.syncs - before <= 6
