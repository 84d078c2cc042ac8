"""A reader of Jepsen's histories in JSON: objects in an array, as elle-cli takes them, or one after another."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from laila.lab.history.edn import MAX_DEPTH, EdnError

_BEGINNING = re.compile(r'\s*+(?:\[\s*+)?\{\s*+"')
_SEPARATOR = re.compile(r"[\s,]*+")
_TOO_DEEP = f"collections are nested more than {MAX_DEPTH} deep"


def is_json(text: str) -> bool:
    """Whether the text begins with a JSON object, perhaps in an array. An event in EDN begins with a keyword."""
    return _BEGINNING.match(text) is not None


def values(text: str) -> Iterator[tuple[int, Any]]:
    """Yield each event with its end position. Raises EdnError, as the other readers do."""
    decoder = json.JSONDecoder(object_pairs_hook=_object)
    start = _skip(text, 0)
    stop = len(text.rstrip())
    in_array = text.startswith("[", start)
    end = start + in_array
    while (start := _skip(text, end)) < stop:
        if in_array and text[start] == "]":
            if start + 1 < stop:
                raise EdnError("the input continues after the ] of the history", start + 1)
            return
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise EdnError(f"it is not valid JSON: {error.msg}", min(error.pos + 1, stop)) from None
        except ValueError as error:
            raise EdnError(str(error), start + 1) from None
        except RecursionError:
            raise EdnError(_TOO_DEEP, start + 1) from None
        if end - start > 2 * MAX_DEPTH and _depth(value) > MAX_DEPTH:
            raise EdnError(_TOO_DEEP, start + 1)
        yield end, value
    if in_array:
        raise EdnError("the input ends before the ] of a [", stop)


def _skip(text: str, position: int) -> int:
    match = _SEPARATOR.match(text, position)
    return match.end() if match else position


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(mapping := dict(pairs)) < len(pairs):
        raise ValueError("an object has a duplicate key")
    return mapping


def _depth(value: Any) -> int:
    depth = 0
    level = [value]
    while collections := [value for value in level if type(value) in (list, dict)]:
        level = [
            item
            for collection in collections
            for item in (collection.values() if type(collection) is dict else collection)
        ]
        depth += 1
    return depth
