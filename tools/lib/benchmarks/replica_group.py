"""Replicas: laila on three nodes, compared with three etcd members and with redis plus two replicas.

All servers are real processes on loopback, with their files on the local disk.

- `durable`, `concurrent` and `conditional`: the speed of 1 KB entries (replica_works.py).
- `signed` and `history`: small artifacts, and one with a long history (replica_transfers.py, replica_history.py).
- `footprint` and `idle`: what many names cost a node (replica_scale.py).

These run only when `--works` names them:

- `capacity` and `verbs`: listing and rebuilding `--names` entries, and values of several sizes (replica_scale.py).
- `stream`: the time and memory for an artifact of 64 MiB.
- `verify` and `repair`: many artifacts that agree, and then three that do not. The nodes count the transfers.
- `catchup`: see replica_catch_up.py.

The bars that compare with `--against` are meant for commit afa807f5, the last one without replicated entries.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import shutil
import socket
import tempfile
from collections.abc import Iterator
from dataclasses import astuple
from pathlib import Path
from typing import Any

from . import environments, older_build
from .bars import Bar
from .group import Group, Plan, Step, Table
from .processes import Child
from .replica_contender import CONTENDERS, ON_REQUEST, OWN_WORKS, SERVERS, SHARED_WORKS, Place, Sizes
from .results import Results

WORK_TIMEOUT = 1800.0  # seconds per batch of workloads; creating 100,000 names takes a while
SIZES = Sizes()
# Each batch shares its processes. Those that run once take long to fill, or count the same in every repetition.
ONCE = (("footprint",), ("idle",), ("capacity",), ("verify", "repair"))
BATCHES = (SHARED_WORKS, ("signed", "history"), ("verbs",), ("stream",), ("catchup",), *ONCE)
PROGRAMS = {"etcd": "BENCH_ETCD", "redis": "BENCH_REDIS_SERVER"}

TABLES: dict[str, tuple[Table, ...]] = {
    "durable": (
        Table(
            "1 KB, sequential writes, ms",
            (("durable.put", "overwrite", ",.2f"), ("durable.new", "new key", ",.2f")),
        ),
        Table(
            "1 KB, sequential reads by another client, ms",
            (("durable.first", "first", ",.2f"), ("durable.get", "repeated", ",.2f")),
        ),
    ),
    "concurrent": (
        Table(
            "1 KB, 16 threads, writes per second",
            (("concurrent.put", "overwrite", ",.0f"), ("concurrent.new", "new key", ",.0f")),
        ),
        Table("1 KB, 16 threads, reads per second", (("concurrent.get", "repeated", ",.0f"),)),
    ),
    "conditional": (
        Table(
            "1 KB, 16 threads on their own keys, conditional writes per second",
            (("conditional.put", "write", ",.0f"), ("conditional.update", "read, write", ",.0f")),
        ),
    ),
    "signed": (
        Table(
            "1 KB artifacts, sequential calls, ms",
            (
                ("signed.durable.put", "overwrite", ",.2f"),
                ("signed.durable.new", "new name", ",.2f"),
                ("signed.durable.first", "first load", ",.2f"),
                ("signed.durable.get", "repeated", ",.2f"),
            ),
            ratios=False,
        ),
        Table(
            "1 KB artifacts, 16 threads, calls per second",
            (
                ("signed.concurrent.put", "overwrite", ",.0f"),
                ("signed.concurrent.new", "new name", ",.0f"),
                ("signed.concurrent.get", "load", ",.0f"),
            ),
            ratios=False,
        ),
    ),
    "history": (
        Table(
            f"load, add 1 KB and save, with {SIZES.versions:,} earlier versions",
            (
                ("history.cycle", "ms", ",.0f"),
                ("history.first", "1st load ms", ",.0f"),
                ("history.size", "file MB", ",.1f"),
            ),
            ratios=False,
        ),
    ),
    "footprint": (
        Table(
            f"a node with {SIZES.footprint:,} names of 1 KB: resident MB, and bytes per name",
            (
                ("footprint.memory", "MB", ",.0f"),
                ("footprint.empty", "empty MB", ",.0f"),
                ("footprint.each", "memory", ",.0f"),
                ("footprint.disk", "disk", ",.0f"),
            ),
            ratios=False,
        ),
    ),
    "idle": (
        Table(
            f"an idle node with {SIZES.idle:,} names, and with three times as many",
            (
                ("idle.cpu", "% of a core", ".2f"),
                ("idle.more", "with more", ".2f"),
                ("idle.growth", "growth", ".2f"),
            ),
            ratios=False,
        ),
    ),
    "capacity": (
        Table(
            "entries of 1 KB: writing in batches, listing, rebuilding a node, and listing after all were forgotten",
            (
                ("capacity.names", "names", ",.0f"),
                ("capacity.fill", "written/s", ",.0f"),
                ("capacity.list", "list, s", ",.2f"),
                ("capacity.rebuild", "rebuilt/s", ",.0f"),
                ("capacity.forgotten", "list, s", ",.2f"),
            ),
            ratios=False,
        ),
    ),
    "verbs": tuple(
        Table(
            f"{verb} of a new entry, ms",
            tuple((f"verbs.{call}.{size}", size, ",.1f") for size in ("1kb", "1mib", "64mib")),
            ratios=False,
        )
        for verb, call in (("memorize", "put"), ("remember", "get"))
    ),
    "stream": (
        Table(
            "saving an artifact of 64 MiB, and peak memory above idle (the caller's own artifact is 64)",
            (
                ("stream.save", "ms", ",.0f"),
                ("stream.client", "client MiB", ",.0f"),
                ("stream.node", "node MiB", ",.0f"),
            ),
            ratios=False,
        ),
    ),
    "verify": (
        Table(
            "many names that agree: digest exchanges and total requests per replica",
            (
                ("verify.names", "names", ",.0f"),
                ("verify.exchanges", "exchanges", ",.0f"),
                ("verify.questions", "requests", ",.0f"),
                ("verify.wire", "wire KB", ",.1f"),
                ("verify.ms", "ms", ",.1f"),
                ("verify.first", "scan, s", ",.1f"),
            ),
            ratios=False,
        ),
    ),
    "repair": (
        Table(
            "repairing three names that differ",
            (
                ("repair.transfers", "transfers", ",.0f"),
                ("repair.reported", "reported", ",.0f"),
                ("repair.wire", "wire KB", ",.1f"),
                ("repair.ms", "ms", ",.1f"),
            ),
            ratios=False,
        ),
    ),
    "catchup": (
        Table(
            "restarting a node that was killed and missed 200 saves",
            (
                ("catchup.names", "names", ",.0f"),
                ("catchup.files", "has them, s", ",.1f"),
                ("catchup.seconds", "agrees, s", ",.1f"),
            ),
            ratios=False,
        ),
    ),
}

BARS: tuple[Bar, ...] = (
    Bar("concurrent.put", 1.5, "etcd"),
    Bar("concurrent.new", 1.5, "etcd"),
    Bar("concurrent.put", 2.5, "etcd", aim=True),
    Bar("concurrent.new", 2.5, "etcd", aim=True),
    Bar("durable.put", 1.25, "etcd", at_most=True),
    Bar("durable.new", 1.25, "etcd", at_most=True),
    Bar("durable.first", 1, "etcd", at_most=True),
    Bar("conditional.put", 0.8, "etcd"),
    Bar("footprint.memory", 0.333, older_build.NAME, at_most=True),
    Bar("idle.cpu", 0.1, older_build.NAME, at_most=True),
    Bar("idle.growth", 1.25, at_most=True),  # no growth, within the noise
    Bar("history.cycle", 0.2, older_build.NAME, at_most=True),
    Bar("catchup.seconds", 5, at_most=True),
    Bar("stream.client", 96, at_most=True),
    Bar("stream.node", 80, at_most=True),
    Bar("verify.exchanges", 1, at_most=True),
    Bar("verify.wire", 1000, at_most=True),
    Bar("repair.transfers", 3, at_most=True),
)


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps, interleaved: all contenders run a batch before the next one starts."""
    missing = {name for name in PROGRAMS if name in results.contenders and not program(plan, name)}
    for name in sorted(missing):
        results.remarks.append(
            f"{CONTENDERS[name].title} was skipped: no server found; run tools/lib/debian-packages install"
        )
    for repetition in range(plan.repetitions):
        for batch in BATCHES:
            for name in results.contenders:
                works = tuple(work for work in batch if work in results.works and CONTENDERS[name].does(work))
                if works and name not in missing and not (repetition and batch in ONCE):
                    yield repetition, works, name


