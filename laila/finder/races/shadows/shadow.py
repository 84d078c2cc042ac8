"""One shadow database: it is created, filled with snapshots, compared after each request, and removed."""

from __future__ import annotations

import re
import secrets
import threading
import typing
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.finder.races.shadows.base import PREFIX, Dialect, QueryError, Row, Schema, Snapshot, Table
from laila.finder.races.shadows.mongodb import MongoDbDialect
from laila.finder.races.shadows.mysql import MySqlDialect
from laila.finder.races.shadows.postgres import PostgresDialect
from laila.finder.races.shadows.sqlite import SqliteDialect
from laila.lab.remote.calls import Protocol

DIALECTS: Mapping[str, type[Dialect]] = {
    Protocol.POSTGRES: PostgresDialect,
    Protocol.MYSQL: MySqlDialect,
    Protocol.SQLITE: SqliteDialect,
    Protocol.MONGODB: MongoDbDialect,
}
_NAME = re.compile(PREFIX + "[0-9a-f]{16}")
_INSUFFICIENT_PRIVILEGE = "42501"
_BYPASS_POOLER = (
    "If the tests connect through a pooler such as PgBouncer, "
    "give them the host and port of the database server itself"
)
Values = Mapping[str, Any]


class ShadowOwner(typing.Protocol):
    """The process that has the connections to a shadow and to its server, and a directory that it removes."""

    directory: str

    def query(self, database: str, statements: Sequence[str]) -> list[list[Row]]: ...

    def query_once(self, database: str, statements: Sequence[str]) -> list[list[Row]]:
        """Run statements on a further connection, and close it."""

    def at_exit(self, database: str, statements: Sequence[str]) -> None:
        """Set the statements that the keeper runs at its end, even if the lab is killed."""

    def close(self) -> None: ...


def new_name() -> str:
    return PREFIX + secrets.token_hex(8)


