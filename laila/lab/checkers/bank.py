"""Bank: transfers move money between accounts, so every read of all balances must have the same total.

The `result` of `balances` is a list of integers, one per account. The list may be empty until a node has returned the
accounts once, because a replica may receive them late.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter

from laila.lab.checkers.operations import Op, concurrent, describe, invalid_times
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "bank"
OPS = ("transfer", "balances")
TOTAL = "the total of the balances is wrong"
ACCOUNTS = "the number of accounts is wrong"
NEGATIVE = "an account is overdrawn"
UNTESTED = "all reads returned the same balances, so no transfer was observed"


def judge_all(
    ops: Iterable[Op], accounts: int, total: int, negative_balances: bool = False
) -> list[Judgement]:
    """Judge each key, sorted by key. Each key is a bank with `accounts` accounts that hold `total` together."""
    judge_one = partial(judge, accounts=range(accounts), total=total, negative_balances=negative_balances)
    return judge_each(CHECK, ops, OPS, judge_one)


def judge(
    ops: Sequence[Op],
    key: str,
    accounts: Sequence[object],
    total: int,
    *,
    negative_balances: bool = False,
    needs_concurrency: bool = True,
) -> Judgement:
    """Judge one bank. An explanation shows the wrong read and the last correct one before it.

    `accounts` are the names of the accounts, in the order of their balances. With `needs_concurrency`, a correct
    history gets an unknown verdict unless two operations overlapped.
    """
    if reason := invalid_times(ops):
        return conclude(CHECK, key, len(ops), reason=reason)
    reads = sorted((op for op in ops if op.op == "balances" and op.ok), key=attrgetter("end"))
    opened: dict[str, float] = {}
    violations = []
    last_correct = None
    for op in reads:
        if op.result:
            opened.setdefault(op.node, op.end)
        elif op.start <= opened.get(op.node, math.inf):
            continue
        if len(op.result) != len(accounts):
            kind = ACCOUNTS
            detail = f"has {len(op.result)} accounts, not {len(accounts)}"
        elif sum(op.result) != total:
            kind = TOTAL
            detail = f"has a total of {sum(op.result)}, not {total}"
        elif (lowest := min(op.result)) < 0 and not negative_balances:
            kind = NEGATIVE
            detail = f"has {lowest} in account {accounts[op.result.index(lowest)]}"
        else:
            last_correct = op
            continue
        violations.append(Explanation.of(kind, f"{describe(op)} {detail}", (last_correct, op), op))
    return conclude(
        CHECK, key, len(ops), violations, _why_vacuous(ops, reads, set(opened), needs_concurrency)
    )


def _why_vacuous(ops: Sequence[Op], reads: Sequence[Op], opened: set[str], needs_concurrency: bool) -> str:
    """Return why a correct history proves nothing, or an empty string if it does prove something."""
    if never_opened := sorted({op.node for op in reads} - opened):
        return f"no read through {', '.join(never_opened) or 'any node'} found the accounts"
    if len({tuple(op.result) for op in reads if op.result}) < 2:
        return UNTESTED
    last = max((op.end for op in ops if op.op == "transfer" and op.ok), default=-math.inf)
    if needs_concurrency and not concurrent([op for op in ops if op.start <= last]):
        return "no two operations ran at the same time, so their isolation was not tested: use more clients"
    return ""
