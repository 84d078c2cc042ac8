"""The models of `laila lab judge`: which operations each one takes, and how it passes them to a checker."""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

from laila.lab import workloads
from laila.lab.checkers import atomic, bank, locks, queues, sets, swaps
from laila.lab.checkers.operations import FAIL, UNKNOWN, Op, by_client
from laila.lab.checkers.verdict import Judgement, Verdict, conclude, judge_each
from laila.lab.checkers.wing_gong import DEFAULT_BOUNDS, Bounds
from laila.lab.history import key_value
from laila.lab.workloads.transactions import Bank

Recorded = Mapping[str, Any] | None
"""The options of the workload in a history of laila; None for a history of another tool."""


@dataclass(frozen=True, slots=True)
class JudgeOptions:
    """The options of the models."""

    initial: Any = None
    """The value of each register at the start; None means empty."""
    bounds: Bounds = DEFAULT_BOUNDS
    """The limits of the search, for each key."""
    isolation: str = ""
    """The level that transactions must provide. By default, the one recorded in the history, or else serializable."""
    total: int | None = None
    """The money in a bank. By default, the amount recorded in the history, or else the total that most reads have."""
    negative_balances: bool = False
    """Whether a bank's accounts may be overdrawn."""
    redelivery: bool = False
    """Whether a queue delivers at least once instead of exactly once, even if the history does not record that."""


@dataclass(frozen=True, slots=True)
class HistoryModel:
    """The model by which a history is judged."""

    workload: str
    """The workload whose operations are taken from a history of laila."""
    functions: Mapping[str, str]
    """Each `:f` of Jepsen, with the name of the operation."""
    judge: Callable[[Sequence[Op], JudgeOptions, Recorded], list[Judgement]]
    other_ops: tuple[str, ...] = ()
    """The operations that only a history of laila has."""


def _registers(check: str, ops: Sequence[Op], options: JudgeOptions, _: Recorded) -> list[Judgement]:
    def judge(own: Sequence[Op], key: str) -> Judgement:
        tested = swaps.tested(own)
        if options.initial is not None:
            began = min(op.start for op in own)
            own = [Op("--initial", "", "write", key, options.initial, None, began - 2, began - 1), *own]
        # zones are exact and need no bounds, but cannot decide swaps, or values that are written twice
        judgement = atomic.judge(own, key) if all(op.op != "cas" for op in own) else None
        if judgement is None or judgement.verdict is Verdict.UNKNOWN:
            judgement = swaps.judge(own, key, options.bounds, needs_swap=False)
        if judgement.verdict is Verdict.OK and not tested:
            judgement = replace(judgement, verdict=Verdict.UNKNOWN, reason=swaps.UNTESTED)
        return replace(judgement, check=check)

    return judge_each(check, ops, swaps.OPS, judge)


def _transactions(ops: Sequence[Op], options: JudgeOptions, recorded: Recorded) -> list[Judgement]:
    isolation = options.isolation or (recorded or {}).get("isolation") or "serializable"
    return workloads.make("transactions", isolation=isolation).judge(ops)


def _banks(ops: Sequence[Op], options: JudgeOptions, recorded: Recorded) -> list[Judgement]:
    if recorded is None:
        return judge_each(bank.CHECK, ops, bank.OPS, partial(_jepsen_bank, options=options))
    workload = workloads.make("bank", **recorded)
    assert isinstance(workload, Bank)
    total = workload.total if options.total is None else options.total
    return bank.judge_all(ops, workload.accounts, total, options.negative_balances)


def _jepsen_bank(ops: Sequence[Op], key: str, options: JudgeOptions) -> Judgement:
    """Judge a bank whose reads map accounts to balances. Jepsen records neither the accounts nor the total."""
    reads = [op for op in ops if op.op == "balances" and op.ok]
    names = {name for op in reads for name in op.result}
    accounts = sorted(names, key=lambda name: (len(name), name))

    def listed(balances: Mapping[str, int | None]) -> list[int]:
        return [balance for name in accounts if (balance := balances.get(name)) is not None]

    others = [op for op in ops if op.op != "balances" or not op.ok]
    reads = [replace(op, result=listed(op.result)) for op in reads]
    totals = Counter(sum(op.result) for op in reads if op.result)
    total = max(totals, key=totals.__getitem__, default=0) if options.total is None else options.total
    return bank.judge(
        reads + others,
        key,
        accounts,
        total,
        negative_balances=options.negative_balances,
        needs_concurrency=False,
    )


