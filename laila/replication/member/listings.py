"""Remembers the order of a long listing, so that each of its pages need not sort all rows again.

A listing is the rows of a range of labels at some revision, sorted by their writes. A row that has not changed since is
in it, and every later write sorts after all of it. So as long as it has a page of unchanged rows, that page is right.
"""

from __future__ import annotations

from bisect import bisect_left

from laila.replication.protocol import MAX_LABELLED
from laila.replication.storage.history import Event, Position
from laila.replication.storage.table import TableFile, positions

_REVISION_BYTES = 8
_MIN_PAGES = 4
"""A shorter listing is quick to sort again."""
_MAX_ROWS = 2 * MAX_LABELLED
"""The rows of all remembered listings, which take about 100 bytes each."""


class Listings:
    """The listings of one table that are being read."""

    def __init__(self, table: TableFile) -> None:
        self._table = table
        self._orders: dict[tuple[bytes, bytes], list[bytes]] = {}

    def page(self, start: bytes, end: bytes, first: Position, limit: int) -> list[Event] | None:
        """Return what `TableFile.written` would, or None unless a remembered listing has that many rows left."""
        order = self._orders.get((start, end), ())
        events = []
        for index in range(bisect_left(order, _packed(*first)), len(order)):
            revision = int.from_bytes(order[index][:_REVISION_BYTES])
            row = self._table.get(order[index][_REVISION_BYTES:], value=False)
            if row is not None and row.revision == revision and row.label is not None:
                events.append(Event(revision, row.key, row.label, False, None))
                if len(events) == limit:
                    return events
        self._orders.pop((start, end), None)
        return None

    def read(self, start: bytes, end: bytes, first: Position, limit: int) -> list[Event]:
        """Return `TableFile.written`. If this begins a long listing, remember its order."""
        if first.revision or not self._table.has_more_labelled(start, end, _MIN_PAGES * limit):
            return self._table.written(start, end, first, limit)
        self._orders[start, end] = [_packed(*position) for position in positions(self._table, start, end)]
        while sum(map(len, self._orders.values())) > _MAX_ROWS:
            del self._orders[next(iter(self._orders))]
        return self.page(start, end, first, limit) or self._table.written(start, end, first, limit)


def _packed(revision: int, key: bytes) -> bytes:
    return revision.to_bytes(_REVISION_BYTES) + key
