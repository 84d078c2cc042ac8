"""The workloads that only laila runs: many entries, large values, and artifacts."""

from __future__ import annotations

import itertools
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np

import laila
from laila.maif import create_maif

from . import memory
from .laila_replicas import Laila
from .replica_cluster import Cluster
from .replica_contender import BATCH, LISTED, SERVERS, SIZE
from .works import MIB, Numbers, check

CATCH_UP_TIMEOUT = 1800.0
VALUE_SIZES = {"1kb": SIZE, "1mib": MIB, "64mib": 64 * MIB}


def client_of(cluster: Cluster) -> Laila:
    assert isinstance(cluster.client, Laila)
    return cluster.client


def timed(operation: Callable[[], object]) -> float:
    begin = time.perf_counter()
    operation()
    return time.perf_counter() - begin


def median_time(operation: Callable[[int], object], seconds: float) -> float:
    """Call `operation` with 0, 1, 2, … for `seconds` and at least once, and return the median duration."""
    times: list[float] = []
    while not times or sum(times) < seconds:
        times.append(timed(partial(operation, len(times))))
    return statistics.median(times)


def fill(cluster: Cluster, count: int) -> None:
    """Write entries until there are `count`. The nicknames of the first `LISTED` begin with `few-`."""
    for first in range(cluster.filled, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        names = [f"{'few' if number < LISTED else 'many'}-{number}" for number in numbers]
        cluster.client.put_many({name: os.urandom(SIZE) for name in names})
    cluster.filled = max(cluster.filled, count)


def listing_time(cluster: Cluster) -> float:
    def list_few(turn: int) -> None:
        check(len(laila.keys(client_of(cluster).pool, prefix="few-").data) == LISTED, "the listing")

    return median_time(list_few, cluster.seconds)


def restart_time(cluster: Cluster, *, wipe: bool) -> float:
    """Kill a follower, and return the seconds from its start until it counts again."""
    client = client_of(cluster)
    victim = ((client.leader() or 0) + 1) % SERVERS
    deadline = time.monotonic() + CATCH_UP_TIMEOUT
    cluster.kill(victim, wipe=wipe)
    begin = time.perf_counter()
    cluster.start(victim)
    while client.replica(victim).get("state") != "ok":
        check(time.monotonic() < deadline, "the node did not catch up in time")
        time.sleep(0.05)
    return time.perf_counter() - begin


def listing(cluster: Cluster) -> Numbers:
    fill(cluster, cluster.names)
    return {"listing.names": cluster.names, "listing.rate": 1 / listing_time(cluster)}


def rebuild(cluster: Cluster) -> Numbers:
    fill(cluster, cluster.names)
    time.sleep(cluster.sizes.settle)
    return {"rebuild.rate": cluster.names / restart_time(cluster, wipe=True)}


def restore(cluster: Cluster) -> Numbers:
    """Time both commands, including their start. The restore goes into three blank nodes."""
    client = client_of(cluster)

    def run(action: str) -> float:
        return timed(partial(client.run_backup_command, action, cluster.place.folder / "backup"))

    fill(cluster, cluster.names)
    backing_up = run("create")
    last = client.get(f"few-{LISTED - 1}")
    client.pool.close()
    for number in range(SERVERS):
        cluster.kill(number, wipe=True)
    cluster.start()
    client.await_nodes()
    restoring = run("restore")
    client.connect()
    check(client.get(f"few-{LISTED - 1}") == last, "the restored entry")
    return {"restore.backup": cluster.names / backing_up, "restore.rate": cluster.names / restoring}


def array(cluster: Cluster) -> Numbers:
    """Write one array and read it. The growth of this process during the read is a multiple of the array's size."""
    pool = client_of(cluster).pool
    value = np.arange(cluster.sizes.array // 8)
    entry = laila.constant(value, nickname="array")
    cluster.await_quiet()
    writing = timed(lambda: laila.memorize(entry, pool=pool).wait())
    cluster.await_quiet()  # the third member may still be fetching it
    memory.reset_peak(os.getpid())
    before = memory.resident(os.getpid())
    began = time.perf_counter()
    result = laila.remember("array", pool=pool).data
    reading = time.perf_counter() - began
    growth = memory.peak(os.getpid()) - before
    check(np.array_equal(result, value), "get after put")
    return {
        "array.put": value.nbytes / MIB / writing,
        "array.get": value.nbytes / MIB / reading,
        "array.memory": growth / value.nbytes,
    }


def large(cluster: Cluster) -> Numbers:
    """Write one large value, and ten small ones a second meanwhile. Count the terms that begin."""
    client = client_of(cluster)
    small = os.urandom(SIZE)
    times = list[float]()
    if client.leader() is None:
        return {}

    def term() -> int:
        return max(int(client.replica(number)["term"]) for number in range(SERVERS))

    value = os.urandom(MIB) * (cluster.sizes.large // MIB)
    before = term()
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(timed, partial(client.put, "large", value))
        while not (times and writing.done()):
            times.append(timed(partial(client.put, "small", small)))
            time.sleep(0.1)
    time.sleep(cluster.sizes.settle)  # the third member may still be fetching it
    return {
        "large.seconds": writing.result(),
        "large.elections": term() - before,
        "large.slowest": 1000 * max(times),
    }


def capacity(cluster: Cluster) -> Numbers:
    def resident() -> float:
        time.sleep(cluster.sizes.settle)
        return max(map(memory.resident, cluster.pids.values())) / 1e6

    count = cluster.sizes.capacity
    empty = resident()
    filling = timed(partial(fill, cluster, count // 10))
    tenth = resident()
    filling += timed(partial(fill, cluster, count))
    full = resident()
    return {
        "capacity.empty": empty,
        "capacity.tenth": tenth,
        "capacity.memory": full,
        "capacity.growth": full / tenth,
        "capacity.disk": max(disk_usage(cluster.place.own(number)) for number in range(SERVERS)) / count,
        "capacity.fill": count / filling,
        "capacity.list": 1000 * listing_time(cluster),
        "capacity.start": restart_time(cluster, wipe=False),
        "capacity.rebuild": count / restart_time(cluster, wipe=True),
    }


def disk_usage(directory: Path) -> int:
    return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*"))


def round_trips(put: Callable[[str], object], get: Callable[[str], object], seconds: float) -> list[float]:
    """Return the median milliseconds of writing a new name and of reading it. The first turn is a warm-up."""
    times = []
    end = time.monotonic() + seconds
    for turn in itertools.count():
        name = os.urandom(8).hex()
        times.append((timed(partial(put, name)), timed(partial(get, name))))
        if turn >= 3 and time.monotonic() > end:
            break
    return [1000 * statistics.median(column) for column in zip(*times[1:], strict=True)]


def verbs(cluster: Cluster) -> Numbers:
    client = cluster.client
    numbers = {}
    for label, size in VALUE_SIZES.items():
        rest = os.urandom(size - 16)

        def put(name: str, rest: bytes = rest) -> None:
            client.put(name, name.encode() + rest)  # equal large values would be stored once

        times = round_trips(put, client.get, cluster.seconds / 2)
        numbers[f"verbs.put.{label}"], numbers[f"verbs.get.{label}"] = times
    return numbers


def signed(cluster: Cluster) -> Numbers:
    with laila.ReplicatedStore(client_of(cluster).addresses, secret=cluster.place.secret) as store:

        def save(name: str) -> None:
            artifact = create_maif("bench")
            artifact.add_binary(os.urandom(SIZE))
            store.save(name, artifact)

        saving, loading = round_trips(save, store.load, cluster.seconds / 2)
    return {"signed.save": saving, "signed.load": loading}


WORKS: dict[str, Callable[[Cluster], Numbers]] = {
    work.__name__: work for work in (listing, rebuild, restore, array, large, capacity, verbs, signed)
}
