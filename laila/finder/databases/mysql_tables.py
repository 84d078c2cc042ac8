"""The tables of a MySQL server, and an exact text form of their rows: hexadecimal fields between commas."""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

import contextlib
import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, NamedTuple

from laila.finder.databases.base import Row, Table
from laila.finder.databases.mysql_session import MySqlSession
from laila.finder.databases.net_effect import Image
from laila.finder.databases.quoting import quote_name

Place = tuple[str, str]
"""The names of a database and of its table."""
PREFIX = "laila_lab_"
UNREADABLE = "!"
"""Stands for a field that is too large for the server's string functions."""
_NULL = "-"
_NOT_SYSTEM = "NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"


class Codec(NamedTuple):
    """The SQL that turns a column into bytes, the SQL that turns those back, and their parser for `Row.values`."""

    dump: str
    load: str
    parse: Callable[[bytes], Any]


def _timestamp(seconds: bytes) -> str:
    return datetime.fromtimestamp(float(seconds), UTC).isoformat()


_TEXT = Codec("CONVERT({0} USING utf8mb4)", "_utf8mb4 {0}", bytes.decode)
_CODECS = {
    name: codec
    for names, codec in {
        "tinyint smallint mediumint int bigint": Codec(
            "CONCAT({0})", "CAST(_utf8mb4 {0} AS DECIMAL(20))", int
        ),
        "bit year": Codec("CONCAT({0} + 0)", "CAST(_utf8mb4 {0} AS UNSIGNED)", int),
        "decimal": _TEXT._replace(parse=float),
        # As text, a FLOAT has only six digits, but a DOUBLE has all.
        "float double": Codec("CONCAT({0} * 1e0)", "(_utf8mb4 {0} * 1e0)", float),
        "datetime": _TEXT._replace(parse=lambda text: text.decode().replace(" ", "T")),
        # The text of a TIMESTAMP depends on the writer's time zone.
        "timestamp": Codec(
            "CONCAT(IFNULL(UNIX_TIMESTAMP({0}), 0))",
            "IFNULL(FROM_UNIXTIME(NULLIF(CAST(_utf8mb4 {0} AS DECIMAL(20, 6)), 0)), '0000-00-00')",
            _timestamp,
        ),
        "json": _TEXT._replace(parse=json.loads),
        "binary varbinary tinyblob blob mediumblob longblob vector geometry point linestring polygon multipoint "
        "multilinestring multipolygon geometrycollection geomcollection": Codec("{0}", "{0}", bytes),
    }.items()
    for name in names.split()
}


def quote(*names: str) -> str:
    """Quote a name, or the parts of a qualified name."""
    return ".".join(quote_name(name, "`") for name in names)


def digest(text: str) -> str:
    """Return a short name for a text, for use in the names of triggers and locks."""
    return hashlib.sha256(text.encode()).hexdigest()[:24]


@dataclass(frozen=True, slots=True)
class Column:
    """A column that is stored. `collation` is empty unless it holds text."""

    name: str
    data_type: str
    collation: str
    is_generated: bool
    is_set_on_update: bool

    @property
    def codec(self) -> Codec:
        return _CODECS.get(self.data_type, _TEXT)

    def dump(self, row: str) -> str:
        """Return the SQL for this column's field in a row such as `NEW`."""
        # In a condition, `IS NULL` alone is also true for a zero date.
        column = f"{row}.{quote(self.name)}"
        return f"IF(LENGTH({column}) IS NULL, '{_NULL}', IFNULL(HEX({self.codec.dump.format(column)}), '{UNREADABLE}'))"

    def equals(self, row: str, field: str | None) -> str:
        """Return the condition that a row has exactly this field, whatever the collation."""
        return f"{self.dump(row)} = '{_NULL if field is None else field}'"

    def load(self, field: str | None) -> str:
        """Return the SQL for the value of a field."""
        return "NULL" if field is None else self.codec.load.format(f"X'{field}'")

    def parse(self, field: str | None) -> Any:
        """Return the value of a field."""
        if field is None:
            return None
        # The column's type may have changed under the trigger.
        with contextlib.suppress(ValueError, OverflowError):
            return self.codec.parse(bytes.fromhex(field))
        return bytes.fromhex(field)


