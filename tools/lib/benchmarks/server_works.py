"""What the drivers of the group `servers` have in common, so that laila and procrastinate are measured alike."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import resource
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from .driver import say
from .processes import begin_child
from .servers import Counted
from .works import Numbers, check

WORKERS = 4
RUNNING_ELSEWHERE = 10
_SETTLE = 3.0
"""Seconds that a new worker gets to become idle."""
_FLOOD = 300
"""A worker that has sent this many requests need not be watched any longer."""


@contextlib.contextmanager
def forked(function: Callable[[], object]) -> Iterator[None]:
    """Run a function in a child process, which must last as long as the block."""

    def run() -> None:
        begin_child()
        function()

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    try:
        yield
        check(process.is_alive(), "a worker has ended")
    finally:
        process.kill()
        process.join()


def pauses(count: int) -> Iterator[int]:
    """Yield numbers after random pauses, so that a worker is idle for each, and at any point of its polling."""
    for number in range(count):
        time.sleep(random.uniform(0.02, 0.12))  # noqa: S311  # no secret
        yield number


def idle_rate(storage: Counted, seconds: float) -> float:
    """Return the requests per minute of a worker that has just started."""
    time.sleep(_SETTLE)
    before = storage.requests()
    began = time.monotonic()
    while (remaining := began + seconds - time.monotonic()) > 0:
        time.sleep(min(1.0, remaining))
        if storage.requests() - before >= _FLOOD:
            seconds = time.monotonic() - began
    return round(60 * (storage.requests() - before) / seconds)


@contextlib.contextmanager
def rates(postgres: Any, count: int) -> Iterator[Numbers]:
    """Yield numbers, and fill them with the rates of the child processes that finish `count` tasks in the block."""
    numbers: Numbers = {}
    used_before = _processor_time(postgres.process.pid)
    began = time.perf_counter()
    yield numbers
    numbers["rate.tasks"] = count / (time.perf_counter() - began)
    numbers["rate.processor"] = count / (_processor_time(postgres.process.pid) - used_before)


def _processor_time(postmaster: int) -> float:
    """Return the seconds that PostgreSQL has used, and the children of this process that have ended."""
    backends = Path(f"/proc/{postmaster}/task/{postmaster}/children")
    while True:
        pids = backends.read_text()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            ticks = sum(map(_ticks, (postmaster, *map(int, pids.split()))))
            if backends.read_text() == pids:  # the time of a backend that ends moves to its parent
                break
    workers = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ticks / os.sysconf("SC_CLK_TCK") + workers.ru_utime + workers.ru_stime


def _ticks(pid: int) -> int:
    """Return the user and system time of a process and its ended children: fields 14 to 17 in proc_pid_stat(5)."""
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))


def main(*works: Callable[[int], Numbers]) -> None:
    """Run the workload that the command line names, with its count, and print the results."""
    begin_child()
    try:
        say(dict({work.__name__: work for work in works}[sys.argv[1]](int(sys.argv[2]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
