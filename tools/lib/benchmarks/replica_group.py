"""Replicas: laila on three nodes, through its public verbs, compared with three etcd members.

All servers are real processes on loopback, with their files on the local disk. Values have 1 KB.

- `newkeys`, `onekey`, `counter` and `reads`: eight processes. `sequential` and `concurrent`: one and 16 threads.
- `idle`: the processor time of a server without requests.
- `failover`: the pause after the leader is killed. `catchup`: the pause when a follower that has missed 400 values of
  70 KB returns, and the other one is killed.
- `backup`: the processor time of a backup of 100,000 values of 100 bytes (all of these: replica_works.py).
- `array`: a put and a get of 128 MiB, and the client's memory for that get.
- `follower`: such a put through the pool of a node that does not lead.
- `listing`, `rebuild` and `restore`, with `--names` entries; `large`: a value of 1 GiB (replica_scale.py).

These run only when `--works` names them: `capacity`, a million entries; `verbs`, values of several sizes;
`signed`, artifacts; `distant`, 64 MiB with a round trip of 200 ms on every link; and `narrow`, links of 1 MB/s.

The bars that compare with `--against` are meant for commit ef8a0d6d, but those of `newkeys`, `onekey`, `follower`,
`distant` and `narrow` for c1093c61. Those with etcd are meant for Debian's 3.4.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import astuple
from typing import Any

from . import older_build
from .bars import Bar
from .facts import Facts
from .group import Column, Group, Plan, Step, Table
from .replica_contender import (
    CONTENDERS,
    LISTED,
    ON_REQUEST,
    OWN_WORKS,
    RATES,
    SERVERS,
    SHARED_WORKS,
    Place,
    Sizes,
)
from .results import Results

WORK_TIMEOUT = 3600.0  # seconds per batch of workloads; writing a million entries takes a while
SIZES = Sizes()
# Each batch shares its processes. Those that run once take long to fill.
ONCE = (("listing", "rebuild", "restore"), ("large",), ("capacity",))
BATCHES = (
    RATES,
    ("idle", "failover"),
    ("catchup",),
    ("backup",),
    ("array",),
    ("follower",),
    ("distant",),
    ("narrow",),
    ("verbs", "signed"),
    *ONCE,
)
VARIABLES = {
    "distant": {"BENCH_SLOW_LINK": "1"},
    "narrow": {"BENCH_SLOW_LINK": "1"},
}


def _rate(heading: str, metric: str) -> tuple[Table, ...]:
    return (Table(heading, ((metric, "per second", ",.0f"),)),)


def _own(heading: str, *columns: Column) -> Table:
    return Table(heading, columns, ratios=False)


TABLES: dict[str, tuple[Table, ...]] = {
    "newkeys": _rate("8 processes, new keys", "newkeys.rate"),
    "onekey": _rate("8 processes, one key", "onekey.rate"),
    "counter": _rate("8 processes, updates of one counter", "counter.rate"),
    "reads": _rate("8 processes, reads of one key", "reads.rate"),
    "sequential": _rate("one process, new keys one after the other", "sequential.new"),
    "concurrent": _rate("16 threads, new keys", "concurrent.new"),
    "idle": (Table("the processor time of an idle server", (("idle.cpu", "ms per second", ",.1f"),)),),
    "array": (
        Table(
            "an array of 128 MiB", (("array.put", "put, MiB/s", ",.0f"), ("array.get", "get, MiB/s", ",.0f"))
        ),
        _own("the client's extra memory for that get", ("array.memory", "times the value", ".2f")),
    ),
    "follower": (
        Table("an array of 128 MiB through a follower's pool", (("follower.put", "put, MiB/s", ",.0f"),)),
        _own(
            "what the busiest node writes to its disk for that", ("follower.writes", "times the value", ".2f")
        ),
    ),
    "distant": (
        Table(
            "64 MiB with a round trip of 200 ms on every link, MB/s",
            (
                ("distant.put", "put", ",.2f"),
                ("distant.get", "get", ",.2f"),
                ("distant.catchup", "catch-up", ",.2f"),
            ),
        ),
    ),
    "narrow": tuple(
        Table(
            f"10 MB over links of 1 MB/s, {which}",
            (
                (f"narrow.{label}.put", "put, MB/s", ".2f"),
                (f"narrow.{label}.get", "get, MB/s", ".2f"),
                (f"narrow.{label}.slowest", "slowest small write, ms", ",.0f"),
            ),
        )
        for label, which in (("near", "without latency"), ("far", "with a round trip of 200 ms"))
    ),
    "failover": (
        Table("the pause of writes after kill -9 of the leader", (("failover.pause", "ms", ",.0f"),)),
    ),
    "catchup": (
        Table(
            "a follower that missed 400 values of 70 KB forms a quorum",
            (("catchup.seconds", "seconds", ",.2f"),),
        ),
    ),
    "backup": (
        Table(
            "a backup of 100,000 entries, with the servers' work",
            (("backup.cpu", "processor seconds", ",.2f"),),
        ),
    ),
    "listing": (
        _own(
            f"listing {LISTED} entries by prefix",
            ("listing.names", "among", ",.0f"),
            ("listing.rate", "per second", ",.2f"),
        ),
    ),
    "rebuild": (
        _own("rebuilding a node that lost its disk, with its start", ("rebuild.rate", "entries/s", ",.0f")),
    ),
    "restore": (
        _own(
            "`laila backup create`, and `restore` into new nodes: entries per second",
            ("restore.backup", "backup", ",.0f"),
            ("restore.rate", "restore", ",.0f"),
        ),
    ),
    "large": (
        _own(
            "writing 1 GiB beside small writes",
            ("large.seconds", "seconds", ",.1f"),
            ("large.elections", "elections", ",.0f"),
            ("large.slowest", "slowest, ms", ",.0f"),
        ),
    ),
    "capacity": (
        _own(
            "the largest node's resident MB when empty, with 100,000 entries and with a million; its disk per entry",
            ("capacity.empty", "empty", ",.0f"),
            ("capacity.tenth", "100,000", ",.0f"),
            ("capacity.memory", "million", ",.0f"),
            ("capacity.growth", "growth", ".2f"),
            ("capacity.disk", "disk bytes", ",.0f"),
        ),
        _own(
            f"a million entries: writing in lists, listing {LISTED}, starting a killed node, and rebuilding one",
            ("capacity.fill", "written/s", ",.0f"),
            ("capacity.list", "list, ms", ",.1f"),
            ("capacity.start", "start, s", ",.1f"),
            ("capacity.rebuild", "rebuilt/s", ",.0f"),
        ),
    ),
    "verbs": tuple(
        _own(
            f"{verb} of a new entry, ms",
            *((f"verbs.{call}.{size}", size, ",.1f") for size in ("1kb", "1mib", "64mib")),
        )
        for verb, call in (("memorize", "put"), ("remember", "get"))
    ),
    "signed": (
        _own(
            "artifacts of 1 KB under new names, ms",
            ("signed.save", "save", ",.1f"),
            ("signed.load", "load", ",.1f"),
        ),
    ),
}

BARS: tuple[Bar, ...] = (
    Bar("newkeys.rate", 0.95, "etcd"),
    Bar("onekey.rate", 0.95, "etcd"),
    Bar("counter.rate", 0.95, "etcd"),
    Bar("reads.rate", 0.95, "etcd"),
    Bar("sequential.new", 0.95, "etcd"),
    Bar("concurrent.new", 1.5, "etcd-system"),
    Bar("array.put", 1.7, older_build.NAME),
    Bar("array.get", 2.0, older_build.NAME),
    Bar("array.memory", 1.1, at_most=True),
    Bar("follower.put", 1.5, older_build.NAME),
    Bar("follower.writes", 1.1, at_most=True),
    Bar("distant.put", 20, older_build.NAME),
    Bar("distant.get", 20, older_build.NAME),
    Bar("distant.catchup", 20, older_build.NAME),
    Bar("narrow.near.slowest", 1.25, older_build.NAME, at_most=True),
    Bar("idle.cpu", 1.0, older_build.NAME, at_most=True),
    Bar("failover.pause", 1.0, older_build.NAME, at_most=True),
    Bar("catchup.seconds", 1.5, "etcd", at_most=True),
    Bar("failover.pause", 1.0, "etcd", at_most=True),
    Bar("backup.cpu", 8, "etcd", at_most=True),
    Bar("newkeys.rate", 1.0, older_build.NAME),
    Bar("onekey.rate", 1.0, older_build.NAME),
    Bar("large.elections", 0, at_most=True),
    Bar("capacity.growth", 2, at_most=True),
)


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps, interleaved: all contenders run a batch before the next one starts."""
    programs = {name: path for name, path in _programs(plan).items() if name in results.contenders}
    missing = {name for name, path in programs.items() if path is None}
    for name, path in programs.items():
        found = _version(path) if path else "skipped: no server found; run tools/lib/debian-packages install"
        results.remarks.append(f"{CONTENDERS[name].title}: {found}")
    for repetition in range(plan.repetitions):
        for batch in BATCHES:
            for name in results.contenders:
                works = tuple(work for work in batch if work in results.works and CONTENDERS[name].does(work))
                if works and name not in missing and not (repetition and batch in ONCE):
                    yield repetition, works, name


