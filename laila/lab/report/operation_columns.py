"""The operations of a history as a page gets them: columns of small numbers, about twenty bytes for each operation.

The page shows values and errors shortened. For its search it also gets their originals, within a limit on their total
size. Beyond that, the longest ones lose their middle.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from laila.lab.checkers.locks import ACQUIRE, holds_by_lock
from laila.lab.checkers.operations import OK, OUTCOMES, Op, describe_compound, short, shortened
from laila.lab.checkers.rules import RULE_KINDS
from laila.lab.history.record import HistorySummary, Invoked
from laila.lab.workloads.protocol import is_method

MAX_ERROR_LENGTH = 128
"""The maximum length of an error message on the page, in characters."""
MAX_ARGUMENTS = 6
"""The maximum number of arguments that are shown for an operation of a user's workload."""
MAX_ORIGINALS_SIZE = 4_000_000
"""The maximum number of characters in the originals of all values and errors together."""
HOLD = "hold"
TABLES = ("client", "node", "workload", "op", "key")

_encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, default=str).encode


class Text(NamedTuple):
    """A value or an error."""

    shown: str
    original: str


def operations(history: HistorySummary) -> dict[str, Any]:
    """The page's data: `columns` of all operations in memory, and how many operations there were."""
    holds = _holds(history)
    return {
        **columns([*history.succeeded.kept, *history.unsuccessful.kept, *holds]),
        "seen": history.succeeded.seen + history.unsuccessful.seen + len(holds),
        "every": {OK: history.succeeded.every, "others": history.unsuccessful.every},
    }


def columns(invoked: Iterable[Invoked]) -> dict[str, Any]:
    """The operations as columns, sorted by their start.

    `start` is the delta from the previous operation, and `length` is -1 for an open end; both are in microseconds.
    `kind` is an index into `kinds`, whose rows are indexes into `tables`. `value` and `answer` (the result, or the
    error) are indexes into `texts`, whose first item is empty. `originals` has, by the same index, the text of the
    history where that differs: as one piece, or as its beginning and its end.
    """
    ops = sorted(invoked, key=lambda pair: pair[1].start)
    texts: dict[Text, int] = {Text("", ""): 0}
    kinds: dict[tuple[str, ...], int] = {}
    tables: dict[str, dict[str, int]] = {name: {} for name in TABLES}
    starts = [_micros(op.start) for _, op in ops]
    return {
        "start": [start - before for start, before in zip(starts, [0, *starts], strict=False)],
        "length": [-1 if op.end == math.inf else _micros(op.end) - _micros(op.start) for _, op in ops],
        "outcome": "".join(str(OUTCOMES.index(op.outcome)) for _, op in ops),
        "kind": [_index(kinds, (op.client, op.node, name, op.op, op.key)) for name, op in ops],
        "value": [_index(texts, _argument(op)) for _, op in ops],
        "answer": [_index(texts, _result(op)) for _, op in ops],
        "kinds": [
            [_index(table, field) for table, field in zip(tables.values(), fields, strict=True)]
            for fields in kinds
        ],
        "tables": {name: list(table) for name, table in tables.items()},
        "rows": [row(client, node) for client, node, *_ in kinds],
        "categories": [_category(op, key) for *_, op, key in kinds],
        "texts": [text.shown for text in texts],
        "originals": _originals(list(texts)),
    }


def _category(op: str, key: str) -> str:
    """Return `rule`, `hold` or `request`. Only requests count in latency and throughput."""
    if key in RULE_KINDS:
        return "rule"
    return HOLD if op == HOLD else "request"


def _argument(op: Op) -> Text:
    """The value of an operation. The steps of a transaction have its answer too."""
    if is_method(op.op):
        shown = format_arguments(op.value)
    elif op.op in ("txn", "transfer"):
        shown = describe_compound(op.op, op.value, op.result)
    else:
        shown = format_value(op.value)
    return Text(shown, _original(op.value))


def _result(op: Op) -> Text:
    if op.ok:
        return Text("" if op.op == "txn" else format_value(op.result), _original(op.result))
    if len(op.error) > MAX_ERROR_LENGTH:
        return Text(f"{op.error[: MAX_ERROR_LENGTH - 1]}…", op.error)
    return Text(op.error, op.error)


def _original(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return value
    return _encode(value)


def _originals(texts: Sequence[Text]) -> dict[int, list[str]]:
    different = {index: text.original for index, text in enumerate(texts) if text.original not in text.shown}
    limit = _longest_allowed([len(original) for original in different.values()])
    half = limit // 2
    return {
        index: [original] if len(original) <= limit else [original[:half], original[len(original) - half :]]
        for index, original in different.items()
    }


def _longest_allowed(lengths: Sequence[int]) -> int:
    """The length to which the longest texts must be cut, so that all of them fit into MAX_ORIGINALS_SIZE."""
    room = MAX_ORIGINALS_SIZE
    for done, length in enumerate(sorted(lengths)):
        share = room // (len(lengths) - done)
        if length > share:
            return share
        room -= length
    return MAX_ORIGINALS_SIZE


def _holds(history: HistorySummary) -> list[Invoked]:
    """The holds of locks, from an answer to the next release. A sample of the operations does not show them."""
    kept = [*history.succeeded.kept, *history.unsuccessful.kept]
    locked = {workload for workload, op in kept if op.op == ACQUIRE and history.succeeded.every == 1}
    return [
        (
            workload,
            Op(
                interval.client,
                interval.acquired.node,
                HOLD,
                key,
                None,
                interval.token,
                interval.got,
                interval.until,
            ),
        )
        for workload in locked
        for key, taken in holds_by_lock(op for name, op in kept if name == workload).items()
        for interval in taken.holds
        if interval.lasted
    ]


def row(client: str, node: str) -> str:
    """The row of a client: its name without its node. Clients that replaced each other share one row."""
    place = re.split("[#:]", client, maxsplit=1)[0]
    return place.removeprefix(f"{node}/") or place


def format_value(value: Any) -> str:
    """A value as the page shows it: short, and different from other values. Both values of a swap are shown."""
    if value is None:
        return ""
    if isinstance(value, str):
        return short(value)
    if isinstance(value, list) and len(value) == 2 and all(isinstance(element, str) for element in value):
        return f"[{short(value[0])}, {short(value[1])}]"
    return shortened(json.dumps(value, separators=(",", ":"), default=str))


def format_arguments(arguments: Any) -> str:
    """The arguments of a user's operation, as in a call: `order=17, item=book`."""
    if not isinstance(arguments, dict):
        return format_value(arguments)
    shown = [f"{name}={format_value(value) or 'null'}" for name, value in arguments.items()]
    return ", ".join(shown if len(shown) <= MAX_ARGUMENTS else [*shown[:MAX_ARGUMENTS], "…"])


def _index[T](known: dict[T, int], item: T) -> int:
    """Return an item's number. Items are numbered in the order in which they are first requested."""
    return known.setdefault(item, len(known))


def _micros(seconds: float) -> int:
    return round(seconds * 1e6)
