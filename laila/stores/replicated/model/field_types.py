"""Kinds of values in messages and records: how each is checked, decoded and encoded."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any


@dataclass(frozen=True, slots=True)
class FieldType:
    """How a kind of value is decoded and encoded. `decode` raises ValueError or LailaError for an invalid one."""

    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any] = lambda value: value


def exact(type_: type, what: str, fits: Callable[[Any], object] = lambda value: True) -> FieldType:
    """Values of exactly this type that `fits` accepts."""

    def decode(value: Any) -> Any:
        if type(value) is not type_ or not fits(value):
            raise ValueError(f"it is no {what}")
        return value

    return FieldType(decode)


def text(limit: int) -> FieldType:
    return exact(str, f"text of at most {limit} characters", lambda value: len(value) <= limit)


def optional(kind: FieldType) -> FieldType:
    return FieldType(
        lambda value: None if value is None else kind.decode(value),
        lambda value: None if value is None else kind.encode(value),
    )


def list_of(kind: FieldType, limit: int) -> FieldType:
    whole = exact(list, f"list of at most {limit} values", lambda value: len(value) <= limit)
    return FieldType(
        lambda values: [kind.decode(one) for one in whole.decode(values)],
        lambda values: [kind.encode(one) for one in values],
    )


def row(make: Any, *kinds: FieldType, parts: Callable[[Any], Sequence[Any]] | None = None) -> FieldType:
    """A list with one value of each kind; `make` makes the object from the values, and `parts` returns them.

    Without `parts`, `make` is a dataclass, and the values are its first fields.
    """
    values_of = parts or attrgetter(*(field.name for field in fields(make)[: len(kinds)]))
    whole = exact(list, f"list of {len(kinds)} values", lambda value: len(value) == len(kinds))
    return FieldType(
        lambda values: make(
            *(kind.decode(one) for kind, one in zip(kinds, whole.decode(values), strict=True))
        ),
        lambda instance: [kind.encode(one) for kind, one in zip(kinds, values_of(instance), strict=True)],
    )


def record(make: Callable[..., Any], **kinds: FieldType) -> FieldType:
    """A map with exactly these keys, for the attributes of the object that `make` makes of them."""
    whole = exact(dict, f"map of {', '.join(kinds)}", lambda value: value.keys() == kinds.keys())
    return FieldType(
        lambda values: make(**{key: kinds[key].decode(one) for key, one in whole.decode(values).items()}),
        lambda instance: {key: kind.encode(getattr(instance, key)) for key, kind in kinds.items()},
    )


FLAG = exact(bool, "truth value")
STRING = exact(str, "text")
NUMBER = exact(int, "number from 0 on", lambda value: 0 <= value < 1 << 63)
TIME = exact(float, "time", lambda value: value == value)
HASH = exact(str, "hash", re.compile(r"[0-9a-f]{64}", re.ASCII).fullmatch)
