"""Workloads for every replica contender: durable 1 KB puts and gets, sequentially and from many threads."""

from __future__ import annotations

import itertools
import os
import statistics
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from .replica_contender import ReplicaContender, Sizes
from .works import Numbers, check

SIZE = 1024
NAMES = 16  # the number of names that are overwritten repeatedly
THREADS = 16
FEWEST = 5
START_TIMEOUT = 60.0

Operation = Callable[[int], object]  # takes the number of the turn


@dataclass(frozen=True, slots=True)
class Settings:
    """The seconds to measure each rate for, the servers' pids, and the number of names in the store."""

    seconds: float
    pids: tuple[int, ...]
    names: int
    sizes: Sizes


def in_turns(
    operations: Mapping[str, Operation],
    seconds: float,
    prepare: Operation = lambda turn: None,
    fewest: int = FEWEST,
) -> dict[str, list[float]]:
    """Run the operations in turns for `seconds`, cycling through every order, and return the duration of each call.

    This way, background load and the effects of the previous call affect all operations equally. `prepare` runs before
    each turn and is not timed. The first turn is a warm-up and is not counted.
    """
    times: dict[str, list[float]] = {name: [] for name in operations}
    end = 0.0
    for number, order in enumerate(itertools.cycle(itertools.permutations(operations))):
        prepare(number)
        for name in order:
            begin = time.perf_counter()
            operations[name](number)
            times[name].append(time.perf_counter() - begin)
        end = end or time.perf_counter() + seconds
        if number >= fewest and time.perf_counter() > end:
            return {name: each[1:] for name, each in times.items()}
    raise AssertionError("there was nothing to do")


def durable(contender: ReplicaContender, settings: Settings) -> Numbers:
    """Measure milliseconds per sequential put and get.

    `put` overwrites a name that this client wrote last, and `new` writes a fresh one. `first` is the first get after a
    put, by a second client, which cannot have the value yet.
    """
    reader = type(contender)(contender.place)
    reader.connect()
    names = [f"durable-{number}" for number in range(NAMES)]
    values = [os.urandom(SIZE) for _ in names]
    for name, value in zip(names, values, strict=True):
        contender.put(name, value)
        check(reader.get(name) == value, "get after put")

    def put(turn: int) -> None:
        contender.put(names[turn % NAMES], values[turn % NAMES])

    def new(turn: int) -> None:
        contender.put(f"fresh-{turn}", values[turn % NAMES])

    def get(turn: int) -> object:
        return reader.get(names[turn % NAMES])

    # Not counted: in their first second, new nodes dial each other and compare their replicas.
    in_turns({"put": put}, 2 * settings.seconds)
    puts = in_turns({"put": put}, settings.seconds) | in_turns({"new": new}, settings.seconds)
    gets = in_turns({"get": get}, settings.seconds / 2) | in_turns({"first": get}, settings.seconds, put)
    return {f"durable.{name}": middle(times) * 1000 for name, times in (puts | gets).items()}


def run_concurrently(contender: ReplicaContender, settings: Settings) -> Numbers:
    """Measure puts and gets per second from THREADS threads, each with its own name. `new` puts to fresh names."""
    value, turns = os.urandom(SIZE), itertools.count()

    def put(number: int) -> object:
        return contender.put(f"concurrent-{number}", value)

    def get(number: int) -> object:
        return contender.get(f"concurrent-{number}")

    return {
        "concurrent.put": at_once(put, settings.seconds),
        "concurrent.get": at_once(get, settings.seconds / 2),
        "concurrent.new": at_once(
            lambda number: contender.put(f"new-{next(turns)}", value), settings.seconds
        ),
    }


def conditional(contender: ReplicaContender, settings: Settings) -> Numbers:
    """Measure conditional puts per second from THREADS threads, each with its own name.

    `put` uses the version that the thread's last put returned, and `update` reads it first.
    """
    if (client := contender.conditional()) is None:
        return {}
    value, names = os.urandom(SIZE), [f"conditional-{number}" for number in range(THREADS)]
    versions = [client.put_if(name, value, None) for name in names]
    stale = versions[0]

    def put(number: int) -> None:
        versions[number] = client.put_if(names[number], value, versions[number])
        check(versions[number] is not None, "a put from the current version was refused")

    def update(number: int) -> None:
        versions[number] = client.version(names[number])
        put(number)

    puts, updates = at_once(put, settings.seconds), at_once(update, settings.seconds)
    check(client.put_if(names[0], value, stale) is None, "a put from an old version was accepted")
    return {"conditional.put": puts, "conditional.update": updates}


def at_once(operation: Operation, seconds: float) -> float:
    """Return the total calls per second of THREADS threads. Each passes its own number to `operation`."""
    go = threading.Barrier(THREADS + 1)
    calls, errors = [0] * THREADS, []
    ends = [0.0] * THREADS

    def work(number: int) -> None:
        try:
            operation(number)
            go.wait(START_TIMEOUT)
            end = time.perf_counter() + seconds
            while (now := time.perf_counter()) < end:
                operation(number)
                calls[number] += 1
            ends[number] = now
        except Exception as error:  # any failure of any contender is reported
            errors.append(error)
            go.abort()

    threads = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    try:
        go.wait(START_TIMEOUT)
    except threading.BrokenBarrierError:
        raise errors[0] if errors else TimeoutError("the first calls took too long") from None
    begin = time.perf_counter()
    for thread in threads:
        thread.join(seconds + START_TIMEOUT)
    if errors or 0.0 in ends:
        raise errors[0] if errors else TimeoutError("a call hung")
    return sum(calls) / (max(ends) - begin)


def middle(times: list[float]) -> float:
    """Return the median."""
    return statistics.median(times)


WORKS: dict[str, Callable[[ReplicaContender, Settings], Numbers]] = {
    "durable": durable,
    "concurrent": run_concurrently,
    "conditional": conditional,
}
