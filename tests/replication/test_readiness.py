"""A member is ready only if another may stop, and a blank one creates no second store."""

from __future__ import annotations

import pytest

from laila.errors import MixedReplicas
from laila.replication import timeouts
from laila.replication.member.status import state_of
from laila.replication.states import BEHIND, OK
from tests.replication.cluster import Cluster, Machine
from tests.replication.scripts import (
    admin,
    files,
    followers,
    head,
    large_value,
    member,
    read,
    state,
    wipe,
    write,
)

pytestmark = pytest.mark.linux
five_members = pytest.mark.parametrize("world", [5], indirect=True)


def test_a_member_is_not_ready_before_it_has_the_values_that_it_missed(world: Cluster) -> None:
    late, states = followers(world)[0], set()
    late.crash(power=False)
    for number in range(20):
        write(world, {b"e%d" % number: large_value()})
    late.start()
    while files(late) < 20:
        states.add(state(late))
        world.pass_time(0.005)
    assert BEHIND in states
    assert OK not in states
    world.until(lambda: state(late) == OK, "it is never ready", timeouts.LAG)


def test_a_member_that_stops_applying_is_no_longer_ready(world: Cluster) -> None:
    stuck = followers(world)[0]
    world.until(lambda: state(stuck) == OK, "it is never ready")
    stuck.disk.full = "new files"
    write(world, {b"ekey": large_value()})
    world.pass_time(2 * timeouts.LAG)
    assert state(stuck) == BEHIND
    assert "it cannot catch up" in state_of(member(stuck), stuck)[1]


def test_a_full_member_is_ready_only_if_the_others_are_full_too(world: Cluster) -> None:
    machines = followers(world)[0], head(world), followers(world)[1]
    for count, expected in ((1, [BEHIND, OK, OK]), (2, [OK, BEHIND, OK]), (3, [OK, OK, OK])):
        machines[count - 1].disk.full = "new files"
        world.pass_time(timeouts.LAG)
        assert list(map(state, machines)) == expected


@five_members
def test_a_member_that_returns_with_its_old_disk_is_not_ready_as_a_learner(world: Cluster) -> None:
    everyone, returning = list(world.machines), followers(world)[0]
    returning.crash(power=False)
    world.run_program(lambda: admin(world).remove_member(returning.advertised))
    write(world, {b"ekey": large_value()})
    returning.start()
    world.start_program(lambda: admin(world).set_members(everyone))
    while state(returning) != OK:
        assert world.now < 60
        world.pass_time(0.005)
    assert returning in world.voters()
    assert member(returning).machine.table.get(b"ekey")


def create_alone(world: Cluster, machine: Machine) -> bool:
    """Do what a program does that lists only this member."""
    return world.run_program(lambda: admin(world, machine).create([machine.advertised]))


def test_a_wiped_member_creates_no_store_while_a_former_member_is_silent(world: Cluster) -> None:
    wiped, *others = world.machines.values()
    for machine in others:
        machine.crash(power=False)
    wipe(wiped)
    wiped.start()
    with pytest.raises(MixedReplicas, match="may have its store, and does not answer"):
        create_alone(world, wiped)


def test_a_wiped_member_that_remembers_nothing_believes_the_member_that_calls_it(world: Cluster) -> None:
    leader, (wiped, down) = head(world), followers(world)
    down.crash(power=False)
    wipe(wiped)
    world.former_members.clear()
    world.until(lambda: world.leader() is None, "it leads without a quorum")
    wiped.start()
    world.pass_time(timeouts.LAG)
    with pytest.raises(MixedReplicas, match=f"{leader.advertised} has its store"):
        create_alone(world, wiped)


@five_members
def test_a_recovery_finds_the_members_that_are_not_listed(world: Cluster) -> None:
    write(world, {b"ekey": b"value"})
    world.until(world.has_converged, "not all have the row")
    wiped, world.invariants.paused = list(world.machines.values())[:3], True
    for machine in wiped:
        wipe(machine)
    world.former_members.clear()
    for machine in wiped:
        machine.start()
    world.pass_time(timeouts.LAG)
    assert len(world.run_program(admin(world, *wiped).recover)["rebuilt"]) == 4
    world.until(world.has_converged, "the store did not recover")
    assert read(world, b"ekey") == b"value"
