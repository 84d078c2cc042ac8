"""Session guarantees: a client never reads an older value than before, and it reads its own writes.

Each key has one writer, which writes increasing integers. A write with unknown outcome may take effect at any
later time and overwrite greater numbers. But it takes effect once, and before the first read of its number ends: all
clients must see the writes in one order.
"""

from __future__ import annotations

import bisect
import math
import operator
from collections.abc import Iterable, Sequence

from laila.lab.checkers import cycles
from laila.lab.checkers.atomic import impossible
from laila.lab.checkers.missed_writes import later_loss, lost_or_stale, lost_writes
from laila.lab.checkers.operations import FAIL, OK, Op, by_client, describe, invalid_times
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, excused, judge_each

CHECK = "session guarantees"
BACKWARDS = "a client read an older value than before"
OWN = "a client did not read what it had written"
NOT_A_COUNTER = "a value that is not one of the writer's numbers"
NO_ORDER = "reads that no order of the writes allows"
NOTHING = 0
"""The number of a read that found nothing."""

SessionPair = tuple[Op, Op]
"""A read or a write, and a later read by the same client, which must not find an older value."""


def judge_all(ops: Iterable[Op]) -> list[Judgement]:
    """Judge each key, sorted by key."""
    return judge_each(CHECK, ops, ("read", "write"), judge)


def judge(ops: Sequence[Op], key: str) -> Judgement:
    """Judge the reads of one key by all clients."""
    written = sorted((op for op in ops if op.op == "write"), key=lambda op: op.start)
    reads = [op for op in ops if op.op == "read" and op.outcome == OK]
    numbers = [op.value for op in written]
    count = len(numbers) + len(reads)
    if not all(map(_is_number, numbers)) or any(map(operator.ge, numbers, numbers[1:], strict=False)):
        reason = "the writer did not write increasing numbers, so their order is unknown"
        return conclude(CHECK, key, count, reason=reason)
    if reason := invalid_times([*written, *reads]):
        return conclude(CHECK, key, count, reason=reason)
    writes: dict[object, Op] = {op.value: op for op in written}
    explanations: list[Explanation] = []
    steps: list[SessionPair] = []
    for own in by_client(op for op in ops if op.outcome == OK):
        violations, allowed = _of_client(own, writes)
        explanations += violations
        steps += allowed
    late = {id(read) for before, read in steps if _number(read) < _number(before)}
    if late:  # otherwise the order of the numbers is a valid one
        explanations += _WriteOrder(written, reads, steps).violations()
    if explanations:
        first, *rest = sorted(explanations, key=lambda why: why.offender.end)
        first = lost_or_stale(first, ops) if first.kind in (BACKWARDS, OWN) else first
        old = [why for why in rest if why.kind in (BACKWARDS, OWN)]
        missed = [(why.offender, _number(why.operations[0])) for why in old]
        loss = later_loss(first, missed, old.__getitem__, ops)
        lost = lost_writes(loss or first, ops)
        return conclude(CHECK, key, count, [first], count=len(explanations), loss=loss, affected=lost)
    if not steps:
        reason = "no client read it twice, or after it wrote it, so there was nothing to compare"
    elif all(id(read) in late for _, read in steps):
        reason = "every read that could be compared went back to an unanswered write"
    elif any(op.outcome != FAIL for op in written) and all(op.result is None for op in reads):
        reason = "no read found a value, so the store may keep nothing"
    excuses = excused("reads that are correct only if an unanswered write took effect late", len(late))
    return conclude(CHECK, key, count, reason=reason, excuses=excuses)


def _of_client(own: Sequence[Op], writes: dict[object, Op]) -> tuple[list[Explanation], list[SessionPair]]:
    """Return the violations in one client's reads, and the steps that are not violations by themselves."""
    explanations: list[Explanation] = []
    before: dict[str, Op] = {}
    """The last read and the last write."""
    steps: list[SessionPair] = []
    for op in own:
        if op.op == "read":
            if (why := _without_write(op, writes)) is not None:
                explanations.append(why)
                continue
            value = _number(op)
            unanswered = value != NOTHING and not writes[value].ok
            for last in before.values():
                if value < _number(last) and not unanswered:
                    mine = (OWN, ", by the same client, was acknowledged")
                    kind, how = mine if last.op == "write" else (BACKWARDS, " by the same client")
                    text = f"{describe(op)} began after {describe(last)}{how}"
                    explanations.append(Explanation(kind, text, (last, op), op))
                else:
                    steps.append((last, op))
        before[op.op] = op
    return explanations, steps


class _WriteOrder:
    """The graph of which write took effect before which. A cycle means that no order fits.

    Write n is node 2n + 1. Node 2n stands for the start of that write, and so comes before it and all later ones.
    """

    def __init__(self, written: Sequence[Op], reads: Sequence[Op], steps: Sequence[SessionPair]) -> None:
        self.writes = [op for op in written if op.outcome != FAIL]
        self.nodes = {op.value: 2 * n + 1 for n, op in enumerate(self.writes)}
        self.reads = [op for op in reads if _is_number(op.result) and op.result in self.nodes]
        self.steps = [(a, b) for a, b in steps if NOTHING != _number(a) != _number(b)]

    def violations(self) -> list[Explanation]:
        """Explain the first read after which no order is possible."""
        if not self._cycle(math.inf):
            return []
        ends = sorted(op.end for op in self.reads)
        until = ends[bisect.bisect_left(ends, True, key=lambda end: bool(self._cycle(end)))]
        cycle = self._cycle(until)
        edges = set(zip(cycle, [*cycle[1:], cycle[0]], strict=True))
        steps = {self._edge(step): step for step in self.steps if step[1].end <= until}
        listed = sorted((steps[edge] for edge in edges & steps.keys()), key=lambda step: step[1].end)[-2:]
        offender = listed[-1][1]
        text = "; ".join(f"{describe(read)} followed {describe(before)}" for before, read in listed)
        text += ". An unanswered write takes effect only once, before it is first read"
        return [Explanation.of(NO_ORDER, text, (op for step in listed for op in step), offender)]

    def _edge(self, step: SessionPair) -> tuple[int, int]:
        return self.nodes[_number(step[0])], self.nodes[_number(step[1])]

    def _cycle(self, until: float) -> list[int]:
        """Return a cycle among the reads that ended by then; empty if there is none."""
        starts = [op.start for op in self.writes]
        after_all = 2 * len(self.writes)
        graph: dict[int, set[int]] = {node: set() for node in range(after_all + 1)}
        for n, write in enumerate(self.writes):
            graph[2 * n] = {2 * n + 1, 2 * n + 2}
            if write.ok:
                graph[2 * n + 1].add(2 * n + 2)
        for read in self.reads:
            if starts[(node := self.nodes[read.result]) // 2] <= read.end <= until:
                graph[node].add(2 * bisect.bisect_right(starts, read.end))
        for first, second in (self._edge(step) for step in self.steps if step[1].end <= until):
            graph[first].add(second)
        component = next(cycles.components(graph), None)
        return [] if component is None else cycles.short_cycle(graph, component)


def _without_write(read: Op, writes: dict[object, Op]) -> Explanation | None:
    """Return a violation if no write can have caused this value at that time."""
    if read.result is None:
        return None
    if not _is_number(read.result):
        return Explanation(NOT_A_COUNTER, describe(read), (read,), read)
    return impossible(read, writes.get(read.result))


def _number(op: Op) -> int:
    value = op.value if op.op == "write" else op.result
    return NOTHING if value is None else int(value)


def _is_number(value: object) -> bool:
    return type(value) is int and value > NOTHING