@dataclass(frozen=True)
class Layout:
    """A table as the lab's triggers know it. `triggers` has the name, timing and event of the application's own."""

    place: Place
    key: tuple[str, ...]
    columns: tuple[Column, ...]
    triggers: tuple[tuple[str, str, str], ...]
    is_mariadb: bool

    @cached_property
    def id(self) -> str:
        return digest(repr(self))

    @cached_property
    def table(self) -> Table:
        return Table(self.place[0], "", self.place[1], self.key)

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(column.name for column in self.columns)

    @property
    def sql(self) -> str:
        return quote(*self.place)

    @property
    def writable(self) -> list[Column]:
        return [column for column in self.columns if not column.is_generated]

    def dump(self, row: str) -> str:
        """Return the SQL for the text of a row such as `NEW`."""
        return f"IFNULL(CONCAT_WS(',', {', '.join(column.dump(row) for column in self.columns)}), '{UNREADABLE}')"

    def image(self, text: str) -> Image:
        """Parse the text of a row."""
        fields = tuple(None if field == _NULL else field for field in text.split(","))
        return Image(self.place, self.key, self.names, fields)

    def row(self, image: Image) -> Row:
        """Return a row with its values."""
        pairs = zip(self.columns, image.fields, strict=True)
        return Row({column.name: column.parse(field) for column, field in pairs}, image)


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key with a rule that changes rows of its child table."""

    child: Place
    columns: tuple[str, ...]
    parent: Place
    parent_columns: tuple[str, ...]
    on_update: str
    on_delete: str


@dataclass(frozen=True, slots=True)
class Catalog:
    """The tables of a server, and the names of the lab's triggers on each."""

    layouts: dict[Place, Layout]
    installed: dict[Place, set[str]]
    foreign_keys: list[ForeignKey]


ACTIVE_RULES = ("CASCADE", "SET NULL")
_QUERIES = (
    f"""SELECT table_schema, table_name FROM information_schema.tables
    WHERE table_schema {_NOT_SYSTEM} AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')""",
    f"""SELECT table_schema, table_name, column_name, data_type, IFNULL(collation_name, ''), extra
    FROM information_schema.columns WHERE table_schema {_NOT_SYSTEM} ORDER BY ordinal_position""",
    f"""SELECT event_object_schema, event_object_table, trigger_name, action_timing, event_manipulation
    FROM information_schema.triggers WHERE event_object_schema {_NOT_SYSTEM} ORDER BY trigger_name""",
    f"""SELECT table_schema, table_name, constraint_name, column_name,
        referenced_table_schema, referenced_table_name, referenced_column_name
    FROM information_schema.key_column_usage WHERE table_schema {_NOT_SYSTEM} ORDER BY ordinal_position""",
    f"""SELECT constraint_schema, table_name, constraint_name, update_rule, delete_rule
    FROM information_schema.referential_constraints
    WHERE constraint_schema {_NOT_SYSTEM} AND (update_rule IN {ACTIVE_RULES} OR delete_rule IN {ACTIVE_RULES})""",
)


def read_catalog(session: MySqlSession) -> Catalog:
    """Read the definitions of all tables of the application."""
    tables, columns, triggers, keys, rules = map(_by_table, session.run(*_QUERIES))
    catalog = Catalog({}, {}, [])
    for place in tables:
        stored = tuple(
            Column(name, data_type, collation, "STORED" in extra, "on update" in extra)
            for name, data_type, collation, extra in columns[place]
            if "VIRTUAL" not in extra
        )
        if not stored:  # it was dropped between the queries
            continue
        key = tuple(column for constraint, column, *_ in keys[place] if constraint == "PRIMARY")
        own = tuple(trigger for trigger in triggers[place] if not trigger[0].startswith(PREFIX))
        catalog.layouts[place] = Layout(place, key, stored, own, session.is_mariadb)
        catalog.installed[place] = {name for name, *_ in triggers[place] if name.startswith(PREFIX)}
        for name, on_update, on_delete in rules[place]:
            if parts := [part for part in keys[place] if part[0] == name and part[2]]:
                _, sources, databases, parents, targets = zip(*parts, strict=True)
                parent = (databases[0], parents[0])
                catalog.foreign_keys.append(ForeignKey(place, sources, parent, targets, on_update, on_delete))
    return catalog


def _by_table(rows: Iterable[Sequence[Any]]) -> dict[Place, list[Any]]:
    groups = defaultdict(list)
    for row in rows:
        database, table, *rest = (field.decode() if isinstance(field, bytes) else field for field in row)
        groups[database, table].append(tuple(rest))
    return groups
