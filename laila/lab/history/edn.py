"""A reader of EDN (https://github.com/edn-format/edn), the notation in which Jepsen saves histories.

The values become JSON values: keywords and symbols are strings without the colon; lists, vectors and sets are lists;
the keys of maps are strings. Tags such as `#jepsen.history.Op` are dropped. Nothing is evaluated.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

MAX_DEPTH = 100
"""The maximum nesting depth of collections, because checkers compare values recursively."""
_TOKEN = re.compile(
    r"""[\s,]*+(?:
        ([^\s,;"\#\\()\[\]{}][^\s,;"()\[\]{}]*+ | \#\#\w++ | \\.\w*+   # an atom
          | \#"(?:[^"\\]++|\\.)*+")                                    # or a regular expression of Clojure
      | ([(\[{] | \#\{) | ([)\]}])
      | ("(?:[^"\\]++|\\.)*+")
      | (\#_)                                                          # discards the next value
      | ;[^\n]*+ | \#[^\s,;"()\[\]{}]*+ | \Z                           # a comment, a tag, the end
      | (.)
    )""",
    re.VERBOSE | re.DOTALL,
)
_ATOM, _OPEN, _CLOSE, _STRING, _DISCARD, _INVALID = range(1, 7)
_CLOSES = {"(": ")", "[": "]", "{": "}", "#{": "}"}
_LITERALS = {"nil": None, "true": True, "false": False}
_INTEGER = re.compile(r"[+-]?\d+N?")
_DECIMAL = re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?")


class EdnError(ValueError):
    """The input is not valid EDN. `position` is the number of characters before the error."""

    def __init__(self, message: str, position: int) -> None:
        super().__init__(message)
        self.position = position


class EdnSet(list[Any]):
    """The elements of a set in a fixed order, so that equal sets are equal however they were printed."""


def values(text: str, *, unwrap: bool = False) -> Iterator[tuple[int, Any]]:
    """Yield each value in the input with its end position. Raises EdnError.

    With `unwrap`, yield the items of an outermost list or vector instead, each as soon as it is read.
    """
    outer: list[tuple[str, list[Any], int]] = []
    opened = ""
    discards = 0
    items: list[Any] = []
    for match in _TOKEN.finditer(text):
        if (kind := match.lastindex) is None:
            continue
        token = match[kind]
        try:
            if kind == _ATOM:
                value = token[1:] if token[0] == ":" else _atom(token)
            elif kind == _OPEN:
                if len(outer) == MAX_DEPTH:
                    raise ValueError(f"collections are nested more than {MAX_DEPTH} deep")
                outer.append((opened, items, discards))
                opened = token
                items = []
                discards = 0
                continue
            elif kind == _CLOSE and token == _CLOSES.get(opened):
                wrapper = opened in "[("
                value = (
                    items if wrapper else _map(items) if opened == "{" else EdnSet(sorted(items, key=repr))
                )
                opened, items, discards = outer.pop()
                if unwrap and wrapper and not outer and not discards:
                    continue
            elif kind == _STRING:
                value = json.loads(token, strict=False)
            elif kind == _DISCARD:
                discards += 1
                continue
            else:
                raise ValueError("a string is not terminated" if token == '"' else f"{token} is unexpected")  # noqa: S105  not a secret
        except ValueError as error:
            raise EdnError(str(error), match.end()) from None
        if discards:
            discards -= 1
        elif not outer or (unwrap and len(outer) == 1 and opened in "[(" and not outer[0][2]):
            yield match.end(), value
        else:
            items.append(value)
    if outer:
        raise EdnError(f"the input ends before the {_CLOSES[opened]} of a {opened}", len(text.rstrip()))


def _atom(token: str) -> Any:
    if token.isdecimal() or _INTEGER.fullmatch(token):
        return int(token.removesuffix("N"))
    if token in _LITERALS:
        return _LITERALS[token]
    return float(token.removesuffix("M")) if _DECIMAL.fullmatch(token) else token


def _map(items: list[Any]) -> dict[str, Any]:
    if len(items) % 2:
        raise ValueError("a map has a key without a value")
    # not JSON: it would escape the quotes of inner keys, and double their length at each level of maps as keys
    keys = [key if type(key) is str else f"<{_flat(key)}>" for key in items[::2]]
    mapping = dict(zip(keys, items[1::2], strict=True))
    if len(mapping) < len(keys):
        raise ValueError("a map has a duplicate key")
    return mapping


def _flat(value: Any) -> str:
    if isinstance(value, dict):
        value = [*value.items()]
    return f"[{' '.join(map(_flat, value))}]" if isinstance(value, list | tuple) else str(value)
