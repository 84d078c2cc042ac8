"""Worker threads that cannot be started: nothing that was taken is left undone, and what is refused is never done."""

from __future__ import annotations

import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from unittest import mock

import pytest

from laila.entries.keyed_executor import KeyedExecutor
from laila.errors import Busy, Closed
from laila.pools import MemoryPool


@pytest.fixture
def executor() -> Iterator[KeyedExecutor]:
    found = KeyedExecutor(4, "test")
    yield found
    found.close(10.0)


def no_threads(patch: pytest.MonkeyPatch) -> None:
    """As the system has it when a limit of processes is reached. Root knows no such limit, so Python says it here."""

    def refuse(*anything: object) -> None:
        raise RuntimeError("can't start new thread")

    patch.setattr(threading.Thread, "start", refuse)


def test_existing_workers_run_everything_when_no_thread_can_start(
    executor: KeyedExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on, all_done = threading.Event(), threading.Event(), threading.Event()
    done: list[int] = []

    def first() -> None:
        begun.set()
        go_on.wait(60)

    executor.submit(first)
    assert begun.wait(60)
    no_threads(monkeypatch)
    for number in range(20):
        executor.submit(lambda number=number: done.append(number), ["key"])  # type: ignore[misc]
    executor.submit(all_done.set)
    assert not done
    go_on.set()
    assert all_done.wait(60)
    executor.close(10.0)
    assert done == list(range(20))


def test_without_any_worker_it_is_refused_and_never_done(
    executor: KeyedExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    no_threads(monkeypatch)
    for _ in range(3):
        with pytest.raises(Busy, match="can't start new thread; try again"):
            executor.submit(lambda: done.append("refused"), ["key"])
    monkeypatch.undo()
    later = threading.Event()
    executor.submit(lambda: (done.append("taken"), later.set()), ["key"])
    assert later.wait(60)
    executor.close(10.0)
    assert done == ["taken"]


def test_a_closed_executor_refuses_calls(executor: KeyedExecutor) -> None:
    executor.close()
    with pytest.raises(Closed):
        executor.submit(lambda: None)


def test_a_deferred_call_runs_in_the_thread_that_waits_and_otherwise_in_a_worker() -> None:
    threads = queue.SimpleQueue[int]()
    with mock.patch("laila.entries.keyed_executor.Watchdog") as watchdog:
        executor = KeyedExecutor(2, "test")

    def defer() -> bool:
        return executor.defer(lambda: threads.put(threading.get_ident()), list, MemoryPool())

    assert not defer()
    executor.run_deferred()
    assert defer()
    executor.run_deferred()
    assert threads.get_nowait() == threading.get_ident()
    assert defer()
    assert threads.empty()
    assert watchdog.return_value.feed.call_count == 2
    watchdog.call_args.args[1]()
    assert threads.get(timeout=30) != threading.get_ident()
    executor.close()


def test_a_call_waits_for_a_deferred_one_on_its_key_that_is_running() -> None:
    pool = MemoryPool()
    order = []
    with mock.patch("laila.entries.keyed_executor.Watchdog"):
        executor = KeyedExecutor(1, "test")

    def first() -> None:
        passed = threading.Event()
        executor.submit(lambda: order.append("second"), ["key"], pool=pool)
        executor.submit(passed.set, ["other"], pool=pool)
        assert passed.wait(30)
        order.append("first")

    executor.run_deferred()
    assert executor.defer(first, lambda: ["key"], pool)
    executor.run_deferred()
    executor.close(30)
    assert order == ["first", "second"]


@pytest.mark.real
def test_a_deferred_call_is_not_lost_at_exit() -> None:
    program = (
        "from laila.entries import keyed_executor\n"
        "keyed_executor.Watchdog.feed = lambda *_: None\n"
        "executor = keyed_executor.KeyedExecutor(1, 'test')\n"
        "executor.run_deferred()\n"
        "assert executor.defer(lambda: print('ran'), list, None)\n"
    )
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"ran\n"
