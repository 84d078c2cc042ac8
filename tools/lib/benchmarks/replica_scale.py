"""What many names cost a node: memory, idle CPU time, disk, listing and rebuilding.

Entries are written through the pool. For a build without entries, artifacts are put into the directories as files and
the nodes scan them, because 100,000 saves would take five minutes.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import laila
from laila import codec

from . import memory
from .laila_replicas import Laila
from .processes import Child
from .replica_catch_up import VICTIM, agrees, seconds_until
from .replica_transfers import Alone, fill, name_of
from .replica_works import SIZE, Settings, in_turns, middle
from .works import MIB, Numbers, check

BATCH = 1000
GROWTH = 3  # the idle cost is measured again with this many times the names
VALUE_SIZES = {"1kb": SIZE, "1mib": MIB, "64mib": 64 * MIB}


def batches(begin: int, end: int) -> Iterator[list[str]]:
    for first in range(begin, end, BATCH):
        yield [name_of(number) for number in range(first, min(first + BATCH, end))]


def grow(contender: Laila, begin: int, end: int) -> None:
    """Add the names from `begin` to `end`, and wait until all replicas have them."""
    alone = Alone(contender)
    if contender.pool is None:
        fill(contender, alone, end)
        return
    for names in batches(begin, end):
        contender.pool.put_many([(name, codec.encode(os.urandom(SIZE))) for name in names])
    seconds_until(
        lambda: all(replica.branches([""])[0].count >= end for replica in alone.replicas), time.perf_counter()
    )


def footprint(contender: Laila, settings: Settings) -> Numbers:
    """Measure a node's resident memory after it has received many names. It is the store's only member."""
    contender.wheres = contender.wheres[:1]
    names, pid = settings.sizes.footprint, settings.pids[0]
    contender.store.exists(name_of(0))
    time.sleep(settings.sizes.pause)
    empty = memory.resident(pid)
    grow(contender, 0, names)
    time.sleep(settings.sizes.pause)
    full = memory.resident(pid)
    return {
        "footprint.memory": full / 1e6,
        "footprint.empty": empty / 1e6,
        "footprint.each": (full - empty) / names,
        "footprint.disk": disk_usage(contender.place.own(0)) / names,
    }


def disk_usage(directory: Path) -> int:
    return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*"))


def idle(contender: Laila, settings: Settings) -> Numbers:
    """Measure the CPU time of nodes that only compare their replicas, and how it grows with the entries."""
    names = settings.sizes.idle
    grow(contender, 0, names)
    cost = idle_percent(settings)
    if contender.pool is None:
        return {"idle.cpu": cost}
    grow(contender, names, GROWTH * names)
    more = idle_percent(settings)
    return {"idle.cpu": cost, "idle.more": more, "idle.growth": more / cost}


def idle_percent(settings: Settings) -> float:
    """Return a node's share of one core over five periods. It is a mean, since a median would hide rare bursts."""
    time.sleep(settings.sizes.pause)
    before = sum(map(processor_time, settings.pids))
    seconds = timed(lambda: time.sleep(5 * settings.sizes.pause))
    return 100 * (sum(map(processor_time, settings.pids)) - before) / seconds / len(settings.pids)


def processor_time(pid: int) -> float:
    """Return a process's CPU time in seconds, using the clock id that clock_getcpuclockid(3) computes on Linux."""
    return time.clock_gettime(~pid << 3 | 2)


def timed(operation: Callable[[], object]) -> float:
    begin = time.perf_counter()
    operation()
    return time.perf_counter() - begin


def capacity(contender: Laila, settings: Settings) -> Numbers:
    """Measure filling and listing a pool, rebuilding a node that lost its replica, and listing only tombstones."""
    pool, names, place = contender.pool, settings.names, contender.place
    if pool is None:
        return {}
    filling = timed(lambda: grow(contender, 0, names))
    listing = timed(lambda: check(len(pool.keys()) == names, "keys are missing"))
    alone = Alone(contender)
    digest = alone.replicas[0].branches([""])[0].digest

    def rebuilt() -> bool:
        return agrees(contender, alone, digest) and not alone.replicas[VICTIM].identity().rebuilding

    os.kill(settings.pids[VICTIM], signal.SIGKILL)
    time.sleep(settings.sizes.pause)
    shutil.rmtree(contender.directory(VICTIM))
    contender.directory(VICTIM).mkdir()
    command = [sys.executable, "-m", "benchmarks.replica_server", "laila", str(VICTIM), place.to_json()]
    with Child(command, {}, str(place.folder)):
        rebuilding = seconds_until(rebuilt, time.perf_counter())
        for batch in batches(0, names):
            pool.delete_many(batch)
        forgotten = timed(lambda: check(not pool.keys(), "keys were not forgotten"))
    return {
        "capacity.names": names,
        "capacity.fill": names / filling,
        "capacity.list": listing,
        "capacity.rebuild": names / rebuilding,
        "capacity.forgotten": forgotten,
    }


def verbs(contender: Laila, settings: Settings) -> Numbers:
    """Measure the milliseconds of `memorize` and `remember` for new entries of several sizes."""
    if contender.pool is None:
        return {}
    contender.policy.memory.extend(contender.pool, pool_nickname="replicated")
    numbers: Numbers = {}
    with laila.using(contender.policy):
        for label, size in VALUE_SIZES.items():
            numbers[f"verbs.put.{label}"], numbers[f"verbs.get.{label}"] = round_trip(size, settings.seconds)
    return numbers


def round_trip(size: int, seconds: float) -> tuple[float, float]:
    value, ids, puts = os.urandom(size), [], []

    def put(turn: int) -> None:
        entry = laila.constant(value)
        ids.append(entry.global_id)
        puts.append(timed(lambda: laila.memorize(entry, pool_nickname="replicated").wait()))

    def get(turn: int) -> None:
        check(
            len(laila.remember(ids[turn], pool_nickname="replicated").data) == size, "remember after memorize"
        )

    gets = in_turns({"get": get}, 2 * seconds, put, fewest=3)["get"]
    return middle(puts[1:]) * 1000, middle(gets) * 1000


WORKS = {"footprint": footprint, "idle": idle, "capacity": capacity, "verbs": verbs}
