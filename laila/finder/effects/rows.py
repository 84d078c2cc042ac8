"""Changed rows as the judge sees them: comparable, but without the secrets that they may hold.

A value is replaced by a token, which is its position among all values that the lab has seen. Unlike a checksum, a token
cannot be reversed by trying every PIN. Only booleans and small numbers stay readable, because they explain most races.
"""

from __future__ import annotations

import enum
import hashlib
import json
import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple

from laila.lab.remote.protocols.base import template

_MAX_READABLE = 1000
_MAX_TEXT = 60
_MAX_COLUMNS = 200
_MAX_DEPTH = 8
_MAX_BITS = 128
_DAY = 86_400
_SECRET = re.compile(r"(?i)pass|secret|token|code|otp|cv[cv]|csc|(?<![a-z])pin(?![a-z])|(?-i:Pin(?![a-z]))")
_FIELD_NAME = re.compile(r"@?[\w$.:-]+", re.ASCII)
_SHORT_HUMP = re.compile(r"[A-Z][a-z]?(?![a-z])")
_MAX_SHORT_HUMPS = 4
"""The most parts of one or two letters that a name in camel case may have. A random token has more."""
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d(?::?\d\d)?)?")
_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_EMBEDDED_TIME = re.compile(rf"{_TIME.pattern}|(?<!\d)\d{{10}}(?:\d{{3}}|\.\d+)?(?!\d)")
_INTEGER = re.compile(r"-?(?:0|[1-9]\d{0,18})")
_CLOCK_RANGE = 400 * _DAY
"""Seconds around the present within which a number is taken for a time."""
_MIN_LIFETIME = 20.0
_MAX_CACHE_COLUMNS = 4


class Operation(enum.StrEnum):
    INSERT = "INSERT"
    UPDATE = "UPDATE"
    DELETE = "DELETE"


class ValueType(enum.IntEnum):
    TEXT = 0
    NUMBER = 1
    TIME = 2


class Masked(NamedTuple):
    """A value that is equal only to itself. It has its `text` only if the user has asked for values."""

    type: ValueType
    token: int
    text: str = ""


Value = bool | int | float | Masked | None


def is_time(value: Value) -> bool:
    return isinstance(value, Masked) and value.type is ValueType.TIME


def is_number(value: Value) -> bool:
    return value.type is ValueType.NUMBER if isinstance(value, Masked) else type(value) in (int, float)


def is_field_name(key: str) -> bool:
    """Whether a JSON key looks like the name of a field, and not like data such as an e-mail address or a token."""
    is_random = not key.isupper() and len(_SHORT_HUMP.findall(key)) > _MAX_SHORT_HUMPS
    return bool(_FIELD_NAME.fullmatch(key)) and template(key) == key and not is_random


def show(value: Value) -> str:
    """Return a value as a finding prints it; empty if it is hidden."""
    return value.text if isinstance(value, Masked) else json.dumps(value)


@dataclass(frozen=True, slots=True, eq=False)
class RowChange:
    """A committed change of one row. A field of a JSON document counts as a column, such as `data.color`.

    Attributes:
        node: The database's server.
        row: The token of its key, and `previous_row` the one before the change. Without a key, all values are the key.
        time: When it was written, in seconds since the epoch; or else, unless `is_exact`, when the lab noticed it.
        old: The previous values, and `new` the current ones. An update has only the columns that it has changed.
        steps: By how much an update has changed each number, each date in days, and the length of each string.
        expires: Whether the row has little more than a key, a value and a time in the future.
        key: The values of its primary key.
    """

    node: str
    table: str
    operation: Operation
    time: float
    row: int = 0
    previous_row: int = 0
    old: Mapping[str, Value] = field(default_factory=dict)
    new: Mapping[str, Value] = field(default_factory=dict)
    steps: Mapping[str, Value] = field(default_factory=dict)
    is_exact: bool = True
    expires: bool = False
    key: Mapping[str, Value] = field(default_factory=dict)

    @property
    def columns(self) -> frozenset[str]:
        """The columns that an update has changed, apart from those in which it has only read the clock again."""
        if self.operation is not Operation.UPDATE:
            return frozenset()
        names = self.old.keys() | self.new.keys()
        return frozenset(
            name
            for name in names
            if name in self.steps or not (is_time(self.old.get(name)) and is_time(self.new.get(name)))
        )

    @property
    def is_substantial(self) -> bool:
        return self.operation is not Operation.UPDATE or bool(self.columns)


