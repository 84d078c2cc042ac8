"""Lost or stale: the later operations of a register show what became of a write that a client missed.

- A *stale read*: a later operation found the missed write. So the system had it, and answered from an old copy.
- A *lost write*: no later operation found it, although every node was asked or no other write replaced it.

If another write replaced it before every node was asked, the history cannot tell. That counts as a stale read, which is
the weaker claim, and the explanation says so. This only names a contradiction; it never changes a verdict.

A write with unknown outcome can hide a lost write altogether: `late_writes` counts these cases.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate
from operator import attrgetter
from typing import Any

from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op, describe, hashable
from laila.lab.checkers.verdict import LOST_WRITE, STALE_READ, Explanation, excused

_NOTHING = object()
"""The value that an operation found or stored, if it did neither. None is the value of an empty register."""
_MAX_CANDIDATES = 5
"""The maximum number of old values that are examined for a later loss. Each costs a pass over all operations."""


def lost_or_stale(why: Explanation, ops: Sequence[Op]) -> Explanation:
    """Add the anomaly and its evidence to an explanation whose offender found an old value; return others unchanged.

    `ops` are all reads, writes and swaps of the register.
    """
    offender = why.offender
    old = _found(why.offender)
    changes = [(op, value) for op in ops if (value := _stored(op)) is not _NOTHING]
    sources = [op.start for op, value in changes if value == old and op.start <= offender.end]
    if old is not None and not sources:
        return why
    since = max(sources, default=-math.inf)
    missed = {value for op, value in changes if op.outcome == OK and since < op.end < offender.start}
    for op in why.operations:
        missed |= {_found(op), _stored(op)} if op.end < offender.start else set()
    if not (missed := missed - {old, None, _NOTHING}):
        return why
    if (proof := _found_later(offender, missed, changes, ops)) is not None:
        return replace(
            why, anomaly=STALE_READ, evidence=f"the newer value was later seen by {describe(proof)}"
        )
    stale_nodes = {op.node for op in ops if op.end >= offender.end and _found(op) == old}
    nodes = {op.node for op in ops if op.outcome == OK and op.op != "write"}
    replaced = any(op.end > offender.start and op.outcome == OK for op, _ in changes)
    # histories of other tools do not name nodes; a swap from the old value itself destroys the newer one
    if not replaced or offender.op == "cas" or (offender.node and stale_nodes == nodes):
        return replace(why, anomaly=LOST_WRITE, evidence="no later operation found the newer value")
    evidence = "the newer value may also be lost: another write replaced it before a read could find it"
    return replace(why, anomaly=STALE_READ, evidence=evidence)


def later_loss(
    first: Explanation,
    wrong: Sequence[tuple[Op, Any]],
    explain: Callable[[int], Explanation],
    ops: Sequence[Op],
) -> Explanation | None:
    """Return a lost write after the first contradiction; None if there is none, or if `first` is one itself.

    `wrong` lists the later reads of old values by end time, each with a newer value that it missed. `explain` takes an
    index into it. Every node must have returned the old value, since a final read from a lagging replica is not a loss.
    """
    if first.anomaly == LOST_WRITE or not wrong:
        return None
    reads = sorted((op for op in ops if op.op == "read" and op.ok), key=lambda op: op.end)
    last = {(op.node, hashable(op.result)): op for op in reads}
    nodes = {node for node, _ in last}
    tried = set[Hashable]()
    written = max((op.end for op in ops if op.op == "write" and op.ok), default=-math.inf)
    for at, (read, newer) in enumerate(wrong):
        old = hashable(read.result)
        if old in tried or (not read.node and read.start < written):
            continue
        if not all((op := last.get((node, old))) and op.end >= read.end for node in nodes):
            continue
        if any((op := last.get((node, hashable(newer)))) and op.start > read.end for node in nodes):
            continue
        if (why := lost_or_stale(explain(at), ops)).anomaly == LOST_WRITE:
            return why
        tried.add(old)
        if len(tried) == _MAX_CANDIDATES:
            break
    return None


def lost_writes(why: Explanation, ops: Sequence[Op]) -> list[Op]:
    """Return the acknowledged changes that the register lost; none unless `why` explains a lost write.

    These are the changes between an old value and the register's return to it, in `why` and in every other rollback.
    """
    if why.anomaly != LOST_WRITE:
        return []
    offender = why.offender
    old = _found(why.offender)
    changes = [op for op in ops if op.ok and _stored(op) is not _NOTHING]
    written = _written_by([op for op in ops if op.start <= offender.end])[old]
    rollbacks = sorted([(written, offender.start), *_rollbacks(changes, ops)])
    latest = [-math.inf, *accumulate((until for _, until in rollbacks), max)]
    lost = [op for op in changes if op.end < latest[bisect.bisect_left(rollbacks, (op.start,))]]
    # A change that overlaps the write of the old value is newer if it was read after that write.
    newer = {_found(op) for op in why.operations if written < op.start and op.end < offender.start} - {old}
    sources = {
        _stored(op): op for op in sorted(changes, key=attrgetter("start")) if op.start < offender.start
    }
    return lost + [sources[value] for value in newer & sources.keys()]


def _written_by(ops: Sequence[Op]) -> dict[Hashable, float]:
    """Return, for each value, the time by which all changes to it had taken effect."""
    ends: dict[Hashable, list[float]] = defaultdict(list, {None: [-math.inf]})
    for op in ops:
        ends[_stored(op)].append(op.end)
    for op in ops:
        if len(own := ends.get(_found(op), [])) == 1:  # a read of the value proves its only write
            own[0] = min(own[0], op.end)
    return {value: max(own) for value, own in ends.items()}


def _rollbacks(changes: Sequence[Op], ops: Sequence[Op]) -> Iterator[tuple[float, float]]:
    """Yield when a value was written and until when every node returned it.

    A value is left out if another one of that time was found later: then the nodes only lagged.
    """
    finds: dict[Hashable, dict[str, float]] = defaultdict(dict)
    for op in sorted(ops, key=attrgetter("start")):
        if op.node and (value := _found(op)) is not _NOTHING:
            finds[value][op.node] = op.start
    nodes = {node for by_node in finds.values() for node in by_node}
    last_found = {value: max(by_node.values()) for value, by_node in finds.items()}
    ordered = sorted(changes, key=attrgetter("end"))
    outlived = [-math.inf, *accumulate((last_found.get(_stored(op), -math.inf) for op in ordered), max)]
    for value, written in _written_by(ops).items():
        if value in finds and finds[value].keys() == nodes:
            until = min(finds[value].values())
            if outlived[bisect.bisect_left(ordered, until, key=attrgetter("end"))] <= last_found[value]:
                yield written, until


def late_writes(ops: Sequence[Op]) -> tuple[str, str]:
    """Return the reason and the excuses for `conclude`, for a register whose operations are linearizable.

    A read may find the value of an unanswered write after a later write was acknowledged. Either the first write took
    effect late, or the second was lost. The reason is empty if any other operation shows an acknowledged write.
    """
    unanswered = {hashable(op.value): op for op in ops if op.outcome == UNKNOWN and op.op == "write"}
    if not unanswered:
        return "", ""
    reads = [op for op in ops if op.op == "read" and op.outcome == OK and hashable(op.result) in unanswered]
    if not reads:
        return "", ""
    changes = [op for op in ops if op.op != "read" and _stored(op) is not _NOTHING]
    sources = Counter(value for op in changes if (value := _stored(op)) in unanswered)
    replaced = Overwrites(op for op in changes if op.outcome == OK)
    late = {
        id(op)
        for op in reads
        if sources[value := hashable(op.result)] == 1 and unanswered[value].start < replaced.before(op.start)
    }
    tested = any(
        op.outcome == OK and op.op != "write" and id(op) not in late and replaced.before(op.start) > -math.inf
        for op in ops
    )
    reason = (
        "every read after an acknowledged write found an earlier, unanswered one"
        if late and not tested
        else ""
    )
    return reason, excused("reads that are correct only if an unanswered write took effect late", len(late))


class Overwrites:
    """The acknowledged changes of a register, ordered by the time of their responses."""

    def __init__(self, changes: Iterable[Op]) -> None:
        ordered = sorted(changes, key=attrgetter("end"))
        self._ends = [op.end for op in ordered]
        self._starts = [-math.inf, *accumulate((op.start for op in ordered), max)]

    def before(self, time: float) -> float:
        """Return the latest start of a change that ended before this time: all older values were gone by then."""
        return self._starts[bisect.bisect_left(self._ends, time)]


def _found_later(
    offender: Op, missed: set[Hashable], changes: Sequence[tuple[Op, Hashable]], ops: Sequence[Op]
) -> Op | None:
    """Return the first operation after the offender that found a missed value, before a client stored it again."""
    again = dict.fromkeys(missed, math.inf)
    for op, value in changes:
        if value in again and op.start > offender.start:
            again[value] = min(again[value], op.start)
    later = (op for op in ops if op.start > offender.end and op.end < again.get(_found(op), -math.inf))
    return min(later, key=lambda op: op.end, default=None)


def _found(op: Op) -> Hashable:
    if op.outcome != OK or op.op == "write":
        return _NOTHING
    if op.op == "read":
        return hashable(op.result)
    return hashable(op.value[0]) if op.result is True else _NOTHING


def _stored(op: Op) -> Hashable:
    if op.outcome == FAIL or op.op == "read" or op.result is False:
        return _NOTHING
    return hashable(op.value if op.op == "write" else op.value[1])
