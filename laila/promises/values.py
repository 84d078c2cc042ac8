"""Build the values that a lab stores from short JSON descriptions, and compute their fingerprints.

A value itself never passes through the lab: the client that stores it builds it from its description, and the client
that reads it returns the fingerprint of what it read. The fingerprint covers type and content, and does not use the
codec that is being tested. Equal fingerprints mean the same types at every level, and the same bytes.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import decimal
import enum
import hashlib
import pathlib
import random
import struct
import uuid
import zoneinfo
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from laila.errors import BadValue

MAX_BYTES = 1 << 30


class Colour(enum.Enum):
    """An enum as a user would register it."""

    RED = 1
    GREEN = "green"


@dataclass(frozen=True)
class Point:
    """A dataclass as a user would register it."""

    x: float
    y: float
    label: str | None = None


_EAST = dt.timezone(dt.timedelta(hours=5, minutes=45), "NPT")


def _numpy() -> Any:
    import numpy as np  # an optional extra, loaded only to make arrays

    return np


_MAKERS: Mapping[str, Callable[[], Any]] = {
    "none": lambda: None,
    "true": lambda: True,
    "false": lambda: False,
    "zero": lambda: 0,
    "int": lambda: -42,
    "int64": lambda: 2**63 - 1,
    "uint64": lambda: 2**64 - 1,
    "int-huge": lambda: -(7**400),
    "float": lambda: 0.1,
    "float-negative-zero": lambda: -0.0,
    "float-nan": lambda: float("nan"),
    "float-inf": lambda: float("-inf"),
    "float-denormal": lambda: 5e-324,
    "str": lambda: "naïve — 日本語 🦉",
    "str-empty": lambda: "",
    "str-nul": lambda: "a\0b",
    "bytes": lambda: bytes(range(256)),
    "bytes-empty": lambda: b"",
    "list": lambda: [1, "two", [3.0, [None]]],
    "tuple": lambda: (1, ("two", ()), [3]),
    "set": lambda: {1, "two", (3, 4)},
    "frozenset": lambda: frozenset({b"x", frozenset({1})}),
    "dict": lambda: {"a": 1, "b": {"c": [True]}},
    "dict-keys": lambda: {
        1: "int",
        (2, "t"): "tuple",
        None: "none",
        b"b": "bytes",
        frozenset({1}): "frozenset",
    },
    "complex": lambda: complex(-0.0, 2.5),
    "datetime": lambda: dt.datetime(2024, 2, 29, 23, 59, 59, 999999),
    "datetime-utc": lambda: dt.datetime(1999, 12, 31, tzinfo=dt.UTC),
    "datetime-offset": lambda: dt.datetime(2024, 2, 29, 12, 0, tzinfo=_EAST),
    "datetime-zone": lambda: dt.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("UTC")),
    "date": lambda: dt.date(1, 1, 1),
    "time": lambda: dt.time(1, 2, 3, 4),
    "timedelta": lambda: dt.timedelta(days=-3, microseconds=1),
    "uuid": lambda: uuid.UUID(int=0x1234567890ABCDEF1234567890ABCDEF),
    "decimal": lambda: decimal.Decimal("-1.2300E+40"),
    "decimal-nan": lambda: decimal.Decimal("NaN"),
    "path": lambda: pathlib.PurePosixPath("/var/lib/laila/ä"),
    "enum": lambda: Colour.GREEN,
    "dataclass": lambda: Point(1.5, -2.0, "here"),
    "nested": lambda: {"points": [Point(0.0, 1.0), (Colour.RED, {uuid.UUID(int=1): b"\0"})]},
    "array-float64": lambda: _numpy().linspace(0, 1, 1000).reshape(10, 100),
    "array-fortran": lambda: _numpy().asfortranarray(_numpy().arange(12, dtype="i4").reshape(3, 4)),
    "array-strided": lambda: _numpy().arange(100, dtype="u2")[::7],
    "array-0d": lambda: _numpy().array(7.5, dtype="f4"),
    "array-empty": lambda: _numpy().empty((0, 3), dtype="c16"),
    "array-bool": lambda: _numpy().array([True, False, True]),
    "array-big-endian": lambda: _numpy().arange(5, dtype=">i8"),
    "array-str": lambda: _numpy().array(["a", "ßß"]),
    "array-datetime": lambda: _numpy().array(["2024-02-29", "NaT"], dtype="M8[s]"),
    "array-record": lambda: _numpy().array([(1, 2.5), (3, -0.0)], dtype=[("n", "i2"), ("v", "f8")]),
    "scalar-float32": lambda: _numpy().float32(0.1),
    "scalar-int8": lambda: _numpy().int8(-128),
    "scalar-bool": lambda: _numpy().bool_(True),
    "scalar-datetime": lambda: _numpy().datetime64("2024-02-29T12:00:00", "ms"),
}

TYPED: tuple[str, ...] = tuple(_MAKERS)
"""Names of all typed values."""


def make(description: Mapping[str, Any]) -> Any:
    """Build a value from its description: `{"kind": "typed", "name": …}`, `{"kind": "small", "seed": …}`, or
    `{"kind": "array", "seed": …, "nbytes": …}`. Raises BadValue for anything else.
    """
    kind = description.get("kind")
    seed = description.get("seed", 0)
    if kind == "typed":
        maker = _MAKERS.get(description.get("name", ""))
        if maker is None:
            raise BadValue(f"unknown typed value {description.get('name')!r}; choose from {', '.join(TYPED)}")
        return maker()
    if kind == "small":
        rng = random.Random(seed)  # noqa: S311  repeatable on purpose
        return {
            "seed": seed,
            "text": f"entry {seed}",
            "noise": rng.randbytes(24),
            "weight": rng.random(),
        }
    if kind != "array":
        raise BadValue(f"unknown kind of value {kind!r}; choose from typed, small, array")
    nbytes = description.get("nbytes", 1024)
    if not isinstance(nbytes, int) or not 0 <= nbytes <= MAX_BYTES:
        raise BadValue(f"nbytes must be 0 to {MAX_BYTES}, not {nbytes!r}")
    return _numpy().random.default_rng(seed).random(nbytes // 8)


def fingerprint(value: Any) -> str:
    """Return a SHA-256 of the type and content, as 32 hex digits. It avoids the codec, which is under test."""
    return _digest(repr(_content(value)).encode("utf-8", "surrogatepass"))


def _digest(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _content(value: Any) -> tuple[object, ...]:
    """The type of a value and its content, as nested tuples of strings."""
    kind = type(value)
    tag = f"{kind.__module__}.{kind.__qualname__}"
    if kind.__module__ == "numpy":
        return _numpy_content(value)
    if isinstance(value, enum.Enum):
        return tag, value.name
    if dataclasses.is_dataclass(value):
        return tag, *(
            (field.name, _content(getattr(value, field.name))) for field in dataclasses.fields(value)
        )
    if kind in (list, tuple):
        return tag, *map(_content, value)
    if kind in (set, frozenset):
        return tag, *sorted(map(fingerprint, value))
    if kind is dict:
        return tag, *map(_content, value.items())
    return tag, _digest(value) if kind in (bytes, bytearray) else _canonical_text(value)


def _canonical_text(value: Any) -> str:
    """A string that distinguishes all scalars, including the sign of zero and the `fold` of a datetime."""
    if isinstance(value, float):
        return struct.pack(">d", value).hex()
    if isinstance(value, complex):
        return struct.pack(">dd", value.real, value.imag).hex()
    if isinstance(value, dt.datetime | dt.time):
        return f"{value.isoformat()} {value.tzinfo!r} {value.fold}"
    return hex(value) if isinstance(value, int) else str(value)


def _numpy_content(value: Any) -> tuple[object, ...]:
    np = _numpy()
    array = np.ascontiguousarray(value)
    data = array.reshape(-1).view(np.uint8).data if array.nbytes else b""
    # `descr` spells out byte order and fields; the class tells a scalar from a 0-d array
    kind = "scalar" if isinstance(value, np.generic) else "array"
    return kind, array.dtype.str, str(array.dtype.descr), np.shape(value), _digest(data)
