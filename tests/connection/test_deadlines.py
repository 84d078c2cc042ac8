"""A call has one deadline, counted from the call, whatever it queues behind.

The bounds are wide: they tell one timeout from the sum of several, also on a busy machine.
"""

import asyncio
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import laila
from laila import constant
from laila.connection import attempts
from laila.errors import LailaError, LockRefused, StorageError
from laila.locks.table_lock import TableService
from laila.system.runtime.activity import report_progress
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def seconds_to_fail(call):
    began = time.monotonic()
    with pytest.raises(LailaError):
        call()
    return time.monotonic() - began


def succeeds(call):
    with suppress(LailaError):
        call()
        return True
    return False


def warm(connection):
    """Make the first calls, which a busy machine may not answer within the short timeouts of this file."""
    return connection.update("entry", lambda count: count + 1, default=0, timeout=60).data


def test_queued_calls_fail_together(store):
    with store.connect(timeout=2) as connection:
        warm(connection)
        with store.paused():
            began = time.monotonic()
            calls = [connection.memorize(constant(number, nickname="queued")) for number in range(20)]
            calls += [connection.remember(f"other-{number}") for number in range(200)]
            assert [call for call in calls if not isinstance(call.exception, LailaError)] == []
            assert 1.9 <= time.monotonic() - began < 9
            assert {call.exception.executed for call in calls[1:20]} == {"no"}
        warm(connection)


def test_calls_on_locks_artifacts_and_tasks_fail_together(store):
    with store.connect(timeout=2) as connection, ThreadPoolExecutor(32) as threads:
        warm(connection)
        store_of_plans = connection.artifacts
        agent = connection.agent(expiry=600)
        wait_until(lambda: succeeds(lambda: (store_of_plans.create("held", "first"), agent.register())))
        calls = [
            lambda: connection.lock("report").acquire(),
            lambda: connection.lock("report").holder(),
            lambda: store_of_plans.load("held"),
            lambda: store_of_plans.add("held", "second"),
            lambda: agent.claim_task(uuid.uuid4().hex),
            lambda: agent.get_result("task"),
            agent.register,
            agent.heartbeat,
        ]
        with store.paused():
            seconds = list(threads.map(seconds_to_fail, calls * 4))
        assert 1.9 <= min(seconds) <= max(seconds) < 9, seconds
        wait_until(lambda: succeeds(lambda: store_of_plans.add("held", "third")))


def test_a_shorter_timeout_of_a_call_counts(store):
    with store.connect(timeout=600) as connection, ThreadPoolExecutor(5) as threads:
        warm(connection)
        agent = connection.agent()
        with store.paused():
            calls = (
                lambda: connection.update("entry", abs, timeout=0.5),
                lambda: connection.wait_for("x", timeout=0.5),
                lambda: connection.lock("x").acquire(0.5),
                lambda: agent.wait_result("x", 0.5),
                lambda: next(connection.artifacts.watch("x", timeout=0.5)),
            )
            assert max(threads.map(seconds_to_fail, calls)) < 9


def test_calls_with_a_longer_timeout_outlast_an_outage(store):
    with store.connect() as writer, store.connect(timeout=1) as connection, ThreadPoolExecutor(5) as threads:
        before = warm(connection)
        writer.artifacts.create("plan", "first")
        plans = connection.artifacts.watch("plan", timeout=120)
        next(plans)
        agent = connection.agent()
        with store.paused():
            update = threads.submit(connection.update, "entry", lambda count: count + 1, timeout=120)
            entry = threads.submit(connection.wait_for, "late", timeout=120)
            result = threads.submit(agent.wait_result, "task", 120)
            plan = threads.submit(next, plans)
            hold = threads.submit(connection.lock("patient").acquire, 120)
            for _ in range(3):
                seconds_to_fail(connection.exists("entry").wait)
        writer.memorize(constant(1, nickname="late")).wait()
        writer.artifacts.add("plan", "second")
        with writer.agent("worker") as worker:
            worker.run(lambda task: {"ok": True}, ["task"])
        hold.result().check()
        assert update.result().data == before + 1
        assert (entry.result().data, result.result()["result"], plan.result().sequence) == (
            1,
            {"ok": True},
            2,
        )


def test_a_long_queue_that_moves_is_not_late(store):
    with store.connect(timeout=2) as connection:
        warm(connection)
        count = 500
        began = time.monotonic()
        while time.monotonic() < began + 3:  # until the last has waited for longer than the timeout
            began = time.monotonic()
            count *= 2
            writes = [connection.memorize(constant(number, nickname="busy")) for number in range(count)]
            assert [write.exception for write in writes] == [None] * count
        assert connection.remember("busy").data == count - 1


def other_calls(connection):
    """Return coroutines for each other kind of call. None of them ends by itself."""
    return (
        connection.lock("taken").acquire_async(),
        anext(connection.artifacts.watch_async("never")),
        connection.agent().wait_result_async("never", 600),
    )


def test_cancelled_calls_give_back_their_threads(store):
    def waiting():
        return sum(thread.name in ("laila-lock", "laila-table") for thread in threading.enumerate())

    async def main():
        tasks = [asyncio.ensure_future(call) for _ in range(10) for call in other_calls(connection)]
        while waiting() < 30:
            await asyncio.sleep(0.01)
        await asyncio.wait(tasks, timeout=1)  # most of them are asleep by then
        for task in tasks:
            assert task.cancel()
        await asyncio.wait(tasks)

    with store.connect() as holder, holder.lock("taken", ttl=600), store.connect() as connection:
        asyncio.run(main())
        wait_until(lambda: waiting() == 0, "the threads to end", timeout=15)


def test_an_outage_does_not_stop_an_event_loop(store):
    async def main():
        calls = [connection.remember(f"entry-{number}") for number in range(2000)]
        for call in (*calls[-2:], connection.artifacts.load_async("plan"), *other_calls(connection)):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(call, 0.05)
        return calls

    with store.connect(timeout=600) as connection:
        warm(connection)
        with store.paused():
            calls = asyncio.run(main())  # only the end of the outage would let a blocked loop go on
        assert all(isinstance(call.exception, KeyError) for call in calls)


def test_attempts_that_fail_after_some_progress_do_not_move_the_deadline(monkeypatch):
    def fail(*_):
        report_progress(time.monotonic())
        time.sleep(0.2)
        raise StorageError("the server has reset the connection", reason="ECONNRESET", executed="no")

    monkeypatch.setattr(attempts, "run_on", fail)
    with laila.connect(f"postgresql://laila@127.0.0.1:{free_port()}/db", timeout=0.5) as connection:
        with pytest.raises(StorageError):
            connection.exists("entry").wait(20)


def test_a_lock_gives_a_silent_store_little_more_than_its_own_timeout(monkeypatch):
    allowed = []

    def ask(_service, _calls, timeout, _waiter=None):
        allowed.append(timeout)
        raise LockRefused("no node was asked")

    monkeypatch.setattr(TableService, "ask", ask)
    with laila.connect(f"laila://127.0.0.1:{free_port()}/alpha", secret=uuid.uuid4().hex) as connection:
        with pytest.raises(LockRefused):
            connection.lock("report").acquire(1)
    assert 2 <= allowed[0] <= 3


def test_closing_in_an_outage_does_not_take_the_timeout(store):
    with store.connect(timeout=120) as connection:
        connection.agent().register()
        connection.lock(uuid.uuid4().hex).acquire()
        with store.paused():
            began = time.monotonic()
            connection.close()
            assert time.monotonic() - began < 60
