"""Tells the lab when each test of pytest or unittest begins and ends, and runs single tests on request.

With a selected test the runner stays alive, so that collection, migrations and session fixtures are paid for once. It
then pauses after a test's set-up and before its teardown, which keeps both of them free of faults.

The lab and the runner append lines to two files, `orders` and `events`, because a directory is all that a container is
sure to share with the lab. This runs in the user's environment, from Python 3.8 on.

It is imported before pytest is, which would warn of that without this word: PYTEST_DONT_REWRITE.
"""

from __future__ import annotations

import copy
import functools
import inspect
import json
import os
import sys
import threading
import traceback
import unittest
from contextlib import contextmanager
from os import read, write  # bound now, because tests replace such functions
from time import CLOCK_REALTIME, clock_gettime, sleep
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

SESSION = "LAILA_LAB_SESSION"
"""The variable that names the directory of the files `orders` and `events`."""
SELECTED = "LAILA_LAB_TEST"
"""The variable that names the first test to run."""
IN_ORDER = "LAILA_LAB_IN_ORDER"
"""The variable that is set if the tests before the selected one must run too."""
_PLUGINS = "PYTEST_PLUGINS"
_PYTEST_PROGRAMS = ("pytest", "py.test", "exec(eval(sys.stdin.readline()))")
"""How the command lines of pytest end. The last entry is that of a worker of xdist."""
_APPLICATIONS = ("django.core.handlers.wsgi", "flask.app", "starlette.applications")
"""The modules whose import shows that the tests may call an application in their own process."""
_MAX_OUTPUT = 8000
_POLL_INTERVALS = 0.001, 0.02


class _Lab:
    """The connection to the lab."""

    def __init__(self, directory: str) -> None:
        self.selected = os.environ.get(SELECTED, "")
        self._events = os.open(f"{directory}/events", os.O_WRONLY | os.O_APPEND)
        self._orders = os.open(f"{directory}/orders", os.O_RDONLY)
        self._unread = b""
        self._is_paused = False
        threading.Thread(target=self._exit_with_lab, daemon=True).start()

    def _exit_with_lab(self) -> None:
        """Exit when the lab removes its files. It cannot kill a process that `docker compose exec` has started."""
        while os.fstat(self._events).st_nlink:
            sleep(0.5)
        os._exit(1)

    def report(self, kind: str, **fields: Any) -> None:
        event = {"kind": kind, "time": clock_gettime(CLOCK_REALTIME), "pauses": True, **fields}
        write(self._events, json.dumps(event).encode() + b"\n")

    def next_order(self) -> str:
        interval, longest = _POLL_INTERVALS
        while b"\n" not in self._unread:
            self._unread += (data := read(self._orders, 4096))
            if not data:
                sleep(interval := min(longest, 1.05 * interval))
        line, _, self._unread = self._unread.partition(b"\n")
        return str(json.loads(line))

    def begin(self, test: str) -> None:
        self.report("begin", test=test)
        self._is_paused = test == self.selected
        if self._is_paused:
            self.next_order()

    def end(self, test: str, error: str = "", output: str = "") -> None:
        if not sys.modules.keys().isdisjoint(_APPLICATIONS):
            self.report("application")
        self.report("end", test=test, error=error[:_MAX_OUTPUT], output=output[-_MAX_OUTPUT:])
        if self._is_paused:
            self.next_order()
            _close_broken_connections()

    def serve(self, tests: Mapping[str, Any], run: Callable[[Any], str]) -> bool:
        """Run the tests that the lab selects, until it names none. Return False if all are to run as usual.

        `run` returns what has gone wrong. A command may start several runners, of which only one has the test.
        """
        in_order = bool(os.environ.get(IN_ORDER))
        if self.selected not in tests:
            return bool(self.selected) and not in_order
        for earlier in list(tests)[: list(tests).index(self.selected) if in_order else 0]:
            run(tests[earlier])
        while self.selected in tests:
            self.report("finished", output=run(tests[self.selected])[-_MAX_OUTPUT:])
            self.selected = self.next_order()
        self.report("leaving")
        return True


def _connect() -> _Lab | None:
    """Connect to the lab. Return None in a runner that one of the tests has started."""
    directory = os.environ.pop(SESSION, "")
    return _Lab(directory) if directory else None


