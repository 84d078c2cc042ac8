"""Jepsen's histories as operations: from EDN, from JSON, and from log lines such as those of Porcupine's tests.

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
from laila.lab.history import edn, json_events
from laila.lab.workloads.protocol import OPS, validation_error

Event = tuple[int, Any]
"""The position of an event in the text, in characters, and its map."""
_OUTCOMES = {"ok": OK, "fail": FAIL, "info": UNKNOWN}
_FIELDS = frozenset({"process", "type", "f", "value", "index", "error"})
_COMMENTS = frozenset({"time", "node", "exception", "debug", "final?"})
"""Fields that Jepsen and its tests add, and that do not change what an operation did."""
_KNOWN = _FIELDS | _COMMENTS
_QUERIES = frozenset({"read", "get", "dequeue", "drain", "acquire"})
"""The functions that are invoked with nil, and complete with their result."""
_KEY_ADVICE = "; either all events have a :key, or none"
_EMPTY = ("empty", "exhausted")
"""What Jepsen's clients give as the error or the value of a failed dequeue if the queue had no message."""
_LOGGED = re.compile(
    r"(?<!\S)(\d++|:nemesis)[ \t]++:(\w++)[ \t]++:(\S++)([^\n]*+)",
)
"""An event in a log: `INFO  jepsen.util - 3 :ok :cas [1 2]`; process, type, function, then value and error."""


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
    """Read a history in EDN, JSON or log lines. `functions` maps each `:f` that it may have to an operation's name.

    Raises EdnError, with the position, if the text is not such a history.
    """
    history = JepsenHistory()
    fields = _KNOWN | {"key"} if "get" in functions else _KNOWN
    pairs = list(_pairs(_events(text), fields, history))
    keys: dict[str, Any] | None = {} if _has_keys(pairs) else None
    for pair in pairs:
        try:
            history.ops.append(_operation(pair, functions, keys))
        except ValueError as error:
            raise edn.EdnError(str(error), pair.position) from None
    return history


def _events(text: str) -> Iterator[Event]:
    if json_events.is_json(text):
        return json_events.values(text)
    return edn.values(text, unwrap=True) if is_edn(text) else _logged(text)


def _logged(text: str) -> Iterator[Event]:
    """Yield the events of a log. Its other lines are ordinary log messages."""
    for match in _LOGGED.finditer(text):
        process, kind, function, rest = match.groups()
        try:
            value = None if process == ":nemesis" else _logged_value(kind, rest)
        except edn.EdnError as error:
            raise edn.EdnError(str(error), match.end()) from None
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


def _pairs(events: Iterable[Event], fields: frozenset[str], history: JepsenHistory) -> Iterator[_Pair]:
    """Yield each operation when it is invoked, and complete it later. Events of the nemesis go to `history`."""
    running: dict[str, _Pair] = {}
    index = -1
    for position, event in events:
        if not isinstance(event, dict) or "type" not in event or "process" not in event:
            raise edn.EdnError(
                f"an event must be a map with :type and :process, not {short(event)}", position
            )
        given = event.get("index")
        if type(given) is int and 0 <= given <= index:
            raise edn.EdnError(f":index {given} follows {index}; sort the events by their :index", position)
        index = given if type(given) is int and index < given < 2**53 else index + 1
        # Elle's histories may leave out the function
        process = str(event["process"])
        kind = str(event["type"])
        function = str(event.get("f", "txn"))
        value = [event["key"], event.get("value")] if "key" in event else event.get("value")
        if process == "nemesis":
            history.nemesis.append((index, function))
        elif not fields.issuperset(event):
            raise edn.EdnError(_unknown_field(min(event.keys() - fields)), position)
        elif kind == "invoke":
            if process in running:
                raise edn.EdnError(
                    f"process {shortened(process)} invokes before its last operation is complete", position
                )
            running[process] = _Pair(position, process, function, value, index)
            yield running[process]
        elif kind not in _OUTCOMES:
            raise edn.EdnError(f":type must be :invoke, :ok, :fail or :info, not {short(kind)}", position)
        elif (pair := running.pop(process, None)) is None or (kind == "ok" and function != pair.function):
            raise edn.EdnError(
                f"process {shortened(process)} completes an operation that it did not invoke", position
            )
        else:
            pair.position = position
            pair.outcome = _OUTCOMES[kind]
            pair.result = value
            pair.end = math.inf if kind == "info" else index
            pair.error = "" if event.get("error") is None else short(event["error"])
    history.pending = len(running)


