"""Ctrl-C while a call on a local pool is handed to a worker blocks no later call."""

import itertools
import threading

import pytest

import laila
from laila import constant
from laila.entries import keyed_executor, worker_threads
from laila.pools import SqlitePool
from laila.system.runtime import interrupts, key_order
from tests.support.signals import at_place, noted, on_signal, places_in
from tests.support.waiting import wait_until

__all__ = ["on_signal"]
FILES = [module.__file__ for module in (keyed_executor, worker_threads, key_order, interrupts)]


def one_key(policy, pool, numbers):
    """The first call is deferred, and the others wait behind it."""
    for _ in range(2):
        policy.remember("count", pool=pool).wait()
    return [policy.memorize(constant(next(numbers), nickname="count"), pool=pool) for _ in range(3)]


def a_group(policy, pool, numbers):
    """More puts than workers."""
    is_submitted = threading.Event()
    try:
        for _ in range(policy.executor()._count):
            policy.executor().submit(is_submitted.wait, pool=pool)
        return [policy.memorize(constant(next(numbers), nickname=name), pool=pool) for name in ("a", "count")]
    finally:
        is_submitted.set()


@pytest.mark.parametrize("calls", [one_key, a_group])
def test_later_calls_are_answered_in_order(tmp_path, on_signal, calls, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    def work():
        for future in calls(policy, pool, numbers):
            future.wait(60)

    def check():
        last = next(numbers)
        policy.memorize(constant(last, nickname="count"), pool=pool).wait(60)
        wait_until(lambda: policy.executor()._running == 0, "every call to end once")
        assert policy.executor().backlog(pool) == 0
        assert policy.remember("count", pool=pool).wait(60).data == last

    monkeypatch.setattr(interrupts, "RECENT", 0.0)
    on_signal(interrupt)
    numbers = itertools.count()
    interruptions = 0
    with SqlitePool(tmp_path / "pool.db") as pool, laila.Policy() as policy:
        check()
        work()
        places = places_in(FILES, work)
        for place in places:
            with noted(place):
                try:
                    at_place(FILES, place, work)
                except KeyboardInterrupt:
                    interruptions += 1
                check()
    assert interruptions > len(places) / 2
