"""Porcupine's key-value model: strings with `get`, `put` and `append`, judged by search for each key.

`put` and `append` have their string in `value`, and `get` has it in `result`. Every key begins with the empty string.
These operations come only from files, which is why the model is not in `checkers/`.

All strings that no get can show count as one state, or else the search would try every order of concurrent appends.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from laila.lab.checkers.operations import FAIL, Op, times
from laila.lab.checkers.swaps import READ_WRONG, UNTESTED
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each
from laila.lab.checkers.wing_gong import DEFAULT_BOUNDS, IMPOSSIBLE, Bounds, ModelCall, search

CHECK = "linearizable key-value store"
OPS = ("get", "put", "append")
MAX_SHOWN = 40
"""The number of characters that an explanation shows of the end of a string."""


def judge_all(ops: Iterable[Op], bounds: Bounds = DEFAULT_BOUNDS) -> list[Judgement]:
    """Judge each key, sorted by key; the bounds apply to each."""
    return judge_each(CHECK, ops, OPS, partial(_judge, bounds=bounds))


def _judge(ops: Sequence[Op], key: str, bounds: Bounds) -> Judgement:
    gets = [op for op in ops if op.op == "get" and op.ok]
    changes = [op for op in ops if op.op != "get" and op.outcome != FAIL]
    model = _Model(op.result for op in gets)
    calls = [ModelCall(("get", model.state(op.result)), op.start, op.end, op, read_only=True) for op in gets]
    calls += [
        ModelCall((op.op, op.value), op.start, op.end, op)
        for op in changes
        # an unanswered change that no get shows need not have happened
        if op.ok or any(op.value in result for result in model.results)
    ]
    outcome = search(model.state(""), model.step, calls, bounds, cumulative=True)
    count = sum(op.ok for op in ops)
    if outcome.blocked is not None:
        return conclude(CHECK, key, count, [_explain(outcome.blocked.op, gets, changes)])
    tested = gets and changes and min(op.end for op in changes) < max(op.start for op in gets)
    return conclude(CHECK, key, count, reason=outcome.reason or ("" if tested else UNTESTED))


class _Model:
    """The string of one key, as far as the gets can tell it from others.

    Concurrent appends give a different string in each order. So all strings with which no result begins are one state,
    None. Any other state is the index of the first result that begins with the string, and the string's length.
    """

    def __init__(self, results: Iterable[str]) -> None:
        self.results = sorted(set(results))

    def state(self, string: str) -> tuple[int, int] | None:
        index = bisect.bisect_left(self.results, string)
        if index < len(self.results) and self.results[index].startswith(string):
            return index, len(string)
        return None

    def step(self, state: tuple[int, int] | None, what: tuple[Any, ...]) -> Any:
        name, argument = what
        if name == "get":
            return state if state == argument else IMPOSSIBLE
        if name == "put":
            return self.state(argument)
        if state is None:
            return None
        index, length = state
        return self.state(self.results[index][:length] + argument)


def _explain(get: Op, gets: Sequence[Op], changes: Sequence[Op]) -> Explanation:
    """Show the first get that no order allows, with the last get and the last change that ended before it began."""
    earlier = ([op for op in ops if op.end < get.start] for ops in (gets, changes))
    context = [max(ops, key=attrgetter("start")) for ops in earlier if ops]
    text = _describe(get)
    if context:
        text += f"; it began after {' and '.join(map(_describe, context))}"
    return Explanation.of(READ_WRONG, text, (*context, get), get)


def _describe(op: Op) -> str:
    if op.op == "get":
        return f"the get by {op.client} that returned {_ending(op.result)} {times(op)}"
    return f"the {op.op} of {_ending(op.value)} by {op.client} {times(op)}"


def _ending(string: str) -> str:
    return repr(string if len(string) <= MAX_SHOWN else "…" + string[-MAX_SHOWN:])
