"""Integrity: corrupt data is never served. Each value embeds its checksum, and every value read must match it."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Any

from laila.lab.checkers.operations import OK, Op, describe
from laila.lab.checkers.verdict import Explanation, Judgement, conclude

CHECK = "integrity"
DAMAGED = "a value that does not match its checksum"
MARK = "~"


def with_checksum(text: str) -> str:
    """Return the string with its checksum appended."""
    return f"{text}{MARK}{_checksum(text)}"


def is_intact(value: Any) -> bool:
    """Return whether the value is a string with a valid checksum from `with_checksum`."""
    if not isinstance(value, str):
        return False
    text, mark, checksum = value.rpartition(MARK)
    return bool(mark) and checksum == _checksum(text)


def judge(ops: Iterable[Op], name: str = "all values") -> Judgement:
    """Judge all reads that found a value, of all keys."""
    read = [op for op in ops if op.op == "read" and op.outcome == OK and op.result is not None]
    good = set(filter(is_intact, {op.result for op in read if isinstance(op.result, str)}))
    damaged = [op for op in read if not isinstance(op.result, str) or op.result not in good]
    violations = [
        Explanation(DAMAGED, f"of {op.key}: {describe(op)}{_hint(op.result)}", (op,), op) for op in damaged
    ]
    reason = "" if read else "no read returned a value, so nothing was checked"
    return conclude(CHECK, name, len(read), violations, reason)


def _hint(value: Any) -> str:
    """Return a hint if the value is valid except for its quotes, which means that the client did not decode it."""
    if isinstance(value, str) and value[:1] == value[-1:] == '"' and is_intact(value[1:-1]):
        return (
            "; it matches without its quotes, so the client probably does not decode the JSON that it wrote"
        )
    return ""


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode('utf-8', 'surrogatepass')):08x}"