class Shadow:
    """A temporary database, which the lab reaches through its keeper. Methods raise LabError.

    Attributes:
        name: The name of the database, or the path of its file.
    """

    def __init__(self, keeper: ShadowOwner, protocol: str, name: str) -> None:
        if not _NAME.fullmatch(name):
            raise LabError(f"{name} is not the name of a shadow database")
        self.keeper = keeper
        self.dialect = DIALECTS[protocol]()
        self.name = name if self.dialect.maintenance else f"{keeper.directory}/{name}"
        self._query = partial(keeper.query, self.name)
        self._snapshot = Snapshot(Schema((), ()), {})
        self._rows: dict[str, Sequence[Row]] = {}
        self._ignores_foreign_keys = False
        self._reading = threading.Lock()

    def create(self, schema: Schema) -> None:
        """Create the database with empty tables, and remove the shadows of killed runs."""
        dialect = self.dialect
        if dialect.maintenance:
            self._require_connection_to(dialect.maintenance)
            self._create_database(schema)
        self._require_connection_to(self.name)
        self._query(dialect.session)
        self._define(schema.statements)
        self._ignores_foreign_keys = dialect.ignore_foreign_keys(self._query)

    def snapshot(self) -> Snapshot:
        with self._reading:  # a test may send several requests at once
            return self.dialect.snapshot(self._query)

    def load(self, snapshot: Snapshot) -> None:
        self._rows = dict(self.dialect.read(self._query, snapshot.schema.tables))
        self._snapshot = snapshot
        replaced = self.restore()
        self._query(snapshot.after_load)
        # Another connection may spell the same values differently.
        self._rows |= self.dialect.read(self._query, replaced)
        self._snapshot = Snapshot(snapshot.schema, dict(self._rows))

    def keep(self) -> None:
        """Make the current rows those that `restore` brings back."""
        schema = self._snapshot.schema
        self._rows = dict(self.dialect.read(self._query, schema.tables))
        self._snapshot = Snapshot(schema, dict(self._rows))

    def restore(self) -> Sequence[Table]:
        """Bring back the loaded rows, and return the tables that needed it. Sequences go on, as after an undo."""
        schema = self._snapshot.schema
        wanted = self._snapshot.rows
        tables = [
            table for table in schema.tables if not _are_equal(self._rows[table.sql], wanted[table.sql])
        ]
        if not self._ignores_foreign_keys:
            tables = self._with_children(tables)
        if tables:
            self._query(self.dialect.replace(schema, tables, wanted))
        self._rows = dict(wanted)
        return tables

    def changes(self, written: Collection[str]) -> list[tuple[Table, Values | None, Values | None]]:
        """Return the old and the new values of each row that has changed, given the tables that statements name."""
        schema = self._snapshot.schema
        names = {name.lower() for name in written}
        named = [table for table in schema.tables if table.name.lower() in names]
        is_known = not schema.has_code and names <= {table.name.lower() for table in named}
        tables = self._with_children(named) if is_known else schema.tables
        before, self._rows = self._rows, {**self._rows, **self.dialect.read(self._query, tables)}
        return [
            (table, old, new)
            for table in tables
            if table.name and before[table.sql] != self._rows[table.sql]
            for old, new in self._differences(
                table, Counter(before[table.sql]), Counter(self._rows[table.sql])
            )
        ]

    def has_waiter(self) -> bool | None:
        """Whether a session waits for a lock; None if the server does not say."""
        return bool(self._query([self.dialect.waiter_query])[0]) if self.dialect.waiter_query else None

    def _require_connection_to(self, database: str) -> None:
        """Raise LabError unless the keeper reaches this database in a session of its own.

        A custom connection function or a pooler may lead to the test's own database, whatever the name.
        """
        try:
            reached = self.keeper.query(database, [self.dialect.name_query])
        except QueryError as error:
            reason = _NAME.sub(f"{PREFIX}*", str(error))  # so that all attempts give one message
            raise LabError(f"it cannot connect ({reason}). {_BYPASS_POOLER}") from error
        if reached != [[(database,)]]:
            raise LabError(
                f"the connection settings do not let the lab choose the database. {_BYPASS_POOLER}"
            )
        if self.dialect.session_query and self._shares_sessions(database):
            raise LabError(f"its connections share their sessions on the server. {_BYPASS_POOLER}")

    def _shares_sessions(self, database: str) -> bool:
        """Whether the keeper's connections share their sessions on the server.

        A pooler in transaction mode would pass the lab's settings, such as disabled triggers, on to the copies.
        """
        query = self.dialect.session_query
        first, second = self.keeper.query(database, [query, query])
        return first != second or [second] == self.keeper.query_once(database, [query])

    def _create_database(self, schema: Schema) -> None:
        dialect = self.dialect
        query = partial(self.keeper.query, dialect.maintenance)
        query(dialect.claim(self.name))
        for name in filter(_NAME.fullmatch, dialect.abandoned(query)):
            with suppress(QueryError):  # it is another user's, or another run was quicker
                query(dialect.drop(name))
        self.keeper.at_exit(dialect.maintenance, dialect.drop(self.name))
        try:
            dialect.create(query, self.name, schema)
        except QueryError as error:
            self.keeper.at_exit(dialect.maintenance, [])
            if error.sqlstate != _INSUFFICIENT_PRIVILEGE:
                raise
            raise LabError(
                f"the tests' user may not create one; as an administrator, run: {dialect.grant(query)}"
            ) from error

    def _define(self, statements: Sequence[str]) -> None:
        """Create the schema. A statement that fails is repeated, since it may depend on a later one."""
        while statements:
            failed = {}
            for statement in statements:
                try:
                    self._query([statement])
                except QueryError as error:
                    failed[statement] = error
            if len(failed) == len(statements):
                raise LabError(f"its schema cannot be copied: {next(iter(failed.values()))}")
            statements = list(failed)

    def _with_children(self, tables: Sequence[Table]) -> list[Table]:
        """Add the tables to which a change may cascade."""
        found = {table.sql: table for table in tables}
        while children := {
            table.sql: table
            for table in self._snapshot.schema.tables
            if self._rows[table.sql] and table.sql not in found and not found.keys().isdisjoint(table.parents)
        }:
            found |= children
        return list(found.values())

    def _differences(
        self, table: Table, before: Counter[Row], after: Counter[Row]
    ) -> Iterator[tuple[Values | None, Values | None]]:
        def by_key(rows: Counter[Row]) -> dict[object, Values]:
            decoded = (self.dialect.values(table, row) for row in rows.elements())
            return {repr(list(map(row.get, table.key))) if table.key else object(): row for row in decoded}

        old = by_key(before - after)
        new = by_key(after - before)
        return ((old.get(key), new.get(key)) for key in old | new)


def _are_equal(rows: Sequence[Row], others: Sequence[Row]) -> bool:
    return rows == others or (len(rows) == len(others) and Counter(rows) == Counter(others))
