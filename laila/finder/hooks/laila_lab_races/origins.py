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
    def names(self) -> set[str]:
        """The names by which code may refer to the data. For an update, only the columns count, and not the table."""
        names = {column for column in self.columns if not _COLUMN_OF_ANY_TABLE.fullmatch(column)}
        if self.verb != "UPDATE":
            words = self.table.rstrip("s").split("_")
            names.update(map("_".join, zip(words, words[1:])))
            if len(words) <= 2:  # Django's tables begin with the name of their app
                names.add(words[-1])
        return names


class Origin:
    """The project's code that is running when this object is created."""

    def __init__(self) -> None:
        frames = list(sources.current_frames())
        self._code = sources.code_in(frames)
        self._layer = sources.layer_of(frames)

    def callers(self, target: Target | None) -> list[tuple[tuple[str, int, str], bool, bool, str]]:
        """Return the fields of `laila.lab.remote.calls.Caller` for each line, the innermost first."""
        return [
            (line, target is not None and _is_generic(code, target), _calls_super(code), self._layer)
            for line, code in self._code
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
        spelling(identifier).rstrip("s")
        for identifier in (*identifiers, *_literals(code.co_consts))
        for spelling in (snake_case, str.lower)
    }
    # A single word must stand alone, because `match_value` says nothing about a column `value`.
    return not any(
        name == word or ("_" in name and name in word)
        for name in (name.rstrip("s") for name in target.names)
        for word in words
    )


def _literals(constants: tuple[object, ...]) -> Iterator[str]:
    """Yield the words of the strings that are names or SQL writes, and not of those that are prose."""
    for constant in constants:
        if isinstance(constant, tuple):
            yield from _literals(constant)
        elif isinstance(constant, str) and (constant.isidentifier() or _SQL_WRITE.match(constant)):
            yield from re.findall(r"\w+", constant)
