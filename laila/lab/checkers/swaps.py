"""Registers with compare-and-set, judged by search, for each key.

`read` has the value that it found in `result`. `write` has its value in `value`. `cas` has [old, new] in `value`, and
whether it swapped in `result`. A write or swap with unknown outcome may take effect at any later time, or never. A
refused one never does.
"""

from __future__ import annotations

import bisect
import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final

from laila.lab.checkers.atomic import impossible
from laila.lab.checkers.missed_writes import Overwrites, late_writes, lost_or_stale, lost_writes
from laila.lab.checkers.operations import FAIL, OK, Op, describe, hashable, invalid_times, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each
from laila.lab.checkers.wing_gong import (
    DEFAULT_BOUNDS,
    IMPOSSIBLE,
    Bounds,
    ModelCall,
    SearchResult,
    Unit,
    search,
    smallest,
)

CHECK = "linearizable compare-and-set"
OPS = ("read", "write", "cas")
TWICE = "one value was swapped twice"
READ_WRONG = "a read that no order of the operations allows"
SWAP_WRONG = "a swap that no order of the operations allows"
KEPT_WRONG = "a swap that failed although the expected value was present"
UNTESTED = "no operation followed an acknowledged change, so there is nothing to judge"

MAX_LISTED = 12
"""The maximum number of operations in an explanation."""
READ, WRITE, SWAP, KEPT = range(4)
"""Kinds of calls: (READ, found), (WRITE, new), (SWAP, old, new); (KEPT, old) is a swap that found another value."""
OTHER: Final = ("any other value",)
"""Stands for all values that no call reads or compares with: they need not be distinguished."""


def judge_all(ops: Iterable[Op], bounds: Bounds = DEFAULT_BOUNDS) -> list[Judgement]:
    """Judge each key, sorted by key; the bounds apply to each."""
    return judge_each(CHECK, ops, OPS, partial(judge, bounds=bounds))


def judge(
    ops: Sequence[Op], key: str, bounds: Bounds = DEFAULT_BOUNDS, *, needs_swap: bool = True
) -> Judgement:
    """Judge one register, whose initial value is None.

    With `needs_swap`, a correct history gets an unknown verdict unless at least one swap succeeded.
    """
    calls = [call for op in ops if (call := call_of(op)) is not None]
    count = sum(call.end < math.inf for call in calls)
    if reason := invalid_times(call.op for call in calls):
        return conclude(CHECK, key, count, reason=reason)
    result = decide(calls, bounds)
    if result.blocked is not None:
        why = lost_or_stale(explain(calls, result.blocked, ops), ops)
        return conclude(CHECK, key, count, [why], affected=lost_writes(why, ops))
    if result.reason:
        violations = _without_source(calls, ops)
        lost = [op for why in violations for op in lost_writes(why, ops)]
        return conclude(CHECK, key, count, violations, result.reason, affected=lost)
    if needs_swap and not any(op.op == "cas" and op.ok and op.result is True for op in ops):
        return conclude(CHECK, key, count, reason="no swap succeeded, so there is nothing to judge")
    reason, excuses = late_writes(ops)
    return conclude(CHECK, key, count, reason=reason if tested(ops) else UNTESTED, excuses=excuses)


def _without_source(calls: Sequence[ModelCall], ops: Sequence[Op]) -> list[Explanation]:
    """Explain the first call that found a value that had never been written, or which had certainly been replaced.

    This needs no search, so it also works where many open calls make the search give up.
    """
    changes = sorted((call for call in calls if not call.read_only), key=lambda call: call.start)
    starts: dict[Hashable, list[float]] = defaultdict(list, {None: [-math.inf]})
    ends: dict[Hashable, list[float]] = defaultdict(list, {None: [-math.inf]})
    for call in changes:
        starts[call.what[-1]].append(call.start)
        ends[call.what[-1]].append(call.end)
    latest = {value: list(accumulate(own, max)) for value, own in ends.items()}
    replaced = Overwrites(call.op for call in changes if not call.open)

    finders = (call for call in calls if call.what[0] in (READ, SWAP) and not call.open)
    for call in sorted(finders, key=lambda call: call.end):
        if not (begun := bisect.bisect_right(starts.get(value := call.what[1], ()), call.end)):
            return [_explain_alone(call, calls, ops)]
        if (written := latest[value][begun - 1]) < replaced.before(call.start):
            newer = next(
                change.op for change in changes if written < change.start and change.end < call.start
            )
            text = f"{describe(call.op)} began after {describe(newer)} had replaced that value"
            kind = READ_WRONG if call.what[0] == READ else SWAP_WRONG
            return [lost_or_stale(Explanation.of(kind, text, (newer, call.op), call.op), ops)]
    return []


