"""The log and the triggers that the lab adds to MySQL and MariaDB.

The log is in the database `mysql`, which cleaners leave alone. Its ids come from UUID_SHORT, which takes no lock and
does not touch LAST_INSERT_ID. The triggers read no other row, so they add no row locks to those of the application.
"""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple

from laila.finder.databases.mysql_session import MySqlSession, StatementFailed
from laila.finder.databases.mysql_tables import PREFIX, UNREADABLE, Catalog, Layout, Place, digest, quote
from laila.system.runtime.concurrency import wait_until

LOG = "mysql.laila_lab_log"
UNDO = "@laila_lab_undo"
"""A session variable with the number of the lab's undo."""
UNDOING = f"'{PREFIX}undoing'"
"""The quoted name of a lock that identifies the lab's session. Triggers read the variables only in that one."""
_IS_LAB = f"IS_USED_LOCK({UNDOING}) = CONNECTION_ID()"
FORCED = "@laila_lab_forced"
"""A session variable with the id of the layout whose next row must get the values of `FORCED_0`, `FORCED_1` etc."""
CREATE_LOG = f"""CREATE TABLE IF NOT EXISTS {LOG} (
    id BIGINT UNSIGNED PRIMARY KEY, layout CHAR(24), written DOUBLE, undo_number BIGINT, cascades BOOL,
    old_text LONGTEXT, new_text LONGTEXT) ENGINE = InnoDB CHARACTER SET ascii STATS_PERSISTENT = 0"""
_CONNECTIONS = 4
_TABLES_PER_CONNECTION = 5
_RETRY_TIMEOUT = 1.0
"""Seconds for which DDL is retried. Even without an open transaction, MariaDB sometimes reports a table as locked."""


class Entry(NamedTuple):
    """A row of the log."""

    id: int
    layout: str
    written: float
    undo_number: int | None
    cascades: bool
    old_text: str | None
    new_text: str | None

    @property
    def is_readable(self) -> bool:
        return not any(UNREADABLE in text for text in (self.old_text, self.new_text) if text)


def hold_locks(table: str) -> tuple[str, str]:
    """Return the quoted names of two locks. The lab holds the gate, and the writer that gets the claim waits for it."""
    return f"'{PREFIX}gate_{digest(table)}'", f"'{PREFIX}claim_{digest(table)}'"


def outdated(catalog: Catalog) -> list[Place]:
    """Return the tables whose triggers are missing, or were made for another definition."""
    return [
        place
        for place, layout in catalog.layouts.items()
        if catalog.installed[place] != _wanted(layout).keys()
    ]


def install(session: MySqlSession, catalog: Catalog, places: Sequence[Place], busy: set[Place]) -> set[Place]:
    """Bring the triggers of these tables up to date. Returns the tables where that is not possible now.

    `busy` is the result of the previous call. Those tables get one attempt, so a long transaction delays only once.
    """
    drops = {}
    creations = {}
    for place in places:
        layout = catalog.layouts[place]
        installed = catalog.installed[place]
        wanted = _wanted(layout)
        if stale := installed - wanted.keys():
            drops[place] = [f"DROP TRIGGER {quote(place[0], name)}" for name in stale]
        creations[place] = [_creation(layout, name, *wanted[name]) for name in wanted.keys() - installed]
    with session.without_fsync():
        # A renamed table keeps its triggers, whose names a new table may need.
        failed = _alter_with_retries(session, drops, busy)
        possible = {place: creations[place] for place in creations.keys() - failed}
        return failed | _alter_with_retries(session, possible, busy)


def statement_counts(catalog: Catalog, place: Place) -> dict[str, int]:
    """Return what `install` adds to the server's counters for a table."""
    wanted = _wanted(catalog.layouts[place]).keys()
    installed = catalog.installed[place]
    return {"Com_create_trigger": len(wanted - installed), "Com_drop_trigger": len(installed - wanted)}


def _wanted(layout: Layout) -> dict[str, tuple[str, str]]:
    moments = [("AFTER", event) for event in ("INSERT", "UPDATE", "DELETE")]
    moments += [
        (timing, event) for _, timing, event in layout.triggers if timing == "BEFORE" and event != "DELETE"
    ]
    return {f"{PREFIX}{layout.id}_{timing}_{event}".lower(): (timing, event) for timing, event in moments}


def _creation(layout: Layout, name: str, timing: str, event: str) -> str:
    body = _recorder(layout, event) if timing == "AFTER" else _enforcer(layout)
    return (
        f"CREATE TRIGGER {quote(layout.place[0], name)} {timing} {event} ON {layout.sql} FOR EACH ROW {body}"
    )


