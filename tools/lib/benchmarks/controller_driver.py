"""Runs one trial: `python -m benchmarks.controller_driver WORK CLIENTS SECONDS`."""

from __future__ import annotations

import random
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from laila.lab import workloads
from laila.lab.checkers.verdict import Verdict, worst
from laila.lab.faults.base import FaultContext
from laila.lab.history.record import History
from laila.lab.run.client import ClientResult, ObjectClient, ok
from laila.lab.run.exits import ExitWatch
from laila.lab.run.plan import Plan
from laila.lab.run.trial import Trial
from laila.lab.workloads.base import Invocation

from .driver import say
from .processes import begin_child
from .works import Numbers, check

NODES = ("node1", "node2", "node3")


class Dictionary:
    """A nearly free system. Records wall-clock and CPU time at its first operation and when a client closes."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = {}
        self.times: list[tuple[float, float]] = []

    def invoke(self, op: Invocation) -> ClientResult:
        if not self.times:
            self.close()
        if op.op == "write":
            self.data[op.key] = op.value
        return ok(self.data.get(op.key) if op.op == "read" else None)

    def close(self) -> None:
        self.times.append((time.perf_counter(), time.process_time()))


def asked(work: str, clients: int, seconds: float) -> Numbers:
    """Run a trial with `clients` clients per node, and return its throughput and the CPU time per operation."""
    system = Dictionary()
    driver: Any = SimpleNamespace(topology=SimpleNamespace(names=()))
    context = FaultContext(driver, NODES, random.Random(1))  # noqa: S311  repeatable on purpose
    with tempfile.TemporaryDirectory() as folder, History(Path(folder) / "history.jsonl") as history:
        trial = Trial(
            (workloads.make("register", pause=0),),
            (),
            context,
            history,
            lambda workload, client_id: ObjectClient(system),
            ExitWatch(driver),
            seed=1,
            plan=Plan(seconds=seconds, clients=clients, settle=0),
            warmup=0,
        )
        trial.run()
    check(worst(trial.judgements) is Verdict.OK, "a correct system did not pass")
    count = len(trial.ops["register"])
    took, computing = (last - first for first, last in zip(system.times[0], system.times[-1], strict=True))
    return {f"{work}.rate": count / took, f"{work}.computing": computing / count * 1e6}


if __name__ == "__main__":
    begin_child()
    try:
        say(dict(asked(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
