"""Decides whether the race of a request has reached the write for which its route exists.

A write is *incidental* if the request would have made it on another route too: a middleware's session or log, or a row
that is created on first use. All writes of a refused request are incidental. The others are the route's *own*. Only the
whole suite shows which are which, so this is decided after the last race.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from laila.finder.effects.facts import is_named_by
from laila.finder.effects.handling import Handling
from laila.finder.effects.rows import Operation
from laila.finder.races.pairs import Footprint
from laila.lab.remote.calls import Call, SourceLine


@dataclass(frozen=True, slots=True)
class Reach:
    """How far the copies of a request have got, in subjects such as tables.

    Attributes:
        written: The subjects that one copy changes.
        by_middleware: The written subjects to which only middleware writes, as far as an agent can tell.
        unreached: The written subjects that the second copy never even reads, because it gets the `refusal`.
    """

    written: frozenset[str]
    by_middleware: frozenset[str]
    unreached: frozenset[str]
    refusal: str

    @classmethod
    def of(cls, alone: Handling, twice: Sequence[Handling]) -> Reach:
        """Compare a run of one copy with the runs of two, both sequential and overlapping."""
        writes = [effect.call for effect in alone.effects if effect.call]
        written = frozenset(write.subject for write in writes)
        by_middleware = written - {write.subject for write in writes if not write.is_from_middleware}
        refusals = [{call.status for call in run.requests} - {alone.requests[0].status} for run in twice]
        unreached = (
            subject
            for subject in written
            if all(refusals) and all(_uses(run, subject) <= _uses(alone, subject) for run in twice)
        )
        return cls(written, by_middleware, frozenset(unreached), min(refusals[0], default=""))


def _uses(run: Handling, subject: str) -> int:
    return sum(subject in (call.subject, *call.tables) for call in run.calls)


class _Writer(NamedTuple):
    """A kind of request that sends some statement from these lines, and all subjects that it writes to."""

    route: str
    stack: tuple[SourceLine, ...]
    subjects: frozenset[str]
    is_read: bool
    is_refused: bool


class OwnWrites:
    """Learns from all requests of the tests which writes are incidental."""

    def __init__(self) -> None:
        self._writers: dict[str, set[_Writer]] = defaultdict(set)
        """The requests that send each writing statement, by its name."""

    def note(self, request: Footprint) -> None:
        subjects = frozenset(write.subject for write in request.writes)
        is_read = request.call.verb == "GET"
        for write in request.writes:
            self._writers[write.name].add(
                _Writer(request.name, write.stack, subjects, is_read, request.is_refused)
            )

    def why_not_raced(self, request: Footprint, reach: Reach) -> str:
        """Return a clause that says why a race does not count for its route; empty if it does."""
        if request.is_refused:
            return f"only a request that is refused with {request.call.status} was raced"
        writes = [write for write in request.writes if write.subject in reach.written]
        if not writes or not all(write.subject for write in writes):
            return ""  # its statements cannot be read, as with TLS
        own = {write.subject for write in writes if not self._is_incidental(write, request, reach)}
        if not own:
            return f"only an incidental write to {min(write.subject for write in writes)} was raced"
        if own <= reach.unreached:
            return f"a second copy is refused with {reach.refusal} before it gets to {min(own)}"
        return ""

    def _is_incidental(self, write: Call, request: Footprint, reach: Reach) -> bool:
        writers = self._writers[write.name]
        others = [writer for writer in writers if writer.route != request.name]
        # A view's own write has the view among its lines, so the same lines on another route are a middleware's.
        alike = [other for other in others if other.stack == write.stack]
        if write.subject in reach.by_middleware or (write.stack and any(other.is_read for other in alike)):
            return True
        is_checked = write.subject in request.reads_before_inserts
        if is_named_by(write.subject, request.name):  # that outweighs the weaker signs below
            return False
        is_filled_by_reads = (is_checked and request.call.verb == "GET") or any(
            other.is_read and other.stack[:1] == write.stack[:1] for other in others
        )
        subjects = {call.subject for call in request.writes}
        beside_more = [other for other in others if other.is_refused or other.subjects - subjects]
        is_in_middleware = bool(write.stack) and any(other in alike for other in beside_more)
        routes = {other.route for other in beside_more if other.stack[:1] == write.stack[:1]}
        is_log = write.verb == Operation.INSERT and len(routes) > 1 and not (write.stack and is_checked)
        has_fuller_form = any(
            writer.route == request.name and writer.subjects > subjects for writer in writers
        )
        return is_filled_by_reads or is_in_middleware or is_log or has_fuller_form
