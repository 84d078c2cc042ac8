"""Linearizability of read/write registers, decided exactly in O(n log n) for each key.

The `value` of each `write` is unique. The `result` of a `read` is the value it found; None is an empty register. A
write with an unknown outcome may take effect at any later time, or never. A refused write never takes effect, so its
value must not be read. Failed reads are ignored.

A history is linearizable if each operation can take effect at one instant between its start and its end, such that
every read returns the value of the last write before it. Because each read identifies its write, this can be decided as
in Gibbons and Korach ("Testing shared memories", 1997):

- A write and its reads form a *cluster*. No other value can come between them, so a cluster occupies a zone, from its
  earliest end to its latest start.
- A history is correct if no read ends before its write starts, and no two clusters must each precede the other. A
  cluster must precede another if one of its operations ended before one of the other's started.

Reads join their clusters in the order in which they ended, so each step judges a longer prefix of the history. A read
that makes the prefix illegal is counted and dropped. The first such read is explained, as is the first lost write.
"""

from __future__ import annotations

import math
import operator
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence

from laila.lab.checkers.missed_writes import late_writes, later_loss, lost_or_stale, lost_writes
from laila.lab.checkers.operations import FAIL, OK, Op, describe, hashable, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "linearizable register"
READ = "read"
WRITE = "write"
PHANTOM = "a value that no client wrote"
REFUSED = "a value whose write was refused"
EARLY = "a value read before its write began"
LOST = "an acknowledged write is missing"
STALE = "a value older than an acknowledged one"
BACK = "a value older than one that was read before"


def judge_all(ops: Iterable[Op]) -> list[Judgement]:
    """Judge each key, sorted by key; operations other than reads and writes are ignored."""
    return judge_each(CHECK, ops, (READ, WRITE), judge)


def judge(ops: Sequence[Op], key: str) -> Judgement:
    """Judge one register; the verdict is unknown when no read began after an acknowledged write."""
    writes = [op for op in ops if op.op == WRITE and op.outcome != FAIL]
    reads = [op for op in ops if op.op == READ and op.outcome == OK]
    zones = _Zones(writes, reads)
    if reason := zones.undecidable():
        return conclude(CHECK, key, len(zones.ops), reason=reason)
    wrong = zones.wrong_reads()
    if (first := next(wrong, None)) is None:
        reason, excuses = late_writes(ops)
        return conclude(
            CHECK, key, len(zones.ops), reason=_why_vacuous(writes, reads) or reason, excuses=excuses
        )
    number, newer = first
    if newer is None:
        value = zones.values[number]
        candidates = [op for op in ops if op.op == WRITE and hashable(op.value) == value]
        why = impossible(zones.ops[number], min(candidates, key=lambda op: op.outcome == FAIL, default=None))
        assert why is not None
    else:
        why = lost_or_stale(zones.explain(number, newer), ops)
    rest = list(wrong)
    old = [(read, newer) for read, newer in rest if newer is not None]
    missed = [(zones.ops[read], zones.ops[newer].value) for read, newer in old]
    loss = later_loss(why, missed, lambda at: zones.explain(*old[at]), ops)
    lost = lost_writes(loss or why, ops)
    return conclude(CHECK, key, len(zones.ops), [why], count=1 + len(rest), loss=loss, affected=lost)


def _why_vacuous(writes: Sequence[Op], reads: Sequence[Op]) -> str:
    """Return why a correct history proves nothing, or an empty string if it does prove something."""
    first = min((op.end for op in writes if op.outcome == OK), default=math.inf)
    if first == math.inf:
        return "no write was acknowledged, so nothing could have been lost"
    if not any(op.start > first for op in reads):
        return "no read followed an acknowledged write, so there is nothing to judge"
    return ""


def impossible(read: Op, write: Op | None) -> Explanation | None:
    """Return a violation if `write`, which wrote the value that was read, cannot have caused the read."""
    if write is None:
        return Explanation(PHANTOM, f"{describe(read)}, which no client wrote", (read,), read)
    if write.start > read.end:
        text = f"{describe(read)} ended before {describe(write)} began"
        return Explanation(EARLY, text, (read, write), read)
    if write.outcome == FAIL:
        text = f"{describe(read)}, despite {describe(write)}" + (f" ({write.error})" if write.error else "")
        return Explanation(REFUSED, text, (write, read), read)
    return None


