"""Which two different requests can meet at a row. The planners of both kinds of search use this."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from laila.finder.effects.rows import Operation, RowChange

MAX_PARTNERS = 3
"""The number of earlier requests with which a request is overlapped."""
RowIdentity = tuple[str, str, int]


def existing_rows(changes: Iterable[RowChange]) -> dict[RowIdentity, RowChange]:
    """Return the rows that a request changes and has not inserted itself, by their identity before it."""
    rows, own = {}, set()
    for change in changes:
        before = change.node, change.table, change.previous_row
        if change.operation is not Operation.INSERT and before not in own and not change.expires:
            rows[before] = change
        own.add((change.node, change.table, change.row))
    return rows


def written_rows(changes: Iterable[RowChange], operation: Operation) -> set[RowIdentity]:
    return {(change.node, change.table, change.row) for change in changes if change.operation is operation}


def shared_table(earlier: Sequence[RowChange], later: Sequence[RowChange]) -> str:
    """Return the table of a row that one request updates and a later one changes; empty if there is none."""
    saved = written_rows(earlier, Operation.UPDATE)
    changed = written_rows((change for change in earlier if change.is_substantial), Operation.UPDATE)
    rows = existing_rows(change for change in later if change.is_substantial)
    shared = [row for row in rows if row in saved]
    return rows[max(shared, key=changed.__contains__)].table if shared else ""
