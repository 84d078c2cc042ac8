"""Shadows for SQLite. They are files, also if the test's database is in memory, so that two connections can meet."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from laila.finder.databases.quoting import quote_name
from laila.finder.races.shadows.base import MAX_ROWS, ColumnType, Dialect, Query, Rows, Schema, Table

_OBJECTS = r"""SELECT type, name, sql FROM sqlite_master WHERE sql NOT NULL AND name NOT LIKE 'sqlite\_%' ESCAPE '\'
ORDER BY type <> 'table', name"""
_INTERNAL_SUFFIX = re.compile("_(?:data|idx|content|docsize|config|segments|segdir|stat|node|parent|rowid)$")
"""The tables in which FTS and R*Tree keep a virtual table."""


class SqliteDialect(Dialect):
    """SQLite's dialect. A column has no fixed type, so rows consist of SQL literals."""

    name_query = "SELECT file FROM pragma_database_list WHERE name = 'main'"
    session = "PRAGMA synchronous = OFF", "PRAGMA journal_mode = WAL", "PRAGMA foreign_keys = OFF"

    def replace(self, schema: Schema, tables: Sequence[Table], rows: Rows) -> list[str]:
        statements = ["BEGIN IMMEDIATE", *(off for off, _ in schema.triggers)]
        for table in tables:
            statements.append(f"DELETE FROM {table.sql}")
            if values := ", ".join(f"({', '.join(row)})" for row in rows[table.sql]):
                statements.append(
                    f"INSERT INTO {table.sql} ({', '.join(map(quote_name, table.columns))}) VALUES {values}"
                )
        return [*statements, *(on for _, on in schema.triggers), "COMMIT"]

    def _version(self, query: Query) -> object:
        return query([_OBJECTS])

    def _schema(self, query: Query) -> Schema:
        (objects,) = query([_OBJECTS])
        virtual = {name for _, name, sql in objects if sql.startswith("CREATE VIRTUAL")}
        stored = [name for kind, name, _ in objects if kind == "table" and name not in virtual]
        internal = {name for name in stored if _INTERNAL_SUFFIX.sub("", name) in virtual}
        layouts = query([f"PRAGMA table_info({quote_name(name)})" for name in stored])
        references = query([f"PRAGMA foreign_key_list({quote_name(name)})" for name in stored])
        tables = [
            Table(
                quote_name(name),
                "" if name in internal else name,
                {
                    column: ColumnType.BOOLEAN if declared.lower().startswith("bool") else ColumnType.TEXT
                    for _, column, declared, *_ in columns
                },
                [column for _, column, *_, position in columns if position != "0"],
                {quote_name(parent) for _, _, parent, *_ in parents},
            )
            for name, columns, parents in zip(stored, layouts, references, strict=True)
        ]
        triggers = [
            (f"DROP TRIGGER {quote_name(name)}", sql) for kind, name, sql in objects if kind == "trigger"
        ]
        statements = [sql for _, name, sql in objects if name not in internal]
        return Schema(statements, tables, triggers, bool(triggers or virtual), r"(?i)^\s*(?:attach|vacuum)\b")

    def _select(self, table: Table) -> str:
        columns = ", ".join(f"quote({quote_name(column)})" for column in table.columns)
        return f"SELECT {columns} FROM {table.sql} LIMIT {MAX_ROWS + 1}"

    def _value(self, text: str, kind: ColumnType) -> Any:
        if text == "NULL":
            return None
        if text.endswith("'"):
            return text.partition("'")[2][:-1].replace("''", "'")
        return text != "0" if kind is ColumnType.BOOLEAN else Decimal(text)
