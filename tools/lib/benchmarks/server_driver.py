"""Runs laila's agents and stores on real servers: `python -m benchmarks.server_driver WORK COUNT`."""

from __future__ import annotations

import contextlib
import itertools
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import laila
from laila import DistributedAgent, SharedArtifactStore
from laila.connection.opening import open_pool
from laila.errors import NotFound
from laila.pools import MemoryPool, PostgresPool

from . import agent_driver
from .agent_driver import FORK, SECRET, TIMEOUT, new_agent, serve
from .server_works import (
    RUNNING_ELSEWHERE,
    WORKERS,
    forked,
    idle_rate,
    main,
    pauses,
    rates,
)
from .servers import Counted, counted_storages, replicas, server
from .works import Numbers, check

FEW = 100
CROWD = 100
RUNNING = 40
RESTARTS = 300
JOBS = "jobs/"
_EXPIRED = 3.0
"""Seconds after which an agent with the shortest expiry is certainly dead, even by the coarse clock of S3."""
_WORK = 0.05
"""Seconds for which a task runs, so that its reader is waiting when it ends."""


def rate(count: int) -> Numbers:
    with server("postgres") as postgres, rates(postgres, count) as numbers:
        check(
            agent_driver.run(postgres.url, count, WORKERS).tasks == count, "not every task ran exactly once"
        )
    return numbers


def crowd(count: int) -> Numbers:
    few, many = (agent_driver.run(tempfile.mkdtemp(), count, workers) for workers in (WORKERS, CROWD))
    check(few.tasks == many.tasks == count, "not every task ran exactly once")
    return {
        "crowd.few": 1000 * few.seconds / count,
        "crowd.many": 1000 * many.seconds / count,
        "crowd.growth": many.seconds / few.seconds,
    }


def latency(count: int) -> Numbers:
    with server("postgres") as postgres:
        on_postgres = _latencies(postgres.url, count)
    with replicas(SECRET) as nodes:
        on_nodes = _latencies(f"laila://{min(nodes)}/cluster", count)
    return {
        f"latency.{leg}_{storage}": 1000 * statistics.median(seconds)
        for storage, legs in (("postgres", on_postgres), ("nodes", on_nodes))
        for leg, seconds in legs.items()
    }


def _connect(address: str) -> tuple[Any, dict[str, Any]]:
    """Return the storage for agents, and the arguments with which the verbs reach it."""
    if hasattr(laila, "connect"):
        connection = laila.connect(address, secret=SECRET)
        return connection, {"policy": connection}
    if address.startswith("laila://"):  # a build that is given with --against
        return address, {"pool": "cluster", "policy": laila.add_peer(address.split("/")[2], SECRET)}
    return address, {"pool": PostgresPool(address)}


def _latencies(address: str, count: int) -> dict[str, list[float]]:
    """Return the seconds from each new task to its start in another process, and from its end to its reader."""
    starts = FORK.Queue()

    def function(task: str) -> dict[str, Any]:
        starts.put(time.monotonic())
        time.sleep(_WORK)
        return {"ended": time.monotonic()}

    def work() -> None:
        storage, target = _connect(address)
        with new_agent(storage) as worker:
            serve(worker.start_heartbeat(), function, _new_tasks(worker, target))

    seconds: dict[str, list[float]] = {"start": [], "result": []}
    with forked(work), contextlib.ExitStack() as stack:
        storage, target = _connect(address)
        reader = stack.enter_context(new_agent(storage))
        for number in pauses(count):
            began = time.monotonic()
            laila.memorize(laila.constant(number, nickname=f"{JOBS}{number}"), **target).wait()
            seconds["start"].append(starts.get(timeout=TIMEOUT) - began)
            ended = reader.wait_result(str(number), TIMEOUT)["result"]["ended"]
            seconds["result"].append(time.monotonic() - ended)
    return seconds


