"""Linearizability of registers with concurrent writes and reads: decided exactly, in O(n log n), for each key.

`write` has in `value` a value that is written only once. `read` has in `result` the value that was found; None is an
empty register. A write with unknown outcome may take effect at any later time, or never. A refused write never takes
effect: its value must not be read. Failed reads are ignored.

Linearizable means: each operation takes effect at one instant between its start and its end, and every read returns the
value of the last write before it. The write of each read is known, so the question can be decided after Gibbons and
Korach ("Testing shared memories", 1997):

- The operations with one value (its write and its reads) are a *cluster*. They follow each other without another value
  in between, so a cluster has a zone: from the earliest end to the latest start in it.
- A history is correct when no read ends before its write starts, and no two clusters must each come before the other. A
  cluster must come before another one if one of its operations ended before one of the other started.
"""

from __future__ import annotations

import bisect
import math
import operator
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence

from laila.lab.checkers.operations import FAIL, OK, Op, plain, said, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "linearizable register"
READ, WRITE = "read", "write"
PHANTOM = "a value that no client wrote"
REFUSED = "a value whose write was refused"
EARLY = "a value before its write was begun"
LOST = "an acknowledged write that is not there"
STALE = "a value older than an acknowledged one"
BACK = "a value older than one that was read before"

EXPLAINED = 10_000
"""The most contradictions that are compared for the smallest explanation; all are counted."""
LOOKED = 2_000_000
"""The most reads that are examined to make explanations smaller."""

Contradiction = tuple[int | None, ...]
"""Operations by number; the last one is the read with the wrong answer. A read that its write cannot have caused is
(read,) or (write, read). Else it is (a, b, c, d): `a` of the older value ended before `b` of the newer one began, and
`c` of the newer one ended before `d` of the older one began. `a` is None when the older value is the initial one.
"""


def judge_all(ops: Iterable[Op]) -> list[Judgement]:
    """Judge each key, sorted by key; operations other than reads and writes are ignored."""
    return judge_each(CHECK, ops, (READ, WRITE), judge)


def judge(ops: Sequence[Op], key: str) -> Judgement:
    """Judge one register; the verdict is unknown when no read began after an acknowledged write."""
    made = [op for op in ops if op.op == WRITE and op.outcome != FAIL]
    seen = [op for op in ops if op.op == READ and op.outcome == OK]
    zones = _Zones(made, seen)
    if reason := zones.undecidable():
        return conclude(CHECK, key, len(zones.ops), reason=reason)
    count, found = zones.contradictions()
    refused = {plain(op.value): op for op in ops if op.op == WRITE and op.outcome == FAIL}
    faults = [] if found is None else [zones.explain(found, refused)]
    return conclude(CHECK, key, len(zones.ops), faults, _vacuous(made, seen), count=count)


def _vacuous(made: Sequence[Op], seen: Sequence[Op]) -> str:
    """Return why a correct history proves nothing; empty when it proves something."""
    first = min((op.end for op in made if op.outcome == OK), default=math.inf)
    if first == math.inf:
        return "no write was acknowledged, so nothing could have been lost"
    if not any(op.start > first for op in seen):
        return "no read followed an acknowledged write, so there is nothing to judge"
    return ""


def impossible(read: Op, write: Op | None) -> Explanation | None:
    """Return the fault when `write`, the one with the value that was read, cannot have caused that; else None."""
    if write is None:
        return Explanation(PHANTOM, f"{said(read)}, which no client wrote", (read,), read)
    if write.start > read.end:
        text = f"{said(read)} was over before {said(write)} was begun"
        return Explanation(EARLY, text, (read, write), read)
    if write.outcome == FAIL:
        text = f"{said(read)}, though {said(write)}" + (f" ({write.error})" if write.error else "")
        return Explanation(REFUSED, text, (write, read), read)
    return None


