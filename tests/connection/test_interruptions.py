"""An exception at any line of a call reaches the program, and leaves the connection usable."""

import linecache
import random
import signal
import sys
import threading
from pathlib import Path

import pytest

import laila
from laila import constant
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
PACKAGE = str(Path(laila.__file__).parent)


class TimeLimit(Exception):
    """As Celery and RQ raise it from a signal handler."""


@pytest.fixture
def on_signal():
    """A function that installs a handler for the signal that `at_line` sends."""
    former = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, handler)
    signal.signal(signal.SIGUSR1, former)


def traced(call, on_line):
    """Make a call, and pass each of laila's lines to a function before it runs.

    Python handles no signal at a bare `try:`, nor between the end of a `with` block and its exit.
    """
    entered = set()

    def trace(frame, event, _):
        code = frame.f_code
        if not code.co_filename.startswith(PACKAGE) or code.co_name == "__del__":
            return None
        if event == "line":
            text = linecache.getline(code.co_filename, frame.f_lineno).strip()
            place = frame, frame.f_lineno
            if text.startswith("with ") and place in entered:
                entered.remove(place)
            elif not text.startswith("try:"):
                if text.startswith("with "):
                    entered.add(place)
                on_line((code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(None)
        entered.clear()


def lines_of(call):
    lines = set()
    for _ in range(5):
        traced(call, lines.add)
    return sorted(lines)


def at_line(line, call, sent):
    """Make a call, and send a signal when it first reaches a line. `sent` then gets that line."""

    def on_line(reached):
        if reached == line and not sent:
            sent.append(line)
            signal.raise_signal(signal.SIGUSR1)

    traced(call, on_line)


def sample(lines):
    return random.Random(108).sample(lines, min(len(lines), amount(120, len(lines))))  # noqa: S311


@pytest.mark.parametrize("kind", [TimeLimit, KeyboardInterrupt])
def test_an_exception_at_any_line_reaches_the_program_and_blocks_no_entry(
    store, on_signal, kind, monkeypatch
):
    def interrupt(*_):
        raise kind

    def work():
        connection.update("visits", lambda count: count + 1, default=0)
        connection.memorize(constant(1, nickname="plain")).wait()
        connection.remember("plain").wait()

    monkeypatch.setattr("laila.entries.turns.PATIENCE", 0.02)
    monkeypatch.setattr("laila.system.runtime.interrupts.note_interrupt", lambda: None)
    on_signal(interrupt)
    interruptions = 0
    with store.connect() as connection:
        work()
        for line in sample(lines_of(work)):
            sent = []
            try:
                at_line(line, work, sent)
            except kind:
                interruptions += 1
            else:
                assert not sent, f"the exception at {line} was swallowed"
            assert connection.remember("visits").wait(30), line
            before = connection.update("visits", lambda count: count + 1, timeout=30).data
            assert connection.remember("visits").wait(30).data >= before, line
            work()
    assert interruptions > 60


def test_a_signal_handler_can_use_the_connection_or_is_told_why_not(store, on_signal):
    outcomes = []

    def use(*_):
        write = connection.memorize(constant(len(outcomes), nickname="from the handler"))
        try:
            write.wait(30)
            outcomes.append("stored")
        except RuntimeError as error:
            outcomes.append(str(error))

    def work():
        connection.update("signalled", lambda count: count + 1, default=0)

    on_signal(use)
    with store.connect() as connection:
        work()
        for line in sample(lines_of(work)):
            at_line(line, work, [])
        assert connection.remember("from the handler").data == len(outcomes) - 1
    assert "stored" in outcomes
    assert all(outcome == "stored" or "a signal handler cannot wait" in outcome for outcome in outcomes)


def test_a_signal_handler_can_close_the_connection(store, on_signal):
    def work():
        connection.update("closed", lambda count: count + 1, default=0)

    on_signal(lambda *_: connection.close())
    with store.connect() as connection:
        work()
        lines = sample(lines_of(work))[: amount(12, 200)]
    for line in lines:
        with store.connect() as connection:
            work()
            sent = []
            try:
                at_line(line, work, sent)
            except laila.LailaError as error:
                assert "closed" in str(error), line  # noqa: PT017  the call may also end before the connection
            if sent:
                wait_until(lambda: "closed" in repr(connection), "the connection to be closed")
    wait_until(lambda: not any(thread.name == "laila-close" for thread in threading.enumerate()), "its end")
