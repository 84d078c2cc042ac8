"""`pytest --workers N`: runs groups of tests side by side, in processes that are forked after the collection.

pytest-xdist starts a new interpreter for each worker, and each collects the whole suite again, which made up a twelfth
of the suite's processor time.

The tests of a file, or with the same `group` mark, run one after another in one worker. Tests marked `long` begin
first, each for itself: begun last, one of them would keep one worker busy after all others have ended. Tests marked
`alone` run at the end, when nothing else runs. Those marked `container` begin when `./tools/test`, which prepares the
engine and its images beside the other tests, has finished that.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import os
import signal
import traceback
import zlib
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import NoReturn

import pytest

ALONE = "alone"
CONTAINER = "container "  # how the names of such groups begin
EARLY = (
    "tests/locks/",
    "tests/locks/volumecheck/",
    "tests/testing/",
    "tests/selfcheck/",
    "tests/docs/",
    "tests/codec/test_data_types.py",
    "tests/replication/test_simulation.py",
)
"""The first three mostly wait, so they run while images are built. The files of the others would end after all else."""
PREPARING = Path(__file__).parents[2] / ".build" / "containers.lock"
"""Held by tools/test for as long as it prepares the containers."""
DATA_PACKAGES = pytest.mark.group("data packages")
"""For tests that import torch and the like. Side by side in a new environment, each of them would compile these."""
_TEARDOWN_TIMEOUT = 120.0

Groups = dict[str, list[pytest.Item]]


def containers_are_prepared(*, block: bool) -> bool:
    """Return whether nobody prepares containers; with `block`, wait until that is so."""
    try:
        with PREPARING.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | (0 if block else fcntl.LOCK_NB))
    except FileNotFoundError:  # nobody ever did
        return True
    except BlockingIOError:
        return False
    return True


def _group(item: pytest.Item) -> str:
    if mark := item.get_closest_marker("group"):
        return str(mark.args[0])
    if item.get_closest_marker("alone"):
        return ALONE
    if "window" in item.fixturenames:
        return "browser"
    name = item.nodeid if item.get_closest_marker("long") else item.nodeid.partition("::")[0]
    return CONTAINER + name if item.get_closest_marker("container") else name


def _turn(item: pytest.Item) -> tuple[int, int]:
    """Files are shuffled, always in the same way: neighbours tend to wait at the same time, or to compute."""
    rank = 0 if item.get_closest_marker("long") else 1 if item.nodeid.startswith(EARLY) else 2
    return rank, zlib.crc32(item.nodeid.partition("::")[0].encode())


@dataclass(eq=False)
class _Worker:
    pid: int
    connection: Connection
    group: str = ""
    pending: list[pytest.Item] = field(default_factory=list)
    """The tests of its group that have not ended."""
    told_to_end: bool = False


class Controller:
    """Gives groups to the workers, and passes their reports to the plugins of this process."""

    def __init__(self, session: pytest.Session) -> None:
        self._session, self._config = session, session.config
        self._groups: Groups = {}
        for item in sorted(session.items, key=_turn):  # stable: the order in a file stays
            self._groups.setdefault(_group(item), []).append(item)
        self._numbers = {item: number for number, item in enumerate(session.items)}
        self._workers: list[_Worker] = []

    def run(self, count: int) -> None:
        try:
            for _ in range(min(count, len(self._groups))):
                self._start()
            while self._workers:
                self._assign()
                self._receive()
        except BaseException:
            self._interrupt()
            raise
        if reason := self._session.shouldfail:
            raise self._session.Failed(reason)

    def _start(self) -> None:
        ours, theirs = Pipe()
        if not (pid := os.fork()):
            for connection in (ours, *(worker.connection for worker in self._workers)):
                connection.close()
            _Child(self._session, theirs).main()
        theirs.close()
        self._workers.append(_Worker(pid, ours))

    def _assign(self) -> None:
        for worker in self._workers:
            if worker.pending or worker.told_to_end:
                continue
            is_last = all(other.told_to_end for other in self._workers if other is not worker)
            names = [] if self._session.shouldfail else list(self._groups)
            if names == [ALONE] and is_last and len(self._workers) > 1:
                continue  # until the others have exited
            if len(self._workers) > 1:
                names = [name for name in names if name != ALONE]
            if names:
                prepared = containers_are_prepared(block=False)
                worker.group = min(
                    names, key=lambda name: (name == ALONE, name.startswith(CONTAINER) != prepared)
                )
                worker.pending = self._groups.pop(worker.group)
            worker.told_to_end = not names
            with contextlib.suppress(ConnectionError):  # it has died, which `_receive` reports
                worker.connection.send([self._numbers[item] for item in worker.pending])

    def _receive(self) -> None:
        wait([worker.connection for worker in self._workers], timeout=1.0)
        for worker in self._workers.copy():
            # A process that a test has forked may keep the connection of a dead worker open.
            pid, status = os.waitpid(worker.pid, os.WNOHANG)
            with contextlib.suppress(EOFError, ConnectionError):
                while worker.connection.poll():
                    self._log(worker, worker.connection.recv())
            if pid:
                self._bury(worker, os.waitstatus_to_exitcode(status))

    def _log(self, worker: _Worker, serialized: list[dict[str, object]]) -> None:
        hook = self._config.hook
        reports = [
            hook.pytest_report_from_serializable(config=self._config, data=data) for data in serialized
        ]
        self._report(worker.pending.pop(0), reports)

    def _report(self, item: pytest.Item, reports: list[pytest.TestReport]) -> None:
        hook = self._config.hook
        hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def _bury(self, worker: _Worker, code: int) -> None:
        """Forget a worker that has exited. If that was not its plan, fail a test, and let another worker go on."""
        self._workers.remove(worker)
        worker.connection.close()
        if worker.told_to_end and not code:
            return
        item, *rest = worker.pending or self._session.items[-1:]
        doing = (
            "in this test"
            if worker.pending
            else f"after the group {worker.group!r}; see its error output above"
        )
        text = f"a worker exited with code {code} {doing}"
        self._report(item, [pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")])
        if rest:
            self._groups[worker.group] = rest
        if self._groups:
            self._start()

    def _interrupt(self) -> None:
        """Pass Ctrl-C on to the workers, which the terminal does not reach, and let them remove their labs."""
        for worker in self._workers:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGINT)
        for worker in self._workers:
            with contextlib.suppress(EOFError, ConnectionError):
                while worker.connection.poll(_TEARDOWN_TIMEOUT):
                    worker.connection.recv()


class _Child:
    """The side of a worker. It is also a plugin, which collects the reports of the running test."""

    def __init__(self, session: pytest.Session, connection: Connection) -> None:
        self._session, self._config, self._connection = session, session.config, connection
        self._reports: list[dict[str, object]] = []

    def main(self) -> NoReturn:
        code = 1
        try:
            self._detach()
            try:
                with contextlib.suppress(KeyboardInterrupt, EOFError):
                    while numbers := self._connection.recv():
                        self._run([self._session.items[number] for number in numbers])
            finally:
                self._session._setupstate.teardown_exact(None)  # the fixtures of the session
                atexit._run_exitfuncs()
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def _detach(self) -> None:
        """Take a session, a temporary directory and captured streams of its own."""
        # Linux shares processor time between sessions (autogroup), and each node of a lab has one: all workers together
        # got as little as one node, and a step of 5 ms took them 3 s.
        os.setsid()
        atexit._clear()
        factory = self._config._tmp_path_factory
        factory._basetemp = factory.getbasetemp() / f"worker{os.getpid()}"
        factory._basetemp.mkdir(0o700)
        capture = self._config.pluginmanager.getplugin("capturemanager")
        capture._global_capturing.stop_capturing()  # without reading the files, which the other processes share
        capture._global_capturing = None
        with Path(os.devnull).open("w") as nowhere:
            os.dup2(nowhere.fileno(), 1)  # only the controller shows the progress
        capture.start_global_capturing()
        capture.suspend_global_capture()
        self._config.pluginmanager.register(self)

    def _run(self, items: list[pytest.Item]) -> None:
        # With the session as the next item, only the fixtures of the session are kept after the group.
        for item, following in zip(items, [*items[1:], self._session], strict=True):
            self._session.shouldfail = False  # the controller decides that; otherwise all fixtures would end
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            self._connection.send(self._reports)
            self._reports = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(
            self._config.hook.pytest_report_to_serializable(config=self._config, report=report)
        )
