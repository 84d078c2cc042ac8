"""A wrong clock may delay expiry, and never hastens it."""

from __future__ import annotations

from typing import Any

import pytest

from laila.replication.batch import Batch, Value
from tests.replication.cluster import Cluster
from tests.replication.programs import connect, put
from tests.replication.scheduler import current_thread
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


def test_a_new_leader_does_not_renew_a_row_that_has_expired(world: Cluster) -> None:
    """It has the row in its log, and has not applied it yet."""

    def renew_late() -> bool:
        client, batch = connect(world), Batch()
        batch.require(b"ekey", put(client, {b"ekey": b"first"}, ttl=0.3))
        batch.put(b"ekey", Value([b"second"]), ttl=TTL)
        first.crash(power=False)
        current_thread().sleep(0.8)
        while not (successor := world.leader()):
            current_thread().sleep(0.001)
        return connect(world, [successor.advertised]).commit(batch) is not None

    first = head(world)
    assert not world.run_program(renew_late)


def test_a_watch_sees_an_expiry_that_a_put_follows_at_once(world: Cluster) -> None:
    def first_change() -> Any:
        client = connect(world)
        revision = put(client, {b"ekey": b"first"}, ttl=1.0)
        current_thread().sleep(1.02)
        put(client, {b"ekey": b"second"})
        return client.next_change([b"ekey"], revision)[1]

    world.delay = lambda: 0.001
    assert world.run_program(first_change).row is None