def tested(ops: Sequence[Op]) -> bool:
    """Whether a read or a swap followed an acknowledged change. Otherwise a correct history proves nothing."""
    done = [op for op in ops if op.outcome == OK]
    changes = (op.end for op in done if op.op == "write" or (op.op == "cas" and op.result is True))
    first = min(changes, default=math.inf)
    return any(op.start > first and op.op != "write" for op in done)


# -- the model


def call_of(op: Op) -> ModelCall | None:
    """Return the call of an operation; None for a refused operation and for a read without an answer."""
    if op.outcome == FAIL or (op.op == "read" and op.outcome != OK):
        return None
    end = op.end if op.outcome == OK else math.inf
    if op.op == "read":
        return ModelCall((READ, hashable(op.result)), op.start, end, op, read_only=True)
    if op.op == "write":
        return ModelCall((WRITE, hashable(op.value)), op.start, end, op)
    old, new = (hashable(value) for value in op.value)
    swapped = op.outcome != OK or op.result is True
    if swapped:
        return ModelCall((SWAP, old, new), op.start, end, op)
    return ModelCall((KEPT, old), op.start, end, op, read_only=True)


def decide(calls: Sequence[ModelCall], bounds: Bounds = DEFAULT_BOUNDS) -> SearchResult:
    """Search for an order of the calls."""
    return search(None, step, simplified(calls), bounds)


def step(state: Any, what: tuple[Any, ...]) -> Any:
    """The model of a register with compare-and-set: return the next state, or IMPOSSIBLE."""
    kind = what[0]
    value = what[1]
    if kind == READ:
        return state if state == value else IMPOSSIBLE
    if kind == WRITE:
        return value
    if kind == SWAP:
        return what[2] if state == value else IMPOSSIBLE
    return IMPOSSIBLE if state == value else state


def simplified(calls: Sequence[ModelCall]) -> list[ModelCall]:
    """Return the calls in a simpler form for the search.

    Values that no call reads or compares with become one value. Open swaps whose old value never exists are left out.
    """
    asked = {call.what[1] for call in calls if call.what[0] != WRITE}
    there = {None, *(call.what[-1] for call in calls if call.what[0] in (WRITE, SWAP))}
    kept = []
    for call in calls:
        kind = call.what[0]
        new = call.what[-1]
        if kind == SWAP and call.open and call.what[1] not in there:
            continue
        if kind in (WRITE, SWAP) and new not in asked:
            what = (WRITE, OTHER) if kind == WRITE else (SWAP, call.what[1], OTHER)
            call = ModelCall(what, call.start, call.end, call.op)
        kept.append(call)
    return kept


# -- explanations: the few operations that contradict each other, in words


def explain(calls: Sequence[ModelCall], blocked: ModelCall, ops: Sequence[Op]) -> Explanation:
    """Explain why the calls have no valid order. `ops` are all operations, including the refused ones."""
    own = next(call for call in calls if call.op is blocked.op)
    value = own.what[1]

    def related(unit: Unit) -> bool:
        return value in unit[0].what[1:]

    # only the shortest illegal prefix: with later answers, the explanation could be that of a later contradiction
    units: list[Unit] = [(call,) for call in calls if call.end <= own.end]
    kept = [call for unit in smallest(units, own, _Parts(calls).judge, related) for call in unit]
    kept.sort(key=lambda call: (call.start, call.end))
    return _describe_conflict(kept, own, calls, ops)


