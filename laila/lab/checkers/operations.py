"""A client operation, as histories store it and checkers read it.

Times are seconds since the start of the run, on the controller's monotonic clock. `start` is taken before the request
is sent and `end` after the response has arrived, so an operation takes effect between the two. A refused operation
(`fail`) never takes effect. An operation with an unknown outcome (`unknown`) has no end.
"""

from __future__ import annotations

import gc
import json
import math
import re
import zlib
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from itertools import pairwise
from operator import attrgetter
from sys import intern
from typing import Any

from laila.system.grouping import grouped

OK = "ok"
FAIL = "fail"
UNKNOWN = "unknown"
OUTCOMES = (OK, FAIL, UNKNOWN)
INVOKED = "invoke"
"""The `what` of an operation's line in a history."""
_NUMBERS = frozenset((int, float))
_AMBIGUOUS = re.compile(r"-?\d+(\.\d+)?|True|False|None|true|false|null|\s.*|.*\s|")
"""Strings that look like another value unless they are quoted."""


@dataclass(frozen=True, slots=True)
class Op:
    """One operation of a client, with its argument, its result and its timing.

    Example:
        >>> Op("db/0", "db", "write", "x", 17, None, start=0.1, end=0.2).ok
        True

    Args:
        client: The client's name. A client runs one operation at a time, and its name is retired after an `unknown`
            outcome.
        node: The node that the client runs on or sends its requests to.
        op: The kind of operation, such as `read` or `write`.
        key: The register, lock, set or queue that it applies to.
        value: The argument: a JSON value or None.
        result: The result: a JSON value or None.
        start: When the request was sent, in seconds since the start of the run.
        end: When the response arrived, in seconds; infinite if the outcome is unknown.
        outcome: `ok`, `fail` (it had no effect) or `unknown`.
        error: A human-readable reason for a failure.
    """

    client: str
    node: str
    op: str
    key: str
    value: Any
    result: Any
    start: float
    end: float
    outcome: str = OK
    error: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome == OK

    def __str__(self) -> str:
        request = self.op if self.value is None else f"{self.op} {short(self.value)}"
        responses = {
            OK: short(self.result) if self.result is not None else "done",
            FAIL: f"refused ({self.error})",
        }
        response = responses.get(self.outcome, f"outcome unknown ({self.error})")
        when = f"{self.start:.4f} to {self.end:.4f} s" if self.end < math.inf else f"from {self.start:.4f} s"
        return f"{request} of {self.key} by {self.client}: {response} ({when})"

    def to_record(self) -> dict[str, Any]:
        """Return a record for the history; an infinite end is null."""
        record: dict[str, Any] = {
            "client": self.client,
            "node": self.node,
            "op": self.op,
            "key": self.key,
            "start": round(self.start, 6),
            "end": None if self.end == math.inf else round(self.end, 6),
            "outcome": self.outcome,
        }
        for name, value in (("value", self.value), ("result", self.result), ("error", self.error or None)):
            if value is not None:
                record[name] = value
        return record

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Op:
        """Build an operation from a history record.

        This handles a million records in seconds: it bypasses the `__init__` of the frozen class and interns repeated
        strings.

        Raises:
            KeyError: A field is missing.
            ValueError: A field has an invalid value.
        """
        op = _new(cls)
        get = record.get
        start = record["start"]
        end = record["end"]
        outcome = record["outcome"]
        if outcome == UNKNOWN or end is None:
            end = math.inf
        try:
            _client(op, intern(record["client"]))
            _node(op, intern(record["node"]))
            _op(op, intern(record["op"]))
            _key(op, intern(record["key"]))
            _outcome(op, intern(outcome))
        except TypeError:
            raise ValueError("client, node, op, key and outcome must be strings") from None
        _value(op, get("value"))
        _result(op, get("result"))
        _start(op, start)
        _end(op, end)
        _error(op, get("error", ""))
        if outcome not in OUTCOMES:
            raise ValueError(f"the outcome must be one of {', '.join(OUTCOMES)}, not {outcome}")
        if type(start) not in _NUMBERS or type(end) not in _NUMBERS or (end == math.inf and outcome == OK):
            raise ValueError("start and end must be numbers, and a successful operation must have an end")
        if not -math.inf < start < math.inf or not -math.inf < end:
            raise ValueError("start and end must be finite")
        return op


_new = object.__new__
_client, _node, _op, _key, _value, _result, _start, _end, _outcome, _error = (
    getattr(Op, field.name).__set__ for field in fields(Op)
)


@contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the garbage collector, which would otherwise scan all operations repeatedly without freeing any."""
    was_enabled = gc.isenabled()
    gc.disable()  # noqa: TID251  # only while the lab judges a history
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def short(value: Any) -> str:
    """Format a value in at most 40 printable characters, keeping different values distinguishable.

    A longer value is truncated and gets a hash of the whole: `node1/register/0.0.17:xxxxxxxxxx…#3fa2c1`.
    """
    bare = isinstance(value, str) and value.isprintable() and not _AMBIGUOUS.fullmatch(value)
    return shortened(value if bare else json.dumps(value) if isinstance(value, bool) else repr(value))


def shortened(text: str) -> str:
    """Return a string of up to 40 characters unchanged; truncate a longer one to 32 and append a hash."""
    if len(text) <= 40:
        return text
    return f"{text[:32]}…#{zlib.crc32(text.encode('utf-8', 'surrogatepass')) >> 8:06x}"


def describe(op: Op) -> str:
    """Describe an operation for an explanation."""
    when = times(op)
    if op.op in ("read", "dequeue"):
        outcome = "found nothing" if op.result is None else f"returned {short(op.result)}"
        return f"the {op.op} by {op.client} that {outcome} {when}"
    if op.op == "txn":
        noun = "aborted transaction" if op.outcome == FAIL else "transaction"
        return f"the {noun} by {op.client} {when}"
    if op.op == "balances":
        return f"the read by {op.client} that returned {tail(op.result, 10)} {when}"
    if op.op == "list":
        return f"the list of {len(op.result)} read by {op.client} {when}"
    what = short(op.value)
    detail = ", refused" if op.outcome == FAIL else ""
    if op.op == "cas":
        what = " for ".join(map(short, op.value))
        detail = ", which found another value" if op.outcome == OK and op.result is not True else detail
    noun = {"add": "addition", "remove": "removal", "cas": "swap"}.get(op.op, op.op)
    return f"the {noun} of {what} by {op.client} {when}{detail}"


def times(op: Op) -> str:
    """Return the start and the end of an operation, in parentheses."""
    return (
        f"({op.start:.4f} to {op.end:.4f} s)"
        if op.end < math.inf
        else f"(from {op.start:.4f} s, outcome unknown)"
    )


def tail(values: Sequence[Any], most: int = 3) -> str:
    """Show a list by its last values: `[…, 4, 5, 7]`."""
    last = ", ".join(short(value) for value in values[-most:])
    return f"[…, {last}]" if len(values) > most else f"[{last}]"


def describe_compound(op: str, value: Any, result: Any) -> str:
    """Describe a transaction, a transfer or a read of balances. Returns an empty string for other operations."""
    if op == "transfer":
        moved = f"{short(value['amount'])} from account {short(value['from'])} to {short(value['to'])}"
        return f"{'cannot transfer' if result is False else 'transfers'} {moved}"
    if op == "balances":
        return "reads the balances" + ("" if result is None else f" {tail(result, 10)}")
    steps = (result or value) if op == "txn" else ()
    parts = []
    for step, key, what in steps:
        if step == "append":
            parts.append(f"appends {short(what)} to {key}")
        else:
            parts.append(f"reads {key} {tail(what or ())}" if result else f"reads {key}")
    return ", ".join(parts)


def hashable(value: Any) -> Hashable:
    """Return a hashable form of a JSON value in which 1, true and 1.0 differ."""
    if value is None or type(value) is str or type(value) is int:
        return value
    return (type(value).__name__, json.dumps(value, sort_keys=True))


def invalid_times(ops: Iterable[Op]) -> str:
    """Return an error message if an operation ended before it began, otherwise an empty string."""
    wrong = next((op for op in ops if not op.start <= op.end), None)
    return "" if wrong is None else f"{wrong} ended before it began, so its timestamps are unusable"


def concurrent(ops: Iterable[Op]) -> bool:
    """Return whether any two operations with a known outcome overlapped in time."""
    spans = sorted((op.start, op.end) for op in ops if op.outcome != UNKNOWN)
    return any(second[0] < first[1] for first, second in pairwise(spans))


def by_client(ops: Iterable[Op]) -> Iterable[list[Op]]:
    """Return each client's operations in chronological order."""
    clients = grouped((op.client, op) for op in ops)
    return [sorted(own, key=attrgetter("start", "end")) for own in clients.values()]


def by_value(ops: Iterable[Op]) -> dict[Hashable, Op] | None:
    """Index the operations by their `hashable` values. Returns None if two of them may have stored the same value.

    A refused operation may be retried; the index then holds the attempt that was not refused.
    """
    writers: dict[Hashable, Op] = {}
    for op in ops:
        other = writers.setdefault(value := hashable(op.value), op)
        if other is not op and op.outcome != FAIL:
            if other.outcome != FAIL:
                return None
            writers[value] = op
    return writers


def by_key(ops: Iterable[Op], kinds: Sequence[str]) -> dict[str, list[Op]]:
    """Group the operations of the given kinds by key, preserving their order."""
    return grouped((op.key, op) for op in ops if op.op in kinds)
