"""The interface of a database server whose committed rows the lab reads and undoes."""

from __future__ import annotations

import abc
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from laila.errors import LabError


@dataclass(frozen=True, slots=True)
class Table:
    """A table or a collection. A partition counts as its parent.

    Attributes:
        schema: Empty if the server has no schemas.
        key: The columns of its primary key; none if it has no such key.
    """

    database: str
    schema: str
    name: str
    key: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Row:
    """One version of a row. It may hold secrets, so it never leaves the lab's memory.

    Attributes:
        values: By column: None, a boolean, a number, a string, bytes, or a list or dictionary of those. A time is a
            string in ISO 8601.
        image: Whatever its server needs to restore it exactly.
    """

    values: Mapping[str, Any]
    image: Any


@dataclass(frozen=True, slots=True, eq=False)
class Change:
    """A committed change of one row. An insertion has no `old`, and a deletion no `new`.

    Attributes:
        time: When its statement ran, in seconds since the epoch; None if the server does not tell.
    """

    table: Table
    old: Row | None
    new: Row | None
    time: float | None = None


class Database(abc.ABC):
    """All databases of one server. Methods raise LabError, and connect again if the server has restarted.

    Attributes:
        has_log: Whether it reports each change with its time, and can hold a write. Otherwise `changes` returns the
            difference between two states.
    """

    has_log = False

    @abc.abstractmethod
    def watch(self) -> None:
        """Begin to record the tables that are new or have been altered. This is quick if there are none."""

    @abc.abstractmethod
    def changes(self, only: Collection[str] = ()) -> list[Change]:
        """Return what was committed since the last call, in order. `only` may limit a comparison to these tables."""

    @abc.abstractmethod
    def take_gaps(self) -> list[str]:
        """Say why changes may have been missed since the last call, in clauses such as `orders was truncated`."""

    @abc.abstractmethod
    def undo(self, changes: Sequence[Change]) -> None:
        """Restore the rows as they were before these changes. That is not recorded, and rewinds no sequence."""

    def redo(self, changes: Sequence[Change]) -> None:
        """Apply changes again that were undone."""
        self.undo([Change(change.table, change.new, change.old) for change in reversed(changes)])

    def hold(self, table: str | None) -> None:
        """Hold the next transaction that writes to a table of this name, just after that write. None ends it."""
        if table is not None:
            raise LabError("the server has no triggers that could hold a write")

    def is_holding(self) -> bool:
        """Whether a transaction has reached the hold."""
        return False

    def has_waiter(self) -> bool:
        """Whether a session waits for a lock, apart from one that has reached the hold."""
        return False

    @property
    def additions(self) -> str:
        """The lab's additions to the server, such as `the schema laila_lab and triggers on 12 tables`; or empty."""
        return ""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the connections to the server."""