def _close_broken_connections() -> None:
    """Close the connections of Django that a fault has broken, or else the test's teardown would fail on them."""
    if database := sys.modules.get("django.db"):
        for connection in database.connections.all():
            if connection.connection and not connection.in_atomic_block and not connection.is_usable():
                connection.close()


# -- pytest


def hook_into_pytest() -> None:
    """Have pytest load this module even if it loads no plugin by itself."""
    if any(word.endswith(_PYTEST_PROGRAMS) for word in getattr(sys, "orig_argv", sys.argv)):
        os.environ[_PLUGINS] = ",".join(filter(None, (os.environ.get(_PLUGINS), __name__)))


def pytest_configure(config: Any) -> None:
    # A program that a test starts may have another PYTHONPATH.
    plugins = os.environ.pop(_PLUGINS, "").split(",")
    if others := ",".join(name for name in plugins if name != __name__):
        os.environ[_PLUGINS] = others
    if races := sys.modules.get("laila_lab_races.runners"):
        config.pluginmanager.register(races.pytest_plugin())
    if lab := _connect():
        config.pluginmanager.register(_Pytest(lab))
        # The calls of parallel tests cannot be told apart.
        config.option.dist = "no"
        config.option.tx = []
        config.option.numprocesses = 0


class _Pytest:
    def __init__(self, lab: _Lab) -> None:
        self._lab = lab
        self._failures: list[Any] = []

    def pytest_runtestloop(self, session: Any) -> bool | None:
        def run(item: Any) -> str:
            self._failures = []
            item.ihook.pytest_runtest_protocol(item=item, nextitem=session)  # keeps the session's fixtures
            return "\n".join(report.longreprtext for report in self._failures)

        if session.config.option.collectonly:
            return None
        return self._lab.serve({item.nodeid: item for item in session.items}, run) or None

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.when == "setup":
            self._failures = []
        if report.failed:
            self._failures.append(report)
        if report.when == "setup" and report.passed:
            self._lab.begin(report.nodeid)
        elif report.when == "call" and not hasattr(report, "context"):  # that would be a subtest
            if not self._failures:
                self._lab.end(report.nodeid, "" if report.passed else "it is skipped")
                return
            first = self._failures[0]
            message = getattr(getattr(first.longrepr, "reprcrash", None), "message", "it has failed")
            self._lab.end(report.nodeid, message, first.longreprtext)


# -- unittest


def hook_into_unittest() -> None:
    run_suite = unittest.TextTestRunner.run

    @functools.wraps(run_suite)
    def run(runner: Any, suite: Any) -> Any:
        if (lab := _connect()) is None:
            return run_suite(runner, suite)
        tests = list(tests_in(suite))
        if lab.serve({test.id(): test for test in tests}, functools.partial(_run_alone, lab)):
            result = unittest.TestResult()
            result.testsRun = 1  # with none, unittest exits with 5
            return result
        return run_suite(runner, unittest.TestSuite([_reporting(lab, test) for test in tests]))

    unittest.TextTestRunner.run = run  # type: ignore[method-assign,assignment]


def tests_in(suite: Any) -> Iterator[Any]:
    if isinstance(suite, unittest.BaseTestSuite):
        for part in suite:
            yield from tests_in(part)
    else:
        yield suite


def _run_alone(lab: _Lab, test: Any) -> str:
    result = unittest.TestResult()
    unittest.TestSuite([_reporting(lab, copy.copy(test), result)]).run(result)
    return "\n".join(text for _, text in result.errors + result.failures)


def _reporting(lab: _Lab, test: Any, result: unittest.TestResult | None = None) -> Any:
    """Have a test report when its method begins and ends. The failures of subtests show only in `result`."""
    test_id = test.id()  # its set-up may use this attribute for something else
    name = test_id.rpartition(".")[2]
    if not callable(method := getattr(test, name, None)):
        return test

    @contextmanager
    def reported() -> Iterator[None]:
        lab.begin(test_id)
        try:
            yield
        except BaseException as error:
            lab.end(test_id, f"{type(error).__name__}: {error}", traceback.format_exc())
            raise
        output = "".join(text for _, text in (result.errors + result.failures if result else ()))
        lab.end(test_id, output and "a subtest has failed", output)

    def call(*arguments: Any) -> Any:
        with reported():
            return method(*arguments)

    async def call_async(*arguments: Any) -> Any:
        with reported():
            return await method(*arguments)

    setattr(test, name, functools.wraps(method)(call_async if inspect.iscoroutinefunction(method) else call))
    return test