def _locks(ops: Sequence[Op], options: JudgeOptions, recorded: Recorded) -> list[Judgement]:
    if recorded is None:
        judge = partial(_jepsen_lock, bounds=options.bounds)
        return judge_each(locks.CHECK, ops, (locks.ACQUIRE, locks.RELEASE), judge)
    limits = {"seconds": options.bounds.seconds, "points": options.bounds.points}
    return workloads.make("lock", **{**recorded, **limits}).judge(ops)


def _jepsen_lock(ops: Sequence[Op], key: str, bounds: Bounds) -> Judgement:
    """Judge a lock that is held until it is released. In a run of the lab, a silent holder may have been killed."""
    lock = locks.LockHistory([], [], [])
    for own in by_client(op for op in ops if op.outcome != FAIL):
        if any(op.outcome == UNKNOWN for op in own[:-1]):
            reason = f"{own[0].client} continues after :info; give it a new number there, as Jepsen does"
            return conclude(locks.CHECK, key, len(ops), reason=reason)
        held: list[Op] = []
        for op in own:
            if op.op == locks.RELEASE and held:
                lock.holds.append(locks.LockInterval(held.pop(), op.start, op))
            elif op.ok:
                (held if op.op == locks.ACQUIRE else lock.strays).append(op)
        lock.holds += [locks.LockInterval(op, math.inf) for op in held]
    lock.holds.sort(key=attrgetter("got"))
    refused = (op for op in ops if op.op == locks.ACQUIRE and op.outcome == FAIL)
    lock.refusals = sum(_meets_other_holder(op, lock.holds) for op in refused)
    return locks.judge(lock, key, bounds=bounds)


def _meets_other_holder(op: Op, holds: Sequence[locks.LockInterval]) -> bool:
    index = bisect.bisect_left(holds, op.end, key=attrgetter("got")) - 1
    return index >= 0 and holds[index].client != op.client and holds[index].until > op.start


def _queues(ops: Sequence[Op], options: JudgeOptions, recorded: Recorded) -> list[Judgement]:
    if recorded is None:
        return queues.judge_all(_without_drains(ops), options.redelivery)
    given = {"redelivery": True} if options.redelivery else {}
    return workloads.make("queue", **{**recorded, **given}).judge(ops)


def _without_drains(ops: Sequence[Op]) -> Iterator[Op]:
    """Replace each drain with a dequeue for each of its messages, and one that finds the queue empty."""
    # an unanswered drain may have taken any number of messages, so an empty queue proves no loss
    uncertain = {op.key for op in ops if op.op == "drain" and op.outcome == UNKNOWN}
    for op in ops:
        if op.op == "enqueue" or not op.ok:
            yield op
            continue
        for message in [*op.result, None] if op.op == "drain" else [op.result]:
            if message is not None or op.key not in uncertain:
                yield replace(op, op="dequeue", result=message)


MODELS: Mapping[str, HistoryModel] = {
    "register": HistoryModel(
        "register", {"read": "read", "write": "write"}, partial(_registers, atomic.CHECK)
    ),
    "cas": HistoryModel("cas", {op: op for op in swaps.OPS}, partial(_registers, swaps.CHECK)),
    "set": HistoryModel(
        "set", {"add": "add", "remove": "remove", "read": "list"}, lambda ops, *_: sets.judge_all(ops)
    ),
    "append": HistoryModel("transactions", {"txn": "txn"}, _transactions),
    "kv": HistoryModel(
        "kv",
        {op: op for op in key_value.OPS},
        lambda ops, options, _: key_value.judge_all(ops, options.bounds),
    ),
    "bank": HistoryModel("bank", {"read": "balances", "transfer": "transfer"}, _banks, ("open",)),
    "lock": HistoryModel("lock", {"acquire": "acquire", "release": "release"}, _locks, ("read", "write")),
    "queue": HistoryModel("queue", {op: op for op in ("enqueue", "dequeue", "drain")}, _queues),
}
