"""Estimates how much disk a command needs from when it is applied until the next checkpoint has ended.

A committed command must be applied, so the leader refuses one that may not fit. That includes a removal: SQLite copies
each page that it changes to its own log, and frees nothing before the checkpoint.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from typing import NamedTuple

from msgspec import Struct

from laila.replication.commands import FILE, MAX_PART, Adjust, Delete, Operation, Put, decode_command
from laila.replication.raft.messages import LogEntry
from laila.replication.storage.pages import PAGE
from laila.replication.storage.table import ROW_OVERHEAD, TableFile, size_of

_CHANGED_BYTES = 4 * PAGE
"""The bytes that each write changes: a page of the rows, and one of each index by key, by label and of the history."""
_FEW_WRITES = 4
_FEW_ROWS = 16


class Footprint(Struct):
    """The number of writes in a command, and the bytes that they add to the table and its history."""

    writes: int = 0
    added: int = 0
    has_ttl: bool = False
    """Whether one of the writes has a time to live."""

    @classmethod
    def of(cls, operations: Iterable[Operation]) -> Footprint:
        footprint = cls()
        for operation in operations:
            footprint.add(operation)
        return footprint

    def add(self, operation: Operation) -> None:
        if type(operation) is Put:
            self.writes += 1
            self.added += _size_of_put(operation)
            self.has_ttl |= operation.ttl is not None
        elif type(operation) is Delete:
            self.writes += 1
            self.added += 2 * len(operation.key)

    def size(self, table_size: Callable[[], int]) -> int:
        """Return the bytes of disk needed. What is added counts twice: a checkpoint copies it from SQLite's log."""
        changed = self.writes * _CHANGED_BYTES
        return 2 * self.added + (changed if self.writes <= _FEW_WRITES else min(changed, table_size()))


class Removals(NamedTuple):
    keys: tuple[bytes, ...]
    footprint: int
    lacks_space: bool
    """Whether more keys would have been taken on a larger disk."""


def removals_within(free_bytes: int, keys: Iterable[bytes], table: TableFile) -> Removals:
    """Return as many of the keys as can be removed in this space and by one command, but at least one."""
    footprint = Footprint()
    table_size = functools.cache(table.size)
    taken = list[bytes]()
    needed = 0
    size = 0
    for key in keys:
        footprint.add(Delete(key))
        size = footprint.size(table_size)
        if taken and (size > free_bytes or footprint.added > MAX_PART):
            break
        taken.append(key)
        needed = size
    return Removals(tuple(taken), needed, size > free_bytes)


def rows_within(free_bytes: int, table: TableFile) -> int:
    """Return how many rows can be changed in this space. A few always can, thanks to the reserve."""
    return sys.maxsize if free_bytes >= table.size() else max(_FEW_ROWS, free_bytes // _CHANGED_BYTES)


def footprint_of(entry: LogEntry) -> int:
    """Return the bytes that the leader has estimated for an entry."""
    command = decode_command(entry.data) if entry.data else Adjust()
    return PAGE if isinstance(command, Adjust) else command.footprint


def frees_space(operations: Iterable[Operation], table: TableFile) -> bool:
    """Return whether operations remove at least as much from a table as they add."""
    growth = 0
    for operation in operations:
        if type(operation) is Put:
            growth += _size_of_put(operation) + (operation.size if operation.value is None else 0)
        removes = type(operation) is Delete or (type(operation) is Put and operation.replace)
        if removes and (row := table.get(operation.key, value=False)):  # type: ignore[union-attr]
            growth -= size_of(row) + row.size
    return growth <= 0


def _size_of_put(put: Put) -> int:
    """Return the bytes that a put adds.

    A key is in the row, in up to three indexes, and twice in the history. A label is in the row and in an index.
    """
    names = 6 * len(put.key) + 2 * len(put.label or b"") + 2 * len(put.anchor or b"")
    published = PAGE if put.key.startswith(FILE) else 0
    value = len(put.value or b"")
    return ROW_OVERHEAD + names + len(put.summary or b"") + (2 * value + published if published else value)
