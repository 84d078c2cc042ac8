"""The key-value model and Jepsen's lock, beside a search through all orders."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict, worst
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.history import key_value
from laila.lab.history.models import MODELS, JudgeOptions
from tests.support.effort import amount
from tests.support.histories import seeded


def after(state: str, op: Op) -> str | None:
    """The string or the lock's holder after an operation; None if the operation is impossible."""
    match op.op:
        case "get":
            return state if op.result == state else None
        case "acquire":
            return None if state else op.client
        case "release":
            return "" if state == op.client else None
    return op.value if op.op == "put" else state + op.value


def possible(ops: Sequence[Op], state: str = "") -> bool:
    deadline = min((op.end for op in ops if op.ok), default=None)
    return deadline is None or any(
        possible([one for one in ops if one is not op], following)
        for op in ops
        if op.outcome != FAIL and op.start < deadline and (following := after(state, op)) is not None
    )


def strings(rng: random.Random) -> list[Op]:
    ops, states = [], [""]
    for number in range(rng.randint(3, 8)):
        name = rng.choice(("get", "get", "append", "append", "put"))
        outcome = rng.choices((OK, UNKNOWN, FAIL), (7, 2, 1))[0]
        start, end = number - 2 * rng.random(), math.inf if outcome == UNKNOWN else number + 2 * rng.random()
        op = Op(str(number), "", name, "", rng.choice(("a", "b", "ab", "")), None, start, end, outcome)
        if name == "get":
            op = replace(op, value=None, result=rng.choice(states[-2:]))
        else:
            states.append(after(states[-1], op))
        ops.append(op)
    return ops


def holds(rng: random.Random) -> list[Op]:
    ops = []
    for client in "abc"[: rng.randint(2, 3)]:
        now, holding = 3 * rng.random(), False
        for _ in range(rng.randint(2, 4)):
            name = "release" if holding == (rng.random() < 0.95) else "acquire"
            outcome = rng.choices((OK, UNKNOWN, FAIL), (7, 1, 2))[0]
            end = math.inf if outcome == UNKNOWN else now + 2 * rng.random()
            ops.append(Op(client, "", name, "", None, None, now, end, outcome))
            if outcome == UNKNOWN:
                break
            now, holding = end + rng.random(), name == "acquire" if outcome == OK else holding
    return ops


@pytest.mark.parametrize(("model", "generate"), [("kv", strings), ("lock", holds)])
def test_it_agrees_with_a_search_through_all_orders(
    model: str, generate: Callable[[random.Random], list[Op]]
) -> None:
    verdicts: Counter[Verdict] = Counter()
    for seed in range(amount(2000, 50_000)):
        ops = generate(seeded(seed))
        verdict = worst(MODELS[model].judge(ops, JudgeOptions(), None))
        assert (verdict is not Verdict.ILLEGAL) == possible(ops), seed
        verdicts[verdict] += 1
    assert min(verdicts[Verdict.OK], verdicts[Verdict.ILLEGAL]) > 100


def test_concurrent_appends_are_not_tried_in_every_order() -> None:
    ops = [Op(letter, "", "append", "", letter, None, 0, 1) for letter in "abcdefghij"]
    ops.append(Op("k", "", "get", "", None, "abcdefghi", 2, 3))
    assert worst(key_value.judge_all(ops, Bounds(points=2000))) is Verdict.ILLEGAL
    assert worst(key_value.judge_all(ops, Bounds(points=5))) is Verdict.UNKNOWN
