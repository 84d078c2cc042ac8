"""The rows of a MySQL or MariaDB server. Triggers write them to a log; `mysql_triggers` has their code.

These servers have no triggers for DDL, so their counters of statements tell when the catalog must be read again.
"""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Collection, Sequence

from laila.errors import LabError
from laila.finder.databases import mysql_triggers as triggers
from laila.finder.databases import mysql_undo
from laila.finder.databases.base import Change, Database
from laila.finder.databases.endpoint import Endpoint, Standby
from laila.finder.databases.gaps import MAX_BYTES, MAX_ROWS, TOO_MANY, Gaps
from laila.finder.databases.mysql_cascades import Cascades
from laila.finder.databases.mysql_session import NO_TABLE, MySqlSession, StatementFailed
from laila.finder.databases.mysql_tables import UNREADABLE, Catalog, Layout, Place, read_catalog
from laila.finder.databases.mysql_triggers import LOG, Entry
from laila.finder.databases.net_effect import batches, repairs
from laila.system.display.formatting import quantity

_PURGE_AFTER = 100
_DDL_COUNTERS = """SHOW GLOBAL STATUS WHERE variable_name IN ('Com_create_table', 'Com_alter_table', 'Com_drop_table',
    'Com_rename_table', 'Com_drop_db', 'Com_create_trigger', 'Com_drop_trigger', 'Com_truncate')"""
_DDL = re.compile(r"(?i)\b(create|alter|drop|rename|truncate)\s")
_LOCK_WAIT = re.compile("User lock|Waiting for .* lock")


class _Log:
    """Returns each committed entry once. Ids are not positions in the log, because commits come in any order."""

    def __init__(self, session: MySqlSession) -> None:
        self._session = session
        self._unpurged: list[str] = []
        self._recent: dict[int, None] = {}  # a crash can bring purged entries back

    def read(self) -> list[Entry] | None:
        """Return the new entries; None if they are too many."""
        new = f"FROM {LOG} WHERE id + 0 NOT IN ({','.join(self._unpurged) or 0})"
        size = "IFNULL(SUM(IFNULL(LENGTH(old_text), 0) + IFNULL(LENGTH(new_text), 0)), 0)"
        [[fits]], rows = self._session.run(
            f"SELECT @fits := COUNT(*) <= {MAX_ROWS} AND {size} <= {MAX_BYTES} {new}",
            f"SELECT * {new} AND @fits ORDER BY id LIMIT {MAX_ROWS}",
        )
        if not fits:
            return None
        self._unpurged += [str(row[0]) for row in rows]
        entries = [Entry(*row) for row in rows if row[0] not in self._recent]
        self._recent.update(dict.fromkeys(entry.id for entry in entries))
        if len(self._recent) > 2 * MAX_ROWS:
            self._recent = dict.fromkeys(itertools.islice(self._recent, len(self._recent) - MAX_ROWS, None))
        return entries

    def purge(self, *, above: int = _PURGE_AFTER) -> None:
        """Delete the entries that were read, with a join: `IN` may scan, and wait for uncommitted entries."""
        if len(self._unpurged) <= above:
            return
        self._session.run("BEGIN")
        for ids in batches(self._unpurged, " UNION ALL SELECT "):
            self._session.run(
                f"DELETE entry FROM (SELECT 0 AS id UNION ALL SELECT {ids}) ids "
                f"STRAIGHT_JOIN {LOG} entry FORCE INDEX (PRIMARY) ON entry.id = ids.id"
            )
        self._session.commit()
        self._unpurged.clear()

    def discard(self) -> None:
        """Delete all committed entries."""
        count = MAX_ROWS
        while count == MAX_ROWS:
            self._unpurged = [
                str(row[0]) for row in self._session.rows(f"SELECT id FROM {LOG} LIMIT {MAX_ROWS}")
            ]
            count = len(self._unpurged)
            self.purge(above=0)


