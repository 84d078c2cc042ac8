"""When exactly the command of `laila lock` is stopped. Tests with real processes must allow for a paused machine."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from laila.locks.exclusive_run import guard, wrapper
from tests.support.clock import ManualClock

GRACE = 2.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    clock = ManualClock(1000.0)
    monkeypatch.setattr(guard, "now", clock.now)
    return clock


@pytest.fixture
def watcher() -> Iterator[guard.Guard]:
    """A guard whose lease ends at 1009. It has started no command."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        job = guard.Job(["true"], GRACE, lease_end=1009.0, descriptor=None, lock_outlives_wrapper=False)
        guard.send_message(ours, job._asdict())
        yield guard.Guard(theirs)


def test_the_guard_is_told_the_end_of_the_lease(clock: ManualClock) -> None:
    hold: Any = SimpleNamespace(remaining=9.0)
    assert wrapper._lease_end(hold) == 1009


def test_the_command_is_warned_in_time_and_killed_at_the_end_of_the_lease(
    clock: ManualClock, watcher: guard.Guard, monkeypatch: pytest.MonkeyPatch
) -> None:
    first_sent: dict[int, float] = {}
    monkeypatch.setattr(guard, "send_signal", lambda _, number: first_sent.setdefault(number, clock.now()))
    while clock.now() < 1020:
        clock.advance(0.5)
        watcher._stop_if_due()
    assert first_sent[signal.SIGTERM] == 1009 - GRACE
    assert first_sent[signal.SIGKILL] == 1009
