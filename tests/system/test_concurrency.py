"""Polling, and calls in parallel: results, errors and interrupts."""

from __future__ import annotations

import operator
import subprocess
import sys
import threading
from contextvars import ContextVar

import pytest

from laila.errors import DeadlineExceeded
from laila.system.runtime.concurrency import in_parallel, wait_until


def test_wait_until_returns_the_first_result_that_ends_the_wait() -> None:
    assert wait_until(iter([0, "", "up", "later"]).__next__, 60, interval=0) == "up"
    assert wait_until(iter([["a"], [], ["b"]]).__next__, 60, interval=0, done=operator.not_) == []


def test_a_timeout_returns_the_last_result_or_names_what_was_awaited() -> None:
    assert wait_until(lambda: ["a"], -1, done=operator.not_) == ["a"]
    assert wait_until(lambda: "up", -1, what="n1") == "up"
    for what in ("n1 to start", lambda: "n1 to start"):
        with pytest.raises(DeadlineExceeded, match="waited 0.01 s for n1 to start"):
            wait_until(bool, 0.01, interval=0.001, what=what)


def test_calls_overlap_and_see_the_callers_context() -> None:
    barrier, prefix = threading.Barrier(3), ContextVar("prefix")
    prefix.set("x")

    def call(item: str) -> str:
        barrier.wait(30)
        return prefix.get() + item

    assert list(in_parallel(call, "cab").items()) == [("c", "xc"), ("a", "xa"), ("b", "xb")]
    assert in_parallel(call, []) == {}


@pytest.mark.parametrize(("fail_fast", "expected"), [(False, [0, 1, 2]), (True, [0])])
def test_the_error_of_the_earliest_item_is_raised(fail_fast: bool, expected: list[int]) -> None:
    called = []

    def fail(item: int) -> None:
        called.append(item)
        raise ValueError(item)

    with pytest.raises(ValueError, match="0"):
        in_parallel(fail, range(3), max_threads=1, fail_fast=fail_fast)
    assert called == expected


@pytest.mark.parametrize("wait", [True, False])
def test_an_interrupt_starts_no_further_call(wait: bool) -> None:
    caller, barrier, release = threading.current_thread(), threading.Barrier(2), threading.Event()
    workers, finished = [], []

    def call(item: int) -> None:
        workers.append(threading.current_thread())
        barrier.wait(30)
        if threading.current_thread() is caller:
            raise KeyboardInterrupt
        release.wait(0.1 if wait else 30)
        finished.append(item)

    with pytest.raises(KeyboardInterrupt):
        in_parallel(call, range(2 if wait else 5), max_threads=2, wait_on_interrupt=wait)
    assert len(finished) == wait
    release.set()
    for worker in set(workers) - {caller}:
        worker.join(30)
    assert len(workers) == 2


def test_the_caller_does_the_work_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert in_parallel(abs, [-1, -2]) == {-1: 1, -2: 2}


INTERRUPTED = """
import signal, threading, time
from unittest.mock import Mock
from laila.system.runtime.concurrency import in_parallel
from laila.system.line_channel import run_to_end
started, finished = threading.Event(), threading.Event()

def work(*_):
    if threading.current_thread() is threading.main_thread():
        return started.wait()
    started.set()
    time.sleep(0.1)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    time.sleep(0.05)
    finished.set()
    return 1, b""

try:
    {call}
except KeyboardInterrupt:
    print(finished.is_set())
"""


@pytest.mark.real
@pytest.mark.thorough
@pytest.mark.parametrize("call", ["in_parallel(work, [0, 1])", "run_to_end(Mock(read=work), 60, 'it')"])
def test_ctrl_c_while_waiting_for_a_thread_still_waits_for_it(call: str) -> None:
    argv = [sys.executable, "-c", INTERRUPTED.format(call=call)]
    assert subprocess.check_output(argv, text=True, timeout=60) == "True\n"
