"""Lets later releases extend records: requests leave out defaults, and unknown records are refused."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from laila.errors import UpgradeRequired
from laila.version import full_version


def without_defaults(record: Struct) -> tuple[Any, ...]:
    """Return a record as the array that msgspec sends, but without the last fields if they have their defaults.

    A node that does not know such a field can then read the request. msgspec's own `omit_defaults` has no effect on
    arrays (docs/evidence/msgspec-array-keeps-defaults.sh).
    """
    values = astuple(record)
    length = len(values)
    for default in reversed(record.__struct_defaults__):
        if values[length - 1] != default:
            break
        length -= 1
    tag = record.__struct_config__.tag
    return values[:length] if tag is None else (tag, *values[:length])


def later_release(what: str) -> UpgradeRequired:
    """Return the error for something that is intact but unknown, and must not be treated as damaged or absent."""
    return UpgradeRequired(f"{what} is of a later release than laila {full_version()}; upgrade laila here")
