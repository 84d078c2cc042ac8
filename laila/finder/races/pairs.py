"""Which two different requests can meet. The planners of both kinds of search use this.

Two requests meet *at a row* if the earlier one updates it, and the later one of the same test changes it. They meet *at
an insert* if both read a table and then insert into it, because they may then compute the same number or slug.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from laila.finder.effects.rows import Operation, RowChange
from laila.lab.remote.calls import Call

_MAX_PARTNERS = 3
"""The number of earlier requests with which a request is overlapped at a row."""
RowIdentity = tuple[str, str, int]


@dataclass(frozen=True, eq=False)
class Footprint:
    """What a request has read and written in its test.

    Attributes:
        test: The test in whose body it is sent; None in a set-up or a teardown.
        calls: The calls that it has caused, and `writes` those that have had an effect.
        saved: The rows that it updates, or their tables if the rows are not known.
        changed: The existing rows that it updates or deletes, or their tables.
    """

    name: str
    test: str | None
    call: Call
    calls: Sequence[Call]
    writes: Sequence[Call]
    saved: Set[Hashable]
    changed: Set[Hashable]

    @property
    def is_refused(self) -> bool:
        return self.call.outcome.is_refusal and not self.call.error_in_body

    @cached_property
    def reads_before_inserts(self) -> dict[str, list[Call]]:
        """For each table that the request reads and then inserts into, the reads before its first insert.

        If it updates the table afterwards, it may be numbering the new row, so the reads up to there count too.
        """
        inserts = {write.subject: write for write in reversed(self.writes) if write.verb == Operation.INSERT}
        inserts = {table: update_after(insert, self.writes) or insert for table, insert in inserts.items()}
        reads: dict[str, list[Call]] = {}
        for call in self.calls:
            for table in filter(inserts.__contains__, call.tables):
                if call.has_subquery or not call.write:
                    reads.setdefault(table, []).append(call)
                if call is inserts[table]:
                    del inserts[table]
        return reads


class Insertion(NamedTuple):
    """How two requests meet at an insert. Of the pairs of two routes with an equal one, only one is raced."""

    table: str
    is_same_query: bool
    is_same_test: bool


def partners_of(later: Footprint, earlier: Sequence[Footprint]) -> Iterator[tuple[int, Insertion | None]]:
    """Yield the index of each earlier request to overlap with a later one, and None if they meet at a row."""
    if later.test is None:
        return
    at_rows = [
        index
        for index, other in enumerate(earlier)
        if other.test == later.test and other.call.digest != later.call.digest and other.saved & later.changed
    ]
    yield from ((index, None) for index in at_rows[-_MAX_PARTNERS:])
    for table in later.reads_before_inserts:
        ranked = sorted(
            (insertion, index)
            for index, other in enumerate(earlier)
            if (insertion := _insertion(other, later, table))
        )
        # The likeliest partner of its own route, and that of all other routes.
        best = {earlier[index].name == later.name: (index, insertion) for insertion, index in ranked}
        yield from best.values()


def _insertion(earlier: Footprint, later: Footprint, table: str) -> Insertion | None:
    """Return how two requests meet in a table. Checks for two different names, which find nothing, do not meet."""
    if table not in earlier.reads_before_inserts or _are_copies(earlier, later, table):
        return None
    if any(request.call.verb == "GET" or request.is_refused for request in (earlier, later)):
        return None
    queries = {(read.name, read.digest) for read in earlier.reads_before_inserts[table]}
    reads = later.reads_before_inserts[table]
    is_same_query = any((read.name, read.digest) in queries for read in reads)
    is_same_test = earlier.test in (None, later.test)
    if is_same_query or (is_same_test and not all(read.empty for read in reads)):
        return Insertion(table, is_same_query, is_same_test)
    return None


def _are_copies(earlier: Footprint, later: Footprint, table: str) -> bool:
    """Whether two requests write the same to a table, so that racing one of them with itself covers the pair."""
    is_related = earlier.name == later.name or earlier.test == later.test
    if is_related and earlier.call.digest != later.call.digest and not later.writes[0].stack:
        return False  # a relay's checksum lacks the parameters that a driver has sent ahead
    first, second = (
        [write.digest for write in request.writes if write.subject == table] for request in (earlier, later)
    )
    return first == second


def update_after(insert: Call, calls: Sequence[Call]) -> Call | None:
    """Return the first of the calls that follows an insert among them, and updates its table."""
    later = calls[calls.index(insert) :]
    return next(
        (call for call in later if (call.verb, call.subject) == (Operation.UPDATE, insert.subject)), None
    )


def existing_rows(changes: Iterable[RowChange]) -> dict[RowIdentity, RowChange]:
    """Return the rows that a request changes and has not inserted itself, by their identity before it."""
    rows = {}
    own = set()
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
