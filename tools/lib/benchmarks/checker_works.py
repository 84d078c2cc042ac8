"""The checker workloads: generated histories, and the functions that time the checkers on them.

Each operation takes effect at one instant, and its recorded interval extends around that instant, so operations
overlap. One update in a thousand never gets a response. As in the lab, every value is unique and carries a checksum.
"""

from __future__ import annotations

import json
import math
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from laila.lab.checkers import atomic, integrity, locks, swaps, transactions
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Judgement, Verdict, judge_each, worst
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.history import read as saved_history
from laila.lab.workloads.base import ClientId
from laila.lab.workloads.transactions import Transactions

from . import memory
from .works import Numbers, check

KEYS = tuple(f"register-{number}" for number in range(4))
NODES = ("node1", "node2", "node3")
CLIENTS = 12
MIB = 1024 * 1024
PATIENT = Bounds(seconds=600.0, points=4_000_000)  # high enough that the search always finishes

Judge = Callable[[Sequence[Op]], list[Judgement]]


def zones(ops: Sequence[Op]) -> list[Judgement]:
    """Check registers with the zone algorithm."""
    return atomic.judge_all(ops)


def search(ops: Sequence[Op]) -> list[Judgement]:
    """Check registers, with or without swaps, by searching for a linearization."""
    return judge_each(swaps.CHECK, ops, swaps.OPS, partial(swaps.judge, bounds=PATIENT, needs_swap=False))


def register(count: int, share_of_swaps: float = 0.0) -> Iterator[Op]:
    """Yield reads, writes and swaps on a few keys, in the order in which they take effect."""
    rng = random.Random(count)  # noqa: S311  repeatable on purpose
    there: dict[str, str | None] = dict.fromkeys(KEYS)
    clients = [(f"{NODES[n % 3]}/register/{n // 3}", NODES[n % 3]) for n in range(CLIENTS)]
    for number in range(count):
        client, node = clients[number % CLIENTS]
        key = KEYS[rng.randrange(len(KEYS))]
        dice = rng.random()
        start = (number - rng.random() * 6) / 1e4 + 1
        end = (number + rng.random() * 6) / 1e4 + 1
        known = rng.random() > 0.001
        last, outcome = (end, OK) if known else (math.inf, UNKNOWN)
        value = integrity.with_checksum(f"{client}.0.{number}:xxxxxxxxxxxxxxxx")
        if dice < 0.4 * (1 - share_of_swaps):
            there[key] = value if known or rng.random() < 0.5 else there[key]
            yield Op(client, node, "write", key, value, None, start, last, outcome)
        elif dice < 0.4 * (1 - share_of_swaps) + share_of_swaps:
            old = there[key] if rng.random() < 0.7 else "another"
            fits = old == there[key]
            there[key] = value if fits and (known or rng.random() < 0.5) else there[key]
            yield Op(client, node, "cas", key, [old, value], fits if known else None, start, last, outcome)
        else:
            yield Op(client, node, "read", key, None, there[key], start, end)


def lists(count: int, lag: int = 0) -> Iterator[Op]:
    """Yield transactions from the default `transactions` workload, executed serially.

    A read misses up to `lag` of the latest appends to its list, as under read committed.
    """
    rng = random.Random(count)  # noqa: S311  repeatable on purpose
    script = Transactions().script(ClientId("", NODES[0], 0, CLIENTS, NODES), rng)
    there: dict[str, list[int]] = defaultdict(list)
    asked = next(script)
    for number in range(count):
        steps = []
        changed = set()
        for what, key, element in asked.value:
            if what == "append":
                there[key].append(element)
                changed.add(key)
            size = len(there[key]) - (0 if key in changed else rng.randint(0, lag))
            steps.append([what, key, element if what == "append" else there[key][: max(size, 0)]])
        start = (number - rng.random() * 6) / 1e4 + 1
        end = (number + rng.random() * 6) / 1e4 + 1
        node = NODES[number % 3]
        op = Op(
            f"{node}/transactions/{number % CLIENTS // 3}",
            node,
            "txn",
            asked.key,
            asked.value,
            steps,
            start,
            end,
        )
        yield op
        asked = script.send(op)


def holds(count: int) -> Iterator[Op]:
    """Yield acquisitions and releases of a few locks. Each client waits for the previous holder."""
    for number in range(count // 2):
        turn, key = divmod(number, len(KEYS))
        node = NODES[turn % 3]
        got = turn / 1e3 + 1
        client = f"{node}/lock/{key}"
        name = f"lock-{key}"
        yield Op(client, node, "acquire", name, None, turn + 1, got - 15e-4, got)
        yield Op(client, node, "release", name, None, None, got + 7e-4, got + 11e-4)


def judged_locks(work: str, count: int) -> Numbers:
    """Time the lock checker on operations in memory."""
    ops = list(holds(count))
    return _timed(work, count, lambda: locks.judge_all(ops))


def judged_anomalies(work: str, count: int) -> Numbers:
    """Time the transaction checker on an in-memory history with many cycles."""
    ops = list(lists(count, lag=3))
    return _timed(work, count, lambda: transactions.judge(ops, "serializable"), Verdict.ILLEGAL)


def write_lines(path: Path, count: int, workload: str = "register") -> None:
    """Write the operations of `register` or `transactions` in the format of a run's history."""
    with path.open("w", encoding="utf-8") as file:
        for op in register(count) if workload == "register" else lists(count):
            record = {"what": "invoke", "workload": workload, **op.to_record()}
            file.write(json.dumps(record, separators=(",", ":")) + "\n")


def judged(work: str, judge: Judge, count: int, share_of_swaps: float = 0.0) -> Numbers:
    """Time `judge` on register operations in memory."""
    ops = list(register(count, share_of_swaps))
    return _timed(work, count, lambda: judge(ops))


def judged_wrong(work: str, count: int) -> Numbers:
    """Time the zone checker on a history in which one node's reads are stale from the midpoint on."""
    ops = list(register(count))
    stuck = dict[str, Any]()
    for number in range(count // 2, count):
        if (op := ops[number]).op == "read" and op.node == NODES[0]:
            ops[number] = replace(op, result=stuck.setdefault(op.key, op.result))
    return _timed(work, count, lambda: zones(ops), Verdict.ILLEGAL)


def judged_file(work: str, path: Path, count: int) -> Numbers:
    """Time reading and checking a saved history, including the integrity check."""

    def judge() -> list[Judgement]:
        with path.open("rb") as file:
            return saved_history.judge_history(file)

    return _timed(work, count, judge)


def _timed(
    work: str, count: int, judge: Callable[[], list[Judgement]], verdict: Verdict = Verdict.OK
) -> Numbers:
    """Time `judge` and check its verdict. Peak memory covers the whole process, including the operations."""
    begin = time.perf_counter()
    worked = time.process_time()
    found: Any = judge()
    seconds = time.perf_counter() - begin
    computing = time.process_time() - worked
    check(worst(found) is verdict, f"a history that is {verdict.value} was judged {worst(found).value}")
    peak = memory.peak(os.getpid()) / MIB
    numbers = {"rate": count / seconds, "seconds": seconds, "computing": computing, "peak": peak}
    return {f"{work}.{name}": number for name, number in numbers.items()}