def _new_tasks(worker: DistributedAgent, target: dict[str, Any]) -> Iterator[str]:
    if hasattr(worker, "run"):
        yield from (str(entry.data) for entry in laila.watch(prefix=JOBS, **target))
    for number in itertools.count():  # an --against build asks as often as its worker loop does
        while True:
            with contextlib.suppress(NotFound):
                yield str(laila.remember(f"{JOBS}{number}", **target).data)
                break
            time.sleep(0.1)


def idle(storages: dict[str, Counted], seconds: int) -> Numbers:
    """Count the requests of a worker whose tasks all run elsewhere, in all storages at the same time."""
    tasks = [f"long-{number}" for number in range(RUNNING_ELSEWHERE)]
    ready = FORK.Semaphore(0)

    def hold(address: str) -> None:
        holders = [new_agent(address, f"holder-{task}").start_heartbeat() for task in tasks]
        check(all(map(DistributedAgent.claim_task, holders, tasks, strict=False)), "a new task was taken")
        ready.release()
        threading.Event().wait()

    def wait(address: str) -> None:
        worker = new_agent(address).start_heartbeat()
        ready.release()
        serve(worker, lambda task: {}, tasks)

    with contextlib.ExitStack() as stack:
        for step in (
            [partial(hold, storage.uncounted) for storage in storages.values()],
            [partial(wait, storage.address) for storage in storages.values()],
        ):
            for function in step:
                stack.enter_context(forked(function))
            check(all(ready.acquire(timeout=TIMEOUT) for _ in step), "a worker did not start")
        with ThreadPoolExecutor(len(storages)) as threads:
            per_minute = list(threads.map(partial(idle_rate, seconds=seconds), storages.values()))
    return {f"counts.idle_{name}": rate for name, rate in zip(storages, per_minute, strict=True)}


def look(storages: dict[str, Counted]) -> Numbers:
    """Count the requests with which a worker finds out that all its tasks are running."""
    tasks = [f"running-{number}" for number in range(RUNNING)]
    numbers = {}
    for name, storage in storages.items():
        with (
            new_agent(storage.uncounted, "busy", expiry=600) as busy,
            new_agent(storage.address, "looking", expiry=600) as looking,
        ):
            check(all(map(busy.start_heartbeat().claim_task, tasks)), "a new task was taken")
            check(not looking.start_heartbeat().claim_task(tasks[0]), "a running task was taken over")
            before = storage.requests()
            check(
                not any(map(looking.claim_task, looking.pending_tasks(tasks))),
                "a running task was taken over",
            )
            numbers[f"counts.look_{name}"] = float(storage.requests() - before)
    return numbers


def restarts(storages: dict[str, Counted]) -> Numbers:
    """Count the requests of `get_active_agents` where one agent is alive, and many have expired."""
    for storage in storages.values():
        with contextlib.ExitStack() as stack:
            shared: Any = storage.uncounted
            if not shared.startswith("laila://"):
                shared = stack.enter_context(open_pool(shared))  # connecting takes longer than registering
            for number in range(RESTARTS):
                with new_agent(shared, f"former-{number}", expiry=0.1) as former:
                    former.register()
    time.sleep(_EXPIRED)
    numbers = {}
    for name, storage in storages.items():
        with new_agent(storage.address, "current") as current:
            current.register()
            before = storage.requests()
            active = [agent["agent_id"] for agent in current.get_active_agents()]
            numbers[f"counts.restarts_{name}"] = float(storage.requests() - before)
        check(active == ["current"], f"the active agents are {active}")
    return numbers


def counts(seconds: int) -> Numbers:
    """Run the workloads that count requests. They share their servers, which take long to start."""
    with counted_storages(SECRET) as storages:
        return idle(storages("idle"), seconds) | look(storages("look")) | restarts(storages("restarts"))


def requests(count: int) -> Numbers:
    """Count every request of the workers, from their start to their end."""
    from botocore.handlers import BUILTIN_HANDLERS

    def note(**details: object) -> None:
        with sent.get_lock():
            sent.value += 1

    sent = FORK.Value("q")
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
    main(rate, latency, crowd, counts, requests, scale)