def _unknown_field(name: str) -> str:
    advice = (
        "write each :value as [key value], or use --as kv for Porcupine's key-value logs"
        if name == "key"
        else "remove it if it does not change the operation"
    )
    return f"the field :{shortened(name)} is not understood; {advice}"


def _has_keys(pairs: Sequence[_Pair]) -> bool:
    """Whether all values are `[key value]` (jepsen.independent). A query shows it; without any, a swap does."""
    # the strings of a put or an append cannot be mistaken for pairs either
    telling = _QUERIES | {"put", "append"}
    if values := [pair.value for pair in pairs if pair.function in telling]:
        return all(map(_is_pair, values))
    swaps = [pair.value for pair in pairs if pair.function == "cas"]
    return bool(swaps) and all(
        _is_pair(swap) and list(map(_is_pair, swap)) == [False, True] for swap in swaps
    )


def _operation(pair: _Pair, functions: Mapping[str, str], keys: dict[str, Any] | None) -> Op:
    """Convert a pair of events. `keys` collects the keys by their names, if values have keys. Raises ValueError."""
    if (name := functions.get(pair.function)) is None:
        known = ", ".join(f":{function}" for function in functions)
        raise ValueError(
            f"this model supports {known}, but not :{short(pair.function)}; choose another with --as"
        )
    key = ""
    value = pair.value
    result = pair.result if pair.outcome == OK else None
    if keys is not None:
        key = _key(pair, keys)
        value = value[1]
        result = result and result[1]
    outcome = pair.outcome
    if outcome == OK:
        _check_completion(pair.function, value, result)
        result = _result(name, result)
    elif name == "dequeue" and outcome == FAIL and (pair.error in _EMPTY or pair.result in _EMPTY):
        outcome = OK
    if name in ("put", "append") and type(value) is not str:
        raise ValueError(f"the value of :{name} must be a string, not {short(value)}{_KEY_ADVICE}")
    if name in ("acquire", "release") and value is not None:
        raise ValueError(f":{name} must be invoked with nil or [key nil], not with {short(value)}")
    if pair.function in _QUERIES:
        value = None
    op = Op(
        f"process {pair.process}", "", name, key, value, result, pair.start, pair.end, outcome, pair.error
    )
    # `_result` has checked the balances, whose accounts have names here
    if name in OPS and name != "balances" and (wrong := validation_error(op)):
        raise ValueError(wrong)
    return op


def _result(name: str, value: Any) -> Any:
    """Return the result of a successful operation from the value of its completion. Raises ValueError."""
    if name in ("cas", "transfer"):
        return True
    if name == "balances":
        return _balances(value)
    if name == "list" and value is None:
        return []
    if name == "get" and value is None:
        return ""
    if name == "get" and type(value) is not str:
        raise ValueError(f"a :get must return a string or nil, not {short(value)}{_KEY_ADVICE}")
    if name == "drain" and not isinstance(value, list):
        raise ValueError(f"a :drain must return the list of its messages, not {short(value)}")
    return value if name in _QUERIES or name in ("list", "txn") else None


def _balances(value: Any) -> dict[str, int | None]:
    """Return the balances by the names of their accounts. Raises ValueError."""
    balances = dict(enumerate(value)) if type(value) is list else value
    if not isinstance(balances, dict) or any(
        balance is not None and type(balance) is not int for balance in balances.values()
    ):
        raise ValueError(f"a :read of a bank must return a map from accounts to integers, not {short(value)}")
    # the reader of EDN turns the key 1 into "<1>"
    named = {str(name).removeprefix("<").removesuffix(">"): balance for name, balance in balances.items()}
    if len(named) < len(balances):
        raise ValueError("two accounts have the same name; rename one")
    return named


def _key(pair: _Pair, keys: dict[str, Any]) -> str:
    """Return the name of an operation's key. Raises ValueError."""
    values = [pair.value, pair.result] if pair.outcome == OK else [pair.value]
    if not all(map(_is_pair, values)):
        raise ValueError("other operations have keys, so every value must be [key value]")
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
    elif function in _QUERIES:
        if value is not None and value != result:  # Knossos copies the result into the invocation
            raise ValueError(f"a :{function} must be invoked with nil or [key nil], not with {short(value)}")
    elif value != result:
        raise ValueError(
            f"a :{function} of {short(value)} completes with {short(result)}; :ok must repeat the value"
        )


def _is_pair(value: Any) -> bool:
    return type(value) is list and len(value) == 2
