"""Snapshots of a database, and the SQL that each kind of server needs to take and to load them."""

from __future__ import annotations

import abc
import enum
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Any

from laila.errors import LabError

PREFIX = "laila_shadow_"
MAX_ROWS = 20_000
"""The most rows that a table may have, because all are read before each writing request."""
Row = tuple[Any, ...]
"""The values of a row, as strings and None."""
Rows = Mapping[str, Sequence[Row]]
"""The rows of each table, by its quoted name."""
Query = Callable[[Sequence[str]], list[list[Row]]]
"""Runs statements on one connection, and returns the rows of each. Raises QueryError."""


class QueryError(LabError):
    """The server or the driver has refused a statement."""

    def __init__(self, message: str, sqlstate: str = "") -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


class TooLarge(LabError):
    """A table has more rows than a snapshot takes."""


class ColumnType(enum.StrEnum):
    TEXT = "text"
    NUMBER = "number"
    BOOLEAN = "boolean"
    BINARY = "binary"


@dataclass(frozen=True)
class Table:
    """A table, without its generated columns.

    Attributes:
        sql: Its quoted name, and `name` the one in findings; that is empty for the internals of an index.
        parents: The quoted names of the tables that its foreign keys refer to.
    """

    sql: str
    name: str
    columns: Mapping[str, ColumnType] = field(default_factory=dict)
    key: Sequence[str] = ()
    parents: Collection[str] = ()


@dataclass(frozen=True)
class Schema:
    """The definition of a database.

    Attributes:
        statements: Create its objects. Their order need not respect all dependencies.
        triggers: For each trigger, the statements that turn it off and on.
        has_code: Whether a trigger or a routine may write to tables that no statement names.
        forbidden: A regular expression for SQL that would reach beyond a shadow. A match of its group `inert` only
            skips a string or a comment.
        options: The clauses of CREATE DATABASE.
    """

    statements: Sequence[str]
    tables: Sequence[Table]
    triggers: Sequence[tuple[str, str]] = ()
    has_code: bool = False
    forbidden: str = "(?!)"
    options: str = ""

    @cached_property
    def checksum(self) -> int:
        return zlib.crc32(ascii((sorted(self.statements), self.options)).encode())


@dataclass(frozen=True)
class Snapshot:
    """The content of a database, with the statements that restore the rest of its state, such as its sequences."""

    schema: Schema
    rows: Rows
    after_load: Sequence[str] = ()


class Dialect(abc.ABC):
    """A kind of server. An instance reads one database, and remembers its schema while that does not change.

    Attributes:
        name_query: Returns the name of the current database.
        waiter_query: Returns a row if a session in it waits for a lock; empty if the server cannot say so promptly.
        session_query: Returns an id of the server's session; empty if no pooler shares those between clients.
        session: Prepares the lab's connection to a shadow.
        maintenance: The database from which others are created; empty if a database is a file.
    """

    name_query: str
    waiter_query = ""
    session_query = ""
    session: Sequence[str] = ()
    maintenance = ""

    def __init__(self) -> None:
        self._known: tuple[object, Schema] | None = None

    def snapshot(self, query: Query) -> Snapshot:
        """Read everything that a connection sees, and leave its transaction as it was. Raises LabError."""
        with self._reading(query):
            version = self._version(query)
            known = self._known
            if known is None or known[0] != version:
                known = version, self._schema(query)
                self._known = known
            return Snapshot(known[1], self.read(query, known[1].tables), self._after_load(query))

    def read(self, query: Query, tables: Sequence[Table]) -> Rows:
        rows = dict(zip((table.sql for table in tables), self._read(query, tables), strict=True))
        if large := next((table for table in tables if len(rows[table.sql]) > MAX_ROWS), None):
            raise TooLarge(f"{large.name or large.sql} has more than {MAX_ROWS:,} rows")
        return rows

    def values(self, table: Table, row: Row) -> Mapping[str, Any]:
        """Return a row as the judge compares it."""
        return {
            name: self._value(text, kind)
            for (name, kind), text in zip(table.columns.items(), row, strict=True)
        }

    def ignore_foreign_keys(self, query: Query) -> bool:
        """Try to turn foreign keys off for the lab's connection, and return whether they are off."""
        return True

    def create(self, query: Query, name: str, schema: Schema) -> None:  # noqa: B027  some exist on first use
        """Create a shadow from the maintenance database."""

    def drop(self, name: str) -> list[str]:
        return []

    def claim(self, name: str) -> list[str]:
        """Return the statements with which a connection shows other runs that a shadow is in use."""
        return []

    def abandoned(self, query: Query) -> list[str]:
        """Return the shadows that a killed run has left."""
        return []

    def grant(self, query: Query) -> str:
        """Return the statement that would allow the current user to create shadows."""
        return ""

    @abc.abstractmethod
    def replace(self, schema: Schema, tables: Sequence[Table], rows: Rows) -> list[str]:
        """Return the statements that leave exactly these rows in some tables, without firing triggers."""

    @contextmanager
    def _reading(self, query: Query) -> Iterator[None]:
        yield

    def _after_load(self, query: Query) -> Sequence[str]:
        return ()

    @abc.abstractmethod
    def _version(self, query: Query) -> object:
        """Return something that is quick to read, and changes whenever the schema does."""

    @abc.abstractmethod
    def _schema(self, query: Query) -> Schema: ...

    @abc.abstractmethod
    def _select(self, table: Table) -> str:
        """Return the query for a table's rows, which gives at most one more than `MAX_ROWS`."""

    def _read(self, query: Query, tables: Sequence[Table]) -> list[list[Row]]:
        return query(list(map(self._select, tables)))

    def _value(self, text: Any, kind: ColumnType) -> Any:
        if text is None:
            return None
        if kind is ColumnType.BOOLEAN:
            return text in ("true", "1")
        return Decimal(text) if kind is ColumnType.NUMBER else text
