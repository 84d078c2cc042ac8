"""Shadows on MySQL and MariaDB. A connection there reaches every database, so no statement may name one."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from laila.errors import LabError
from laila.finder.databases.quoting import quote_name, quote_text
from laila.finder.races.shadows.base import (
    MAX_ROWS,
    PREFIX,
    ColumnType,
    Dialect,
    Query,
    QueryError,
    Rows,
    Schema,
    Table,
)

_PATTERN = PREFIX.replace("_", r"\_") + "%"
_CATALOG = (
    """SELECT IF(table_type = 'VIEW', 'VIEW', 'TABLE') AS kind, table_name FROM information_schema.tables
    WHERE table_schema = DATABASE()
    UNION ALL SELECT routine_type, routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()
    UNION ALL SELECT 'TRIGGER', trigger_name FROM information_schema.triggers
    WHERE event_object_schema = DATABASE() AND trigger_name NOT LIKE 'laila_lab%'""",
    """SELECT table_name, column_name, data_type, column_key FROM information_schema.columns
    WHERE table_schema = DATABASE() AND COALESCE(generation_expression, '') = '' ORDER BY ordinal_position""",
    """SELECT table_name, referenced_table_name FROM information_schema.referential_constraints
    WHERE constraint_schema = DATABASE()""",
    "SELECT schema_name FROM information_schema.schemata WHERE schema_name <> 'information_schema'",
    "SELECT @@collation_database",
)
_NUMBER = re.compile(r"(?:tiny|small|medium|big)?int|decimal|float|double|bit")
_BINARY = re.compile(r".*(?:binary|blob|point|linestring|polygon|collection)|geometry|vector")
_INCIDENTAL = re.compile(r" AUTO_INCREMENT=\d+| DEFINER=`[^`]*`(?:@`[^`]*`)?")
_REMOTE_ENGINE = re.compile(r"(?i)\) ENGINE=(?:federated|connect|spider)\b")
_SERVER_WIDE = (
    r"(?:^|;)(?:\s|/\*(?:(?!\*/).)*\*/|--[^\n]*\n)*(?:use|grant|revoke|kill|flush|xa)\b"
    r"|\b(?:create|replace|alter|drop|rename)\s+(?:database|schema|user|role)\s"
    r"|\bset\s+(?:@@)?(?:global|persist)[\s.]+\w|\binto\s+(?:outfile|dumpfile)\b"
    r"|\bget_lock\s*\("  # a copy would take a named lock away from the test
    r"|\bprepare\s+\S+\s+from\b|\bexecute\s+immediate\b"  # the guard cannot read SQL that the server builds
)
_INERT = r"""'(?:[^'\\]+|\\.)*'?|"(?:[^"\\]+|\\.)*"?|`[^`]*`|/\*(?!M?!).*?\*/|(?:--\s|#)[^\n]*"""
"""Strings, quoted names and comments. The server runs a comment that begins with an exclamation mark."""
_MODES = "SHOW VARIABLES WHERE Variable_name IN ('autocommit', 'tx_read_only', 'transaction_read_only')"
_ROWS_PER_INSERT = 200