def _programs(plan: Plan) -> dict[str, str | None]:
    """Return the path of each contender's server program, or None if it is not installed."""
    return {"etcd": plan.etcd or plan.system_etcd, "etcd-system": plan.system_etcd}


def _version(program: str) -> str:
    return subprocess.run([program, "--version"], capture_output=True, text=True).stdout.partition("\n")[0]


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one batch of workloads once for one contender, with fresh servers."""
    return on_servers(plan, works, name, CONTENDERS[name], **VARIABLES.get(works[0], {}))


def on_servers(
    plan: Plan, works: tuple[str, ...], name: str, facts: Facts, **variables: str
) -> dict[str, Any]:
    """Run workloads of `replica_driver` in the environment of `facts`, with these further variables."""
    with plan.folder() as folder:
        place = Place(folder, free_ports(2 * SERVERS), secrets.token_hex(32))
        arguments = ",".join(works), plan.concurrent_seconds, plan.names, place.to_json()
        program = _programs(plan).get(name) or ""
        sizes = json.dumps(astuple(SIZES))
        with plan.start(
            facts, "replica_driver", name, *arguments, sizes, BENCH_ETCD=program, **variables
        ) as one:
            return one.read(WORK_TIMEOUT)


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
    note="* encrypted links. Each ratio is the median of the per-repetition ratios. For times, lower is better.",
    bars=BARS,
    steps=steps,
    do=do,
    on_request=ON_REQUEST,
)
