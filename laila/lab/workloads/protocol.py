"""The requests to a client program and its valid answers, by operation. docs/lab/clients.md has the table.

Only this module defines them. For an invalid answer the operation's outcome is unknown, and the run notes the error.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

from laila.errors import BadConfig
from laila.lab.checkers.operations import OK, Op, plain
from laila.lab.workloads.base import Invocation

_WORDS: Mapping[str, tuple[str, ...]] = {
    "read": ("key",),
    "write": ("key", "value"),
    "cas": ("key", "old", "new"),
    "acquire": ("key",),
    "release": ("key",),
    "add": ("key", "value"),
    "remove": ("key", "value"),
    "list": ("key",),
    "peers": (),
    "digest": (),
    "txn": ("value",),
    "enqueue": ("key", "value"),
    "dequeue": ("key",),
    "open": ("key", "value"),
    "transfer": ("key", "value"),
    "balances": ("key",),
}
"""The fields of each request."""
OPS: tuple[str, ...] = tuple(_WORDS)
"""Every operation that a workload may ask for."""
CHANGES = frozenset({"write", "cas", "add", "remove", "txn", "enqueue", "dequeue", "open", "transfer"})
"""Operations that change data."""


def _texts(value: Any) -> bool:
    return all(isinstance(one, str) for one in value)


def _steps(value: Any) -> bool:
    """Whether this is a list of `["append", key, element]` and `["r", key, list or null]`."""
    return isinstance(value, list) and all(
        isinstance(step, list)
        and len(step) == 3
        and (step[0] == "append" or (step[0] == "r" and (step[2] is None or isinstance(step[2], list))))
        for step in value
    )


def _request_of(steps: list[list[Any]]) -> list[tuple[Any, ...]]:
    """The steps of a transaction without the lists that it read."""
    return [(what, plain(key), plain(value) if what == "append" else None) for what, key, value in steps]


_STEPS = 'a list of ["append", key, element] and ["r", key, list]'
_VALUES: Mapping[str, tuple[Callable[[Any], bool], str]] = {
    "cas": (lambda value: isinstance(value, list | tuple) and len(value) == 2, "a swap has [old, new]"),
    "txn": (_steps, f"a transaction is {_STEPS}"),
    "enqueue": (lambda value: value is not None, "an enqueue has a message"),
    "transfer": (
        lambda value: isinstance(value, dict) and value.keys() >= {"from", "to", "amount"},
        "a transfer has from, to and amount",
    ),
}
"""The test for the value of a saved operation, and its description."""
_RESULTS: Mapping[str, tuple[str, Callable[[Any], bool], str]] = {
    "read": ("value", lambda value: True, ""),
    "cas": ("swapped", lambda value: isinstance(value, bool), "swapped is true or false"),
    "acquire": (
        "token",
        lambda value: value is None or type(value) is int,
        "a token is a whole number or null",
    ),
    "list": ("values", lambda value: isinstance(value, list), "values is a list"),
    "peers": ("peers", lambda value: isinstance(value, list) and _texts(value), "peers is a list of names"),
    "digest": (
        "digests",
        lambda value: isinstance(value, dict) and _texts(value.values()),
        "digests are text by name",
    ),
    "txn": ("value", _steps, f"value is {_STEPS}"),
    "dequeue": ("value", lambda value: True, ""),
    "transfer": ("transferred", lambda value: isinstance(value, bool), "transferred is true or false"),
    "balances": (
        "balances",
        lambda value: isinstance(value, list) and all(type(one) is int for one in value),
        "balances is a list of whole numbers",
    ),
}
"""The field of the answer that has the result, the test for it, and its description. Other operations have none."""


def request(invocation: Invocation) -> dict[str, Any]:
    """The fields of a request, beside `id`, `op` and `timeout`. Raises BadConfig for an unknown operation."""
    if invocation.op not in _WORDS:
        raise BadConfig(f"unknown operation {invocation.op!r}; there are {', '.join(OPS)}")
    words = {"key": invocation.key, "value": invocation.value}
    if invocation.op == "cas":
        words["old"], words["new"] = invocation.value
    return {**{name: words[name] for name in _WORDS[invocation.op]}, **invocation.fields}


def result(op: str, answer: Any, asked: Any = None) -> Any:
    """The value for `Op.result`, from the `result` of an answer, whose further fields are ignored. `asked` is the value
    of the request, which the answer to a transaction must repeat.

    Raises ValueError that says what is wrong.
    """
    if op not in _WORDS:
        raise ValueError(f"no operation {op!r}")
    if not isinstance(answer, Mapping):
        raise ValueError(f"the result of {op} is no object but {_shown(answer)}")
    if op not in _RESULTS:
        return None
    name, fits, said = _RESULTS[op]
    if name not in answer:
        raise ValueError(f"there is no {name!r} in {_shown(dict(answer))}")
    if not fits(answer[name]):
        raise ValueError(f"{said}, not {_shown(answer[name])}")
    if op == "txn" and _request_of(answer[name]) != _request_of(asked):
        raise ValueError(f"value has the steps of the request, {_shown(asked)}, not {_shown(answer[name])}")
    return sorted(answer[name]) if op == "peers" else answer[name]


def result_from_value(op: str, value: Any, asked: Any = None) -> Any:
    """The value for `Op.result`, from the plain value that a Python client returns. It is a copy, so later changes have
    no effect.

    Raises ValueError that says what is wrong.
    """
    several = op in ("list", "peers") and isinstance(value, tuple | set | frozenset)
    try:
        plain = value is None or type(value) is str
        copy = value if plain else json.loads(json.dumps(list(value) if several else value))
    except (TypeError, ValueError, RecursionError):
        raise ValueError(f"{_shown(value)} is no JSON value") from None
    return result(op, {_RESULTS[op][0] if op in _RESULTS else "value": copy}, asked)


def kind(op: Op) -> str:
    """The name of an operation; of a transaction `append` or `read`, because a store may refuse only its appends."""
    if op.op != "txn":
        return op.op
    return "append" if any(step[0] == "append" for step in op.value) else "read"


def validation_error(op: Op) -> str:
    """The error in the value or result of a saved operation, on which checkers rely; empty when there is none."""
    if op.op not in _WORDS:
        return f"there is no operation {op.op!r}"
    if op.op in _VALUES and not _VALUES[op.op][0](op.value):
        return f"{_VALUES[op.op][1]}, not {_shown(op.value)}"
    if op.outcome != OK or op.op not in _RESULTS:
        return ""
    try:
        result(op.op, {_RESULTS[op.op][0]: op.result}, op.value)
    except ValueError as error:
        return str(error)
    return ""


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else f"{text[:77]}…"
