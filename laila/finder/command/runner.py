"""Runs one test of a command again and again, in a runner that stays alive where that is possible."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from laila.finder.command.program import Event, Launcher, RunningCommand, error_in
from laila.finder.effects.recording import CommandRun

TIMEOUT = 3600.0
"""Seconds that a command may take without faults."""
_EXIT_TIMEOUT = 60.0
"""Seconds that a runner gets for a teardown, such as dropping its test database."""


class Selection(NamedTuple):
    """What a trial runs, and how much it needs around it.

    Attributes:
        test: The id of a test; empty for the whole command.
        pauses: Whether its runner waits after the test's set-up, and before its teardown.
        stays: Whether that runner is kept for the next run.
        in_order: Whether the earlier tests run before it.
        is_clean: Whether it needs new nodes for each run.
    """

    test: str = ""
    pauses: bool = False
    stays: bool = False
    in_order: bool = False
    is_clean: bool = False

    def __str__(self) -> str:
        return self.test or "the command"


class Execution:
    """One run of a command that does not pause. It begins with its process."""

    def __init__(self, launcher: Launcher, selection: Selection) -> None:
        self._launcher = launcher
        self._selection = selection
        self.session: RunningCommand | None = None
        self.failed_set_up: CommandRun | None = None

    def start(self) -> None:
        self.session = self._launcher.start(self._selection.test)

    def wait(self, seconds: float) -> bool:
        """Wait for the end of the run, and return whether that has come in time."""
        assert self.session is not None
        self.session.wait(seconds)
        return self.session.has_ended

    def result(self) -> CommandRun:
        assert self.session is not None
        return self.session.result()


class _PausedExecution(Execution):
    """The body of one test, whose runner has done the set-up."""

    _start = 0.0
    end: Event | None = None

    def start(self) -> None:
        assert self.session is not None
        self._start = time.time()
        self.session.order("go")

    def wait(self, seconds: float) -> bool:
        assert self.session is not None
        if self.end is None and (event := self.session.wait(seconds, ["end"])) is not None:
            self.end = event | {"time": time.time()}
        return self.end is not None or self.session.has_ended

    def result(self) -> CommandRun:
        if (end := self.end) is None:
            whole = super().result()
            return CommandRun(
                self._start,
                whole.end,
                None if whole.code is None else whole.code or 1,
                whole.output,
                whole.error,
            )
        error = " ".join(end["error"].split())[:300]
        return CommandRun(
            self._start, end["time"], int(bool(end["error"])), end["output"], error, is_test=True
        )


class Runner:
    """Runs selections of tests, in one session at a time, since two would share their test database.

    Attributes:
        has_left_a_process: Whether a program that `docker compose exec` has started may still be running.
    """

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._resident: RunningCommand | None = None
        self.has_left_a_process = False

    @contextmanager
    def prepared(self, selection: Selection) -> Iterator[Execution]:
        """Yield an execution that can start, unless it has a `failed_set_up`. The teardown follows the block."""
        if not selection.stays:
            self.end_session()
        if selection.pauses:
            yield from self._paused(selection)
            return
        execution = Execution(self._launcher, selection)
        try:
            yield execution
        finally:
            if execution.session is not None:
                self.has_left_a_process |= execution.session.may_linger
                execution.session.close()

    def end_session(self) -> None:
        """Let the runner that has stayed alive clean up and exit."""
        if (session := self._resident) is not None:
            self._resident = None
            try:
                session.order("")
                session.wait(_EXIT_TIMEOUT)
            finally:
                session.close()

    def kill_session(self) -> None:
        """Kill the runner that has stayed alive, without waiting for its teardown."""
        if (session := self._resident) is not None:
            self._resident = None
            session.close()

    def _paused(self, selection: Selection) -> Iterator[Execution]:
        execution = _PausedExecution(self._launcher, selection)
        event = None
        is_between_tests = False
        try:
            if self._resident is not None:
                self._resident.order(selection.test)
                event = self._wait_for_set_up(self._resident, selection.test)
            if event is None:  # there was none, or it has died, or another runner has this test
                self.end_session()
                self._resident = self._launcher.start(selection.test, in_order=selection.in_order)
                event = self._wait_for_set_up(self._resident, selection.test)
            session = self._resident
            assert session is not None
            execution.session = session
            if event is None or event["kind"] == "finished":
                output = event["output"] if event else session.result().output
                execution.failed_set_up = CommandRun(session.start, time.time(), 1, output, error_in(output))
            try:
                yield execution
            finally:
                is_between_tests = event is not None and event["kind"] == "finished"
                if execution.end is not None:
                    session.order("go")
                    is_between_tests = session.wait(_EXIT_TIMEOUT, ["finished"]) is not None
        finally:
            if not is_between_tests:
                self.kill_session()
            elif not selection.stays:
                self.end_session()

    @staticmethod
    def _wait_for_set_up(session: RunningCommand, test: str) -> Event | None:
        while event := session.wait(TIMEOUT, ["begin", "finished", "leaving"]):
            if event["kind"] != "begin" or event["test"] == test:
                return None if event["kind"] == "leaving" else event
        return None