class _Zones:
    """Operations by number: first the writes, then the reads, as columns, so that a million of them take seconds.

    The cluster of write n has the number n, and the last one is that of the initial value.
    """

    def __init__(self, made: Sequence[Op], seen: Sequence[Op]) -> None:
        self.ops, self.count = [*made, *seen], len(made)
        self.values: list[Hashable] = [
            value if type(value := op.value) is str else plain(value) for op in made
        ]
        self.values += [value if type(value := op.result) is str else plain(value) for op in seen]
        self.starts = [op.start for op in self.ops]
        self.ends = [op.end if op.outcome == OK else math.inf for op in self.ops]
        self.cluster: dict[Hashable, int] = {value: n for n, value in enumerate(self.values[: self.count])}
        self.cluster[None] = self.count
        self.ended = [*self.ends[: self.count], -math.inf]
        """The earliest end in each cluster; -inf for the initial value."""
        self.begun = [*self.starts[: self.count], -math.inf]
        """The latest start in each cluster."""
        self.first = [*range(self.count), -1]
        """The operation of each cluster that ended first."""
        self.last = [*range(self.count), -1]
        """The operation of each cluster that began last."""

    def undecidable(self) -> str:
        """Return why this history cannot be judged; empty when it can."""
        wrote = self.values[: self.count]
        if len(set(wrote)) < self.count:
            value, times = Counter(wrote).most_common(1)[0]
            return (
                f"{short(value)} was written {times} times, so it cannot be known which write a read has seen"
            )
        if None in wrote:
            return (
                f"{said(self.ops[wrote.index(None)])} wrote the empty value, which is also the initial value"
            )
        if not all(map(operator.le, self.starts, self.ends)):
            wrong = [*map(operator.le, self.starts, self.ends)].index(False)
            return f"{said(self.ops[wrong])} ended before it began: its times are unusable"
        return ""

    def contradictions(self) -> tuple[int, Contradiction | None]:
        """Return the number of contradictions and the smallest one; (0, None) when the history is correct."""
        strays, pairs = self._gather(), self._conflicts()
        if strays:
            return len(strays) + len(pairs), min(map(self._stray, strays), key=self._size)
        return len(pairs), self._smallest(pairs) if pairs else None

    def explain(self, found: Contradiction, refused: Mapping[Hashable, Op]) -> Explanation:
        """Explain a contradiction in words; `refused` are the writes that were refused, by value."""
        offender = self.ops[found[-1] or 0]
        if len(found) < 4:
            write = self.ops[found[0] or 0] if len(found) == 2 else refused.get(plain(offender.result))
            why = impossible(offender, write)
            assert why is not None
            return why
        ended, begun, seen, _ = (None if number is None else self.ops[number] for number in found)
        assert begun is not None and seen is not None  # noqa: PT018  one fact
        kind = BACK if seen.op == READ else LOST if ended is None else STALE
        text = (
            f"{said(offender)} began after {said(seen)} {'had ended' if kind == BACK else 'was acknowledged'}"
        )
        if ended is not None and begun is seen:
            text += f", and that one after {said(ended)} had ended"
        elif ended is not None:
            text += f", and {said(ended)} had ended before {said(begun)} was begun"
        return Explanation.of(kind, text, (ended, begun, seen, offender), offender)

    def _gather(self) -> list[int]:
        """Add the reads to the clusters of their writes.

        Returns the reads without a write, and those that ended before their write began: each is a contradiction.
        """
        cluster, ended, begun, first, last = self.cluster, self.ended, self.begun, self.first, self.last
        count = self.count
        written = [*self.starts[:count], -math.inf]
        strays: list[int] = []
        columns = zip(self.values[count:], self.starts[count:], self.ends[count:], strict=True)
        for number, (value, start, end) in enumerate(columns, count):
            own = cluster.get(value)
            if own is None or end < written[own]:
                strays.append(number)
                continue
            if end < ended[own]:
                ended[own], first[own] = end, number
            if start > begun[own]:
                begun[own], last[own] = start, number
        return strays

    def _conflicts(self) -> list[tuple[int, int]]:
        """Return pairs of clusters that must each come before the other.

        At least one of two such clusters has a forward zone (an operation ended before its last one began), and the
        zone of the other one overlaps it. Each cluster that overlaps an earlier forward zone gives one pair.
        """
        ended, begun = self.ended, self.begun
        forward = [n for n in range(self.count + 1) if ended[n] < begun[n]]
        forward.sort(key=ended.__getitem__)
        starts = [ended[n] for n in forward]
        farthest: list[int] = []
        found = []
        far = -1
        for n in forward:
            if far >= 0 and ended[n] < begun[far]:
                found.append((far, n))
            if far < 0 or begun[n] > begun[far]:
                far = n
            farthest.append(far)
        if not forward:
            return []
        for n in range(self.count + 1):
            if ended[n] >= begun[n]:
                turn = bisect.bisect_left(starts, begun[n])
                if turn and ended[n] < begun[farthest[turn - 1]]:
                    found.append((farthest[turn - 1], n))
        return found

    def _smallest(self, pairs: Sequence[tuple[int, int]]) -> Contradiction:
        """Return the contradiction with the fewest operations, then the earliest, of the first `EXPLAINED` pairs."""
        chosen = pairs[:EXPLAINED]
        members: dict[int, list[int]] = {n: [] for pair in chosen for n in pair}
        for number, value in enumerate(self.values[self.count :], self.count):
            own = self.cluster.get(value)
            if own in members:
                members[own].append(number)
        budget = LOOKED
        found = []
        for one, other in chosen:
            older, newer = (one, other) if self._is_older(one, other) else (other, one)
            inside = members[newer] if len(members[newer]) <= budget else []
            budget -= len(inside)
            found.append(self._contradiction(older, newer, inside))
        return min(found, key=self._size)

    def _stray(self, read: int) -> Contradiction:
        own = self.cluster.get(self.values[read])
        return (read,) if own is None else (own, read)

    def _size(self, found: Contradiction) -> tuple[int, float]:
        return len(set(found) - {None}), self.ends[found[-1] or 0]

    def _is_older(self, one: int, other: int) -> bool:
        """Whether `one` is the older value: the initial value, or the one written first.

        If the writes overlap, it is the value that was read later.
        """
        if self.count in (one, other):
            return one == self.count
        if self.ends[one] < self.starts[other] or self.ends[other] < self.starts[one]:
            return self.ends[one] < self.starts[other]
        if self.last[one] < self.count:
            return False
        return self.last[other] < self.count or self.begun[one] >= self.begun[other]

    def _contradiction(self, older: int, newer: int, inside: Sequence[int]) -> Contradiction:
        """Return the contradiction with the fewest operations; writes are preferred to reads."""
        offender, starts, ends = self.last[older], self.starts, self.ends
        limit, until = self.ended[older], starts[offender]
        known = list(dict.fromkeys((newer, self.first[newer], self.last[newer])))
        begins = [n for n in known if starts[n] > limit]
        seen = [n for n in known if ends[n] < until]
        both = [n for n in begins if n in seen][:1]
        if not both:
            both = next(([n] for n in inside if starts[n] > limit and ends[n] < until), [])
        choices = [
            (a, b, c, offender)
            for a in ([None] if older == self.count else [older, self.first[older]])
            for b in (*both, *begins)
            for c in (*both, *seen)
            if a is None or ends[a] < starts[b]
        ]
        return min(choices, key=self._weight)

    def _weight(self, chosen: Sequence[int | None]) -> tuple[int, int]:
        told = [number for number in chosen if number is not None]
        return len(set(told)), sum(number >= self.count for number in told)
