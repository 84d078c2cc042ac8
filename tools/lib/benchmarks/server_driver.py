"""Runs agents and stores on a real server: `python -m benchmarks.server_driver FUNCTION COUNT`."""

from __future__ import annotations

import contextlib
import importlib
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from laila import DistributedAgent, SharedArtifactStore

from . import agent_driver, environments
from .driver import say
from .processes import begin_child
from .works import Numbers, check

WORKERS = 4
FEW = 100
SERVERS = {
    "postgres": ("tests.locks.servers", "DurablePostgresServer"),
    "s3": ("tests.pools.seaweedfs", "SeaweedServer"),
}


@contextlib.contextmanager
def server(kind: str) -> Iterator[Any]:
    """Start one of the test suite's servers, with its data on a disk."""
    sys.path.append(str(environments.CHECKOUT))
    tempfile.tempdir = "/var/tmp"  # noqa: S108  # PostgreSQL has a user of its own, who cannot enter the run's folder
    module, name = SERVERS[kind]
    with contextlib.closing(getattr(importlib.import_module(module), name)()) as running:
        tempfile.tempdir = None
        running.start()
        yield running


def rate_at(address: str, count: int) -> Numbers:
    began = time.perf_counter()
    check(agent_driver.run(address, count, WORKERS).tasks == count, "not every task ran exactly once")
    return {"rate.tasks": count / (time.perf_counter() - began)}


def directory_rate(count: int) -> Numbers:
    return rate_at(tempfile.mkdtemp(), count)


def rate(count: int) -> Numbers:
    with server("postgres") as postgres:
        return rate_at(postgres.url, count)


def procrastinate_rate(count: int) -> Numbers:
    import psycopg

    procrastinate = importlib.import_module("procrastinate")

    async def empty() -> None:
        pass

    with server("postgres") as postgres:
        queue = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=postgres.url))
        task = queue.task(name="empty")(empty)
        with queue.open():
            queue.schema_manager.apply_schema()
            task.batch_defer(*[{}] * count)
        fork = multiprocessing.get_context("fork")
        processes = [fork.Process(target=lambda: queue.run_worker(wait=False)) for _ in range(WORKERS)]
        began = time.perf_counter()
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        seconds = time.perf_counter() - began
        with psycopg.connect(postgres.url) as connection:
            done = connection.execute("SELECT FROM procrastinate_jobs WHERE status = 'succeeded'").rowcount
    check(done == count, "not every task has succeeded")
    return {"rate.tasks": count / seconds}


def requests(count: int) -> Numbers:
    """Count every request of the workers, from their start to their end."""
    from botocore.handlers import BUILTIN_HANDLERS

    def note(**details: object) -> None:
        with sent.get_lock():
            sent.value += 1

    sent = multiprocessing.Value("q")
    BUILTIN_HANDLERS.append(("before-send.s3", note))
    numbers = {}
    with server("s3") as s3:
        for name, processes in (("one", 1), ("eight", 8)):
            sent.value = 0
            check(agent_driver.run(s3.at(pool=name), count, processes).tasks == count, "a task ran twice")
            numbers[f"requests.{name}"] = sent.value / count
    return numbers


def fill(agent: DistributedAgent, store: SharedArtifactStore, address: str, count: int) -> None:
    """Store this many tasks and artifacts. Those that are never read are copies, because signing would take minutes."""
    from laila.pools import MemoryPool
    from laila.tables.opening import open_pool

    for number in range(FEW):
        agent.publish_result(f"name-{number}", {})
        store.create(f"name-{number}", "text")
    with open_pool(address) as pool:
        for space in ("tasks", "artifacts"):
            (row,) = pool.table.get([f"{space}/name-0"])
            assert row is not None
            for start in range(FEW, count, 1000):
                with MemoryPool() as batch:
                    for number in range(start, min(count, start + 1000)):
                        batch.table.put(f"{space}/name-{number}", None, row.value, row.summary)
                    pool.put_many(
                        [
                            (key, record)
                            for key in batch.keys(include_index=True)
                            if (record := batch.get(key))
                        ],
                        replace=False,
                    )


def scale(count: int) -> Numbers:
    """Take turns between a small and a large database, so that the machine's load affects both alike."""
    seconds: dict[tuple[str, int], list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        users = {}
        for size in (FEW, count):
            address = stack.enter_context(server("postgres")).url
            agent = stack.enter_context(DistributedAgent("worker", address)).start_heartbeat()
            users[size] = agent, stack.enter_context(SharedArtifactStore(address))
            fill(*users[size], address, size)
        for number in range(FEW):
            for size, (agent, store) in users.items():
                began = time.perf_counter()
                check(agent.claim_task(f"new-{number}"), "a new task was taken")
                claimed = time.perf_counter()
                store.load(f"name-{number}")
                seconds["claim", size].append(claimed - began)
                seconds["load", size].append(time.perf_counter() - claimed)
    medians = {key: statistics.median(values) for key, values in seconds.items()}
    return {f"scale.{call}": medians[call, count] / medians[call, FEW] for call in ("claim", "load")}


if __name__ == "__main__":
    begin_child()
    works = {work.__name__: work for work in (rate, directory_rate, procrastinate_rate, requests, scale)}
    try:
        say(dict(works[sys.argv[1]](int(sys.argv[2]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
