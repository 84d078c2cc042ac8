"""The peer workloads. Each uses one connected client, checks the responses, and returns its results by metric.

Rates are measured over a fixed time rather than a fixed count, because contenders differ by a factor of a thousand.
"""

from __future__ import annotations

import functools
import gc
import os
import statistics
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from . import memory
from .contender import SMALL, Contender

MANY = 1000
WINDOW = 32
ARRAY_BYTES = 64 * 1024 * 1024
MIB = 1024 * 1024
SLICES = 5
ROUNDS = 4
SLOW_ROUNDS = 4.0  # seconds after which no new round is started

Numbers = dict[str, float]


@dataclass(frozen=True, slots=True)
class Settings:
    """The seconds to measure each rate for, and the server's pid."""

    seconds: float
    server_pid: int


def rate(operation: Callable[[], object], seconds: float, each: int = 1) -> float:
    """Return operations per second, as the median of SLICES slices of `seconds`. One call counts as `each` operations.

    Two processes that wake each other run at one of two speeds, depending on whether they are scheduled on one core or
    two. A mean across such a change would match neither, so this uses the median. A slow contender gets fewer slices.
    """
    step = max(1, 10 // each)
    begin = time.perf_counter()
    rates: list[float] = []
    while len(rates) < SLICES and time.perf_counter() - begin < 2 * seconds:
        calls = 0
        started = time.perf_counter()
        while (elapsed := time.perf_counter() - started) < seconds / SLICES:
            for _ in range(step):
                operation()
            calls += step
        rates.append(calls * each / elapsed)
    return statistics.median(rates)


def check(condition: bool, what: str) -> None:
    """Raise ValueError unless `condition` holds, so that a wrong answer never produces a result."""
    if not condition:
        raise ValueError(f"wrong answer: {what}")


def sequential(client: Contender, settings: Settings) -> Numbers:
    """Measure sequential gets, then sequential puts, of a 100-byte dict."""
    key = client.put(SMALL)
    check(client.get(key) == SMALL, "get after put")
    for operation in (lambda: client.get(key), lambda: client.put(SMALL)):
        rate(operation, settings.seconds / 10)
    return {
        "seq.get": rate(lambda: client.get(key), settings.seconds),
        "seq.put": rate(lambda: client.put(SMALL), settings.seconds),
    }


def stored(client: Contender) -> list[str]:
    """Store MANY distinct values, and return their keys."""
    return [client.put({**SMALL, "count": number}) for number in range(MANY)]


def counts(values: list[Any]) -> list[int]:
    """Return the field that distinguishes the stored values."""
    return [value["count"] for value in values]


def pipeline(client: Contender, settings: Settings) -> Numbers:
    """Measure MANY gets, with WINDOW of them in flight at a time."""
    keys = stored(client)
    windows = [keys[at : at + WINDOW] for at in range(0, MANY, WINDOW)]
    check(counts(client.get_window(windows[0])) == list(range(WINDOW)), "a window of gets")

    def all_windows() -> None:
        for window in windows:
            client.get_window(window)

    return {"pipeline.get": rate(all_windows, settings.seconds, MANY)}


def batch(client: Contender, settings: Settings) -> Numbers:
    """Measure MANY gets in one call."""
    keys = stored(client)
    check(counts(client.get_many(keys)) == list(range(MANY)), "many in one call")
    return {"batch.get": rate(lambda: client.get_many(keys), settings.seconds, MANY)}


def bulk(client: Contender, settings: Settings) -> Numbers:
    """Measure MB/s for putting and getting a 64 MiB array, and each side's peak memory in multiples of the array.

    Memory is measured in the first round, relative to the resident size before the array is created, so the caller's
    array counts as 1. Speed is the median of the remaining rounds, because the first also grows the kernel's buffers.
    Each round's value is freed before the next, so that the cost of fresh memory does not outweigh the transfer.
    """
    import numpy as np

    client.get_array(client.put_array(client.prepare(np.zeros(MIB // 8))))  # warm up imports and buffers
    gc.collect()
    sides = {"client": os.getpid(), "server": settings.server_pid}
    idle = {side: memory.resident(pid) for side, pid in sides.items()}
    peaks: Numbers = {}
    rates: dict[str, list[float]] = {"put": [], "get": []}

    def timed(name: str, operation: Callable[[], Any]) -> Any:
        gc.collect()
        for pid in sides.values():
            memory.reset_peak(pid)
        begin = time.perf_counter()
        result = operation()
        rates[name].append(ARRAY_BYTES / 1e6 / (time.perf_counter() - begin))
        for side, pid in sides.items():
            peaks.setdefault(f"bulk.{name}.{side}", (memory.peak(pid) - idle[side]) / ARRAY_BYTES)
        return result

    begin = time.perf_counter()
    for number in range(ROUNDS):
        array = np.random.default_rng(number).random(ARRAY_BYTES // 8)
        checksum = zlib.crc32(array.data)
        prepared = client.prepare(array)
        key = timed("put", functools.partial(client.put_array, prepared))
        del array, prepared
        got = timed("get", functools.partial(client.get_array, key))
        check(got.dtype == np.float64 and zlib.crc32(got.data) == checksum, "a 64 MiB array")
        del got
        client.forget(key)
        if time.perf_counter() - begin > SLOW_ROUNDS:
            break
    speeds = {f"bulk.{name}": statistics.median(each[1:] or each) for name, each in rates.items()}
    return speeds | peaks


def idle(client: Contender, settings: Settings) -> Numbers:
    """Measure the resident MiB of an idle server and of its one connected peer, after one put and one get."""
    client.get(client.put(SMALL))
    time.sleep(1.0)
    return {
        "idle.server": memory.resident(settings.server_pid) / MIB,
        "idle.client": memory.resident(os.getpid()) / MIB,
    }


WORKS: dict[str, Callable[[Contender, Settings], Numbers]] = {
    "seq": sequential,
    "pipeline": pipeline,
    "batch": batch,
    "bulk": bulk,
    "idle": idle,
}
