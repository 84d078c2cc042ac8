"""Encodes the records of requests so that a later release can add optional fields to them."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple


def without_defaults(record: Struct) -> tuple[Any, ...]:
    """Return a record as the array that msgspec sends, but without the last fields if they have their defaults.

    A node that does not know such a field can then read the request. msgspec's own `omit_defaults` has no effect on
    arrays (findings/msgspec-array-keeps-defaults.sh).
    """
    values = astuple(record)
    length = len(values)
    for default in reversed(record.__struct_defaults__):
        if values[length - 1] != default:
            break
        length -= 1
    tag = record.__struct_config__.tag
    return values[:length] if tag is None else (tag, *values[:length])
