"""The changes of all rows in a range of labels, in order: what a watch of a prefix reads.

A watch begins at revision 9. The row a was written at 3, and b at 7. Before the watcher has asked for b, that is
replaced at 10, and a is removed at 11. The table now has only b(10), and the history has b(7), which ended at 10, and
a(3), which ended at 11. Each of these versions is a write at its revision, and a(3) is also a removal at 11. Sorted,
they are a(3), b(7), b(10), and the removal of a: first what existed at 9, and then each change.

So a watcher needs only two numbers and a key: the position at which it continues, and `since`, which leaves out the
versions that had ended before it began. Any member that still has the history after `since` can go on from there.
"""

from __future__ import annotations

from laila.errors import HistoryCompacted
from laila.replication.commands import LabelChange, Row
from laila.replication.member.state_machine import StateMachine
from laila.replication.protocol import MAX_LABELLED, LabelChanges
from laila.replication.storage.history import Event, Position
from laila.replication.storage.table import PAGE_BYTES, ROW_OVERHEAD

PAGE_ROWS = 1000


def next_page(machine: StateMachine, request: LabelChanges) -> tuple[list[LabelChange], bool] | str | None:
    """Return the next changes, and whether there are more.

    If the history is gone, return a message instead, and None if too many rows have these labels.
    """
    table = machine.table
    since = table.header.revision if request.since is None else request.since
    first = Position(request.revision, request.key)
    try:
        table.header.require_in_history(since)
        events = table.history.labelled(request.start, request.end, since, first, PAGE_ROWS + 1)
        current = _current_writes(machine, request, first)
        if current is None:
            return None
        page = list[LabelChange]()
        size = 0
        for event in sorted(events + current, key=lambda event: (event.revision, event.key)):
            if len(page) == PAGE_ROWS or size >= PAGE_BYTES:
                return page, True
            row = None
            if not event.removed and not request.values:
                row = Row(event.key, event.revision, 0, b"")
            elif not event.removed:
                row = table.get(event.key) if event.id is None else table.history.row(event)
            page.append(LabelChange(event.key, event.revision, event.label, row and _bare(row)))
            size += ROW_OVERHEAD + 2 * len(event.key) + len(event.label) + (row.size if row else 0)
    except HistoryCompacted as error:
        return error.message
    return page, False


def _current_writes(machine: StateMachine, request: LabelChanges, first: Position) -> list[Event] | None:
    """Return the first writes of the rows that are in the table, or None if there are too many to look at."""
    table = machine.table
    if request.since is not None and (
        page := machine.listings.page(request.start, request.end, first, PAGE_ROWS + 1)
    ):
        return page
    keys = machine.changed_since(first.revision - 1, (request.start, request.end))
    if request.since is None or keys is None or len(keys) > PAGE_ROWS:
        if table.has_more_labelled(request.start, request.end, MAX_LABELLED):
            return None
        return machine.listings.read(request.start, request.end, first, PAGE_ROWS + 1)
    rows = filter(None, (table.get(key, value=False) for key in keys))
    return [
        Event(row.revision, row.key, row.label, False, None)
        for row in rows
        if row.label is not None
        and request.start <= row.label < request.end
        and (row.revision, row.key) >= first
    ]


def _bare(row: Row) -> Row:
    """Return a row with only what is needed to load its value."""
    return Row(row.key, row.revision, row.size, row.digest, value=row.value)
