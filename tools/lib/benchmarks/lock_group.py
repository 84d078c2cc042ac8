"""Locks between processes: laila.locks on files compared with plain flock, and on three nodes compared with etcd.

`handover`, `standby` and `watcher` run on the nodes and on etcd (node_lock_works.py). On files, four processes contend
for one lock; each holds it, then pauses for the same time. Throughput is the total number of
cycles per second. Fairness is Jain's index of the cycles per process: 1 if all are equal, 1/4 if one process got all.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

from .bars import Bar
from .group import Group, Plan, Step, Table, interleaved
from .lock_contender import CONTENDERS, FILE_WORKS
from .processes import Child, ChildFailed
from .replica_contender import LOCK_WORKS
from .replica_group import on_servers
from .results import Results
from .works import Numbers

PROCESSES = 4
HEAD_START = (
    0.05  # seconds between sending the start time and starting, so that every process receives it in time
)
WORK_TIMEOUT = 90.0
CONTENDED = ("held20us", "held1ms")


def _contended(work: str, title: str) -> tuple[Table, ...]:
    columns = (
        (f"{work}.cycles", "cycles/s", ",.0f"),
        (f"{work}.wait", "longest ms", ",.1f"),
    )
    fair = ((f"{work}.fairness", "Jain", ".3f"),)
    return (
        Table(f"{PROCESSES} processes, {title}", columns),
        Table(f"{PROCESSES} processes, {title}: fairness", fair, ratios=False),
    )


TABLES: dict[str, tuple[Table, ...]] = {
    "alone": (Table("lock and unlock, uncontended", (("alone.cycles", "cycles/s", ",.0f"),)),),
    "held20us": _contended("held20us", "held 20 us"),
    "held1ms": _contended("held1ms", "held 1 ms"),
    "handover": (
        Table(
            "8 processes, three servers, held 5 ms",
            (("handover.cpu", "CPU ms each", ",.2f"), ("handover.rate", "per second", ",.0f")),
        ),
        Table(
            "CPU among 32 processes against 2, and the most holds that one of 8 saw pass",
            (
                ("handover.growth", "32 / 2", ".2f"),
                ("handover.passed", "passed", ".0f"),
            ),
            ratios=False,
        ),
    ),
    "standby": (
        Table("ten standbys, above idle servers", (("standby.cpu", "% of a core", ".2f"),), ratios=False),
    ),
    "watcher": (
        Table(
            "a watcher of 1,000 idle entries, above idle servers",
            (("watcher.cpu", "% of a core", ".2f"),),
            ratios=False,
        ),
    ),
}

BARS: tuple[Bar, ...] = (
    Bar("alone.cycles", 0.1, "bare"),
    Bar("held20us.cycles", 0.5, "bare"),
    Bar("held1ms.cycles", 0.95, "bare"),
    *(Bar(f"{work}.wait", 2, "bare", at_most=True) for work in CONTENDED),
    *(Bar(f"{work}.fairness", 0.99) for work in CONTENDED),
    Bar("handover.cpu", 2, "etcd", at_most=True),
    Bar("handover.growth", 3, at_most=True),
    Bar("handover.passed", 7, at_most=True),
    Bar("standby.cpu", 1, at_most=True),
    Bar("watcher.cpu", 1, at_most=True),
)


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps, interleaved, but none for an etcd that is not installed."""
    has_etcd = bool(plan.etcd or plan.system_etcd)
    if "etcd" in results.contenders and not has_etcd:
        results.remarks.append("etcd: skipped: no server found; run tools/lib/debian-packages install")
    return (step for step in interleaved(CONTENDERS, plan, results) if has_etcd or step[2] != "etcd")


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one workload once for one contender, with fresh lock files."""
    (work,) = works
    if work in LOCK_WORKS:
        return on_servers(plan, works, name, CONTENDERS[name], BENCH_NODE_POOL="1")
    seconds = plan.concurrent_seconds if work in CONTENDED else plan.seconds
    with plan.folder() as folder, contextlib.ExitStack() as stack:
        drivers = [
            stack.enter_context(plan.start(CONTENDERS[name], "lock_driver", name, work, seconds, folder))
            for _ in range(PROCESSES if work in CONTENDED else 1)
        ]
        return (
            dict(run_concurrently(drivers, work, seconds))
            if work in CONTENDED
            else drivers[0].read(WORK_TIMEOUT)
        )


def run_concurrently(drivers: list[Child], work: str, seconds: float) -> Numbers:
    """Wait until all processes are ready, start them at the same time, and combine their results."""
    for driver in drivers:
        driver.read(WORK_TIMEOUT)
    begin = time.perf_counter() + HEAD_START
    for driver in drivers:
        driver.write(json.dumps(begin))
    done = [driver.read(seconds + WORK_TIMEOUT) for driver in drivers]
    cycles = [int(one["cycles"]) for one in done]
    counted = max(int(one["counted"]) for one in done)
    if counted != sum(cycles):
        raise ChildFailed(f"two processes held the lock at once: {sum(cycles)} cycles, {counted} counted")
    return {
        f"{work}.cycles": sum(cycles) / seconds,
        f"{work}.wait": max(float(one["longest"]) for one in done) * 1000,
        f"{work}.fairness": fairness(cycles),
    }


def fairness(counts: list[int]) -> float:
    """Return Jain's fairness index."""
    return sum(counts) ** 2 / (len(counts) * sum(count**2 for count in counts))


GROUP = Group(
    name="locks",
    contenders=CONTENDERS,
    works=(*FILE_WORKS, *LOCK_WORKS),
    tables=TABLES,
    references=(("bare", "of bare"), ("etcd", "of etcd")),
    note="Each ratio is the median of the per-repetition ratios. For waits and processor time, lower is better.",
    bars=BARS,
    steps=steps,
    do=do,
)
