"""The types of the fields in messages and records: how each is validated, decoded and encoded."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from operator import attrgetter, call
from typing import Any


@dataclass(frozen=True, slots=True)
class FieldType:
    """The codec of one type of field. `decode` raises ValueError or LailaError for an invalid value."""

    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any] = lambda value: value


def exact(type_: type, what: str, fits: Callable[[Any], object] = lambda value: True) -> FieldType:
    """Return the field type for values of exactly this type that satisfy `fits`."""

    def decode(value: Any) -> Any:
        if type(value) is not type_ or not fits(value):
            raise ValueError(f"expected {what}")
        return value

    return FieldType(decode)


def text(limit: int) -> FieldType:
    return exact(str, f"a string of at most {limit} characters", lambda value: len(value) <= limit)


def optional(kind: FieldType) -> FieldType:
    return FieldType(
        lambda value: None if value is None else kind.decode(value),
        lambda value: None if value is None else kind.encode(value),
    )


def list_of(kind: FieldType, limit: int) -> FieldType:
    whole = exact(list, f"a list of at most {limit} values", lambda value: len(value) <= limit)
    return FieldType(
        lambda values: [kind.decode(item) for item in whole.decode(values)],
        lambda values: [kind.encode(item) for item in values],
    )


def row(make: Any, *kinds: FieldType, parts: Callable[[Any], Sequence[Any]] | None = None) -> FieldType:
    """A list with one value of each kind. `make` builds the object from the values, and `parts` takes it apart.

    Without `parts`, `make` is a dataclass, and the values are its first fields.
    """
    values_of = parts or attrgetter(*(field.name for field in fields(make)[: len(kinds)]))
    whole = exact(list, f"a list of {len(kinds)} values", lambda value: len(value) == len(kinds))
    decoders, encoders = [kind.decode for kind in kinds], [kind.encode for kind in kinds]
    return FieldType(
        lambda values: make(*map(call, decoders, whole.decode(values))),
        lambda instance: list(map(call, encoders, values_of(instance))),
    )


def record(make: Callable[..., Any], **kinds: FieldType) -> FieldType:
    """A map with exactly these keys, which are the attributes of the object that `make` builds from them."""
    whole = exact(dict, f"a map of {', '.join(kinds)}", lambda value: value.keys() == kinds.keys())
    return FieldType(
        lambda values: make(**{key: kinds[key].decode(item) for key, item in whole.decode(values).items()}),
        lambda instance: {key: kind.encode(getattr(instance, key)) for key, kind in kinds.items()},
    )


FLAG = exact(bool, "a boolean")
STRING = exact(str, "a string")
NUMBER = exact(int, "a non-negative integer", lambda value: 0 <= value < 1 << 63)
HASH = exact(str, "a hash", re.compile(r"[0-9a-f]{64}", re.ASCII).fullmatch)
