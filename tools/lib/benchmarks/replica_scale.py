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
SLOW_SAMPLE = 80  # round trips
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
        client = client_of(cluster)
        check(len(client.connection.keys(prefix="few-", **client.target).data) == LISTED, "the listing")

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
    client = client_of(cluster)
    value = np.arange(cluster.sizes.array // 8)
    entry = laila.constant(value, nickname="array")
    cluster.await_quiet()
    writing = timed(lambda: client.connection.memorize(entry, **client.target).wait())
    cluster.await_quiet()  # the third member may still be fetching it
    memory.reset_peak(os.getpid())
    before = memory.resident(os.getpid())
    began = time.perf_counter()
    result = client.connection.remember("array", **client.target).data
    reading = time.perf_counter() - began
    growth = memory.peak(os.getpid()) - before
    check(np.array_equal(result, value), "get after put")
    return {
        "array.put": value.nbytes / MIB / writing,
        "array.get": value.nbytes / MIB / reading,
        "array.memory": growth / value.nbytes,
    }


def follower(cluster: Cluster) -> Numbers:
    """Write one array through the pool of a node that does not lead. Count what the nodes write to their disks."""

    def written() -> list[int]:
        cluster.await_quiet()
        counters = (Path(f"/proc/{pid}/io").read_text().split() for pid in cluster.pids.values())
        return [int(words[words.index("write_bytes:") + 1]) for words in counters]

    number = ((client_of(cluster).leader() or 0) + 1) % SERVERS
    entry = laila.constant(np.arange(cluster.sizes.array // 8), nickname="array")
    with laila.Policy() as policy:
        node = policy.peers[policy.add_peer(f"127.0.0.1:{cluster.place.port(number)}", cluster.place.secret)]
        node.memorize(laila.constant(b"", nickname="first"), pool="cluster").wait()
        before = written()
        seconds = timed(lambda: node.memorize(entry, pool="cluster").wait())
    most = max(now - earlier for now, earlier in zip(written(), before, strict=True))
    return {
        "follower.put": cluster.sizes.array / MIB / seconds,
        "follower.writes": most / cluster.sizes.array,
    }


def distant(cluster: Cluster) -> Numbers:
    """Put and get a value, and rebuild a member that needs it, with a long round trip between any two processes."""
    client = client_of(cluster)
    cluster.link.round_trip = cluster.sizes.round_trip
    size = cluster.sizes.distant
    sample = size // 32
    if timed(partial(client.put, "distant", os.urandom(sample))) > SLOW_SAMPLE * cluster.sizes.round_trip:
        size = 2 * sample  # this build would take many minutes, at the same rate
    time.sleep(cluster.sizes.idle + cluster.sizes.settle)  # so that the sample gives no head start
    value = os.urandom(size)
    writing = timed(partial(client.put, "distant", value))
    reading = timed(lambda: check(client.get("distant") == value, "get after put"))
    return {
        "distant.put": size / 1e6 / writing,
        "distant.get": size / 1e6 / reading,
        "distant.catchup": fetching_rate(cluster, size) / 1e6,
    }


def fetching_rate(cluster: Cluster, size: int) -> float:
    """Give a follower an empty disk. Return its bytes per second, from its first file until one has `size`."""
    victim = ((client_of(cluster).leader() or 0) + 1) % SERVERS
    metadata = cluster.place.own(victim) / "data" / ".laila"
    deadline = time.monotonic() + CATCH_UP_TIMEOUT

    def sizes() -> list[int]:
        return [path.stat().st_size for path in metadata.glob("values/*")]

    def wait_until(condition: Callable[[], bool]) -> None:
        while not condition():
            check(time.monotonic() < deadline, "the node did not catch up in time")
            time.sleep(0.02)

    cluster.kill(victim, wipe=True)
    cluster.start(victim)
    wait_until(lambda: any(metadata.glob("incoming/*")) or any(sizes()))
    seconds = timed(lambda: wait_until(lambda: max(sizes(), default=0) >= size))
    return sum(sizes()) / seconds


def narrow(cluster: Cluster) -> Numbers:
    """Put and get what a narrow link carries in ten seconds, beside small writes. Then again with a long round trip."""
    client = client_of(cluster)
    size = 10 * cluster.sizes.narrow
    cluster.link.rate = cluster.sizes.narrow
    numbers = {}
    for label, round_trip in (("near", 0.0), ("far", cluster.sizes.round_trip)):
        cluster.link.round_trip = round_trip
        time.sleep(cluster.sizes.idle + cluster.sizes.settle)
        writing, behind_put = beside_small_writes(cluster, partial(client.put, label, os.urandom(size)))
        reading, behind_get = beside_small_writes(cluster, partial(client.get, label))
        numbers[f"narrow.{label}.put"] = size / 1e6 / writing
        numbers[f"narrow.{label}.get"] = size / 1e6 / reading
        numbers[f"narrow.{label}.slowest"] = 1000 * max(behind_put, behind_get)
    return numbers


def beside_small_writes(cluster: Cluster, operation: Callable[[], object]) -> tuple[float, float]:
    """Return the seconds of an operation, and those of the slowest among ten small writes a second meanwhile."""
    small = os.urandom(SIZE)
    times = list[float]()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(timed, operation)
        while not (times and running.done()):
            times.append(timed(partial(cluster.client.put, "small", small)))
            time.sleep(0.1)
    return running.result(), max(times)


def large(cluster: Cluster) -> Numbers:
    """Write one large value, and ten small ones a second meanwhile. Count the terms that begin."""
    client = client_of(cluster)
    if client.leader() is None:
        return {}

    def term() -> int:
        return max(int(client.replica(number)["term"]) for number in range(SERVERS))

    value = os.urandom(MIB) * (cluster.sizes.large // MIB)
    before = term()
    seconds, slowest = beside_small_writes(cluster, partial(client.put, "large", value))
    time.sleep(cluster.sizes.settle)  # the third member may still be fetching it
    return {
        "large.seconds": seconds,
        "large.elections": term() - before,
        "large.slowest": 1000 * slowest,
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
    work.__name__: work
    for work in (listing, rebuild, restore, array, follower, distant, narrow, large, capacity, verbs, signed)
}
