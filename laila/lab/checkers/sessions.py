"""Session guarantees: a client never reads an older value than before, and it reads its own writes.

Each key has one writer, which writes increasing whole numbers. A write with unknown outcome may take effect at any
later time and overwrite greater numbers: reading its number is no fault.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Sequence

from laila.lab.checkers.atomic import impossible
from laila.lab.checkers.missed_writes import later_loss, lost_or_stale
from laila.lab.checkers.operations import OK, Op, by_client, said
from laila.lab.checkers.verdict import Explanation, Judgement, conclude, judge_each

CHECK = "session guarantees"
BACKWARDS = "a client read an older value than before"
OWN = "a client did not read what it had written"
NO_NUMBER = "a value that is no number of the writer"
NOTHING = 0
"""The number of a read that found nothing."""


def judge_all(ops: Iterable[Op]) -> list[Judgement]:
    """Judge each key, sorted by key."""
    return judge_each(CHECK, ops, ("read", "write"), judge)


def judge(ops: Sequence[Op], key: str) -> Judgement:
    """Judge the reads of one key by all clients."""
    written = sorted((op for op in ops if op.op == "write"), key=lambda op: op.start)
    reads = [op for op in ops if op.op == "read" and op.outcome == OK]
    numbers = [op.value for op in written]
    count = len(numbers) + len(reads)
    if not all(map(_is_number, numbers)) or any(map(operator.ge, numbers, numbers[1:])):
        reason = "the writer did not write greater and greater numbers, so their order is not known"
        return conclude(CHECK, key, count, reason=reason)
    writes: dict[object, Op] = {op.value: op for op in written}
    found: list[Explanation] = []
    compared = 0
    for own in by_client(op for op in ops if op.outcome == OK):
        faults, times = _of_client(own, writes)
        found += faults
        compared += times
    if found:
        first, *rest = sorted(found, key=lambda why: why.offender.end)
        first = lost_or_stale(first, ops) if first.kind in (BACKWARDS, OWN) else first
        old = [why for why in rest if why.kind in (BACKWARDS, OWN)]
        missed = [(why.offender, _number(why.operations[0])) for why in old]
        loss = later_loss(first, missed, old.__getitem__, ops)
        return conclude(CHECK, key, count, [first], count=len(found), loss=loss)
    reason = (
        "" if compared else "no client read it twice, or after it wrote it, so there was nothing to compare"
    )
    return conclude(CHECK, key, count, reason=reason)


def _of_client(own: Sequence[Op], writes: dict[object, Op]) -> tuple[list[Explanation], int]:
    """Return the faults in the reads of one client, and the number of comparisons."""
    found: list[Explanation] = []
    before: dict[str, Op] = {}
    """The last read and the last write."""
    compared = 0
    for op in own:
        if op.op == "read":
            if (why := _nobodys(op, writes)) is not None:
                found.append(why)
                continue
            value, compared = _number(op), compared + len(before)
            excused = value != NOTHING and not writes[value].ok
            for last in before.values():
                if value < _number(last) and not excused:
                    mine = (OWN, ", by the same client, was acknowledged")
                    kind, how = mine if last.op == "write" else (BACKWARDS, " by the same client")
                    text = f"{said(op)} began after {said(last)}{how}"
                    found.append(Explanation(kind, text, (last, op), op))
        before[op.op] = op
    return found, compared


def _nobodys(read: Op, writes: dict[object, Op]) -> Explanation | None:
    """Return a fault when no write can have caused this value at that time."""
    if read.result is None:
        return None
    if not _is_number(read.result):
        return Explanation(NO_NUMBER, said(read), (read,), read)
    return impossible(read, writes.get(read.result))


def _number(op: Op) -> int:
    value = op.value if op.op == "write" else op.result
    return NOTHING if value is None else int(value)


def _is_number(value: object) -> bool:
    return type(value) is int and value > NOTHING