class MySqlDialect(Dialect):
    name_query = "SELECT DATABASE()"
    session = (
        "SET foreign_key_checks = 0, sql_mode = 'NO_AUTO_VALUE_ON_ZERO', lock_wait_timeout = 2, "
        "innodb_lock_wait_timeout = 2",
    )
    maintenance = "information_schema"

    def create(self, query: Query, name: str, schema: Schema) -> None:
        query([f"CREATE DATABASE {name} {schema.options}"])

    def drop(self, name: str) -> list[str]:
        return ["SET lock_wait_timeout = 20", f"DROP DATABASE IF EXISTS {name}"]

    def claim(self, name: str) -> list[str]:
        return [f"SELECT GET_LOCK('{name}', 0)"]

    def abandoned(self, query: Query) -> list[str]:
        (rows,) = query([f"SHOW DATABASES LIKE '{_PATTERN}'"])
        return [name for (name,) in rows if query([f"SELECT IS_FREE_LOCK({_text(name)})"]) == [[("1",)]]]

    def grant(self, query: Query) -> str:
        user, _, host = query(["SELECT CURRENT_USER()"])[0][0][0].rpartition("@")
        return f"GRANT ALL ON `{_PATTERN}`.* TO {_text(user)}@{_text(host)}"

    def replace(self, schema: Schema, tables: Sequence[Table], rows: Rows) -> list[str]:
        statements = [*(off for off, _ in schema.triggers), "BEGIN"]
        for table in tables:
            columns = ", ".join(map(_name, table.columns))
            kinds = table.columns.values()
            values = [f"({', '.join(map(_literal, row, kinds, strict=False))})" for row in rows[table.sql]]
            statements.append(f"DELETE FROM {table.sql}")
            statements += [
                f"INSERT INTO {table.sql} ({columns}) VALUES {', '.join(values[at : at + _ROWS_PER_INSERT])}"
                for at in range(0, len(values), _ROWS_PER_INSERT)
            ]
        return [*statements, "COMMIT", *(on for _, on in schema.triggers)]

    @contextmanager
    def _reading(self, query: Query) -> Iterator[None]:
        """End any transaction that the reads in this block begin.

        Without autocommit, reading would begin a transaction, and hide later commits of others from the test.
        """
        modes = {name for name, value in query([_MODES])[0] if value == "ON"}
        try:
            query(["SET TRANSACTION READ ONLY" if modes - {"autocommit"} else "SET TRANSACTION READ WRITE"])
            # The chain passes on an isolation level that the application has set for its next transaction.
            end = ["ROLLBACK" if "autocommit" in modes else "ROLLBACK AND CHAIN"]
        except QueryError:  # one is in progress already
            end = []
        try:
            yield
        finally:
            query(end)

    def _version(self, query: Query) -> object:
        return query(["SHOW GLOBAL STATUS WHERE Variable_name REGEXP '^Com_(create|alter|drop|rename)_'"])

    def _schema(self, query: Query) -> Schema:
        objects, columns, references, databases, ((collation,),) = query(_CATALOG)
        shown = query([f"SHOW CREATE {kind} {_name(name)}" for kind, name in objects])
        definitions = {
            (kind, name): _INCIDENTAL.sub("", row[1 if kind in ("TABLE", "VIEW") else 2] or "")
            for (kind, name), (row,) in zip(objects, shown, strict=True)
        }
        layouts = defaultdict(list)
        for table, *column in columns:
            layouts[table].append(column)
        tables = [
            Table(
                _name(table),
                table,
                {column: _type_of(data_type) for column, data_type, _ in layouts[table]},
                [column for column, _, key in layouts[table] if key == "PRI"],
                {_name(parent) for child, parent in references if child == table},
            )
            for kind, table in objects
            if kind == "TABLE"
        ]
        forbidden = _forbidden([name for (name,) in databases], tables)
        for (kind, name), definition in definitions.items():
            is_harmless = all(match.lastgroup == "inert" for match in re.finditer(forbidden, definition))
            if not is_harmless or _REMOTE_ENGINE.search(definition):
                raise LabError(f"the {kind.lower()} {name} could reach beyond the temporary database")
        triggers = [
            (f"DROP TRIGGER {_name(name)}", text)
            for (kind, name), text in definitions.items()
            if kind == "TRIGGER"
        ]
        has_code = len(tables) < len(objects)
        return Schema(
            list(definitions.values()), tables, triggers, has_code, forbidden, f"COLLATE {collation}"
        )

    def _select(self, table: Table) -> str:
        forms = {
            ColumnType.BINARY: "HEX({})",
            ColumnType.NUMBER: "CAST({} + 0 AS CHAR)",
            ColumnType.TEXT: "CAST({} AS CHAR)",
        }
        columns = ", ".join(forms[kind].format(_name(column)) for column, kind in table.columns.items())
        return f"SELECT {columns} FROM {table.sql} LIMIT {MAX_ROWS + 1}"


def _forbidden(databases: Sequence[str], tables: Sequence[Table]) -> str:
    """Return the pattern for SQL that names a database or changes the server.

    If a table has the name of a database, the references to its own columns are allowed.
    """
    qualifiers = []
    columns = {table.name: [*table.columns, "*"] for table in tables}
    for database in databases:
        own = "|".join(map(re.escape, columns.get(database, ())))
        exception = rf"(?!`?(?:{own})`?(?![\w`]|\s*[.(]))" if own else ""
        qualifiers.append(rf"""(?<![\w$])[`"]?{re.escape(database)}[`"]?\s*\.{exception}""")
    return rf"(?is){'|'.join([*qualifiers, _SERVER_WIDE])}|(?P<inert>{_INERT})"


def _name(name: str) -> str:
    return quote_name(name, "`")


def _text(text: str) -> str:
    return quote_text(text.replace("\\", "\\\\"))


def _type_of(data_type: str) -> ColumnType:
    if _NUMBER.fullmatch(data_type):
        return ColumnType.NUMBER
    return ColumnType.BINARY if _BINARY.fullmatch(data_type) else ColumnType.TEXT


def _literal(text: str | None, kind: ColumnType) -> str:
    if text is None:
        return "NULL"
    if kind is ColumnType.BINARY:
        return f"X'{text}'"
    return text if kind is ColumnType.NUMBER else _text(text)
