"""A pytest plugin for `./tools/soak --suite`: stops the processes of tests for a second or two, as a busy machine does.

With `--soak-seed N`, each process that runs tests starts this module as a program, and tells it when a test begins. The
program then sends SIGSTOP and SIGCONT to pytest, to the processes that pytest has started, or to both. The moments and
the kinds of a test's stalls depend only on the seed and on the test's id, so the same seed repeats them, also if the
test runs by itself. The report of a failed test lists its stalls.

Processes in containers belong to the engine, and are not stopped. Those that control them are.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from tests.support import leaks

FIRST_DELAY = (0.02, 20.0)
"""The range of the seconds before a test's first stall. The distribution is log-uniform, so short tests are hit too."""
LATER_DELAY = (1.0, 30.0)
DURATION = (1.0, 2.0)


class Victims(Enum):
    ALL = "pytest and its processes"
    PYTEST = "pytest"
    SOME = "about half of pytest's processes"


class Stall(NamedTuple):
    delay: float
    """The seconds since the test began, or since its previous stall ended."""
    seconds: float
    victims: Victims
    seed: int
    """Selects the processes."""


def stalls_of(test: str, seed: int) -> Iterator[Stall]:
    generator = random.Random(f"{seed} {test}")  # noqa: S311  no secret
    shortest, longest = FIRST_DELAY
    while True:
        delay = math.exp(generator.uniform(math.log(shortest), math.log(longest)))
        victims = generator.choice(list(Victims))
        yield Stall(delay, generator.uniform(*DURATION), victims, generator.getrandbits(32))
        shortest, longest = LATER_DELAY


# -- the program


def _choose(stall: Stall, pytest_process: psutil.Process) -> list[psutil.Process]:
    if stall.victims is Victims.PYTEST:
        return [pytest_process]
    started = leaks.processes_of(pytest_process, os.environ[leaks.OWNER]) - {psutil.Process()}
    ordered = sorted(started, key=lambda process: process.pid)
    if stall.victims is Victims.ALL:
        return [pytest_process, *ordered]
    generator = random.Random(stall.seed)  # noqa: S311  no secret
    return [process for process in ordered if generator.random() < 0.5]


def resume(process: psutil.Process) -> None:
    """End a stall, unless a test has sent SIGSTOP meanwhile, as the fault `pause` does. That signal is pending."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    fields = dict(line.split(":", 1) for line in status.splitlines())
    is_pending = int(fields["ShdPnd"], 16) & (1 << (signal.SIGSTOP - 1))
    if not is_pending or process.status() != psutil.STATUS_STOPPED:
        process.resume()


def _inflict(stall: Stall, victims: list[psutil.Process], moment: float) -> None:
    """Stop and resume the processes, except those that the test has stopped itself, and log that."""
    stopped = {}
    try:
        for process in victims:
            with contextlib.suppress(psutil.Error):
                if process.status() not in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
                    stopped[process] = f"    {process.pid} {' '.join(process.cmdline())[:100].strip()}"
                    process.suspend()
        if stopped:
            heading = f"after {moment:.2f} s, for {stall.seconds:.2f} s: {stall.victims.value}"
            print(heading, *stopped.values(), sep="\n", flush=True)
            time.sleep(stall.seconds)
    finally:
        for process in reversed(stopped):  # children first, so that fewer parents notice
            with contextlib.suppress(psutil.Error, OSError):
                resume(process)


def _next_test() -> str | None:
    """Return the id of the test that runs now, "" between tests, or None if pytest has ended."""
    if not (data := os.read(0, 1 << 20)):
        return None
    return data.splitlines()[-1].decode()


def _main(seed: int) -> None:
    pytest_process = psutil.Process(os.getppid())
    while (test := _next_test()) is not None:
        if not test:
            continue
        began = time.monotonic()
        for stall in stalls_of(test, seed):
            if select.select([0], [], [], stall.delay)[0]:
                break
            _inflict(stall, _choose(stall, pytest_process), time.monotonic() - began)


# -- the plugin


class _Stalls:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._log = tempfile.TemporaryFile("ab+")  # noqa: SIM115  `close` does that
        self._offset = 0
        # In a session of its own, so that Ctrl-C does not end it while processes are stopped.
        self._program = subprocess.Popen(
            [sys.executable, "-m", __name__, str(seed)],
            stdin=subprocess.PIPE,
            stdout=self._log,
            bufsize=0,
            cwd=Path(__file__).parents[2],
            start_new_session=True,
        )

    def close(self) -> None:
        self._program.communicate()
        self._log.close()

    def _announce(self, test: str) -> None:
        self._program.stdin.write(f"{test}\n".encode())

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._offset = os.fstat(self._log.fileno()).st_size
        test = f"{item.parent.nodeid}::{item.name}"  # xdist adds the group to `item.nodeid`
        item.user_properties.append(("id", test))  # for the command that repeats a failure
        self._announce(test)
        try:
            return (yield)
        finally:
            self._announce("")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            stalls = os.pread(self._log.fileno(), 1 << 20, self._offset).decode()
            report.sections.append((f"stalls with the seed {self._seed}", stalls or "none"))
        return report


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--soak-seed",
        type=int,
        metavar="N",
        help="shuffle the files, and stop the processes of tests for a second or two (see ./tools/soak --help)",
    )


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if (seed := config.getoption("--soak-seed")) is not None and not config.pluginmanager.has_plugin(
        "dsession"
    ):
        stalls = _Stalls(seed)
        config.pluginmanager.register(stalls)
        config.add_cleanup(stalls.close)


if __name__ == "__main__":
    _main(int(sys.argv[1]))
