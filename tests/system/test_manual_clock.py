"""The manual clock, on which the tests of leases, expiry, retries and idle waiting rely."""

from __future__ import annotations

import threading
import time
from queue import Empty

import pytest

from tests.support.clock import ManualClock


def test_periodic_work_is_done_on_time_however_slow_it_is() -> None:
    clock = ManualClock(0.0)
    stop = clock.event()
    moments: list[float] = []

    def work() -> None:
        while not stop.wait(10):
            time.sleep(0.01)
            moments.append(clock.now())

    thread = clock.start(work)
    clock.advance(35)
    assert moments == [10, 20, 30]
    stop.set()
    thread.join()


def test_the_clock_waits_for_a_thread_that_another_one_has_woken() -> None:
    clock = ManualClock(0.0)
    changed = clock.condition()
    moments: list[float] = []

    def produce() -> None:
        clock.sleep(5)
        with changed:
            changed.notify()

    def consume() -> None:
        with changed:
            assert changed.wait(100)
        time.sleep(0.01)
        moments.append(clock.now())

    clock.start(consume)
    clock.start(produce)
    clock.advance(50)
    assert moments == [5]


def test_a_jump_wakes_a_thread_late() -> None:
    clock = ManualClock(0.0)
    moments: list[float] = []

    def work() -> None:
        clock.sleep(1)
        moments.append(clock.now())

    thread = threading.Thread(target=work)
    thread.start()
    clock.until_waiting(1)
    clock.jump(60)
    thread.join()
    assert moments == [60]


def test_run_advances_until_the_call_returns() -> None:
    clock = ManualClock(0.0)
    changed = clock.condition()

    def call() -> bool:
        with changed:
            return changed.wait_for(lambda: False, 30)

    assert clock.run(call) is False
    assert clock.now() == 30


def test_run_raises_the_error_of_the_call() -> None:
    with pytest.raises(ZeroDivisionError):
        ManualClock().run(lambda: 1 / 0)


def test_run_fails_if_the_call_never_returns() -> None:
    clock = ManualClock()
    never = clock.event()
    with pytest.raises(AssertionError, match="has not returned after 3600 s"):
        clock.run(never.wait)
    never.set()


def test_a_queue_times_out_by_the_clock() -> None:
    clock = ManualClock(0.0)
    queue = clock.queue()
    with pytest.raises(Empty):
        clock.run(lambda: queue.get(timeout=7))
    assert clock.now() == 7
    waiting = clock.submit(lambda: queue.get(timeout=7))
    assert not waiting.done()
    queue.put("item")
    assert waiting.result(60) == "item"