def _recorder(layout: Layout, event: str) -> str:
    """Return a trigger that logs a row. If a migration has removed a column, it logs that the row is unreadable."""
    old = "NULL" if event == "INSERT" else layout.dump("OLD")
    new = "NULL" if event == "DELETE" else layout.dump("NEW")
    if event == "UPDATE" and layout.is_mariadb:
        new = _stored_row(layout)
    gate, claim = hold_locks(layout.table.name)
    return f"""BEGIN
        DECLARE old_row, new_row LONGTEXT CHARACTER SET ascii DEFAULT '{UNREADABLE}';
        DECLARE undo_number BIGINT;
        IF {_IS_LAB} THEN SET undo_number = {UNDO}; END IF;
        BEGIN
            DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END;
            SET old_row = {old}, new_row = {new};
        END;
        INSERT INTO {LOG} VALUES (
            UUID_SHORT(), '{layout.id}', UNIX_TIMESTAMP(SYSDATE(6)), undo_number, @@foreign_key_checks,
            old_row, new_row);
        IF IS_USED_LOCK({gate}) <> CONNECTION_ID() THEN
            IF GET_LOCK({claim}, 0) THEN
                DO GET_LOCK({gate}, 3600), RELEASE_LOCK({claim}), RELEASE_LOCK({gate});
            END IF;
        END IF;
    END"""


def _stored_row(layout: Layout) -> str:
    """Return the SQL for a row after an update, for which MariaDB's NEW cannot be trusted.

    NEW has the values that UPDATE IGNORE has rejected, and a new ON UPDATE timestamp even if the row was left alone.
    """
    if layout.key:
        # The writer has this row's lock already. A read without a lock would begin its snapshot early.
        key = " AND ".join(f"t.{name} = OLD.{name}" for name in map(quote, layout.key))
        query = f"SELECT {layout.dump('t')} FROM {layout.sql} t FORCE INDEX (PRIMARY) WHERE {key} LOCK IN SHARE MODE"
        return f"IFNULL(({query}), {layout.dump('NEW')})"
    others = [column for column in layout.columns if not column.is_set_on_update]
    same = " AND ".join(f"{column.dump('OLD')} = {column.dump('NEW')}" for column in others)
    return f"IF({same or 'FALSE'}, old_row, {layout.dump('NEW')})"


def _enforcer(layout: Layout) -> str:
    """Return a trigger that, during an undo, takes back what the application's BEFORE triggers did to the row."""
    values = (f"NEW.{quote(column.name)} = {FORCED}_{index}" for index, column in enumerate(layout.writable))
    return (
        f"IF {_IS_LAB} THEN IF {FORCED} = _binary '{layout.id}' THEN SET {', '.join(values)}; END IF; END IF"
    )


def _alter_with_retries(
    session: MySqlSession, work: Mapping[Place, list[str]], busy: set[Place]
) -> set[Place]:
    failed = _alter_all(session, work)

    def retry() -> bool:
        failed.difference_update([place for place in failed - busy if _alter(session, place, work[place])])
        return failed <= busy

    wait_until(retry, _RETRY_TIMEOUT)
    return failed


def _alter_all(session: MySqlSession, work: Mapping[Place, list[str]]) -> set[Place]:
    def alter_share(places: Sequence[Place]) -> set[Place]:
        with closing(MySqlSession(session.endpoint)) as helper:
            helper.run("DO 0")
            return {place for place in places if not _alter(helper, place, work[place])}

    count = min(_CONNECTIONS, len(work) // _TABLES_PER_CONNECTION)
    if count < 2:
        return {place for place in work if not _alter(session, place, work[place])}
    with ThreadPoolExecutor(count, thread_name_prefix="triggers") as pool:
        return set().union(*pool.map(alter_share, [list(work)[start::count] for start in range(count)]))


def _alter(session: MySqlSession, place: Place, statements: list[str]) -> bool:
    """Run DDL unless the table is in use: a transaction that reads and then writes it would deadlock with a waiter.

    Each statement that succeeds is removed from the list, so that another call continues with the rest.
    """
    try:
        while statements:
            statement = statements[0]
            if session.is_mariadb:
                session.run(f"SET STATEMENT lock_wait_timeout = 0 FOR {statement}")
            elif place in session.rows(
                "SELECT object_schema, object_name FROM performance_schema.metadata_locks"
            ):
                return False
            else:
                session.run(statement)
            del statements[0]
    except StatementFailed:
        return False
    return True