class MySqlRows(Database):
    """A MySQL or MariaDB server, entered with all privileges."""

    has_log = True

    def __init__(self, endpoint: Endpoint) -> None:
        self._session = MySqlSession(endpoint)
        self._log = _Log(self._session)
        self._gaps = Gaps()
        self._cascades = Cascades(self._gaps)
        self._tables: dict[Place, Layout] = {}
        self._layouts: dict[str, Layout] = {}
        self._unwatched: set[Place] = set()
        self._changes: list[Change] = []
        self._counters: dict[str, int] = {}
        self._is_current = False
        self._watching = False
        self._held: str | None = None
        try:
            # The assignment changes nothing, but needs an administrator.
            if self._session.rows("SELECT @@read_only; SET GLOBAL sync_binlog = @@sync_binlog")[0][0] not in (
                0,
                "OFF",
            ):
                raise Standby("the server is read-only")
        except LabError:
            self._session.close()
            raise

    def watch(self) -> None:
        if not self._watching:
            self._session.run(triggers.CREATE_LOG)
            self._log.discard()
        self._notice_ddl()
        if not self._is_current:
            self._refresh()
        if not self._watching:
            self._watching = True
            self._gaps.take()

    def changes(self, only: Collection[str] = ()) -> list[Change]:
        if self._watching:
            self._collect()
        changes, self._changes = self._changes, []
        return changes

    def take_gaps(self) -> list[str]:
        if self._watching:
            self.watch()
        for _, table in sorted(self._unwatched):
            self._gaps.add(f"the lab could not yet add its triggers to {table}")
        return self._gaps.take()

    def undo(self, changes: Sequence[Change]) -> None:
        planned = repairs(changes)
        possible = [repair for repair in planned if repair.image.place in self._tables]
        if len(possible) < len(planned):
            self._gaps.add("the rows of a dropped table could not be restored")
        if possible:
            mysql_undo.undo(self._session, self._tables, possible)

    def hold(self, table: str | None) -> None:
        if self._held is not None:
            gate, _ = triggers.hold_locks(self._held)
            self._held = None
            self._session.run(f"DO RELEASE_LOCK({gate})")
        if table is not None:
            gate, _ = triggers.hold_locks(table)
            if not self._session.rows(f"SELECT GET_LOCK({gate}, 2)")[0][0]:
                raise LabError(f"the previous hold on {table} has not ended")
            self._held = table

    def is_holding(self) -> bool:
        return self._session.rows(self._holder_query)[0][0] is not None

    def has_waiter(self) -> bool:
        # INNODB_TRX is of no use: its cache is not refreshed while it is polled.
        [(_, row_waits)], sessions, [(holder,)] = self._session.run(
            "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'", "SHOW PROCESSLIST", self._holder_query
        )
        states = [session[6] or "" for session in sessions if session[0] != holder]
        return int(row_waits) > 0 or any(map(_LOCK_WAIT.fullmatch, states))

    @property
    def additions(self) -> str:
        if not self._watching:
            return ""
        count = len(self._tables) - len(self._unwatched)
        return f"the table {LOG} and triggers on {quantity(count, 'table')}"

    def close(self) -> None:
        self._session.close()
        self._session.endpoint.release()

    @property
    def _holder_query(self) -> str:
        _, claim = triggers.hold_locks(self._held or "")
        return f"SELECT IS_USED_LOCK({claim})"

    # -- the log

    def _collect(self) -> None:
        try:
            self._log.purge()
            if not self._read():
                self._log.discard()
        except StatementFailed as error:
            if error.number != NO_TABLE:
                raise
            self._session.run(triggers.CREATE_LOG)
            self._miss("the server has lost its data")

    def _read(self) -> bool:
        """Turn the log's new entries into changes. Returns False if they are too many."""
        if (entries := self._log.read()) is None:
            self._miss(TOO_MANY)
            return False
        for entry in entries:
            self._follow(entry)
        return True

    def _follow(self, entry: Entry) -> None:
        layout = self._layouts.get(entry.layout)
        if layout is None or not entry.is_readable:
            self._miss(f"a row of {layout.table.name if layout else 'an altered table'} could not be read")
            return
        old, new = (None if text is None else layout.image(text) for text in (entry.old_text, entry.new_text))
        writes = self._cascades.follow((layout, old, new), cascades=entry.cascades)
        if entry.undo_number is None:
            for written, *images in writes:
                before, after = (written.row(image) if image else None for image in images)
                self._changes.append(Change(written.table, before, after, entry.written))

    def _miss(self, reason: str) -> None:
        self._gaps.add(reason)
        self._cascades.forget()
        self._is_current = False

    # -- the catalog

    def _notice_ddl(self) -> None:
        counters = {name: int(value) for name, value in self._session.rows(_DDL_COUNTERS)}
        counters["connections"] = self._session.connections
        previous, self._counters = self._counters, counters
        if counters == previous:
            return
        self._is_current = False
        has_restarted = counters["connections"] != previous.get("connections")
        if has_restarted or counters["Com_truncate"] != previous["Com_truncate"]:
            self._collect()
            self._cascades.forget()
            if counters["Com_truncate"]:
                self._gaps.add("a table was truncated")

    def _refresh(self) -> None:
        self._collect()
        # A statement is counted when it begins, so the catalog may not show it yet.
        running = [session[7] or "" for session in self._session.rows("SHOW PROCESSLIST")]
        is_settled = not any(map(_DDL.search, running))
        catalog = read_catalog(self._session)
        for _, table in sorted(self._tables.keys() - catalog.layouts.keys()):
            self._gaps.add(f"{table} was dropped")
        self._tables = catalog.layouts
        self._layouts |= {layout.id: layout for layout in catalog.layouts.values()}
        outdated = triggers.outdated(catalog)
        self._instrument(catalog, outdated)
        missing = self._cascades.define(catalog.foreign_keys, self._tables.keys() - outdated)
        self._is_current = is_settled and not self._unwatched
        self._copy([self._tables[place] for place in missing if place not in self._unwatched])

    def _instrument(self, catalog: Catalog, places: Sequence[Place]) -> None:
        self._unwatched = (
            triggers.install(self._session, catalog, places, self._unwatched) if places else set()
        )
        for place in places:  # the lab's own DDL is not a reason to read the catalog again
            for name, count in triggers.statement_counts(catalog, place).items():
                self._counters[name] += count
        if not self._watching:
            return
        for place in sorted(set(places) - self._unwatched):
            with contextlib.suppress(StatementFailed):  # the next migration has it; assume that it has rows
                if not self._session.rows(f"SELECT 1 FROM {self._tables[place].sql} LIMIT 1"):
                    continue
            what = "was altered" if catalog.installed[place] else "had rows before the lab watched it"
            self._gaps.add(f"{place[1]} {what}")

    def _copy(self, layouts: Sequence[Layout]) -> None:
        """Load child tables in the same snapshot as the log, so that later entries continue from their rows."""
        if not layouts:
            return
        try:
            self._session.run("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "BEGIN")
            self._read()
            for layout in layouts:
                rows = f"SELECT {layout.dump('t')} AS dump FROM {layout.sql} t LIMIT {MAX_ROWS + 1}"
                [(count, size)] = self._session.rows(
                    f"SELECT COUNT(*), SUM(LENGTH(dump)) FROM ({rows}) dumps"
                )
                if count <= MAX_ROWS and (size or 0) <= self._cascades.capacity:
                    texts = [text for (text,) in self._session.rows(rows)] if count else []
                    if not any(UNREADABLE in text for text in texts):
                        self._cascades.load(layout, [layout.image(text) for text in texts])
            self._session.run("COMMIT")
        except StatementFailed:
            self._is_current = False  # a migration was quicker; a cascade leaves a gap until the next attempt