class _Parts:
    """Searches for an order of a few calls, while all others are weakened: they may take effect late or never."""

    def __init__(self, calls: Iterable[ModelCall]) -> None:
        self.to: dict[Hashable, list[ModelCall]] = defaultdict(list)
        """For each value, the weakened calls that write it."""
        self.away: dict[Hashable, list[ModelCall]] = defaultdict(list)
        """For each value, the weakened swaps that replace it."""
        self.writes: list[ModelCall] = []
        """Weakened writes, sorted by start."""
        for call in sorted(calls, key=lambda call: call.start):
            if not call.read_only:
                weak = ModelCall(call.what, call.start, math.inf, call.op)
                self.to[weak.what[-1]].append(weak)
                if weak.what[0] == SWAP:
                    self.away[weak.what[1]].append(weak)
                else:
                    self.writes.append(weak)

    def judge(self, kept: Sequence[Unit], bounds: Bounds) -> SearchResult:
        chosen = [call for unit in kept for call in unit]
        return decide([*chosen, *self._relevant(chosen)], bounds)

    def _relevant(self, chosen: Sequence[ModelCall]) -> list[ModelCall]:
        """Return the other calls that can matter: those that write a value that a chosen call needs, or replace one."""
        mine = {id(call.op) for call in chosen}
        refusing = {call.what[1] for call in chosen if call.what[0] == KEPT}
        asked = {call.what[1] for call in chosen if call.what[0] in (READ, SWAP)} | refusing
        front = list(asked)
        while front:
            for call in self.to[front.pop()]:
                if call.what[0] == SWAP and call.what[1] not in asked:
                    asked.add(call.what[1])
                    front.append(call.what[1])
        relevant = {id(call): call for value in asked for call in self.to[value]}
        if refusing:  # each needs at most one other value, and the earliest writes are sufficient
            count = sum(call.what[0] == KEPT for call in chosen)
            others = (call for call in self.writes if id(call) not in relevant and id(call.op) not in mine)
            relevant |= {id(call): call for call, _ in zip(others, range(count), strict=False)}
            for value in (None, *asked, *(call.what[-1] for call in chosen if call.what[0] in (WRITE, SWAP))):
                relevant |= {id(call): call for call in self.away[value]}
        return [call for call in relevant.values() if id(call.op) not in mine]


def _describe_conflict(
    kept: Sequence[ModelCall], blocked: ModelCall, calls: Sequence[ModelCall], ops: Sequence[Op]
) -> Explanation:
    offender = blocked if blocked in kept else max(kept, key=lambda call: call.end)
    chosen = tuple(call.op for call in kept)
    kinds = {call.what[0] for call in kept}
    value = offender.what[1]
    if len(kept) == 1 and kinds != {KEPT}:
        return _explain_alone(offender, calls, ops)
    if kinds == {SWAP} and len({call.what[1] for call in kept}) == 1:
        there = "nothing" if value is None else short(value)
        return Explanation(
            TWICE, f"{_describe_all(chosen)}: {there} was present only once", chosen, offender.op
        )
    kind = {READ: READ_WRONG, KEPT: KEPT_WRONG}.get(offender.what[0], SWAP_WRONG)
    if len(chosen) <= MAX_LISTED:
        return Explanation(kind, f"no order fits all of: {_describe_all(chosen)}", chosen, offender.op)
    listed = (*(op for op in chosen[-MAX_LISTED:] if op is not offender.op), offender.op)
    text = (
        f"{describe(offender.op)} fits no order of {len(chosen)} operations; the last others: "
        f"{_describe_all(listed[-4:-1])}"
    )
    return Explanation(kind, text, listed, offender.op)


def _explain_alone(call: ModelCall, calls: Sequence[ModelCall], ops: Sequence[Op]) -> Explanation:
    """Explain a call that found a value which cannot have existed at that time."""
    op = call.op
    value = call.what[1]
    if any(other.what[0] in (WRITE, SWAP) and other.what[-1] == value for other in calls):
        kind = READ_WRONG if op.op == "read" else SWAP_WRONG
        return Explanation(
            kind, f"{describe(op)}, and no operation that had started by then explains it", (op,), op
        )
    refused = next(
        (candidate for candidate in ops if candidate.outcome == FAIL and _wrote(candidate) == value), None
    )
    why = impossible(op, refused)
    assert why is not None
    return why


def _describe_all(ops: Sequence[Op]) -> str:
    return "; ".join(map(describe, ops))


def _wrote(op: Op) -> Hashable:
    if op.op == "write":
        return hashable(op.value)
    return hashable(op.value[1]) if op.op == "cas" else None
