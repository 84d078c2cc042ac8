"""One lock on three servers. Processor time is that of all clients and servers, less what idle servers use.

- `handover`: 2, 8 and 32 processes ask for the lock again as soon as they have released it, and hold it for 5 ms.
- `standby`: one process holds the lock, and ten wait for it.
- `watcher`: one process watches a prefix through a follower, and none of its 1,000 entries changes.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from queue import Empty, SimpleQueue
from typing import NamedTuple

from .processes import Child, ChildFailed
from .replica_cluster import TIMEOUT, Cluster, cores_used, processor_time
from .replica_contender import SIZE
from .works import Numbers


class Span(NamedTuple):
    """One hold, by the machine's monotonic clock."""

    granted: float
    released: float
    asked: float


class Contest(NamedTuple):
    """What some processes have measured while they competed for the lock."""

    cpu: float  # milliseconds for each hold
    rate: float
    passed: int  # the most holds that began while one process waited


@contextlib.contextmanager
def lockers(cluster: Cluster, count: int) -> Iterator[dict[int, Child]]:
    """Yield connected processes (node_lock_worker.py) by their ids."""
    with contextlib.ExitStack() as stack:
        children = [stack.enter_context(cluster.child("node_lock_worker", str(one))) for one in range(count)]
        yield {child.read(TIMEOUT)["pid"]: child for child in children}


def compete(cluster: Cluster, workers: dict[int, Child], idle_cores: float) -> Contest:
    pids = [*cluster.pids.values(), *workers]
    began = time.monotonic()
    before = processor_time(pids)
    for worker in workers.values():
        worker.write(f"compete {cluster.seconds}")
    spans = sorted(Span(*span) for worker in workers.values() for span in worker.read(TIMEOUT)["spans"])
    used = processor_time(pids) - before - idle_cores * (time.monotonic() - began)
    if any(later.granted < earlier.released for earlier, later in itertools.pairwise(spans)):
        raise ChildFailed("two processes held the lock at once")
    grants = [span.granted for span in spans]
    passed = max(position - bisect.bisect(grants, span.asked) for position, span in enumerate(spans))
    return Contest(1000 * used / len(spans), len(spans) / (spans[-1].released - grants[0]), passed)


def handover(cluster: Cluster) -> Numbers:
    with lockers(cluster, cluster.sizes.crowd) as workers:
        cluster.await_quiet()
        idle_cores = cores_used(cluster.pids.values(), cluster.sizes.idle)
        pair, usual, crowd = (
            compete(cluster, dict(itertools.islice(workers.items(), count)), idle_cores)
            for count in (2, cluster.sizes.processes, cluster.sizes.crowd)
        )
    return {
        "handover.cpu": usual.cpu,
        "handover.rate": usual.rate,
        "handover.passed": usual.passed,
        "handover.growth": crowd.cpu / pair.cpu,
    }


def standby(cluster: Cluster) -> Numbers:
    cluster.await_quiet()
    idle_cores = cores_used(cluster.pids.values(), cluster.sizes.standing_by)
    with lockers(cluster, 1 + cluster.sizes.standbys) as workers:
        for worker in workers.values():
            worker.write("keep")
        time.sleep(cluster.sizes.settle)
        cores = cores_used([*cluster.pids.values(), *workers], cluster.sizes.standing_by)
    return {"standby.cpu": 100 * (cores - idle_cores)}


def watcher(cluster: Cluster) -> Numbers:
    contender = cluster.client
    for number in range(cluster.sizes.watched):
        contender.put(f"watched/{number}", bytes(SIZE))
    cluster.await_quiet()
    time.sleep(cluster.sizes.settle)
    pids = [*cluster.pids.values(), os.getpid()]
    idle_cores = cores_used(pids, cluster.sizes.watching)
    changes = contender.watch("watched/", cluster.sizes.watched)
    heard = SimpleQueue[object]()
    threading.Thread(target=lambda: heard.put(next(changes)), daemon=True).start()
    cores = cores_used(pids, cluster.sizes.watching)
    contender.put("watched/new", bytes(SIZE))
    try:
        heard.get(timeout=TIMEOUT)
    except Empty:
        raise ChildFailed("the watcher has not heard of a new entry") from None
    return {"watcher.cpu": 100 * (cores - idle_cores)}


WORKS: dict[str, Callable[[Cluster], Numbers]] = {
    "handover": handover,
    "standby": standby,
    "watcher": watcher,
}
