"""Replicated stores: laila on three nodes, compared with three etcd members and with redis plus two replicas.

All servers are real processes on loopback, with their files on the local disk. The laila-only workloads compare
ReplicatedStore with its own building blocks, alternating between them in the same process:

- `quorum`: a 1 KB save, compared with putting the same encoded copy to each replica separately (the second-fastest
  counts); and a load, compared with fetching and verifying one replica's copy.
- `stream`: a 64 MiB save, compared with putting the same copy to each replica separately (the slowest counts). Three
  links share the CPUs with three nodes here, so it also reports three concurrent puts without a store, and the minimum
  time that signing and two puts need on these cores.
- `verify` and `repair`: many names that agree, and then three that do not. An initial scan comes first, in which each
  node reads and verifies its directory. Transfers are counted by the nodes, not by the store. The nodes are not peers
  of each other, so only the store repairs.
- `catchup`: see replica_catch_up.py.

The bars that compare with `--against` are meant for commit 6f2ba1b, the last one before saves shared their rounds.
"""

from __future__ import annotations

import contextlib
import secrets
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import environments, older_build
from .bars import Bar
from .group import Group, Plan, Step, Table
from .processes import Child
from .replica_contender import CONTENDERS, LOCAL, OWN_WORKS, SERVERS, SHARED_WORKS, Place
from .results import Results

WORK_TIMEOUT = 1800.0  # seconds per batch of workloads; creating 100,000 names takes a while
ONCE = ("verify", "repair")  # their counts are the same in every repetition
BATCHES = (SHARED_WORKS, ("quorum",), ("stream",), ONCE, ("catchup",))  # each batch shares its processes
PROGRAMS = {"etcd": "BENCH_ETCD", "redis": "BENCH_REDIS_SERVER"}

TABLES: dict[str, tuple[Table, ...]] = {
    "durable": (
        Table(
            "1 KB, sequential calls",
            (("durable.put", "put ms", ",.2f"), ("durable.get", "get ms", ",.2f")),
        ),
        Table("1 KB, the first get of a value", (("durable.first", "get ms", ",.2f"),)),
    ),
    "concurrent": (
        Table(
            "1 KB, 16 concurrent threads",
            (("concurrent.put", "put/s", ",.0f"), ("concurrent.get", "get/s", ",.0f")),
        ),
        Table("the same, each put under a new name", (("concurrent.new", "put/s", ",.0f"),)),
    ),
    "quorum": (
        Table(
            "1 KB to three peers, compared with a single peer",
            (
                ("quorum.save", "save ms", ",.2f"),
                ("quorum.put", "one put ms", ",.2f"),
                ("quorum.save.ratio", "ratio", ".2f"),
                ("quorum.load", "load ms", ",.2f"),
                ("quorum.get", "one get ms", ",.2f"),
                ("quorum.load.ratio", "ratio", ".2f"),
            ),
            ratios=False,
        ),
        Table(
            "16 threads only create and sign 1 KB files", (("quorum.made", "files/s", ",.0f"),), ratios=False
        ),
    ),
    "stream": (
        Table(
            "64 MiB to three peers, compared with the slowest single peer",
            (
                ("stream.save", "save ms", ",.0f"),
                ("stream.link", "one put ms", ",.0f"),
                ("stream.ratio", "ratio", ".2f"),
                ("stream.encode", "encode ms", ",.0f"),
                ("stream.together", "3 at once", ",.0f"),
                ("stream.memorize", "memorize", ",.0f"),
            ),
            ratios=False,
        ),
        Table(
            "the floor on these cores, from the CPU time of bare signing and of a quorum's puts",
            (
                ("stream.signing", "signing ms", ",.0f"),
                ("stream.computing", "a put's ms", ",.0f"),
                ("stream.floor", "floor ms", ",.0f"),
                ("stream.floor.ratio", "floor / put", ".2f"),
                ("stream.fair", "save / floor", ".2f"),
            ),
            ratios=False,
        ),
        Table(
            "peak memory above idle, MiB (the caller's own artifact is 64)",
            (("stream.client", "client", ",.0f"), ("stream.node", "node", ",.0f")),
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
    Bar("concurrent.put", 15, older_build.NAME),
    Bar("concurrent.put", 1, "etcd", aim=True),
    Bar("concurrent.get", 10, older_build.NAME),
    Bar("durable.put", 5, LOCAL, at_most=True),
    Bar("durable.get", 8, "redis", at_most=True),
    Bar("catchup.seconds", 5, at_most=True),
    Bar("quorum.save.ratio", 1.5, at_most=True),
    Bar("quorum.load.ratio", 1.5, at_most=True),
    Bar("stream.ratio", 1.5, at_most=True),
    Bar("stream.fair", 1.5, at_most=True, aim=True),
    Bar("stream.client", 96, at_most=True),
    Bar("stream.node", 80, at_most=True),
    Bar("verify.exchanges", 1, at_most=True),
    Bar("verify.wire", 1000, at_most=True),
    Bar("repair.transfers", 3, at_most=True),
    *(
        Bar(f"durable.{each}", 1, other, at_most=True, aim=True)
        for each in ("put", "get")
        for other in PROGRAMS
    ),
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
                if works and name not in missing and not (repetition and batch == ONCE):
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
            for number in range(0 if name == LOCAL else SERVERS):
                command = [python, "-m", "benchmarks.replica_server", name, str(number), place.to_json()]
                servers.append(stack.enter_context(Child(command, settings, plan.home)))
            pids = ",".join(str(server.read(60)["pid"]) for server in servers)
            command = [
                python, "-m", "benchmarks.replica_driver", name, ",".join(works), str(plan.seconds),
                str(plan.names), place.to_json(), pids,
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
    references=(("bare", "of bare"), ("etcd", "of etcd"), ("redis", "of redis")),
    note="* encrypted links. Each ratio is the median of the per-repetition ratios. For times, lower is better. "
    "redis gives weaker guarantees than the others; see redis_replicas.py.",
    bars=BARS,
    steps=steps,
    do=do,
)
