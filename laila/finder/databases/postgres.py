"""The rows of a PostgreSQL server. Triggers write them to a log in each database; `postgres_sql` has their code."""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

import heapq
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.errors import LabError
from laila.finder.databases import postgres_sql as sql
from laila.finder.databases.base import Change, Database, Row, Table
from laila.finder.databases.endpoint import Endpoint, LoginRefused, Standby
from laila.finder.databases.gaps import Gaps
from laila.finder.databases.net_effect import Image, repairs
from laila.finder.databases.postgres_sessions import NotInstalled, PostgresSessions
from laila.finder.databases.postgres_sql import GATE, HOLD_NUMBERS, LAB
from laila.finder.databases.quoting import quote_text
from laila.system.display.formatting import quantity
from laila.system.grouping import grouped
from laila.system.runtime.concurrency import wait_until

_TEMPLATE = "template1"
_VACUUM_AFTER = 1000
_LOCK_TIMEOUT = 0.1
_AT_GATE = f"(locktype = 'advisory' AND classid = {GATE})"


@dataclass(slots=True)
class _Log:
    """The lab's position in the log of one database, and the changes that it has read but not yet returned."""

    database: str
    snapshot: str | None = None
    latest: str | None = None
    dead_entries: int = 0
    tables: int = 0
    unwatched: list[str] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)