class Masker:
    """Turns rows into `RowChange`s. Only the changes of one masker can be compared.

    A clock that counts seconds agrees with itself in two quick runs, and would pass for data. So a time is compared
    only by its distance from `now` in whole days.

    Args:
        now: The present, in seconds since the epoch.
        shows_values: Whether values stay readable.
    """

    def __init__(self, now: float, *, shows_values: bool = False) -> None:
        self._now = now
        self._shows_values = shows_values
        self._tokens: dict[bytes, int] = {}

    def change(
        self,
        node: str,
        table: str,
        key: Sequence[str],
        old: Mapping[str, Any] | None,
        new: Mapping[str, Any] | None,
        time: float,
        *,
        is_exact: bool = True,
        place: str = "",
    ) -> RowChange:
        """Return the change from one version of a row to the next. `key` has the columns of the primary key.

        `place` tells tables of the same name apart, such as their database and schema.
        """
        operation = Operation.INSERT if old is None else Operation.DELETE if new is None else Operation.UPDATE
        before = _flattened(old or {})
        after = _flattened(new or {})
        same = {name for name in before.keys() & after.keys() if before[name] == after[name]}
        steps = {name: self._step(before[name], after[name]) for name in before.keys() & after.keys() - same}
        previous = old or new or {}
        current = new or old or {}
        return RowChange(
            node,
            table,
            operation,
            time,
            row=self._token([place, *map(current.get, key or current)]),
            previous_row=self._token([place, *map(previous.get, key or previous)]),
            old={name: self._mask(name, value) for name, value in before.items() if name not in same},
            new={name: self._mask(name, value) for name, value in after.items() if name not in same},
            steps={name: self._mask(name, step) for name, step in steps.items() if step},
            key={name: self._mask(name, _decoded(current.get(name))) for name in key},
            is_exact=is_exact,
            expires=len(current) <= _MAX_CACHE_COLUMNS
            and any((self._as_time(value) or 0) > time + _MIN_LIFETIME for value in current.values()),
        )

    def _mask(self, column: str, value: Any) -> Value:
        if value is None or isinstance(value, bool):
            return value
        if (moment := self._as_time(value)) is not None:
            return Masked(ValueType.TIME, self._token(self._days_until(moment)))
        if not isinstance(value, int | float):
            timeless = _EMBEDDED_TIME.sub(self._without_time, repr(value))
            return Masked(
                ValueType.TEXT, self._token(timeless), timeless[:_MAX_TEXT] if self._shows_values else ""
            )
        if abs(value) < _MAX_READABLE and not _SECRET.search(column):
            return value
        return Masked(ValueType.NUMBER, self._token(value), str(value) if self._shows_values else "")

    def _step(self, old: Any, new: Any) -> float:
        earlier = self._as_time(old)
        later = self._as_time(new)
        if earlier is not None and later is not None and abs(later - self._now) > _DAY:
            return round((later - earlier) / _DAY)  # a date that is moved, not a clock that is read
        if earlier is not None or later is not None:
            return 0
        if {type(old), type(new)} <= {int, float}:
            step: float = round(new - old, 9)
            return step
        if not (isinstance(old, str) and isinstance(new, str)):
            return 0
        if _DATE.fullmatch(old) and _DATE.fullmatch(new):
            with suppress(ValueError):  # MySQL has dates with the month 0
                return (date.fromisoformat(new) - date.fromisoformat(old)).days
        return len(new) - len(old)

    def _as_time(self, value: Any) -> float | None:
        if isinstance(value, str) and _TIME.fullmatch(value):
            with suppress(ValueError, OverflowError):  # MySQL has dates with the month 0
                moment = datetime.fromisoformat(value)
                return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
        if type(value) in (int, float):
            for unit in (1, 1e3, 1e6, 1e9):
                if (self._now - _CLOCK_RANGE) * unit < value < (self._now + _CLOCK_RANGE) * unit:
                    return float(value / unit)
        return None

    def _without_time(self, match: re.Match[str]) -> str:
        moment = self._as_time(match[0] if _TIME.fullmatch(match[0]) else float(match[0]))
        return match[0] if moment is None else self._days_until(moment)

    def _days_until(self, moment: float) -> str:
        return f"<day {round((moment - self._now) / _DAY):+}>"

    def _token(self, value: object) -> int:
        digest = hashlib.blake2b(ascii(value).encode(), digest_size=12).digest()
        return self._tokens.setdefault(digest, len(self._tokens) + 1)


def _flattened(row: Mapping[str, Any]) -> dict[str, Any]:
    """Give each field of a document a column. The items of a list share theirs, and their order does not count."""
    columns: dict[str, list[Any]] = defaultdict(list)

    def visit(path: str, value: Any, depth: int) -> None:
        value = _decoded(value)
        has_capacity = depth < _MAX_DEPTH and len(columns) < _MAX_COLUMNS
        if isinstance(value, Mapping) and has_capacity:
            for name, inner in value.items():
                is_readable = is_field_name(str(name)) and not _SECRET.search(path)
                visit(f"{path}.{name if is_readable else _placeholder(str(name))}", inner, depth + 1)
        elif isinstance(value, list | tuple) and has_capacity:
            columns[f"len({path})"].append(len(value))
            for inner in value:
                visit(path, inner, depth + 1)
        else:
            columns[path].append(value)

    for column, content in row.items():
        visit(column, content, 0)
    return {
        path: values[0] if len(values) == 1 else sorted(values, key=repr) for path, values in columns.items()
    }


def _placeholder(key: str) -> str:
    """Return the name for a hidden key. It must still tell the masker that a small number is a secret."""
    words = re.split(r"[\W\d_]+", key)  # whole words, because a random token may contain any letters
    return "*secret" if any(map(_SECRET.fullmatch, words)) else "*"


def _decoded(value: Any) -> Any:
    """Normalize a value. Text is parsed if it is JSON or an integer, because many applications store those so."""
    if isinstance(value, str) and (value.startswith(("{", "[")) or _INTEGER.fullmatch(value)):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    if isinstance(value, int) and value.bit_length() > _MAX_BITS:
        return hex(value)
    if isinstance(value, Decimal | float):
        if not math.isfinite(value):
            return str(value)
        return int(value) if value == int(value) else float(value)
    return value
