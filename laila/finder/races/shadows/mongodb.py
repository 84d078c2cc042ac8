"""Shadows on MongoDB. A statement is a JSON array: a function of `hooks/node/mongodb-keeper.cjs` and its arguments.

A row is the checksum under which the keeper remembers a document with its exact types, and that document as JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from laila.finder.races.shadows.base import MAX_ROWS, PREFIX, Dialect, Query, Row, Rows, Schema, Table


def _call(*function_and_arguments: object) -> str:
    return json.dumps(function_and_arguments)


class MongoDbDialect(Dialect):
    name_query = _call("name")
    maintenance = "admin"

    def values(self, table: Table, row: Row) -> Mapping[str, Any]:
        return dict(json.loads(row[1]))

    def create(self, query: Query, name: str, schema: Schema) -> None:
        query([_call("drop", name)])  # it exists on first use, so this only checks the right to remove it

    def drop(self, name: str) -> list[str]:
        return [_call("drop", name)]

    def abandoned(self, query: Query) -> list[str]:
        return [name for (name,) in query([_call("abandoned", PREFIX)])[0]]

    def grant(self, query: Query) -> str:
        return 'db.grantRolesToUser(USER, ["readWriteAnyDatabase", "dbAdminAnyDatabase"])'

    def replace(self, schema: Schema, tables: Sequence[Table], rows: Rows) -> list[str]:
        return [
            _call("replace", table.sql, [checksum for checksum, _ in rows[table.sql]]) for table in tables
        ]

    def _version(self, query: Query) -> object:
        return object()  # nothing is quicker to read than the schema itself

    def _schema(self, query: Query) -> Schema:
        (collections,) = query([_call("collections")])
        tables = [Table(name, name, key=("_id",)) for name, kind, _ in collections if kind != "view"]
        return Schema([_call("create", name, definition) for name, _, definition in collections], tables)

    def _select(self, table: Table) -> str:
        return _call("read", table.sql, MAX_ROWS + 1)
