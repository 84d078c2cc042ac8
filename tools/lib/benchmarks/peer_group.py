"""Storing values in another process: laila compared with raw sockets and with similar libraries.

In each repetition, the contenders take turns running each batch of workloads, with a fresh server and client.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from . import environments, older_build
from .bars import Bar, ahead
from .contender import CONTENDERS, SMALL_WORKS
from .group import Group, Plan, Step, Table
from .processes import Child
from .results import Results
from .starting import start_up
from .works import Numbers

CLIENT_PROCESSES = 4
CLIENTS_EACH = 16
WORK_TIMEOUT = 150.0  # seconds per batch of workloads

TABLES: dict[str, tuple[Table, ...]] = {
    "seq": (
        Table(
            "sequential calls, a 100-byte dict",
            (("seq.get", "get/s", ",.0f"), ("seq.put", "put/s", ",.0f")),
        ),
    ),
    "pipeline": (Table("1000 gets, 32 in flight", (("pipeline.get", "get/s", ",.0f"),)),),
    "batch": (Table("1000 gets in one call", (("batch.get", "get/s", ",.0f"),)),),
    "bulk": (
        Table("64 MiB float64 array", (("bulk.put", "put MB/s", ",.0f"), ("bulk.get", "get MB/s", ",.0f"))),
        Table(
            "peak memory above idle, in array sizes (the caller's copy is 1)",
            (
                ("bulk.put.client", "put, client", ".2f"),
                ("bulk.put.server", "server", ".2f"),
                ("bulk.get.client", "get, client", ".2f"),
                ("bulk.get.server", "server", ".2f"),
            ),
            ratios=False,
        ),
    ),
    "clients": (Table("64 concurrent clients", (("clients.get", "get/s", ",.0f"),)),),
    "idle": (
        Table(
            "idle resident memory, one peer",
            (("idle.server", "server MiB", ".1f"), ("idle.client", "client MiB", ".1f")),
            ratios=False,
        ),
    ),
    "import": (
        Table(
            "import laila",
            (
                ("import.ms", "ms", ".0f"),
                ("import.bare", "bare ms", ".0f"),
                ("import.ratio", "ratio", ".2f"),
                ("import.modules", "modules", ".0f"),
                ("import.numpy", "numpy", ".0f"),
            ),
            ratios=False,
        ),
    ),
}

BULK = ("bulk.put", "bulk.get")

BARS: tuple[Bar, ...] = (
    Bar("seq.put", 1.2, older_build.NAME),
    Bar("pipeline.get", 0.35, "raw-tls"),
    *ahead(("pipeline.get",), "zeromq", "rpyc", "pyro5"),
    Bar("pipeline.get", 1.0, "redis"),
    Bar("batch.get", 0.35, "raw-tls"),
    Bar("bulk.put", 1.0, "raw-tls"),
    Bar("bulk.get", 0.85, "raw-tls"),
    *ahead(BULK, "redis", "rpyc", "pyro5"),
    *(Bar(f"{metric}.{side}", 1.3, at_most=True) for metric in BULK for side in ("client", "server")),
    Bar("clients.get", 1.0, "raw-tls"),
    *ahead(("clients.get",), "rpyc", "pyro5"),
    Bar("idle.server", 45, at_most=True, contender="laila-node"),
    Bar("import.ratio", 2.5, at_most=True),
    Bar("import.numpy", 0, at_most=True),
)


def batches(works: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield batches of workloads that share a pair of processes. Those that measure memory get their own."""
    small = tuple(work for work in works if work in SMALL_WORKS)
    if small:
        yield small
    for work in ("bulk", "clients", "idle"):
        if work in works:
            yield (work,)


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps, interleaved: all contenders run a batch before the next one starts."""
    for repetition in range(plan.repetitions):
        for batch in batches(results.works):
            for name in results.contenders:
                works = tuple(work for work in batch if CONTENDERS[name].does(work))
                if works:
                    yield repetition, works, name
        for name in results.contenders:
            if "import" in results.works and name == "laila":
                yield repetition, ("import",), name


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one batch of workloads once for one contender."""
    if works == ("import",):
        return dict(start_up(plan.home, plan.build))
    python = environments.python(CONTENDERS[name].environment)
    settings = plan.settings() | {"BENCH_REDIS_SERVER": plan.redis or ""}
    with Child(
        [python, "-m", "benchmarks.server", name], settings | plan.cores("server"), plan.home
    ) as server:
        address = json.dumps(server.read(60))
        settings |= plan.cores("client")
        command = [python, "-m", "benchmarks.driver", name]
        if works == ("clients",):
            return dict(
                run_concurrently(
                    [*command, f"clients:{CLIENTS_EACH}", str(plan.concurrent_seconds), address],
                    settings,
                    plan.home,
                )
            )
        with Child([*command, ",".join(works), str(plan.seconds), address], settings, plan.home) as driver:
            return driver.read(WORK_TIMEOUT)


def run_concurrently(command: list[str], settings: dict[str, str], folder: str) -> Numbers:
    """Start all client processes once they have connected, and return their total gets per second."""
    with contextlib.ExitStack() as stack:
        drivers = [stack.enter_context(Child(command, settings, folder)) for _ in range(CLIENT_PROCESSES)]
        for driver in drivers:
            driver.read(90)
        for driver in drivers:
            driver.write("go")
        done = [driver.read(WORK_TIMEOUT) for driver in drivers]
    return {"clients.get": sum(one["operations"] / one["seconds"] for one in done)}


GROUP = Group(
    name="peers",
    contenders=CONTENDERS,
    works=(*SMALL_WORKS, "bulk", "clients", "idle", "import"),
    tables=TABLES,
    references=(("raw-tls", "of TLS"),),
    note="* encrypted links. Each ratio is the median of the per-repetition ratios.",
    bars=BARS,
    steps=steps,
    do=do,
)
