"""Restores rows of MySQL and MariaDB in one transaction.

The application's triggers cannot be turned off. Tables that have some are therefore restored first, and what their
triggers write is read from the log and restored as well.
"""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence

from laila.errors import LabError
from laila.finder.databases.mysql_session import DUPLICATE_KEY, MySqlSession, StatementFailed
from laila.finder.databases.mysql_tables import Layout, Place, quote
from laila.finder.databases.mysql_triggers import FORCED, LOG, UNDO, UNDOING, Entry
from laila.finder.databases.net_effect import Image, Repair, batches
from laila.system.grouping import grouped

_MAX_VISITS = 8
"""How often one table may be restored. The triggers of two tables can keep changing each other's rows."""


def undo(session: MySqlSession, layouts: Mapping[Place, Layout], planned: Sequence[Repair]) -> None:
    """Apply repairs to the tables with these layouts."""
    try:
        _Undo(session, layouts, planned, in_place=True).run()
    except StatementFailed as error:
        if error.number != DUPLICATE_KEY:
            raise
        _Undo(session, layouts, planned, in_place=False).run()  # rows have swapped their unique values


class _Undo:
    """One attempt at an undo.

    With `in_place`, a row of a table with triggers is updated, since they may forbid its deletion.
    """

    def __init__(
        self,
        session: MySqlSession,
        layouts: Mapping[Place, Layout],
        planned: Sequence[Repair],
        *,
        in_place: bool,
    ) -> None:
        self._session = session
        self._layouts = layouts
        self._in_place = in_place
        self._pending = grouped((repair.image.place, repair) for repair in planned)
        self._targets: dict[Hashable, Image | None] = {
            repair.image.identity: repair.restore for repair in planned
        }
        self._number = secrets.randbits(62)
        self._last_entry = 0

    def run(self) -> None:
        begin = f"SELECT GET_LOCK({UNDOING}, 2); SET {UNDO} = {self._number}, {FORCED} = NULL; BEGIN"
        if not self._session.rows(begin)[0][0]:
            self._session.run("ROLLBACK")
            raise LabError("an earlier session of the lab is still connected")
        visits = Counter[Place]()
        while triggered := [place for place in self._pending if self._layouts[place].triggers]:
            place = triggered[0]
            visits[place] += 1
            if visits[place] > _MAX_VISITS:
                self._session.run("ROLLBACK")
                raise LabError(f"triggers keep changing the rows of {place[1]} while the lab restores them")
            self._send(list(self._with_triggers(self._layouts[place], self._pending.pop(place))))
            self._plan_compensation(place)
        self._send(
            [part for place, group in self._pending.items() for part in _plain(self._layouts[place], group)]
        )
        self._session.commit()

    def _send(self, statements: Sequence[str]) -> None:
        for batch in batches(statements, ";"):
            self._session.run(batch, repeatable=False)

    def _with_triggers(self, layout: Layout, planned: Sequence[Repair]) -> Iterator[str]:
        updates = self._in_place and bool(layout.key)
        yield from (
            _deletion(layout, remove) for remove, restore in planned if remove and not (restore and updates)
        )
        for image in (repair.restore for repair in planned if repair.restore):
            values = _values(layout, image)
            forced = ", ".join(f"{FORCED}_{index} = {value}" for index, value in enumerate(values.values()))
            assignments = ", ".join(f"{name} = {value}" for name, value in values.items())
            is_complete = "DEFAULT" not in values.values()
            yield f"SET {FORCED} = '{layout.id}', {forced}" if is_complete else f"SET {FORCED} = NULL"
            if updates and self._exists(layout, image):
                yield f"UPDATE {layout.sql} SET {assignments} WHERE {_condition(layout, image)}"
            else:
                yield f"INSERT INTO {layout.sql} SET {assignments}"
        yield f"SET {FORCED} = NULL"

    def _exists(self, layout: Layout, image: Image) -> bool:
        query = (
            f"SELECT {layout.dump(layout.sql)} FROM {layout.sql} WHERE {_condition(layout, image)} FOR UPDATE"
        )
        [rows] = self._session.run(query, repeatable=False)
        # A key that differs only in case is another identity, which is about to be deleted.
        return any(layout.image(text).identity == image.identity for (text,) in rows)

    def _plan_compensation(self, restored: Place) -> None:
        """Add repairs for what the triggers of a table have just written to other tables."""
        query = (
            f"SELECT * FROM {LOG} WHERE undo_number = {self._number} AND id > {self._last_entry} ORDER BY id"
        )
        others = {layout.id: layout for place, layout in self._layouts.items() if place != restored}
        for entry in map(Entry._make, self._session.run(query, repeatable=False)[0]):
            self._last_entry = entry.id
            if (layout := others.get(entry.layout)) and entry.is_readable:
                if entry.old_text is not None:
                    self._compensate(Repair(None, layout.image(entry.old_text)))
                if entry.new_text is not None:
                    self._compensate(Repair(layout.image(entry.new_text), None))

    def _compensate(self, repair: Repair) -> None:
        image = repair.image
        pending = self._pending.setdefault(image.place, [])
        if image.key:
            target = self._targets.setdefault(image.identity, repair.restore)
            if (again := Repair(target or image, target)) not in pending:
                pending.append(again)
        elif (opposite := Repair(repair.restore, repair.remove)) in pending:
            pending.remove(opposite)
        else:
            pending.append(repair)


def _plain(layout: Layout, planned: Sequence[Repair]) -> Iterator[str]:
    """Yield the statements for a table without triggers of its own. Deleting first frees all unique values."""
    yield from (_deletion(layout, repair.remove) for repair in planned if repair.remove)
    names = ",".join(quote(column.name) for column in layout.writable)
    rows = [f"({','.join(_values(layout, repair.restore).values())})" for repair in planned if repair.restore]
    yield from (f"INSERT INTO {layout.sql} ({names}) VALUES {batch}" for batch in batches(rows, ","))


def _deletion(layout: Layout, image: Image) -> str:
    return f"DELETE FROM {layout.sql} WHERE {_condition(layout, image)} LIMIT 1"


def _condition(layout: Layout, image: Image) -> str:
    fields = image.by_column
    known = [column for column in layout.columns if column.name in fields]
    key = [column for column in known if column.name in image.key]
    if key and len(key) == len(image.key):
        return " AND ".join(f"{quote(column.name)} = {column.load(fields[column.name])}" for column in key)
    return " AND ".join(column.equals(layout.sql, fields[column.name]) for column in known) or "FALSE"


def _values(layout: Layout, image: Image) -> dict[str, str]:
    fields = image.by_column
    return {
        quote(column.name): column.load(fields[column.name]) if column.name in fields else "DEFAULT"
        for column in layout.writable
    }
