"""Lost or stale: the later operations of a register show what became of a write that a client missed.

- A *stale read*: a later operation found the missed write. So the system had it, and answered from an old copy.
- A *lost write*: no later operation found it, although every node was asked or no other write replaced it.

If another write replaced it before every node was asked, the history cannot tell. That counts as a stale read, which is
the weaker claim, and the explanation says so. This only names a contradiction; it never changes a verdict.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from typing import Any

from laila.lab.checkers.operations import FAIL, OK, Op, plain, said
from laila.lab.checkers.verdict import LOST_WRITE, STALE_READ, Explanation

_NOTHING = object()
"""The value that an operation found or stored, if it did neither. None is the value of an empty register."""
_SUSPECTS = 5
"""The most old values that are examined for a later loss. Each takes a pass through all operations."""


def lost_or_stale(why: Explanation, ops: Sequence[Op]) -> Explanation:
    """Add the anomaly and its evidence to an explanation whose offender found an old value; return others unchanged.

    `ops` are all reads, writes and swaps of the register.
    """
    offender, old = why.offender, _found(why.offender)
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
        return replace(why, anomaly=STALE_READ, evidence=f"the newer value was still there for {said(proof)}")
    asked = {op.node for op in ops if op.end >= offender.end and _found(op) == old}
    nodes = {op.node for op in ops if op.outcome == OK and op.op != "write"}
    replaced = any(op.end > offender.start and op.outcome == OK for op, _ in changes)
    # histories of other tools do not name nodes; a swap from the old value itself destroys the newer one
    if not replaced or offender.op == "cas" or (offender.node and asked == nodes):
        return replace(why, anomaly=LOST_WRITE, evidence="no later operation found the newer value")
    evidence = "the newer value may also be lost: another write replaced it before the reads could tell"
    return replace(why, anomaly=STALE_READ, evidence=evidence)


def later_loss(
    first: Explanation,
    wrong: Sequence[tuple[Op, Any]],
    explain: Callable[[int], Explanation],
    ops: Sequence[Op],
) -> Explanation | None:
    """Return a lost write after the first contradiction; None if there is none, or if `first` is one itself.

    `wrong` has the later reads of old values in the order of their ends, each with a newer value that it missed.
    `explain` takes an index of it. Every node must have given the old value: the last read of a replica that lags is
    no loss.
    """
    if first.anomaly == LOST_WRITE or not wrong:
        return None
    reads = sorted((op for op in ops if op.op == "read" and op.ok), key=lambda op: op.end)
    last = {(op.node, plain(op.result)): op for op in reads}
    nodes, tried = {node for node, _ in last}, set[Hashable]()
    written = max((op.end for op in ops if op.op == "write" and op.ok), default=-math.inf)
    for at, (read, newer) in enumerate(wrong):
        old = plain(read.result)
        if old in tried or (not read.node and read.start < written):
            continue
        if not all((op := last.get((node, old))) and op.end >= read.end for node in nodes):
            continue
        if any((op := last.get((node, plain(newer)))) and op.start > read.end for node in nodes):
            continue
        if (why := lost_or_stale(explain(at), ops)).anomaly == LOST_WRITE:
            return why
        tried.add(old)
        if len(tried) == _SUSPECTS:
            break
    return None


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
        return plain(op.result)
    return plain(op.value[0]) if op.result is True else _NOTHING


def _stored(op: Op) -> Hashable:
    if op.outcome == FAIL or op.op == "read" or op.result is False:
        return _NOTHING
    return plain(op.value if op.op == "write" else op.value[1])
