"""Adds up the rows of a table inside SQLite, in steps that are short enough to let other reads in between.

The rows are stored in the order of their writes, and their keys are random. Reading a range of keys in its own order
thus costs a page for each row. So a range with a large share of the rows is picked out of a pass over the whole table.
"""

# ruff: noqa: S608  # values are never formatted into these statements

from __future__ import annotations

from typing import Any

from laila.replication.protocol import Measure, Measured, after_directory
from laila.replication.storage.table import Reader

KEYS_PER_STEP = 10_000
ROWS_PER_STEP = 50_000
ROWS_PER_PAGE = 16
"""About how many small rows share a page."""
MAX_DIRECTORIES = 1000

_IN_RANGE = "key >= :start AND key < :end"
_BY_KEY = f"FROM rows WHERE {_IN_RANGE}"
_BY_POSITION = f"FROM rows NOT INDEXED WHERE rowid >= :first AND rowid <= :last AND {_IN_RANGE}"
_SELECTED = "(substr(key, length(key) - length(:suffix) + 1) = :suffix) = :has_suffix"
_HAS_LABEL = "substr(label, 1, length(:label)) = :label"


def measure(table: Reader, request: Measure) -> Measured:
    """Make the next step of a measurement."""
    execute = table.database.execute
    values: dict[str, Any] = {name: getattr(request, name) for name in request.__struct_fields__}
    total = sum(rows for rows, _ in table.header.totals.values())
    many = max(KEYS_PER_STEP, total // ROWS_PER_PAGE)
    following = None
    if request.position or _key_after(table, request, many) is not None:
        source = _BY_POSITION
        first, highest = execute(
            "SELECT (SELECT min(rowid) FROM rows WHERE rowid >= ?), (SELECT max(rowid) FROM rows)",
            (request.position,),
        ).get
        last = highest if first is None else min(highest, first + ROWS_PER_STEP - 1)
        values |= {"first": first, "last": last}
        if first is not None and last < highest:
            following = request.start, last + 1
    else:
        source = _BY_KEY
        if (end := _key_after(table, request, KEYS_PER_STEP)) is not None:
            values["end"] = end
            following = end, 0
    source += f" AND {_SELECTED}"
    totals = f"SELECT count(*), count(*) FILTER (WHERE {_HAS_LABEL}), coalesce(sum(size), 0) {source}"
    rows, labelled, size = execute(totals, values).get
    largest = []
    if rows and request.largest:
        largest = list(execute(f"SELECT size, key {source} ORDER BY size DESC LIMIT :largest", values))
    return Measured(rows, labelled, size, largest, following)


def _key_after(table: Reader, request: Measure, count: int) -> bytes | None:
    """Return the key that follows this many in the range, if there is one. That reads only the index."""
    query = "SELECT key FROM rows WHERE key >= ? AND key < ? ORDER BY key LIMIT 1 OFFSET ?"
    key: bytes | None = table.database.execute(query, (request.start, request.end, count)).get
    return key


def directories(table: Reader, start: bytes, end: bytes, *, of_labels: bool) -> tuple[list[bytes], bool]:
    """Return the first distinct parts before a slash of the keys or labels in a range, and whether there may be more.

    A name without a slash is returned whole.
    """
    column = "label" if of_labels else "key"
    query = f"SELECT min({column}) FROM rows WHERE {column} >= ? AND {column} < ?"
    found: list[bytes] = []
    while len(found) < MAX_DIRECTORIES:
        name = table.database.execute(query, (start, end)).get
        if name is None:
            return found, False
        directory, slash, _ = name.partition(b"/")
        found.append(directory + slash)
        start = after_directory(directory + slash)
    return found, True
