"""The requests to a client program and its valid answers, by operation. docs/lab-clients.md has the table.

Only this module defines them. For an invalid answer the operation's outcome is unknown, and the run notes the error.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

from laila.errors import BadConfig
from laila.lab.checkers.operations import OK, Op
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
}
"""The fields of each request."""
OPS: tuple[str, ...] = tuple(_WORDS)
"""Every operation that a workload may ask for."""
CHANGES = frozenset({"write", "cas", "add", "remove"})
"""Operations that change data."""


def _texts(value: Any) -> bool:
    return all(isinstance(one, str) for one in value)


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
}
"""The field of the answer that has the result, the test for it, and its description. Other operations have none."""


def request(invocation: Invocation) -> dict[str, Any]:
    """The fields of a request, beside `id`, `op` and `timeout`. Raises BadConfig for an unknown operation."""
    if invocation.op not in _WORDS:
        raise BadConfig(f"unknown operation {invocation.op!r}; there are {', '.join(OPS)}")
    words = {"key": invocation.key, "value": invocation.value}
    if invocation.op == "cas":
        words["old"], words["new"] = invocation.value
    return {**{name: words[name] for name in _WORDS[invocation.op]}, **invocation.words}


def result(op: str, answer: Any) -> Any:
    """The value for `Op.result`, from the `result` of an answer, whose further fields are ignored.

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
    return sorted(answer[name]) if op == "peers" else answer[name]


def given(op: str, value: Any) -> Any:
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
    return result(op, {_RESULTS[op][0] if op in _RESULTS else "value": copy})


def misfit(op: Op) -> str:
    """The error in the value or result of a saved operation, on which checkers rely; empty when there is none."""
    if op.op not in _WORDS:
        return f"there is no operation {op.op!r}"
    if op.op == "cas" and not (isinstance(op.value, list | tuple) and len(op.value) == 2):
        return f"a swap has [old, new], not {_shown(op.value)}"
    if op.outcome != OK or op.op not in _RESULTS:
        return ""
    try:
        result(op.op, {_RESULTS[op.op][0]: op.result})
    except ValueError as error:
        return str(error)
    return ""


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else f"{text[:77]}…"
