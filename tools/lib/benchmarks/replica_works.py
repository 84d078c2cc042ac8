"""Workloads for every replica contender, with values of 1 KB: rates of calls, and the pauses after failures."""

from __future__ import annotations

import contextlib
import itertools
import os
import resource
import socket
import threading
import time
from collections.abc import Callable

from .replica_cluster import TIMEOUT, Cluster, processor_time
from .replica_contender import BATCH, SERVERS, SIZE
from .replica_worker import count_of
from .works import Numbers, check

THREADS = 16
MISSED_SIZE = 70_000  # bytes; just above what laila keeps in its log
BACKED_UP_SIZE = 100  # bytes
WARM_UP = 0.25  # the share of the measured time for which an operation runs first

Operation = Callable[[int], object]


def in_processes(cluster: Cluster, operation: str) -> tuple[float, int]:
    """Return the total calls per second of all workers, and the number of their calls including the warm-up."""
    workers = cluster.workers()
    total = 0
    for seconds in (WARM_UP * cluster.seconds, cluster.seconds):
        for worker in workers:
            worker.write(f"{operation} {seconds}")
        reports = [worker.read(seconds + TIMEOUT) for worker in workers]
        calls = sum(report["calls"] for report in reports)
        total += calls
    return calls / (max(one["ended"] for one in reports) - min(one["began"] for one in reports)), total


def newkeys(cluster: Cluster) -> Numbers:
    return {"newkeys.rate": in_processes(cluster, "newkeys")[0]}


def onekey(cluster: Cluster) -> Numbers:
    return {"onekey.rate": in_processes(cluster, "onekey")[0]}


def counter(cluster: Cluster) -> Numbers:
    client = cluster.client
    client.put("counter", bytes(8) + os.urandom(SIZE - 8))
    runs = [in_processes(cluster, f"counter{way}") for way in range(len(client.updates()))]
    check(count_of(client.get("counter")) == sum(calls for _, calls in runs), "the counter has another sum")
    return {"counter.rate": max(rate for rate, _ in runs)}


def reads(cluster: Cluster) -> Numbers:
    cluster.client.put("name", value := os.urandom(SIZE))
    check(cluster.client.get("name") == value, "get after put")
    return {"reads.rate": in_processes(cluster, "reads")[0]}


def sequential(cluster: Cluster) -> Numbers:
    return {"sequential.new": new_in_threads(cluster.client.put, 1, cluster.seconds)}


def concurrent(cluster: Cluster) -> Numbers:
    return {"concurrent.new": new_in_threads(cluster.client.put, THREADS, cluster.seconds)}


def idle(cluster: Cluster) -> Numbers:
    """Measure a server's milliseconds of processor time per second, while a connected client does nothing."""
    cluster.await_quiet()
    return {"idle.cpu": 1000 * cluster.utilization(cluster.sizes.idle)}


def failover(cluster: Cluster) -> Numbers:
    """Measure the milliseconds from SIGKILL of the leader to the acknowledgement of the next write."""
    value = os.urandom(SIZE)
    leader = cluster.client.leader()
    if leader is None:
        return {}
    put = cluster.client.put_without(leader)
    new_in_threads(put, 1, cluster.seconds / 2)
    check(cluster.client.leader() == leader, "the leader changed before it was killed")
    began = time.perf_counter()
    cluster.kill(leader)
    put("after", value)
    return {"failover.pause": 1000 * (time.perf_counter() - began)}


def catchup(cluster: Cluster) -> Numbers:
    """A follower misses large values. Measure the seconds from when it listens again until it completes a quorum."""
    client = cluster.client
    leader = cluster.client.leader()
    late, other = (number for number in range(SERVERS) if number != leader)
    cluster.kill(late)
    for number in range(cluster.sizes.missed):
        client.put(f"missed-{number}", os.urandom(MISSED_SIZE))
    cluster.start(late)
    check(
        succeeds(lambda: socket.create_connection(("127.0.0.1", cluster.place.port(late))).close()),
        "no restart",
    )
    began = time.perf_counter()
    cluster.kill(other)
    check(succeeds(lambda: client.put("after", b"")), "the follower did not catch up")
    return {"catchup.seconds": time.perf_counter() - began}


def succeeds(attempt: Callable[[], object]) -> bool:
    """Repeat a call until it raises nothing, for at most `TIMEOUT` seconds."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(Exception):  # each contender has its own
            attempt()
            return True
        time.sleep(0.005)
    return False


def new_in_threads(put: Callable[[str, bytes], None], threads: int, seconds: float) -> float:
    """Return the total puts of new names per second."""
    value = os.urandom(SIZE)
    turns = itertools.count()

    def new(number: int) -> None:
        put(f"threads-{threads}-{next(turns)}", value)

    at_once(new, threads, WARM_UP * seconds)
    return at_once(new, threads, seconds)


def at_once(operation: Operation, count: int, seconds: float) -> float:
    """Return the total calls per second of `count` threads. Each passes its own number to `operation`."""
    go = threading.Barrier(count + 1)
    calls = [0] * count
    errors = []
    ends = [0.0] * count

    def work(number: int) -> None:
        try:
            operation(number)
            go.wait(TIMEOUT)
            end = time.perf_counter() + seconds
            while (now := time.perf_counter()) < end or not calls[number]:
                operation(number)
                calls[number] += 1
            ends[number] = now
        except Exception as error:  # any failure of any contender is reported
            errors.append(error)
            go.abort()

    threads = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(count)]
    for thread in threads:
        thread.start()
    try:
        go.wait(TIMEOUT)
    except threading.BrokenBarrierError:
        raise errors[0] if errors else TimeoutError("the first calls took too long") from None
    begin = time.perf_counter()
    for thread in threads:
        thread.join(seconds + TIMEOUT)
    if errors or 0.0 in ends:
        raise errors[0] if errors else TimeoutError("a call hung")
    return sum(calls) / (max(ends) - begin)


def backup(cluster: Cluster) -> Numbers:
    """Return the processor time of one backup: that of the servers, and of the client or command with its start."""

    def used() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return processor_time([os.getpid(), *cluster.pids.values()]) + children.ru_utime + children.ru_stime

    count = cluster.sizes.backed_up
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        cluster.client.put_many({f"entry-{number}": os.urandom(BACKED_UP_SIZE) for number in numbers})
    file = cluster.place.folder / "backup"
    cluster.client.back_up(file)  # it compiles the command's modules, and the servers finish their writing
    cluster.await_quiet()
    before = used()
    cluster.client.back_up(file)
    seconds = used() - before
    check(file.stat().st_size > count * BACKED_UP_SIZE, "the backup is too small")
    return {"backup.cpu": seconds}


WORKS: dict[str, Callable[[Cluster], Numbers]] = {
    work.__name__: work
    for work in (newkeys, onekey, counter, reads, sequential, concurrent, idle, failover, catchup, backup)
}