class _Zones:
    """Numbered operations, writes before reads, stored as columns so that a million of them take only seconds.

    Write n has cluster n. The last cluster belongs to the initial value.
    """

    def __init__(self, writes: Sequence[Op], reads: Sequence[Op]) -> None:
        self.ops = [*writes, *reads]
        self.count = len(writes)
        self.values: list[Hashable] = [
            value if type(value := op.value) is str else hashable(value) for op in writes
        ]
        self.values += [value if type(value := op.result) is str else hashable(value) for op in reads]
        self.starts = [op.start for op in self.ops]
        self.ends = [op.end if op.outcome == OK else math.inf for op in self.ops]
        self.cluster: dict[Hashable, int] = {value: n for n, value in enumerate(self.values[: self.count])}
        self.cluster[None] = self.count
        self.ended = [*self.ends[: self.count], -math.inf]
        """The earliest end in each cluster; -inf for the initial value."""
        self.begun = [*self.starts[: self.count], -math.inf]
        """The latest start in each cluster, of the write and the reads that have joined."""

    def undecidable(self) -> str:
        """Return why this history cannot be judged; empty when it can."""
        written = self.values[: self.count]
        if len(set(written)) < self.count:
            value, times = Counter(written).most_common(1)[0]
            return f"{short(value)} was written {times} times, so a read cannot be matched to its write"
        if None in written:
            return f"{describe(self.ops[written.index(None)])} wrote the empty value, which is also the initial value"
        if not all(map(operator.le, self.starts, self.ends, strict=True)):
            wrong = [*map(operator.le, self.starts, self.ends, strict=True)].index(False)
            return f"{describe(self.ops[wrong])} ended before it began, so its timestamps are unusable"
        return ""

    def wrong_reads(self) -> Iterator[tuple[int, int | None]]:
        """Yield each wrong read in the order of the ends, with the cluster that replaced its value before it began.

        The cluster is None for a read that no write can have caused.
        """
        reads, clusters = self._reads()
        starts = self.starts
        ended = self.ended
        begun = self.begun
        order = sorted(range(self.count + 1), key=ended.__getitem__)
        reached = [0] * len(order)
        """For each cluster, the place in `order` up to which its zone reaches."""
        for place, cluster in enumerate(order, 1):
            reached[cluster] = place
        follower: dict[int, int] = {}
        """For a cluster, one that must come after it."""
        for read, own in zip(reads, clusters, strict=True):
            if own is None:
                yield read, None
            elif (start := starts[read]) > begun[own]:
                if own in follower and ended[follower[own]] < start:
                    yield read, follower[own]
                    continue
                place = reached[own]
                while place < len(order) and ended[other := order[place]] < start:
                    if begun[other] > ended[own]:
                        follower[own] = other
                        yield read, other
                        break
                    place += 1
                else:
                    if place > reached[own]:  # these clusters ended within its zone, so they come before it
                        follower.update(dict.fromkeys(order[reached[own] : place], own))
                    begun[own] = start
                    reached[own] = place

    def _reads(self) -> tuple[list[int], list[int | None]]:
        """Return the reads in the order of their ends, and their clusters; and complete `ended`.

        A read has no cluster if its value has no write, or if it ended before that write began.
        """
        ends = self.ends
        ended = self.ended
        written = self.begun
        reads = sorted(range(self.count, len(ends)), key=ends.__getitem__)
        clusters = [self.cluster.get(self.values[read]) for read in reads]
        for place, (read, own) in enumerate(zip(reads, clusters, strict=True)):
            if own is not None and ends[read] < ended[own]:
                if ends[read] < written[own]:
                    clusters[place] = None
                else:
                    ended[own] = ends[read]
        return reads, clusters

    def explain(self, read: int, newer: int) -> Explanation:
        """Explain a read of an old value, in as few operations as possible; writes are preferred to reads.

        `older`, of its value, ended before `begun`, of a newer value, began. `seen`, of that newer value, ended before
        the read began. Usually `begun` and `seen` are the same operation.
        """
        ops = self.ops
        starts = self.starts
        ends = self.ends
        offender = self.ops[read]
        own = self.cluster[self.values[read]]
        between = (n for n, end in enumerate(ends) if end < offender.start and starts[n] > self.ended[own])
        others = (n for n in between if self.cluster.get(self.values[n], own) != own)
        if (both := next(others, None)) is not None:
            begun = ops[both]
            seen = begun
        else:
            begun = next(op for op in self._members(newer) if op.start == self.begun[newer])
            seen = next(op for op in self._members(newer) if op.outcome == OK and op.end < offender.start)
        before = (op for op in self._members(own) if op.outcome == OK and op.end < begun.start)
        older = None if own == self.count else next(before)
        kind = BACK if seen.op == READ else LOST if older is None else STALE
        text = (
            f"{describe(offender)} began after {describe(seen)} "
            f"{'had ended' if kind == BACK else 'was acknowledged'}"
        )
        if older is not None and begun is seen:
            text += f", and that {begun.op} began after {describe(older)} had ended"
        elif older is not None:
            text += f", and {describe(older)} had ended before {describe(begun)} began"
        return Explanation.of(kind, text, (older, begun, seen, offender), offender)

    def _members(self, cluster: int) -> Iterator[Op]:
        """Yield the write of a cluster, then its reads."""
        value = None if cluster == self.count else self.values[cluster]
        return (op for op, own in zip(self.ops, self.values, strict=True) if own == value)
