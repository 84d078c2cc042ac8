"""A checker lists all lost writes, and nothing else. In these histories, operation number n starts at n seconds."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from laila.lab.checkers import atomic, queues, sessions, sets, swaps, transactions
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement, Verdict
from laila.lab.history.read import mark_uncertain

Judge = Callable[[list[Op], str], Judgement]
registers = pytest.mark.parametrize("judge", [atomic.judge, swaps.judge, sessions.judge])


def history(*steps: tuple[str, str, Any]) -> list[Op]:
    """Each step is a node, an operation, and its argument or result."""
    ops = []
    for n, (node, op, data) in enumerate(steps):
        value, result = (None, data) if op in ("read", "list", "dequeue") else (data, None)
        ops.append(Op(f"{node}/0", node, op, "k", value, result, n, n + 0.5))
    return ops


def lost(judgement: Judgement) -> list[float]:
    assert judgement.verdict is Verdict.ILLEGAL
    return [op.start for op in judgement.affected]


def test_a_set_lists_lost_additions_and_removals_but_not_late_ones() -> None:
    additions = [("a", "add", n) for n in range(5)]
    ops = history(*additions, ("a", "remove", 4), ("a", "list", [1, 4]), ("b", "list", [0, 1, 4]))
    assert lost(sets.judge(ops, "k")) == [2, 3, 5]
    assert mark_uncertain(sets.judge(ops, "k"), "a line is missing").affected == ()


def test_a_removal_that_one_node_has_applied_is_not_lost() -> None:
    ops = history(("a", "add", 1), ("a", "remove", 1), ("a", "list", []), ("b", "list", [1]))
    assert lost(sets.judge(ops, "k")) == []


def test_a_queue_lists_its_lost_messages() -> None:
    ops = history(*(("a", "enqueue", n) for n in range(3)), ("a", "dequeue", 1), ("a", "dequeue", None))
    assert lost(queues.judge(ops, "k")) == [0, 2]


def test_a_transaction_with_several_lost_appends_is_listed_once() -> None:
    ops = history(*(("a", "txn", [["append", "x", n], ["append", "y", n]]) for n in range(3)))
    ops = [replace(op, result=op.value) for op in ops]
    reads = [["r", "x", [0]], ["r", "y", [0]]]
    ops.append(
        Op("a/0", "a", "txn", transactions.CLOSING, [["r", "x", None], ["r", "y", None]], reads, 9, 10)
    )
    assert [lost(one) for one in transactions.judge(ops, "read-committed")] == [[1, 2]]


@registers
@pytest.mark.parametrize("seed", range(5))
def test_a_register_lists_the_writes_of_every_rollback(judge: Judge, seed: int) -> None:
    """The first episode is a rollback. In the others, the newer value may survive the reads of the old one."""
    rng = random.Random(seed)  # noqa: S311  repeatable on purpose
    steps: list[tuple[str, str, Any]] = [("a", "read", None)]
    expected: list[int] = []
    for episode in ("rollback", *rng.choices(("rollback", "all lag", "one lags"), k=8)):
        old, *newer = range(len(steps), len(steps) + rng.randint(2, 5))
        steps += [("a", "write", n) for n in (old, *newer)]
        steps += [(node, "read", old) for node in ("a" if episode == "one lags" else "ab")]
        if episode == "all lag":
            steps.append(("a", "read", newer[-1]))
        if episode == "rollback":
            expected += newer
    assert lost(judge(history(*steps), "k")) == expected


@registers
def test_a_stale_read_loses_nothing(judge: Judge) -> None:
    ops = history(("a", "write", 1), ("a", "write", 2), ("a", "read", 1), ("a", "read", 2))
    assert lost(judge(ops, "k")) == []


def test_a_lost_write_may_overlap_the_one_that_survives() -> None:
    ops = history(("a", "write", 1), ("b", "write", 2), ("a", "read", 2), ("a", "read", 1))
    ops[0] = replace(ops[0], end=1.2)
    assert lost(atomic.judge(ops, "k")) == [1]
