"""Jepsen's histories as operations: from EDN, and from log lines such as those of Porcupine's tests.

A history is a sequence of events (https://github.com/jepsen-io/history). A process invokes an operation, and its next
event completes it: `ok`, `fail` (it had no effect) or `info` (unknown). An operation without a completion is unknown.
Only the order of the events counts, so the time of an event is its index.

Anything that could change the meaning of an operation and is not understood is an error, never ignored.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op, hashable, short, shortened
from laila.lab.history import edn
from laila.lab.workloads.protocol import validation_error

Event = tuple[int, Any]
"""The position of an event in the text, in characters, and its map."""
_OUTCOMES = {"ok": OK, "fail": FAIL, "info": UNKNOWN}
_FIELDS = frozenset({"process", "type", "f", "value", "index", "error"})
_COMMENTS = frozenset({"time", "node", "exception", "debug", "final?"})
"""Fields that Jepsen and its tests add, and that do not change what an operation did."""
_KNOWN = _FIELDS | _COMMENTS
_LOGGED = re.compile(
    r"(?<!\S)(\d++|:nemesis)[ \t]++:(\w++)[ \t]++:(\S++)([^\n]*+)",
)
"""An event in a log: `INFO  jepsen.util - 3 :ok :cas [1 2]`; process, type, function, then value and error."""


class BadEvent(edn.EdnError):
    """An event does not fit the history or the model."""


@dataclass(slots=True)
class JepsenHistory:
    """The operations of the clients, and the index and function of each event of the nemesis, which injects faults."""

    ops: list[Op] = field(default_factory=list)
    nemesis: list[tuple[int, str]] = field(default_factory=list)
    pending: int = 0
    """The number of invocations without a completion."""


def is_edn(text: str) -> bool:
    """Whether the text begins as an EDN history does: with a comment, a tag, or a map, perhaps in a list."""
    return re.match(r"[\s,]*+(?:[(\[][\s,]*+)?(?:[{;#)\]])", text) is not None


def read(text: str, functions: Mapping[str, str]) -> JepsenHistory:
    """Read a history in EDN or in log lines. `functions` maps each `:f` that it may have to the name of the operation.

    Raises EdnError, with the position, if the text is not such a history.
    """
    history = JepsenHistory()
    pairs = list(_pairs(edn.values(text, unwrap=True) if is_edn(text) else _logged(text), history))
    keys: dict[str, Any] | None = {} if _has_keys(pairs) else None
    for pair in pairs:
        try:
            history.ops.append(_operation(pair, functions, keys))
        except ValueError as error:
            raise BadEvent(str(error), pair.position) from None
    return history


def _logged(text: str) -> Iterator[Event]:
    """Yield the events of a log. Its other lines are ordinary log messages."""
    for match in _LOGGED.finditer(text):
        process, kind, function, rest = match.groups()
        try:
            value = None if process == ":nemesis" else _logged_value(kind, rest)
        except edn.EdnError as error:
            raise BadEvent(str(error), match.end()) from None
        yield match.end(), {"process": process.lstrip(":"), "type": kind, "f": function, "value": value}


def _logged_value(kind: str, text: str) -> Any:
    if kind not in ("invoke", "ok"):  # an error may follow the value, and need not be EDN
        return next(edn.values(text), (0, None))[1]
    if len(values := list(edn.values(text))) != 1:
        raise edn.EdnError(f"an event of type :{shortened(kind)} must have one value, not {len(values)}", 0)
    return values[0][1]


@dataclass(slots=True)
class _Pair:
    """An invocation and its completion. `position` is that of the later one."""

    position: int
    process: str
    function: str
    value: Any
    start: int
    end: float = math.inf
    outcome: str = UNKNOWN
    result: Any = None
    error: str = ""


def _pairs(events: Iterable[Event], history: JepsenHistory) -> Iterator[_Pair]:
    """Yield each operation when it is invoked, and complete it later. Events of the nemesis go to `history`."""
    running: dict[str, _Pair] = {}
    index = -1
    for position, event in events:
        if not isinstance(event, dict) or "type" not in event or "process" not in event:
            raise BadEvent(f"an event must be a map with :type and :process, not {short(event)}", position)
        given = event.get("index")
        if type(given) is int and 0 <= given <= index:
            raise BadEvent(f":index {given} follows {index}; sort the events by their :index", position)
        index = given if type(given) is int and index < given < 2**53 else index + 1
        # Elle's histories may leave out the function
        process, kind, function = str(event["process"]), str(event["type"]), str(event.get("f", "txn"))
        if process == "nemesis":
            history.nemesis.append((index, function))
        elif not _KNOWN.issuperset(event):
            raise BadEvent(_unknown_field(min(event.keys() - _KNOWN)), position)
        elif kind == "invoke":
            if process in running:
                raise BadEvent(
                    f"process {shortened(process)} invokes before its last operation is complete", position
                )
            running[process] = _Pair(position, process, function, event.get("value"), index)
            yield running[process]
        elif kind not in _OUTCOMES:
            raise BadEvent(f":type must be :invoke, :ok, :fail or :info, not {short(kind)}", position)
        elif (pair := running.pop(process, None)) is None or (kind == "ok" and function != pair.function):
            raise BadEvent(
                f"process {shortened(process)} completes an operation that it did not invoke", position
            )
        else:
            pair.position, pair.outcome, pair.result = position, _OUTCOMES[kind], event.get("value")
            pair.end = math.inf if kind == "info" else index
            pair.error = "" if event.get("error") is None else short(event["error"])
    history.pending = len(running)


def _unknown_field(name: str) -> str:
    advice = (
        "write each :value as [key value]"
        if name == "key"
        else "remove it if it does not change the operation"
    )
    return f"the field :{shortened(name)} is not understood; {advice}"


def _has_keys(pairs: Sequence[_Pair]) -> bool:
    """Whether all values are `[key value]` (jepsen.independent). A read shows it; without reads, a swap does."""
    if reads := [pair.value for pair in pairs if pair.function == "read"]:
        return all(map(_is_pair, reads))
    swaps = [pair.value for pair in pairs if pair.function == "cas"]
    return bool(swaps) and all(_is_pair(one) and list(map(_is_pair, one)) == [False, True] for one in swaps)


def _operation(pair: _Pair, functions: Mapping[str, str], keys: dict[str, Any] | None) -> Op:
    """Convert a pair of events. `keys` collects the keys by their names, if values have keys. Raises ValueError."""
    if (name := functions.get(pair.function)) is None:
        known = ", ".join(f":{one}" for one in functions)
        raise ValueError(
            f"this model supports {known}, but not :{short(pair.function)}; choose another with --as"
        )
    key, value, result = "", pair.value, pair.result if pair.outcome == OK else None
    if keys is not None:
        key, value, result = _key(pair, keys), value[1], result and result[1]
    if pair.outcome == OK:
        _check_completion(pair.function, value, result)
    if pair.function == "read":
        value, result = None, [] if name == "list" and result is None else result
    elif name == "cas":
        result = True if pair.outcome == OK else None
    elif name != "txn":
        result = None
    op = Op(
        f"process {pair.process}",
        "",
        name,
        key,
        value,
        result,
        pair.start,
        pair.end,
        pair.outcome,
        pair.error,
    )
    if wrong := validation_error(op):
        raise ValueError(wrong)
    return op


def _key(pair: _Pair, keys: dict[str, Any]) -> str:
    """Return the name of an operation's key. Raises ValueError."""
    values = [pair.value, pair.result] if pair.outcome == OK else [pair.value]
    if not all(map(_is_pair, values)):
        raise ValueError("the reads or swaps have keys, so every value must be [key value]")
    key = pair.value[0]
    if hashable(values[-1][0]) != hashable(key):
        raise ValueError(
            f"an operation on the key {short(key)} completes with the key {short(values[-1][0])}"
        )
    if hashable(other := keys.setdefault(str(key), key)) != hashable(key):
        raise ValueError(f"the keys {short(other)} and {short(key)} have the same name; rename one")
    return str(key)


def _check_completion(function: str, value: Any, result: Any) -> None:
    """Raise ValueError if the values of a successful operation have a form whose meaning is not known."""
    if function == "txn":
        steps = result if isinstance(result, list) else ()
        if any(isinstance(step, list) and step and isinstance(step[-1], edn.EdnSet) for step in steps):
            raise ValueError("a transaction must read lists, not sets, because the order matters")
    elif function == "read":
        if value is not None and value != result:  # Knossos copies the result into the invocation
            raise ValueError(f"a :read must be invoked with nil or [key nil], not with {short(value)}")
    elif value != result:
        raise ValueError(
            f"a :{function} of {short(value)} completes with {short(result)}; :ok must repeat the value"
        )


def _is_pair(value: Any) -> bool:
    return type(value) is list and len(value) == 2
