"""Sends a signal at a chosen line of laila's, as Ctrl-C or the time limit of a job may come at any."""

import contextlib
import itertools
import linecache
import random
import signal
import sys
import traceback
from pathlib import Path

import pytest

import laila
from laila.system.runtime import blocks
from tests.support.effort import amount

PACKAGE = str(Path(laila.__file__).parent)


class TimeLimit(Exception):
    """As Celery and RQ raise it from a signal handler."""


@pytest.fixture
def on_signal():
    """A function that installs a handler for the signal that `at_line` sends."""
    former = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, handler)
    signal.signal(signal.SIGUSR1, former)


def opens_finally(file, line):
    before = (linecache.getline(file, number).strip() for number in range(line - 1, 0, -1))
    return next((text for text in before if not text.startswith(("try:", "#"))), "") == "finally:"


@contextlib.contextmanager
def tracing(on_line):
    """Pass each of laila's lines to a function before it runs.

    Python handles no signal at a bare `try:`, before the first statement of a `finally` block, or between the end of a
    `with` block and its exit.
    """
    entered = set()

    def trace(frame, event, _):
        code = frame.f_code
        if not code.co_filename.startswith(PACKAGE) or code.co_name in ("__del__", "_log_if_unread"):
            return None
        if event == "line":
            text = linecache.getline(code.co_filename, frame.f_lineno).strip()
            place = frame, frame.f_lineno
            if text.startswith("with ") and place in entered:
                entered.remove(place)
            elif not (text.startswith("try:") or opens_finally(code.co_filename, frame.f_lineno)):
                if text.startswith("with "):
                    entered.add(place)
                on_line((code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)
        entered.clear()


def lines_of(call):
    lines = set()
    for _ in range(5):
        with tracing(lines.add):
            call()
    return sorted(lines)


def signal_at(line, sent):
    """Send a signal when the block first reaches a line. `sent` then gets that line."""

    def on_line(reached):
        if reached == line and not sent:
            sent.append(line)
            signal.raise_signal(signal.SIGUSR1)

    return tracing(on_line)


def at_line(line, call, sent):
    with signal_at(line, sent):
        call()


@contextlib.contextmanager
def noted(line):
    try:
        yield
    except BaseException as error:
        error.add_note(f"after a signal at {line}")
        raise


BLOCKS = (contextlib.__file__, blocks.__file__)
"""The files in which a `with` statement enters or leaves a generator."""


def _profiled(files, call, on_place):
    def profile(frame, event, function):
        is_handled = event == "call" or (event == "c_return" and function.__name__ != "__enter__")
        if is_handled and frame.f_code.co_filename in files:
            callers = itertools.islice(traceback.walk_stack(frame), 4)
            on_place((event, *(f"{caller.f_code.co_filename}:{line}" for caller, line in callers)))

    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.setprofile(None)


def places_in(files, call):
    """Return where Python handles signals: at the start of a function, and after the return of a built-in one."""
    places = set()
    _profiled(files, call, places.add)
    return sorted(places)


def at_place(files, place, call):
    """Send a signal when the call first reaches one of its `places_in` these files."""
    unsent = {place}

    def on_place(reached):
        if reached in unsent:
            unsent.clear()
            signal.raise_signal(signal.SIGUSR1)

    _profiled(files, call, on_place)


def sample(lines):
    return random.Random(108).sample(lines, min(len(lines), amount(60, 200)))  # noqa: S311