class PostgresRows(Database):
    """A PostgreSQL server, entered as a superuser."""

    has_log = True

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._sessions = PostgresSessions(endpoint)
        self._home = endpoint.login.database or "postgres"
        self._logs: dict[str, _Log] = {}
        self._gaps = Gaps()
        self._watching = False
        self._hold_number = 0
        try:
            if self._ask("current_setting('is_superuser') <> 'on'"):
                raise LoginRefused("the account is not a superuser")
            if self._ask("pg_is_in_recovery()"):
                raise Standby("the server is a standby")
        except LabError:
            self._sessions.close()
            raise

    def watch(self) -> None:
        self._in_each_database(self._watch)
        if not self._watching:
            self._install_in_template()
            self._watching = True
            self.changes()  # what happened before is the initial state
            self._gaps.take()

    def changes(self, only: Collection[str] = ()) -> list[Change]:
        if self._watching:
            self._in_each_database(self._read)
        logs = self._logs.values()
        changes = list(heapq.merge(*(log.changes for log in logs), key=lambda change: change.time or 0.0))
        for log in logs:
            log.changes.clear()
        return changes

    def take_gaps(self) -> list[str]:
        for log in self._logs.values():
            for table in log.unwatched:
                self._gaps.add(f"the lab could not yet add its triggers to {table}")
        return self._gaps.take()

    def undo(self, changes: Sequence[Change]) -> None:
        for database in dict.fromkeys(change.table.database for change in changes):
            if database in self._logs:
                self._undo(database, [change for change in changes if change.table.database == database])
            else:
                self._gaps.add("the rows of a dropped database could not be restored")

    def hold(self, table: str | None) -> None:
        held, self._sessions.pinned = self._sessions.pinned, set()
        for database in held:
            self._sessions.run(database, f"SELECT setval('{LAB}_hold', 0), pg_advisory_unlock_all()")
        if table is None:
            return
        # Each hold has its own locks, because the transaction that was held last may still be open.
        number = self._hold_number % (HOLD_NUMBERS - 1) + 1
        self._hold_number = number
        value = f"hashtext({quote_text(table)})::bigint * {HOLD_NUMBERS} + {number}"
        for database in self._logs:
            self._sessions.pinned.add(database)
            if not self._sessions.run(
                database,
                f"SELECT pg_advisory_lock({GATE}, {number}), setval('{LAB}_hold', {value}) "
                f"WHERE EXISTS (SELECT FROM pg_class WHERE relname = {quote_text(table)})",
            ):
                self._sessions.pinned.remove(database)

    def is_holding(self) -> bool:
        return self._ask(f"EXISTS (SELECT FROM pg_locks WHERE NOT granted AND {_AT_GATE})")

    def has_waiter(self) -> bool:
        return self._ask(f"EXISTS (SELECT FROM pg_locks WHERE NOT granted AND NOT {_AT_GATE})")

    @property
    def additions(self) -> str:
        if not self._watching:
            return ""
        count = sum(log.tables for log in self._logs.values())
        return f"the table {LAB}_log, event triggers, and triggers on {quantity(count, 'table')}"

    def close(self) -> None:
        self._sessions.close()
        self._endpoint.release()

    def _ask(self, condition: str) -> bool:
        return bool(self._sessions.run(self._home, f"SELECT {condition}")[0][0])

    def _databases(self) -> list[str]:
        query = (
            "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2"
        )
        names = [name for (name,) in self._sessions.run(self._home, query)]
        for name in self._logs.keys() - names:
            del self._logs[name]
            self._gaps.add(f"the database {name} was dropped")
        return names

    def _in_each_database(self, action: Callable[[_Log], None]) -> None:
        for name in self._databases():
            log = self._logs.setdefault(name, _Log(name))
            try:
                try:
                    action(log)
                except NotInstalled:
                    self._sessions.run(name, sql.INSTALL)
                    self._instrument(log)
                    action(log)
            except LabError:
                if name in self._databases():
                    raise

    def _install_in_template(self) -> None:
        """Let the databases that the tests create be recorded from their first row."""
        if self._ask(f"EXISTS (SELECT FROM pg_database WHERE datname = '{_TEMPLATE}' AND datallowconn)"):
            self._sessions.run(_TEMPLATE, f"{sql.INSTALL}; {sql.WATCH}")
            self._sessions.disconnect(_TEMPLATE)
        # This one commit is flushed, so that the triggers survive a kill that follows at once.
        self._sessions.run(
            self._home, f"SET LOCAL synchronous_commit = local; SELECT setval('{LAB}_hold', 0)"
        )

    def _watch(self, log: _Log) -> None:
        wait_until(lambda: self._instrument(log), _LOCK_TIMEOUT, interval=0.02)

    def _instrument(self, log: _Log) -> bool:
        """Add triggers to the tables that nobody has locked. Returns whether all tables have them."""
        tables = self._sessions.run(log.database, sql.WATCH)
        log.unwatched = [name for name, watched in tables if not watched]
        log.tables = len(tables) - len(log.unwatched)
        return not log.unwatched

    def _read(self, log: _Log) -> None:
        if log.unwatched:
            self._instrument(log)
        query = f"SELECT {LAB}_read({quote_text(log.snapshot)}, {quote_text(log.latest)})"
        [(reading,)] = self._sessions.run(log.database, query)
        if log.dead_entries > _VACUUM_AFTER:
            self._sessions.run(log.database, f"VACUUM (SKIP_LOCKED, TRUNCATE false) {LAB}_log")
            log.dead_entries = 0
        log.snapshot = reading["snapshot"]
        log.latest = reading["latest"]
        log.dead_entries += reading["count"]
        for gap, *entry in reading["entries"] or ():
            if gap:
                self._gaps.add(gap)
            elif description := reading["tables"][entry[0]]:  # a dropped table has left a gap
                log.changes.append(_change(log.database, description, entry))

    def _undo(self, database: str, changes: Sequence[Change]) -> None:
        if not (planned := grouped((repair.image.place, repair) for repair in repairs(changes))):
            return
        query = "SELECT " + ",".join(f"{LAB}_describe({relation})" for _, relation in planned)
        statements: list[str] = []
        for table, group in zip(self._sessions.run(database, query)[0], planned.values(), strict=True):
            if table is None:
                self._gaps.add("the rows of a dropped table could not be restored")
            else:
                statements += sql.undo_statements(table, group)
        self._sessions.run(database, ";".join(statements), repeatable=False)


def _change(database: str, description: Mapping[str, Any], entry: Sequence[Any]) -> Change:
    relation, time, old_text, old_json, new_text, new_json = entry
    table = Table(database, description["schema"], description["name"], tuple(description["key"]))

    def row(text: str | None, as_json: str) -> Row | None:
        if text is None:
            return None
        values = json.loads(as_json)
        for column in description["binary"]:
            if str(values.get(column)).startswith("\\x"):
                values[column] = bytes.fromhex(values[column][2:])
        key = table.key if values.keys() >= set(table.key) else ()  # the key may be newer than the row
        return Row(
            values, Image((database, relation), key, tuple(values), sql.record_fields(text)[: len(values)])
        )

    return Change(table, row(old_text, old_json), row(new_text, new_json), time)
