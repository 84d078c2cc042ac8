"""Shadows on PostgreSQL. They need CREATEDB, but no superuser."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from laila.finder.databases.quoting import quote_name, quote_text
from laila.finder.races.shadows import postgres_schema as catalog
from laila.finder.races.shadows.base import (
    MAX_ROWS,
    PREFIX,
    ColumnType,
    Dialect,
    Query,
    QueryError,
    Row,
    Rows,
    Schema,
    Table,
)

_FORBIDDEN = (
    r"(?is)\b(?:create|alter|drop)\s+(?:database|role|user|group|system|tablespace|subscription)\s"
    r"|(?:^|;)\s*(?:grant|revoke|(?:reassign|drop)\s+owned|copy\s.*\s(?:to\s*'|program\s))"
    r"|\b(?:pg_terminate_backend|pg_cancel_backend|lo_export)\s*\("
    r"""|(?P<inert>\be'(?:[^'\\]+|\\.)*'?|'[^']*'|"[^"]*"|/\*.*?\*/|--[^\n]*)"""
)
"""Matches the SQL that changes the whole server: its roles, other databases, sessions and files."""
_NO_TRANSACTION = "25P01"
_SETTINGS = {
    "search_path": "",  # so that all names are qualified
    "timezone": "UTC",
    "datestyle": "ISO",
    "jit": "off",
    "lock_timeout": "2s",
    "statement_timeout": "0",
}


def _configure(*, is_local: bool) -> str:
    return "SELECT " + ", ".join(
        f"set_config('{name}', '{value}', {is_local})" for name, value in _SETTINGS.items()
    )


class PostgresDialect(Dialect):
    name_query = "SELECT current_database()::text"
    waiter_query = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    )
    session_query = "SELECT pg_backend_pid()"
    session = (
        _configure(is_local=False),
        "SET check_function_bodies = off",
        "SET standard_conforming_strings = on",
        "SET synchronous_commit = off",
    )
    maintenance = "postgres"

    def ignore_foreign_keys(self, query: Query) -> bool:
        try:
            query(["SET session_replication_role = replica"])
        except QueryError:
            return False
        return True

    def create(self, query: Query, name: str, schema: Schema) -> None:
        query(
            [
                f"CREATE DATABASE {name} TEMPLATE template0 {schema.options}",
                f"ALTER DATABASE {name} SET synchronous_commit = off",
            ]
        )

    def drop(self, name: str) -> list[str]:
        # WITH (FORCE) fails while autovacuum is there (docs/evidence/postgres-drop-force-refused-during-autovacuum.sh).
        return [
            f"""SELECT pg_terminate_backend(pid)::text FROM pg_stat_activity
            WHERE datname = '{name}' AND pg_has_role(usesysid, 'USAGE')""",
            f"DROP DATABASE IF EXISTS {name}",
        ]

    def claim(self, name: str) -> list[str]:
        return [f"SET application_name = '{name}'"]

    def abandoned(self, query: Query) -> list[str]:
        (rows,) = query(
            [
                f"""SELECT datname::text FROM pg_database WHERE starts_with(datname, '{PREFIX}')
            AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = pg_database.datname)"""
            ]
        )
        return [name for (name,) in rows]

    def grant(self, query: Query) -> str:
        return f"ALTER ROLE {query(['SELECT quote_ident(current_user)'])[0][0][0]} CREATEDB"

    def replace(self, schema: Schema, tables: Sequence[Table], rows: Rows) -> list[str]:
        """Return a transaction that replaces the rows of all tables with two statements.

        Foreign keys are checked at the end of a statement, so within one, the order of the tables is irrelevant.
        """
        return [
            "BEGIN",
            "SET CONSTRAINTS ALL IMMEDIATE",
            *(off for off, _ in schema.triggers),
            _as_one([f"DELETE FROM ONLY {table.sql}" for table in tables]),
            _as_one([_insert(table, rows[table.sql]) for table in tables if rows[table.sql]]),
            *(on for _, on in schema.triggers),
            "COMMIT",
        ]

    @contextmanager
    def _reading(self, query: Query) -> Iterator[None]:
        """Run the block in a savepoint or a transaction, and roll that back.

        The rollback releases the locks, resets the settings, and keeps an error from the test's transaction.
        """
        try:
            query(["SAVEPOINT laila_lab"])
            end = ["ROLLBACK TO SAVEPOINT laila_lab", "RELEASE SAVEPOINT laila_lab"]
        except QueryError as error:
            if error.sqlstate != _NO_TRANSACTION:
                raise
            query(["BEGIN"])
            end = ["ROLLBACK"]
        try:
            query([_configure(is_local=True)])
            yield
        finally:
            query(end)

    def _version(self, query: Query) -> object:
        return query([catalog.VERSION])

    def _schema(self, query: Query) -> Schema:
        definitions, layouts, triggers, code, ((options,),) = query(
            [catalog.DEFINITIONS, catalog.TABLES, catalog.TRIGGERS, catalog.CODE, catalog.OPTIONS]
        )
        tables = [
            Table(
                sql,
                name,
                {column: ColumnType(kind) for column, kind in json.loads(columns).items()},
                json.loads(key or "[]"),
                json.loads(parents or "[]"),
            )
            for sql, name, columns, key, parents in layouts
            if columns
        ]
        statements = [statement for _, statement in definitions]
        return Schema(statements, tables, triggers, bool(code or triggers), _FORBIDDEN, options)

    def _after_load(self, query: Query) -> Sequence[str]:
        return [statement for (statement,) in query([catalog.AFTER_LOAD])[0]]

    def _select(self, table: Table) -> str:
        columns = ", ".join(f"{quote_name(column)}::text" for column in table.columns)
        return f"to_json(ARRAY(SELECT ARRAY[{columns}] FROM ONLY {table.sql} LIMIT {MAX_ROWS + 1}))"

    def _read(self, query: Query, tables: Sequence[Table]) -> list[list[Row]]:
        if not tables:
            return []
        ((documents,),) = query([f"SELECT to_json(ARRAY[{', '.join(map(self._select, tables))}])::text"])[0]
        return [list(map(tuple, rows or ())) for rows in json.loads(documents)]


def _insert(table: Table, rows: Sequence[Row]) -> str:
    values = ", ".join(f"({', '.join(map(quote_text, row))})" for row in rows)
    columns = ", ".join(map(quote_name, table.columns))
    return f"INSERT INTO {table.sql} ({columns}) OVERRIDING SYSTEM VALUE VALUES {values}"


def _as_one(statements: Sequence[str]) -> str:
    parts = ", ".join(f"part{number} AS ({statement})" for number, statement in enumerate(statements))
    return f"WITH {parts} SELECT 1" if parts else "SELECT 1"
