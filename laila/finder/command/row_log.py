"""The committed changes in all databases of a lab.

A gate in each database's relay stops the calls at which the lab must look: around a migration, so that new tables are
watched before their first row, and before each write to a server that can only compare states.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from laila.errors import LabError
from laila.finder.databases.access import open_databases
from laila.finder.databases.base import Change, Database
from laila.finder.effects.rows import Masker, RowChange
from laila.lab.drivers.interception import Interception
from laila.lab.remote.calls import Call, Control
from laila.lab.remote.gate import Gate
from laila.lab.run.lab import LabController

_GATE_POLL = 2.0
_GATE_RETRY = 0.05
_HOLD_POLL = 0.002


class Entry(NamedTuple):
    """A change with its real values, which can undo it, and as the judge sees it."""

    change: Change
    masked: RowChange


class _Lapse(NamedTuple):
    """A time in which a database may have missed changes, in seconds since the epoch."""

    node: str
    reason: str
    start: float
    end: float

    def is_harmless(self, calls: Sequence[Call]) -> bool:
        """Whether only the schema has changed meanwhile, as when a test drops its database after its last write."""
        meanwhile = [
            call
            for call in calls
            if call.target == self.node and call.start < self.end and self.start < (call.end or math.inf)
        ]
        others = [call for call in meanwhile if call.control is not Control.SCHEMA]
        return len(others) < len(meanwhile) and all(call.name and not call.write for call in others)


class RowLog:
    """A thread-safe log of the rows that the lab's databases commit.

    A database that cannot be read becomes a gap; only `undo`, `redo` and holds raise LabError.

    Attributes:
        entries: The changes that have been collected, in the order of each database.
        additions: For each node, what the lab has added to it.
    """

    def __init__(self, lab: LabController, *, shows_values: bool = False) -> None:
        self._lab = lab
        self._masker = Masker(time.time(), shows_values=shows_values)
        self.entries: list[Entry] = []
        self.additions: dict[str, str] = {}
        self._databases: dict[str, Database] = {}
        self._refusals: dict[str, str] = {}
        self._errors: dict[str, str] = {}
        """The databases that could not be read at the last attempt. The next one may catch up."""
        self._lapses: list[_Lapse] = []
        self._collected_at: dict[str, float] = {}
        self._lock = threading.RLock()
        self._closing = threading.Event()

    def open(self) -> None:
        """Get into the databases of the lab's current nodes."""
        self.close()
        self._databases, self._refusals = open_databases(self._lab.driver)
        self._closing = threading.Event()
        for node in self._databases:
            arguments = node, self._lab.interception, self._closing
            threading.Thread(
                target=self._keep_gate, args=arguments, name=f"gate of {node}", daemon=True
            ).start()

    def close(self) -> None:
        with self._lock:
            self._closing.set()
            for database in self._databases.values():
                database.close()
            self._databases = {}
            self._errors = {}
            self._lapses = []
            self.entries = []

    @property
    def nodes(self) -> Collection[str]:
        return self._databases.keys()

    def gaps(self, calls: Sequence[Call] = ()) -> dict[str, str]:
        """Return the databases whose changes since `watch` are missing or incomplete, each with the reason."""
        lapses = {lapse.node: lapse.reason for lapse in self._lapses.copy() if not lapse.is_harmless(calls)}
        return self._refusals | lapses | self._errors

    def can_hold(self, node: str) -> bool:
        return node in self._databases and self._databases[node].has_log

    # -- reading

    def watch(self) -> None:
        """Catch up with the changes and the tables, before a run."""
        with self._lock:
            self.collect()
            self._lapses = []
            for node in self._databases:
                self._watch(node)

    def collect(self) -> None:
        with self._lock:
            for node in self._databases:
                self._collect(node)

    def compare_states(self) -> None:
        """Collect from the servers without a log, which would merge the changes so far with the next ones."""
        with self._lock:
            for node in (node for node, database in self._databases.items() if not database.has_log):
                self._collect(node)

    def take(self) -> list[Entry]:
        """Collect the changes, and remove all entries."""
        with self._lock:
            self.collect()
            entries, self.entries = self.entries, []
            return entries

    def _watch(self, node: str) -> None:
        database = self._databases[node]
        try:
            database.watch()
        except LabError as error:
            self._lapses.append(_Lapse(node, str(error), 0.0, math.inf))
        if database.additions:
            self.additions[node] = database.additions

    def _collect(self, node: str, only: Collection[str] = ()) -> None:
        database = self._databases[node]
        began = time.time()
        try:
            changes = database.changes(only)
            reasons = database.take_gaps()
        except LabError as error:
            self._errors[node] = str(error)
            return
        self._errors.pop(node, None)
        now = time.time()
        since = self._collected_at.get(node, 0.0)
        self._collected_at[node] = began
        self._lapses += [_Lapse(node, reason, since, now) for reason in reasons[:1]]
        for change in changes:
            table = change.table
            is_exact = change.time is not None
            old, new = (row.values if row else None for row in (change.old, change.new))
            masked = self._masker.change(
                node,
                table.name,
                table.key,
                old,
                new,
                change.time or now,
                is_exact=is_exact,
                place=f"{table.database}.{table.schema}",
            )
            self.entries.append(Entry(change, masked))

    # -- the gates

    @contextmanager
    def gated(self, *, at_writes: bool) -> Iterator[None]:
        """Look at the rows around each change of a schema; with `at_writes` also at each write without a log."""
        for node, database in self._databases.items():
            self._set_gate(node, Gate.WRITES if at_writes and not database.has_log else Gate.SCHEMA)
        try:
            yield
        finally:
            for node in self._databases:
                self._set_gate(node, Gate.OPEN)

    def _set_gate(self, node: str, mode: Gate) -> None:
        with suppress(LabError):  # it is down, and its next relay gets the mode
            self._lab.interception.set_gate(node, mode)

    def _keep_gate(self, node: str, interception: Interception, closing: threading.Event) -> None:
        while not closing.is_set():
            with suppress(LabError):  # a fault has stopped the node
                if stop := interception.wait_at_gate(node, _GATE_POLL):
                    with self._lock:
                        if closing.is_set():
                            return
                        self._collect(node, stop.written)
                        if stop.schema_changed:
                            self._watch(node)
                    interception.admit(node)
                    continue
            closing.wait(_GATE_RETRY)

    # -- for races

    def undo(self, entries: Sequence[Entry]) -> None:
        with self._lock:
            for node, database in self._databases.items():
                if changes := _changes_of(node, entries):
                    database.undo(changes)

    def redo(self, entries: Sequence[Entry]) -> None:
        with self._lock:
            for node, database in self._databases.items():
                if changes := _changes_of(node, entries):
                    database.redo(changes)

    def hold(self, node: str, table: str | None) -> None:
        with self._lock:
            self._databases[node].hold(table)

    @contextmanager
    def delaying(self, node: str, table: str, seconds: float) -> Iterator[None]:
        """Hold each transaction that writes to a table for a while, if it is not known which of them matters."""
        has_ended = threading.Event()

        def delay() -> None:
            while not has_ended.wait(_HOLD_POLL):
                with suppress(LabError, KeyError):  # the nodes are being replaced
                    database = self._databases[node]
                    self.hold(node, table)
                    while self._databases[node] is database and not (
                        self.is_holding(node) or has_ended.wait(_HOLD_POLL)
                    ):
                        pass
                    has_ended.wait(seconds)
                    self.hold(node, None)

        thread = threading.Thread(target=delay, name=f"hold at {table}", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def is_holding(self, node: str) -> bool:
        with self._lock:
            return self._databases[node].is_holding()

    def has_waiter(self) -> bool:
        with self._lock:
            return any(database.has_waiter() for database in self._databases.values())


def _changes_of(node: str, entries: Sequence[Entry]) -> list[Change]:
    return [entry.change for entry in entries if entry.masked.node == node]
