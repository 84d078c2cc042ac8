"""Fills a pool, and lists a few of its entries: `python -m benchmarks.listing_driver KIND COUNT`.

Times are processor times, so the fsyncs of SQLite do not hide what an index costs.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable, Iterable

import laila
from laila.pools import MemoryPool, SqlitePool

from .driver import say
from .processes import begin_child
from .works import Numbers, check

BATCH = 1000
SINGLE_CALLS = {"memory": 100_000, "sqlite": 3000}


def nickname(number: int) -> str:
    return f"run-{number % 10}/step-{number // 10}"


def rate(count: int, work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return count / (time.process_time() - began)


def measured(kind: str, count: int) -> Numbers:
    def in_batches() -> None:
        for start in range(0, count, BATCH):
            entries = [
                laila.constant(number, nickname=nickname(number)) for number in range(start, start + BATCH)
            ]
            policy.memorize(entries).wait()

    def one_by_one(names: Iterable[str | None]) -> None:
        for name in names:
            policy.memorize(laila.constant(0, nickname=name)).wait()

    def listing() -> None:
        check(len(policy.keys(prefix="wanted/").data) == 5, "the listing has other entries")

    with tempfile.TemporaryDirectory() as folder, laila.Policy() as policy:
        policy.memory.alpha_pool = MemoryPool() if kind == "memory" else SqlitePool(f"{folder}/pool")
        calls = SINGLE_CALLS[kind]
        names = list(map(nickname, range(count, count + calls)))
        one_by_one(f"wanted/{number}" for number in range(5))
        return {
            f"list-{kind}.batches": rate(count, in_batches),
            f"list-{kind}.listings": rate(1, listing),
            f"list-{kind}.named": rate(calls, lambda: one_by_one(names)),
            f"list-{kind}.replaced": rate(calls, lambda: one_by_one(names)),
            f"list-{kind}.unnamed": rate(calls, lambda: one_by_one([None] * calls)),
        }


if __name__ == "__main__":
    begin_child()
    try:
        say(dict(measured(sys.argv[1], int(sys.argv[2]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