def program(plan: Plan, name: str) -> str | None:
    """Return the path of a contender's server program, or None if it is not installed."""
    return {"etcd": plan.etcd, "redis": plan.redis}[name]


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one batch of workloads once for one contender, with fresh servers."""
    folder = Path(tempfile.mkdtemp(prefix="replicas-", dir=plan.home))
    place = Place(folder, free_ports(2 * SERVERS), secrets.token_hex(32))
    python = environments.python(CONTENDERS[name].environment)
    settings = plan.settings()
    settings |= {variable: program(plan, each) or "" for each, variable in PROGRAMS.items()}
    try:
        with contextlib.ExitStack() as stack:
            servers = []
            for number in range(SERVERS):
                command = [python, "-m", "benchmarks.replica_server", name, str(number), place.to_json()]
                servers.append(stack.enter_context(Child(command, settings, plan.home)))
            pids = ",".join(str(server.read(60)["pid"]) for server in servers)
            command = [
                python, "-m", "benchmarks.replica_driver", name, ",".join(works), str(plan.seconds),
                str(plan.names), place.to_json(), pids, json.dumps(astuple(SIZES)),
            ]  # fmt: skip
            return stack.enter_context(Child(command, settings, plan.home)).read(WORK_TIMEOUT)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def free_ports(count: int) -> tuple[int, ...]:
    """Return `count` distinct loopback ports that were free a moment ago."""
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return tuple(int(probe.getsockname()[1]) for probe in probes)


GROUP = Group(
    name="replicas",
    contenders=CONTENDERS,
    works=(*SHARED_WORKS, *OWN_WORKS),
    tables=TABLES,
    references=(("etcd", "of etcd"),),
    note="* encrypted links. Each ratio is the median of the per-repetition ratios. For times, lower is better. "
    "redis gives weaker guarantees than the others; see redis_replicas.py. "
    "A build without replicated entries stores artifacts instead.",
    bars=BARS,
    steps=steps,
    do=do,
    on_request=ON_REQUEST,
)
