"""The rules of leases, for locks in a table and on a manual clock. Each service stands for another process."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

from laila.coordination import lock_queues
from laila.coordination.table import ANY_VERSION
from laila.errors import LockTimeout, LockUnavailable, StorageError, Unreachable
from laila.locks.leases import RENEWALS_PER_LEASE, VALID_FRACTION
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import TableService
from laila.pools import MemoryPool
from laila.pools.pool_table import PoolTable
from tests.agents.support import counted
from tests.support.clock import ManualClock

SETTINGS = ServerSettings(prefix="")
TTL = SETTINGS.ttl
Connect = Callable[[], TableService]


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def pool(clock: ManualClock) -> Iterator[MemoryPool]:
    with MemoryPool() as pool:
        pool.backend.clock = clock
        yield pool


@pytest.fixture
def connect(pool: MemoryPool, clock: ManualClock) -> Iterator[Connect]:
    services = ExitStack()
    yield lambda: services.enter_context(TableService(pool.table, SETTINGS, clock=clock))
    clock.run(services.close)
    clock.advance(TTL)  # the threads of the queues end when they have been idle


def cut_off(service: TableService) -> None:
    """To the others, this is the same as the death of its process."""

    def fail(*arguments: Any) -> None:
        raise Unreachable("it is cut off")

    service.table.submit_lock_calls = fail


def reconnect(service: TableService) -> None:
    del service.table.submit_lock_calls


def shift_table_clock(monkeypatch: pytest.MonkeyPatch, clock: ManualClock, seconds: float) -> None:
    monkeypatch.setattr(PoolTable, "time_bounds", lambda table: (clock.wall() + seconds,) * 2)


@pytest.mark.parametrize("shared", [False, True])
def test_a_hold_outlives_its_lease(connect: Connect, clock: ManualClock, shared: bool) -> None:
    hold = connect().lock("a").acquire(0, shared=shared)
    assert not clock.run(partial(hold.wait_lost, 3 * TTL, grace=TTL / 2))
    assert connect().lock("a").try_acquire() is None


def test_a_process_that_remembers_a_free_lock_does_not_take_it_from_its_new_holder(connect: Connect) -> None:
    first, second = connect(), connect()
    first.lock("job").acquire(0).release()
    with second.lock("job").acquire(0), pytest.raises(LockTimeout):
        first.lock("job").acquire(0)


def test_a_waiter_keeps_its_place_for_longer_than_its_lease(connect: Connect, clock: ManualClock) -> None:
    hold = connect().lock("a").acquire(0)
    first = clock.submit(connect().lock("a").acquire)
    clock.advance(TTL / 2)
    second = clock.submit(connect().lock("a").acquire)
    clock.advance(0.9 * TTL)
    hold.release()
    clock.advance(0)
    assert (first.done(), second.done()) == (True, False)


def test_a_wait_ends_at_its_timeout_and_frees_its_place(connect: Connect, clock: ManualClock) -> None:
    connect().lock("a").acquire(0, shared=True)
    writer = clock.submit(partial(connect().lock("a").acquire, 25))
    reader = clock.submit(partial(connect().lock("a").acquire, shared=True))
    clock.advance(24.9)
    assert (writer.done(), reader.done()) == (False, False)
    clock.advance(0.2)
    assert isinstance(writer.exception(0), LockTimeout)
    assert not reader.result(0).lost


@pytest.mark.parametrize("shared", [False, True])
def test_a_holder_that_is_cut_off_learns_it_before_it_is_overtaken(
    connect: Connect, clock: ManualClock, shared: bool
) -> None:
    holder = connect()
    began = clock.now()
    hold = holder.lock("a").acquire(0, shared=shared)
    cut_off(holder)
    waiting = clock.submit(connect().lock("a").acquire)
    assert clock.run(partial(hold.wait_lost, grace=2))
    assert clock.now() - began == pytest.approx(TTL * VALID_FRACTION - 2)
    clock.advance(2.1)
    assert "not renewed in time" in hold.loss
    assert not waiting.done()
    clock.advance(TTL * (1 - VALID_FRACTION))
    assert waiting.result(0).token > hold.token
    reconnect(holder)
    hold.release()
    assert not waiting.result().lost


def test_a_hold_survives_two_failed_renewals(connect: Connect, clock: ManualClock) -> None:
    holder = connect()
    hold = holder.lock("a").acquire(0)
    cut_off(holder)
    clock.advance(2.1 * TTL / RENEWALS_PER_LEASE)
    reconnect(holder)
    assert not clock.run(partial(hold.wait_lost, TTL, grace=0))


def test_a_new_process_gets_a_dead_holders_lock_at_its_first_try(
    connect: Connect, clock: ManualClock
) -> None:
    dead = connect()
    hold = dead.lock("a").acquire(0)
    cut_off(dead)
    clock.advance(TTL - 0.1)
    assert connect().lock("a").try_acquire() is None
    clock.advance(0.2)
    assert connect().lock("a").holder() is None
    assert connect().lock("a").acquire(0).token > hold.token


def test_ctrl_c_during_the_start_of_the_renewer_leaves_one_renewer_and_no_request(
    connect: Connect, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted_start(call: Callable[[], object], name: str) -> threading.Thread:
        thread = ManualClock.start(clock, call, name)
        if name == "laila-lease":
            renewers.append(thread)
            if len(renewers) == 1:
                raise KeyboardInterrupt
        return thread

    renewers: list[threading.Thread] = []
    monkeypatch.setattr(clock, "start", interrupted_start)
    lock = connect().lock("a")
    with pytest.raises(KeyboardInterrupt):
        lock.acquire(0)
    with lock.acquire(0) as hold:
        clock.advance(3 * TTL)
        assert not hold.lost
        assert sum(thread.is_alive() for thread in renewers) == 1
    clock.advance(TTL)
    assert not any(thread.is_alive() for thread in renewers)


def test_a_dead_waiter_blocks_others_for_one_lease(connect: Connect, clock: ManualClock) -> None:
    connect().lock("a").acquire(0, shared=True)
    dead = connect()
    writer = clock.submit(dead.lock("a").acquire)
    cut_off(dead)
    reader = clock.submit(partial(connect().lock("a").acquire, shared=True))
    clock.advance(TTL - 0.1)
    assert not reader.done()
    clock.advance(0.2)
    assert not reader.result(0).lost
    assert isinstance(writer.exception(0), LockUnavailable)


def test_a_failed_release_is_repeated(connect: Connect, clock: ManualClock) -> None:
    holder = connect()
    hold = holder.lock("a").acquire(0)
    cut_off(holder)
    clock.run(hold.release, limit=SETTINGS.timeout)
    reconnect(holder)
    clock.advance(1)
    connect().lock("a").acquire(0)


def test_the_lease_of_a_dead_holder_ends_even_if_the_clock_was_set_back(
    connect: Connect, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead = connect()
    hold = dead.lock("a").acquire(0)
    cut_off(dead)
    shift_table_clock(monkeypatch, clock, -3600)
    assert clock.run(partial(connect().lock("a").acquire, TTL + 0.1)).token > hold.token


def test_a_clock_that_jumps_ahead_ends_no_lease_that_was_seen_to_begin(
    connect: Connect, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = connect()
    assert other.lock("a").holder() is None
    clock.advance(lock_queues.CLOCK_AGE - 1)
    assert other.lock("a").holder() is None
    connect().lock("a").acquire(0)
    shift_table_clock(monkeypatch, clock, 3600)
    clock.advance(2)  # so that the other one reads the table's clock again
    assert other.lock("a").try_acquire() is None


def test_a_damaged_queue_is_given_to_nobody_for_one_lease(
    connect: Connect, clock: ManualClock, pool: MemoryPool
) -> None:
    hold = connect().lock("a").acquire(0)
    pool.table.put("locks/a", ANY_VERSION, b"damaged")
    lock = connect().lock("a")
    with pytest.raises(LockTimeout, match="a holder without a record"):
        clock.run(partial(lock.acquire, TTL - 0.1))
    assert hold.lost
    clock.advance(0.2)
    assert lock.acquire(0).token > hold.token


def on_a_server(service: TableService) -> TableService:
    service.table._lock_queues.is_direct = True
    return service


def test_direct_waiters_take_turns_behind_long_holds(connect: Connect, clock: ManualClock) -> None:
    def take_turns(name: str, service: TableService) -> None:
        for _ in range(2):
            with service.lock("a").acquire():
                order.append(name)
                clock.sleep(1.6 * TTL)

    order: list[str] = []
    for name in "ABCDE":
        clock.submit(partial(take_turns, name, on_a_server(connect())))
        clock.advance(1)
    clock.advance(17 * TTL)
    assert "".join(order) == "ABCDEABCDE"


def test_a_crowd_of_direct_waiters_leaves_the_row_to_its_holder(
    connect: Connect, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def take_a_turn(service: TableService) -> None:
        service.lock("a").acquire().release()

    hold = on_a_server(connect()).lock("a").acquire(0)
    waiters = [clock.submit(partial(take_a_turn, on_a_server(connect()))) for _ in range(12)]
    clock.advance(2 * TTL)
    writes = counted(monkeypatch, PoolTable, "put")
    clock.advance(TTL)
    renewals = (1 + lock_queues.MAX_DIRECT_WAITERS) * (RENEWALS_PER_LEASE + 1)
    assert 0 < writes.total() <= 2 * renewals  # the first attempt of each has an outdated version
    assert not hold.lost
    hold.release()
    clock.advance(TTL)
    assert [waiter.result(0) for waiter in waiters] == [None] * len(waiters)


def test_the_rows_of_idle_locks_go_and_tokens_rise_although_the_clock_was_set_back(
    connect: Connect, pool: MemoryPool, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned: list[Callable[[], None]] = []
    monkeypatch.setattr(lock_queues, "call_later", lambda _, call: planned.append(call))
    service, dead = connect(), connect()
    busy = service.lock("busy").acquire(0)
    with service.lock("idle").acquire(0) as last:
        dead.lock("abandoned").acquire(0)
    cut_off(dead)
    for _ in range(2):
        clock.advance(lock_queues.SWEEP_INTERVAL)
        planned.pop(0)()
    clock.advance(1)
    assert sorted(pool.table.names("locks")) == [".", "busy"]
    assert not busy.lost
    shift_table_clock(monkeypatch, clock, -3600)
    assert connect().lock("idle").acquire(0).token > last.token


def test_idle_rows_go_although_a_restart_has_lost_the_timer(
    connect: Connect, pool: MemoryPool, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned: list[Callable[[], None]] = []
    monkeypatch.setattr(lock_queues, "call_later", lambda _, call: planned.append(call))
    service = connect()
    for name in ("idle", "used"):
        service.lock(name).acquire(0).release()
    planned.clear()
    connect().lock("used").acquire(0).release()
    assert len(planned) == 1


def test_full_disks_make_a_lock_unavailable_so_that_a_standby_waits(
    connect: Connect, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(*_: object) -> None:
        raise StorageError("the disk is full", reason="ENOSPC")

    monkeypatch.setattr(PoolTable, "put", put)
    with pytest.raises(LockUnavailable, match="full"):
        clock.run(partial(connect().lock("a").acquire, 0))
