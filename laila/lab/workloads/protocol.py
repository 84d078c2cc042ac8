"""The requests to a client program and its valid responses, by operation. The docs on clients have the table.

This module is their only definition. An invalid response makes the operation's outcome unknown, and the run records the
error.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

from laila.errors import BadConfig
from laila.lab.checkers.operations import OK, Op, hashable
from laila.lab.workloads.base import Invocation

_FIELDS: Mapping[str, tuple[str, ...]] = {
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
OPS: tuple[str, ...] = tuple(_FIELDS)
"""Every operation that a workload may ask for."""
CHANGES = frozenset({"write", "cas", "add", "remove", "txn", "enqueue", "dequeue", "open", "transfer"})
"""Operations that change data."""


def _all_strings(value: Any) -> bool:
    return all(isinstance(element, str) for element in value)


def _is_transaction(value: Any) -> bool:
    """Whether this is a list of `["append", key, element]` and `["r", key, list or null]`."""
    return isinstance(value, list) and all(
        isinstance(step, list)
        and len(step) == 3
        and (step[0] == "append" or (step[0] == "r" and (step[2] is None or isinstance(step[2], list))))
        for step in value
    )


def _request_of(steps: list[list[Any]]) -> list[tuple[Any, ...]]:
    """The steps of a transaction without the lists that it read."""
    return [
        (what, hashable(key), hashable(value) if what == "append" else None) for what, key, value in steps
    ]


_STEPS = 'a list of ["append", key, element] and ["r", key, list]'
_VALUES: Mapping[str, tuple[Callable[[Any], bool], str]] = {
    "cas": (
        lambda value: isinstance(value, list | tuple) and len(value) == 2,
        "the value of a swap must be [old, new]",
    ),
    "txn": (_is_transaction, f"a transaction must be {_STEPS}"),
    "enqueue": (lambda value: value is not None, "an enqueue must have a message"),
    "transfer": (
        lambda value: isinstance(value, dict) and value.keys() >= {"from", "to", "amount"},
        "a transfer must have from, to and amount",
    ),
}
"""For each operation, the validator of its saved value and the requirement in words."""
_RESULTS: Mapping[str, tuple[str, Callable[[Any], bool], str]] = {
    "read": ("value", lambda value: True, ""),
    "cas": ("swapped", lambda value: isinstance(value, bool), "swapped must be true or false"),
    "acquire": (
        "token",
        lambda value: value is None or type(value) is int,
        "token must be an integer or null",
    ),
    "list": ("values", lambda value: isinstance(value, list), "values must be a list"),
    "peers": (
        "peers",
        lambda value: isinstance(value, list) and _all_strings(value),
        "peers must be a list of names",
    ),
    "digest": (
        "digests",
        lambda value: isinstance(value, dict) and _all_strings(value.values()),
        "digests must map keys to strings",
    ),
    "txn": ("value", _is_transaction, f"value must be {_STEPS}"),
    "dequeue": ("value", lambda value: True, ""),
    "transfer": ("transferred", lambda value: isinstance(value, bool), "transferred must be true or false"),
    "balances": (
        "balances",
        lambda value: isinstance(value, list) and all(type(element) is int for element in value),
        "balances must be a list of integers",
    ),
}
"""For each operation with a result: the response field that holds it, its validator, and the requirement in words."""


def is_method(op: str) -> bool:
    """Whether an operation is a method of a user's workload. Parentheses keep its name apart from built-in ones."""
    return op.endswith("()")


def request(invocation: Invocation) -> dict[str, Any]:
    """Return the fields of a request other than `id`, `op` and `timeout`. Raises BadConfig for an unknown operation."""
    if invocation.op not in _FIELDS:
        raise BadConfig(f"unknown operation {invocation.op!r}; choose from {', '.join(OPS)}")
    fields = {"key": invocation.key, "value": invocation.value}
    if invocation.op == "cas":
        fields["old"], fields["new"] = invocation.value
    return {**{name: fields[name] for name in _FIELDS[invocation.op]}, **invocation.fields}


def result(op: str, response: Any, requested: Any = None) -> Any:
    """Extract the value for `Op.result` from the `result` of a response, ignoring any extra fields.

    `requested` is the value of the request, which the response to a transaction must repeat. Raises ValueError if the
    response is invalid.
    """
    if op not in _FIELDS:
        raise ValueError(f"unknown operation {op!r}")
    if not isinstance(response, Mapping):
        raise ValueError(f"the result of {op} must be an object, not {_format(response)}")
    if op not in _RESULTS:
        return None
    name, is_valid, requirement = _RESULTS[op]
    if name not in response:
        raise ValueError(f"{name!r} is missing from {_format(dict(response))}")
    if not is_valid(response[name]):
        raise ValueError(f"{requirement}, not {_format(response[name])}")
    if op == "txn" and _request_of(response[name]) != _request_of(requested):
        raise ValueError(
            f"value must repeat the steps of the request, {_format(requested)}, not {_format(response[name])}"
        )
    return sorted(response[name]) if op == "peers" else response[name]


def result_from_value(op: str, value: Any, requested: Any = None) -> Any:
    """Convert the return value of a Python client to the value for `Op.result`.

    The result is a copy, so later changes do not affect it. Raises ValueError if the value is invalid.
    """
    is_collection = op in ("list", "peers") and isinstance(value, tuple | set | frozenset)
    try:
        immutable = value is None or type(value) is str
        copy = value if immutable else json.loads(json.dumps(list(value) if is_collection else value))
    except TypeError, ValueError, RecursionError:
        raise ValueError(f"{_format(value)} is not a JSON value") from None
    return result(op, {_RESULTS[op][0] if op in _RESULTS else "value": copy}, requested)


def kind(op: Op) -> str:
    """Return the kind of an operation, as a verb.

    A transaction is an `append` or a `read`, and a shared lock is a kind of its own: a store may refuse only appends,
    and a volume only exclusive locks.
    """
    if op.op == "acquire" and op.value is not None:
        return "acquire a shared lock"
    if op.op != "txn":
        return op.op
    return "append" if any(step[0] == "append" for step in op.value) else "read"


def validation_error(op: Op) -> str:
    """Return what is wrong with the value or result of a saved operation; empty if checkers can rely on both."""
    if is_method(op.op):
        valid = isinstance(op.value, dict | None) and isinstance(op.error, str)
        return "" if valid else "the arguments must be an object, and the error a string"
    if op.op not in _FIELDS:
        return f"unknown operation {op.op!r}"
    if op.op in _VALUES and not _VALUES[op.op][0](op.value):
        return f"{_VALUES[op.op][1]}, not {_format(op.value)}"
    if op.outcome != OK or op.op not in _RESULTS:
        return ""
    try:
        result(op.op, {_RESULTS[op.op][0]: op.result}, op.value)
    except ValueError as error:
        return str(error)
    return ""


def _format(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else f"{text[:77]}…"
