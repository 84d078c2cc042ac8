"""Describes the functions that lead to a write, so that the lab can tell which of them has decided on it.

A function is *generic* if its code does not name the data of the write, as in `update(id, values)`. Its callers then
choose what it writes.
"""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, NamedTuple

from . import sources

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType

_TARGET = re.compile(
    r"(?is)\b(insert|update|delete)\s+(?:or\s+\w+\s+)?(?:into\s+|from\s+)?(?:\w+\.)?(\w+)(.*)"
)
_SQL_WRITE = re.compile(r"(?i)\s*(?:insert\s+into|update\s+\S+\s+set|delete\s+from)\s")
_COLUMN_OF_ANY_TABLE = re.compile(r"id|pk|\w+_at")


class Target(NamedTuple):
    """The data that a statement writes. Names are in snake case."""

    verb: str
    table: str
    columns: frozenset[str]

    @property
    def own_columns(self) -> set[str]:
        """The columns without the id and the timestamps, which any table has."""
        return {column for column in self.columns if not _COLUMN_OF_ANY_TABLE.fullmatch(column)}

    def is_named_in(self, stems: set[str]) -> bool:
        """Whether code with these word stems names a column of an update, or else the table or two of its columns.

        One column says little about a new row, because many tables have a `name`.
        """
        named = sum(_is_among(column, stems) for column in self.own_columns)
        if self.verb == "UPDATE":
            return named > 0
        parts = self.table.split("_")
        names = list(map("_".join, zip(parts, parts[1:])))
        if len(parts) <= 2:  # Django's tables begin with the name of their app
            names.append(parts[-1])
        return named > 1 or any(_is_among(name, stems) for name in names)


class Origin:
    """The project's code that is running when this object is created."""

    def __init__(self) -> None:
        frames = list(sources.current_frames())
        self._code = sources.code_in(frames)
        self._nearby_code = sources.code_in(sources.before_handover(frames))
        self._layer = sources.layer_of(frames)

    def callers(self, target: Target | None) -> list[tuple[tuple[str, int, str], bool, bool, str]]:
        """Return the fields of `laila.lab.remote.calls.Caller` for each line, the innermost first.

        The code that has handed the work to a thread or a task counts only if that does not name the data itself.
        """
        lines = self._code
        if target and any(pair in lines and not _is_generic(pair[1], target) for pair in self._nearby_code):
            lines = self._nearby_code
        return [
            (line, target is not None and _is_generic(code, target), _calls_super(code), self._layer)
            for line, code in lines
        ]


@functools.lru_cache(1024)
def target_of(sql: str) -> Target | None:
    if not (match := _TARGET.search(re.sub('["`]', "", sql))):
        return None
    verb, table, rest = match.groups()
    if listed := re.match(r"\s*\(([^)]*)", rest):
        columns = re.findall(r"\w+", listed[1])
    else:
        columns = re.findall(r"(\w+)\s*=", re.split(r"(?i)\bwhere\b", rest)[0])
    return Target(verb.upper(), snake_case(table), frozenset(map(snake_case, columns)))


def snake_case(text: str) -> str:
    return re.sub(r"\W+|(?<=[a-z])(?=[A-Z])", "_", text).lower()


def _calls_super(code: CodeType) -> bool:
    return {"super", code.co_name} <= set(code.co_names)


@functools.lru_cache(4096)
def _is_generic(code: CodeType, target: Target) -> bool:
    if "setattr" in code.co_names or code.co_name == "__init__":
        return True
    # `items` and `values` are methods of any mapping, whatever the tables are called.
    identifiers = [name for name in code.co_names if not hasattr(dict, name)]
    words = {
        spelling(identifier)
        for identifier in (*identifiers, *_literals(code.co_consts))
        for spelling in (snake_case, str.lower)
    }
    if any(word.endswith("response") for word in words):  # its `status` is that of HTTP
        words.discard("status")
    return not target.is_named_in(set(map(_stem, words)))


def _stem(word: str) -> str:
    """Return what the singular and the plural of a word have in common, as with `category` and `categories`."""
    return word.rstrip("eisy") or word


def _is_among(name: str, stems: set[str]) -> bool:
    """Whether code has a name. A single word must stand alone: `match_value` says nothing about a column `value`."""
    stem = _stem(name.strip("_"))
    return stem in stems or ("_" in stem and any(stem in other for other in stems))


def _literals(constants: tuple[object, ...]) -> Iterator[str]:
    """Yield the words of the strings that are names or SQL writes, and not of those that are prose."""
    for constant in constants:
        if isinstance(constant, tuple):
            yield from _literals(constant)
        elif isinstance(constant, str) and (constant.isidentifier() or _SQL_WRITE.match(constant)):
            yield from re.findall(r"\w+", constant)
