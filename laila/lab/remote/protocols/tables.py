"""Finds the tables that SQL names. They label calls and place faults, so a scan of the tokens is enough."""

from __future__ import annotations

import re
from dataclasses import dataclass

from .writes import QUOTED_TEXT, ROW_VERBS

_PART = r'"(?:[^"]|"")+"|[^\W\d][\w$]*'
_TOKEN = re.compile(rf"(?sx) {QUOTED_TEXT} | (?P<name>(?:{_PART})(?:\s*\.\s*(?:{_PART}))*) | \w+ | \S")
_QUERIES = ("select", "values", "with")
_MODIFIERS = frozenset({
    "only", "ignore", "if", "not", "exists", "lateral", "into", "table", "low_priority", "high_priority", "delayed",
})  # fmt: skip
_AFTER_TABLES = frozenset({
    "where", "set", "group", "order", "limit", "having", "returning", "for", "window", "update", "into", "when",
})  # fmt: skip


@dataclass(frozen=True, slots=True)
class Name:
    """A table or a function, and the number of parentheses around it."""

    parts: tuple[str, ...]
    depth: int


@dataclass
class _Level:
    """The state of the scan within one pair of parentheses."""

    verb: str = ""
    expects_table: bool = False
    lists_tables: bool = False
    lacks_target: bool = False


class Scan:
    """The verbs and names in one or more statements. With `folds_case`, unquoted names are in lower case.

    Attributes:
        verbs: The first word of each statement, in upper case.
        targets: The verb and the table of each write, also within WITH.
    """

    def __init__(self, sql: str, *, folds_case: bool) -> None:
        self.verbs: list[str] = []
        self.targets: list[tuple[str, Name]] = []
        self.tables: list[Name] = []
        self._functions: list[Name] = []
        self._subqueries: set[tuple[str, ...]] = set()
        self._folds_case = folds_case
        self._levels = [_Level()]
        self._is_at_start = True
        tokens = [token for token in _TOKEN.finditer(sql) if not token[0].startswith(("--", "/*"))]
        words = [";", *(token[0].lower() for token in tokens), ";"]
        for at, token in enumerate(tokens):
            if token["name"]:
                self._word(token[0], words[at], words[at + 2])
            else:
                self._symbol(token[0])

    @property
    def main(self) -> tuple[str, ...]:
        """The qualified name of the first written table, or else of the outermost table or function."""
        names = [name for _, name in self.targets[:1]] or self.tables or self._functions
        return min(names, key=lambda name: name.depth).parts if names else ()

    def _symbol(self, symbol: str) -> None:
        level = self._levels[-1]
        if symbol == "(":
            self._levels.append(_Level(expects_table=level.expects_table, lists_tables=level.expects_table))
        elif symbol == ")" and len(self._levels) > 1:
            self._levels.pop()
        elif symbol == ";":
            self._levels = [_Level()]
            self._is_at_start = True
        level.expects_table = symbol == "," and level.lists_tables

    def _word(self, text: str, before: str, after: str) -> None:
        level = self._levels[-1]
        word = text.lower()
        if self._is_at_start:
            self.verbs.append(word.upper())
            level.verb = word
            self._is_at_start = False
        if word in _QUERIES and (word != "with" or before in (";", "(")):
            self._levels[-1] = _Level(word)
        elif word in ROW_VERBS and before in (";", "(", ")") and after not in ("(", ")", ",", "="):
            self._levels[-1] = _Level(word, word != "delete", word == "update", lacks_target=True)
        elif level.expects_table:
            if word not in _MODIFIERS:
                self._table(self._name(text), is_function=level.lists_tables and after == "(")
        elif level.verb == "with" and before in ("with", "recursive", ","):
            self._subqueries.add(self._name(text).parts)
        elif before in ("select", "call") and after == "(":
            self._functions.append(self._name(text))
        else:
            self._keyword(word, before, after)

    def _keyword(self, word: str, before: str, after: str) -> None:
        level = self._levels[-1]
        is_from = word == "from" and level.verb in ("select", "update", "delete") and before != "distinct"
        is_using = word == "using" and level.verb in ("delete", "merge") and after != "("
        if is_from or is_using or word == "join" or (before, word) in ((";", "truncate"), ("drop", "table")):
            level.expects_table = True
            level.lists_tables = True
        elif word == "table" or (before, word) == (";", "copy"):
            level.expects_table = True
        elif (level.verb, word) == ("create", "on"):  # an index or a trigger
            level.expects_table = not self.tables
        elif (level.verb, word) == ("copy", "from") and self.tables:
            self.targets.append(("COPY", self.tables[-1]))
        elif word in _AFTER_TABLES:
            level.lists_tables = False

    def _table(self, name: Name, *, is_function: bool) -> None:
        level = self._levels[-1]
        if level.lacks_target:
            self.targets.append((level.verb.upper(), name))
        if is_function:
            self._functions.append(name)
        elif level.lacks_target or name.parts not in self._subqueries:
            self.tables.append(name)
        level.expects_table = False
        level.lacks_target = False

    def _name(self, text: str) -> Name:
        return Name(tuple(map(self._unquoted, re.findall(_PART, text))), len(self._levels) - 1)

    def _unquoted(self, part: str) -> str:
        if part.startswith('"'):
            return part[1:-1].replace('""', '"')
        return part.lower() if self._folds_case else part
