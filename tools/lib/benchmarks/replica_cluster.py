"""The processes of one run of replica workloads: three servers, and further clients."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Collection, Iterable
from functools import cached_property

from .processes import Child
from .replica_contender import SERVERS, Place, ReplicaContender, Sizes, load
from .slow_link import SlowLink

TIMEOUT = 120.0
QUIET = 0.04  # the share of a core below which a server counts as idle


def processor_time(pids: Iterable[int]) -> float:
    """Return the seconds of processor time that these processes have used so far."""
    # These are the ids that clock_getcpuclockid(3) returns on Linux. /proc counts only in steps of 10 ms.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def cores_used(pids: Collection[int], seconds: float) -> float:
    """Wait this long, and return the share of one core that these processes have used together."""
    began = time.perf_counter()
    before = processor_time(pids)
    time.sleep(seconds)
    return (processor_time(pids) - before) / (time.perf_counter() - began)


class Cluster:
    """A contender's servers, with a client in this process.

    Attributes:
        seconds: For how long each rate is measured.
        names: The number of entries for `listing`, `rebuild` and `restore`.
        filled: The number of entries that have been written for them.
        link: With the variable BENCH_SLOW_LINK, what lies between any two of the servers and the client.
    """

    def __init__(self, name: str, place: Place, seconds: float, names: int, sizes: Sizes) -> None:
        self.name = name
        self.place = place
        self.seconds = seconds
        self.names = names
        self.sizes = sizes
        self.filled = 0
        self.pids: dict[int, int] = {}
        self._servers: dict[int, Child] = {}
        self._workers: list[Child] = []
        self.link = SlowLink(map(place.port, range(SERVERS)) if os.environ.get("BENCH_SLOW_LINK") else ())

    @cached_property
    def client(self) -> ReplicaContender:
        client = load(self.name)(self.place)
        client.connect()
        return client

    def start(self, *numbers: int) -> None:
        """Start these servers, or all. They do not answer yet when this returns."""
        numbers = numbers or tuple(range(SERVERS))
        for number in numbers:
            self._servers[number] = self.child("replica_server", str(number))
        for number in numbers:
            self.pids[number] = self._servers[number].read(TIMEOUT)["pid"]

    def kill(self, number: int, *, wipe: bool = False) -> None:
        """Kill a server with SIGKILL. With `wipe`, it also loses its disk."""
        os.kill(self.pids.pop(number), signal.SIGKILL)
        self._servers.pop(number).close()
        if wipe:
            shutil.rmtree(self.place.own(number) / "data")
            (self.place.own(number) / "data").mkdir()

    def workers(self) -> list[Child]:
        """Return the connected client processes (replica_worker.py), which are started on first use."""
        if not self._workers:
            self._workers += (self.child("replica_worker", str(one)) for one in range(self.sizes.processes))
            for worker in self._workers:
                worker.read(TIMEOUT)
        return self._workers

    def utilization(self, seconds: float) -> float:
        """Wait this long, and return the mean share of a core that each server has used meanwhile."""
        return cores_used(self.pids.values(), seconds) / len(self.pids)

    def await_quiet(self) -> None:
        """Wait until the servers have finished their background work, for at most `Sizes.settle` seconds."""
        deadline = time.monotonic() + self.sizes.settle
        while time.monotonic() < deadline and self.utilization(0.25) > QUIET:
            pass

    def close(self) -> None:
        for worker in self._workers:
            worker.close()
        for number in list(self.pids):
            self.kill(number)

    def child(self, module: str, number: str) -> Child:
        """Start a module of this package with the contender's name, a number and the servers' place."""
        command = [sys.executable, "-m", f"benchmarks.{module}", self.name, number, self.place.to_json()]
        return Child(command, {}, str(self.place.folder))
