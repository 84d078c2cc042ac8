"""Damaged bytes are never served: each value contains its checksum, and each value that is read must match it."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Any

from laila.lab.checkers.operations import OK, Op, said
from laila.lab.checkers.verdict import Explanation, Judgement, conclude

CHECK = "integrity"
DAMAGED = "a value that does not fit its checksum"
MARK = "~"


def sealed(text: str) -> str:
    """Return the text with its checksum at the end."""
    return f"{text}{MARK}{_sum(text)}"


def whole(value: Any) -> bool:
    """Whether the value is a text with a correct checksum from `sealed`."""
    if not isinstance(value, str):
        return False
    text, mark, told = value.rpartition(MARK)
    return bool(mark) and told == _sum(text)


def judge(ops: Iterable[Op], name: str = "all values") -> Judgement:
    """Judge all reads that found a value, of all keys."""
    read = [op for op in ops if op.op == "read" and op.outcome == OK and op.result is not None]
    good = set(filter(whole, {op.result for op in read if isinstance(op.result, str)}))
    damaged = [op for op in read if not isinstance(op.result, str) or op.result not in good]
    faults = [Explanation(DAMAGED, f"of {op.key}: {said(op)}{_hint(op.result)}", (op,), op) for op in damaged]
    reason = "" if read else "no read found anything, so nothing was compared"
    return conclude(CHECK, name, len(read), faults, reason)


def _hint(value: Any) -> str:
    """Return advice if the value is right but for its quotes: a client has not decoded it."""
    if isinstance(value, str) and value[:1] == value[-1:] == '"' and whole(value[1:-1]):
        return "; it fits without its quotes, so the client probably does not decode the JSON that it wrote"
    return ""


def _sum(text: str) -> str:
    return f"{zlib.crc32(text.encode('utf-8', 'surrogatepass')):08x}"
