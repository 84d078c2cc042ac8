"""A wrong clock may delay expiry, and never hastens it."""

from __future__ import annotations

import pytest

from tests.replication.cluster import Cluster
from tests.replication.scripts import admin, followers, head, read, wipe, write

pytestmark = pytest.mark.linux
TTL = 20.0
wrong_clocks = pytest.mark.parametrize("offset", [-3600, 3600])


def require_expiry(world: Cluster, written_at: float, *, on_time: bool) -> None:
    world.pass_time(written_at + TTL - 1 - world.now)
    assert read(world, b"ekey")
    world.pass_time(3)
    assert not on_time or not read(world, b"ekey")


@wrong_clocks
def test_the_wrong_clock_of_a_leader_is_outvoted(world: Cluster, offset: int) -> None:
    head(world).clock_offset = offset
    written_at = world.now
    write(world, {b"ekey": b"value"}, ttl=TTL)
    require_expiry(world, written_at, on_time=True)


@wrong_clocks
@pytest.mark.parametrize("wrong", ["leader", "follower"])
def test_two_members_that_disagree_expire_nothing_early(world: Cluster, wrong: str, offset: int) -> None:
    leader, (follower, down) = head(world), followers(world)
    write(world, {b"ebefore": b"value"}, ttl=TTL)
    down.crash(power=False)
    victim = leader if wrong == "leader" else follower
    victim.clock_offset = offset
    world.pass_time(5)
    write(world, {b"emeanwhile": b"value"}, ttl=TTL)
    world.pass_time(2)
    down.start()
    world.pass_time(5)
    assert read(world, b"ebefore")
    assert read(world, b"emeanwhile")


@wrong_clocks
def test_a_recovery_does_not_trust_the_clock_of_the_survivor(world: Cluster, offset: int) -> None:
    survivor, lost, written_at = head(world), followers(world), world.now
    write(world, {b"ekey": b"value"}, ttl=TTL)
    world.invariants.paused = True  # they hold only within one epoch
    for machine in lost:
        wipe(machine)
    world.pass_time(3)
    survivor.clock_offset = offset
    world.run_program(lambda: admin(world).recover(lost=[machine.advertised for machine in lost]))
    require_expiry(world, written_at, on_time=offset > 0)


@wrong_clocks
def test_the_last_voter_remembers_that_its_clock_is_wrong(world: Cluster, offset: int) -> None:
    last, written_at = head(world), world.now
    write(world, {b"ekey": b"value"}, ttl=TTL)
    last.clock_offset = offset
    world.run_program(lambda: admin(world).set_members([last.advertised]))
    require_expiry(world, written_at, on_time=offset > 0)
