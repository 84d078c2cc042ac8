"""Banks: transfers move money between accounts, so every read of all balances has the same total.

`balances` has a list of whole numbers in `result`, one for each account. The list may be empty until its node has shown
the accounts once, because a replica may get them late.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter

from laila.lab.checkers.operations import Op, backwards, concurrent, said
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "bank"
TOTAL = "the balances have a wrong total"
ACCOUNTS = "the number of accounts is wrong"
NEGATIVE = "an account is overdrawn"


def judge_all(ops: Iterable[Op], accounts: int, total: int) -> list[Judgement]:
    """Judge each key, sorted by key. Each is a bank with so many accounts, and so much money in all of them."""
    return judge_each(CHECK, ops, ("transfer", "balances"), partial(judge, accounts=accounts, total=total))


def judge(ops: Sequence[Op], key: str, accounts: int, total: int) -> Judgement:
    """Judge one bank. An explanation has the wrong read, and the last right one before it."""
    if reason := backwards(ops):
        return conclude(CHECK, key, len(ops), reason=reason)
    reads = sorted((op for op in ops if op.op == "balances" and op.ok), key=attrgetter("end"))
    opened: dict[str, float] = {}
    faults, right = [], None
    for op in reads:
        if op.result:
            opened.setdefault(op.node, op.end)
        elif op.start <= opened.get(op.node, math.inf):
            continue
        if len(op.result) != accounts:
            kind, but = ACCOUNTS, f"has {len(op.result)} accounts, not {accounts}"
        elif sum(op.result) != total:
            kind, but = TOTAL, f"has a total of {sum(op.result)}, not {total}"
        elif min(op.result) < 0:
            kind, but = NEGATIVE, f"has {min(op.result)} in account {op.result.index(min(op.result))}"
        else:
            right = op
            continue
        faults.append(Explanation.of(kind, f"{said(op)} {but}", (right, op), op))
    return conclude(CHECK, key, len(ops), faults, _vacuous(ops, reads, set(opened)))


def _vacuous(ops: Sequence[Op], reads: Sequence[Op], opened: set[str]) -> str:
    """Return why a correct history proves nothing; empty when it proves something."""
    if blind := sorted({op.node for op in reads} - opened):
        return f"no read through {', '.join(blind)} found the accounts"
    if len({tuple(op.result) for op in reads if op.result}) < 2:
        return "no two reads gave different balances, so no transfer was seen"
    last = max((op.end for op in ops if op.op == "transfer" and op.ok), default=-math.inf)
    if not concurrent([op for op in ops if op.start <= last]):
        return "no two operations ran at the same time, so their isolation was not tested: use more clients"
    return ""
