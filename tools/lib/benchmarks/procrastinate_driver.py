"""Runs the task queue procrastinate, with its defaults: `python -m benchmarks.procrastinate_driver WORK COUNT`."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import multiprocessing
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import psycopg

from .server_works import RUNNING_ELSEWHERE, WORKERS, forked, idle_rate, main, pauses, rates
from .servers import CountingProxy, server, statements
from .works import Numbers, check

FORK = multiprocessing.get_context("fork")
TIMEOUT = 300.0


def application(address: str, function: Callable[[], Awaitable[None]]) -> Any:
    """Return an application whose one task is called "task"."""
    procrastinate = importlib.import_module("procrastinate")
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=address))
    app.task(name="task")(function)
    return app


@contextlib.contextmanager
def prepared(function: Callable[[], Awaitable[None]], jobs: int) -> Iterator[tuple[Any, Any]]:
    """Yield a server that has this many jobs, and their application."""
    with server("postgres") as postgres:
        app = application(postgres.url, function)
        with app.open():
            app.schema_manager.apply_schema()
            if jobs:
                app.tasks["task"].batch_defer(*[{}] * jobs)
        yield postgres, app


def rate(count: int) -> Numbers:
    async def empty() -> None:
        pass

    with prepared(empty, count) as (postgres, app):
        processes = [FORK.Process(target=partial(app.run_worker, wait=False)) for _ in range(WORKERS)]
        with rates(postgres, count) as numbers:
            for process in processes:
                process.start()
            for process in processes:
                process.join()
        with psycopg.connect(postgres.url) as connection:
            done = connection.execute("SELECT FROM procrastinate_jobs WHERE status = 'succeeded'").rowcount
    check(done == count, "not every task has succeeded")
    return numbers


def latency(count: int) -> Numbers:
    """Measure the time from a new job to its start. It is the reference for all of laila's latencies."""
    starts = FORK.Queue()

    async def note_start() -> None:
        starts.put(time.monotonic())

    seconds = []
    with prepared(note_start, 0) as (_, app), forked(app.run_worker), app.open():
        for _ in pauses(count):
            began = time.monotonic()
            app.tasks["task"].defer()
            seconds.append(starts.get(timeout=TIMEOUT) - began)
    metrics = (f"latency.{leg}_{storage}" for leg in ("start", "result") for storage in ("postgres", "nodes"))
    return dict.fromkeys(metrics, 1000 * statistics.median(seconds))


def counts(seconds: int) -> Numbers:
    """Count the statements of an idle worker. They are the reference for laila on nodes too."""
    started = FORK.Semaphore(0)

    async def endless() -> None:
        started.release()
        await asyncio.Event().wait()

    with (
        prepared(endless, RUNNING_ELSEWHERE) as (postgres, app),
        forked(partial(app.run_worker, concurrency=RUNNING_ELSEWHERE)),
        CountingProxy(postgres, statements) as proxy,
    ):
        check(all(started.acquire(timeout=TIMEOUT) for _ in range(RUNNING_ELSEWHERE)), "a job did not start")
        storage = proxy.counted(sslmode="disable")
        with forked(application(storage.address, endless).run_worker):
            per_minute = idle_rate(storage, seconds)
    return dict.fromkeys(("counts.idle_postgres", "counts.idle_nodes"), per_minute)


if __name__ == "__main__":
    main(rate, latency, counts)
