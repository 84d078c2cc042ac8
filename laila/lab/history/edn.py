"""A reader of EDN (https://github.com/edn-format/edn), the notation in which Jepsen saves histories.

The values become JSON values: keywords and symbols are texts without the colon; lists, vectors and sets are lists; the
keys of maps are texts. Tags such as `#jepsen.history.Op` are dropped. Nothing is evaluated.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

DEEPEST = 100
"""The most collections inside each other: checkers compare values by recursion."""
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
_ATOM, _OPEN, _CLOSE, _TEXT, _DISCARD, _WRONG = range(1, 7)
_CLOSES = {"(": ")", "[": "]", "{": "}", "#{": "}"}
_WORDS = {"nil": None, "true": True, "false": False}
_WHOLE = re.compile(r"[+-]?\d+N?")
_DECIMAL = re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?")


class EdnError(ValueError):
    """A text is no EDN. `position` is the number of characters before the error."""

    def __init__(self, message: str, position: int) -> None:
        super().__init__(message)
        self.position = position


class EdnSet(list[Any]):
    """The elements of a set in a fixed order, so that equal sets are equal however they were printed."""


def values(text: str, *, unwrap: bool = False) -> Iterator[tuple[int, Any]]:
    """Yield each value of the text with the position of its end. Raises EdnError.

    `unwrap`: yield the items of an outermost list or vector instead, each as soon as it is read.
    """
    outer: list[tuple[str, list[Any], int]] = []
    opened, discards = "", 0
    items: list[Any] = []
    for match in _TOKEN.finditer(text):
        if (kind := match.lastindex) is None:
            continue
        token = match[kind]
        try:
            if kind == _ATOM:
                value = token[1:] if token[0] == ":" else _atom(token)
            elif kind == _OPEN:
                if len(outer) == DEEPEST:
                    raise ValueError(f"more than {DEEPEST} collections are inside each other")
                outer.append((opened, items, discards))
                opened, items, discards = token, [], 0
                continue
            elif kind == _CLOSE and token == _CLOSES.get(opened):
                wrapper = opened in "[("
                value = (
                    items if wrapper else _map(items) if opened == "{" else EdnSet(sorted(items, key=repr))
                )
                opened, items, discards = outer.pop()
                if unwrap and wrapper and not outer and not discards:
                    continue
            elif kind == _TEXT:
                value = json.loads(token, strict=False)
            elif kind == _DISCARD:
                discards += 1
                continue
            else:
                raise ValueError("a string has no end" if token == '"' else f"{token} is unexpected")  # noqa: S105  no secret
        except ValueError as error:
            raise EdnError(str(error), match.end()) from None
        if discards:
            discards -= 1
        elif not outer or (unwrap and len(outer) == 1 and opened in "[(" and not outer[0][2]):
            yield match.end(), value
        else:
            items.append(value)
    if outer:
        raise EdnError(f"the text ends before the {_CLOSES[opened]} of a {opened}", len(text.rstrip()))


def _atom(token: str) -> Any:
    if token.isdecimal() or _WHOLE.fullmatch(token):
        return int(token.removesuffix("N"))
    if token in _WORDS:
        return _WORDS[token]
    return float(token.removesuffix("M")) if _DECIMAL.fullmatch(token) else token


def _map(items: list[Any]) -> dict[str, Any]:
    if len(items) % 2:
        raise ValueError("a map has a key without a value")
    # not JSON: it would escape the quotes of inner keys, and double their length at each level of maps as keys
    keys = [key if type(key) is str else f"<{_flat(key)}>" for key in items[::2]]
    found = dict(zip(keys, items[1::2], strict=True))
    if len(found) < len(keys):
        raise ValueError("a map has a key twice")
    return found


def _flat(value: Any) -> str:
    if isinstance(value, dict):
        value = [*value.items()]
    return f"[{' '.join(map(_flat, value))}]" if isinstance(value, list | tuple) else str(value)
