"""Lets a worker begin its next test only while the machine has processor time for it.

Some tests compute, others wait for leases and elections, and a lab does both in twenty processes. No fixed number of
workers suits that mix: with seven on two processors, twenty threads were waiting for their turn, and short limits were
missed. So the load is measured. Between two tests, a worker joins a queue. The first in the queue goes on as soon as
few threads of the machine are runnable, whoever owns them: the other tests, mypy, or the build of an image.

One worker for each processor may always run, so that the suite gets its share of a machine that others keep busy.
"""

from __future__ import annotations

import fcntl
import math
import os
import statistics
import time
import uuid
from collections.abc import Callable
from pathlib import Path

MAX_LOAD = 2.5
"""The number of runnable threads per processor from which no further test begins.

Tests compute in bursts. With 1.5, two processors were idle for a sixth of the whole suite.
"""
TURN = 1.0
"""Seconds for which a worker goes on with short tests before it joins the queue again."""
_SAMPLES = 8
_SAMPLE_INTERVAL = 0.025


def measure_load() -> float:
    """The mean number of other runnable threads per usable processor, over a fifth of a second."""
    counts = []
    for _ in range(_SAMPLES):
        time.sleep(_SAMPLE_INTERVAL)
        # The fourth field is "runnable/all" (proc_loadavg(5)). The averages before it lag by a minute.
        runnable = Path("/proc/loadavg").read_text().split()[3].partition("/")[0]
        counts.append(int(runnable) - 1)
    return statistics.mean(counts) / len(os.sched_getaffinity(0))


class Admission:
    """One worker's place among those that share `directory`. `minimum` workers may run whatever the load."""

    def __init__(self, directory: Path, minimum: int, load: Callable[[], float] = measure_load) -> None:
        self._directory = directory
        self._minimum = minimum
        self._load = load
        self._queue = (directory / "queue.lock").open("a")
        self._running = directory / f"running-{uuid.uuid4().hex}"
        self._turn_ends = -math.inf

    def wait(self) -> None:
        """Return when the worker may begin a test."""
        if time.monotonic() < self._turn_ends:
            return
        self.leave()
        fcntl.flock(self._queue, fcntl.LOCK_EX)
        try:
            while self._count_running() >= self._minimum and self._load() >= MAX_LOAD:
                pass
            self._running.touch()
        finally:
            fcntl.flock(self._queue, fcntl.LOCK_UN)
        self._turn_ends = time.monotonic() + TURN

    def leave(self) -> None:
        """Stop counting as a worker that runs a test."""
        self._turn_ends = -math.inf
        self._running.unlink(missing_ok=True)

    def close(self) -> None:
        self.leave()
        self._queue.close()

    def _count_running(self) -> int:
        return len(list(self._directory.glob("running-*")))
