"""Durations and sizes as people type them in settings, options and addresses: `60s`, `1.5h`, `64MiB`."""

from __future__ import annotations

import re
from collections.abc import Mapping

from laila.errors import BadConfig

_QUANTITY = re.compile(r"([+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,2})?)\s*([^\W\d]*)")
_SECONDS = {"us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_BYTES = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "KB": 10**3, "MB": 10**6, "GB": 10**9}
_MAX_LENGTH = 40


def seconds(text: str) -> float:
    """Parse a duration such as `90`, `250ms` or `1.5h` into seconds. Raises BadConfig."""
    return _amount(text, "a duration", _SECONDS, "write one like 60, 60s, 12h or 90d")


def size(text: str) -> int:
    """Parse a size such as `4096`, `10 KB` or `1.5GiB` into bytes. Raises BadConfig."""
    amount = _amount(text, "a size", _BYTES, "write one like 64MiB or 4096")
    if amount < 0 or 0 < amount < 1:
        raise BadConfig(f"{text!r} is not a number of bytes; write one like 64MiB or 4096")
    return round(amount)


def count(text: str) -> int:
    """Parse a whole number, which has no unit. Raises BadConfig."""
    amount = _amount(text, "a count", {}, "write a whole number, such as 100")
    if not amount.is_integer():
        raise BadConfig(f"{text!r} is not a whole number")
    return int(amount)


def _amount(text: str, what: str, units: Mapping[str, float], advice: str) -> float:
    text = text.strip()
    match = _QUANTITY.fullmatch(text) if len(text) <= _MAX_LENGTH else None
    if match is None:
        raise BadConfig(f"{text!r:.60} is not {what}; {advice}")
    number, unit = match.groups()
    if not unit:
        return float(number)
    if unit in units:
        return float(number) * units[unit]
    if unit in _BYTES:
        raise BadConfig(f"{text!r} is a size, not {what}; {advice}")
    if unit in _SECONDS and units is not _BYTES:
        raise BadConfig(f"{text!r} is a duration, not {what}; {advice}")
    if not units:
        raise BadConfig(f"{text!r} has a unit, but {what} has none; {advice}")
    raise BadConfig(f"{unit!r} is not a unit of {what}; use {', '.join(units)}")
