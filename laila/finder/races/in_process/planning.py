"""Decides, while the tests run, which of their requests are raced: each new kind of write, and pairs that can meet."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from laila.finder.campaign.candidates import Candidate
from laila.finder.campaign.outcome import Aim, version_of
from laila.finder.effects.rows import Operation
from laila.finder.races.in_process.calls import TestRequest
from laila.finder.races.pairs import Insertion, partners_of
from laila.finder.races.shadows.base import Snapshot

_MAX_ATTEMPTS = 3
"""How many requests of one kind are tried until a copy is faithful. Another test may have other mocks or data."""
_MAX_BODIES = 2
"""How many bodies are raced if a request may lose an update. One alone may hide that, as when it adds zero."""
_KEPT = 19
"""The number of earlier requests that an agent can still send."""


@dataclass(eq=False)
class Kind:
    """Requests, or pairs, with the same route, the same status, and the same writes from the same lines.

    Attributes:
        attempts: For each of them that has been taken, an event that is set when it has been tried.
        is_settled: Whether no other is needed, usually because one has been raced.
        hangs: Whether a copy has not ended.
    """

    candidate: Candidate
    attempts: list[threading.Event] = field(default_factory=list)
    is_settled: bool = False
    hangs: bool = False

    @property
    def wants_attempt(self) -> bool:
        return not self.is_settled and len(self.attempts) < _MAX_ATTEMPTS


@dataclass(frozen=True, eq=False)
class InProcessRace:
    """One request or two, the rows from which they may be sent, and the insert at which two meet."""

    kind: Kind
    requests: Sequence[TestRequest]
    snapshots: Sequence[Snapshot]
    insertion: Insertion | None = None

    def __str__(self) -> str:
        return " with ".join(request.call.name for request in self.requests)


class Planner:
    """Remembers the requests of all test processes. It is not thread-safe."""

    def __init__(self) -> None:
        self._kinds: dict[object, Kind] = {}
        self._earlier: dict[int, deque[tuple[TestRequest, Snapshot]]] = defaultdict(
            lambda: deque(maxlen=_KEPT)
        )
        self._bodies: dict[object, list[int]] = defaultdict(list)

    def races_of(self, process: int, request: TestRequest, snapshot: Snapshot) -> Iterator[InProcessRace]:
        earlier = self._earlier[process]
        if earlier:
            last, rows = earlier[-1]
            # In Node, the numbers begin again in each file of vitest and after a restart, where a new agent runs.
            has_new_agent = request.exchange.number <= last.exchange.number
            if has_new_agent or rows.schema.checksum != snapshot.schema.checksum:
                earlier.clear()
        kept = [each for each in earlier if request.exchange.number - each[0].exchange.number <= _KEPT]
        earlier.append((request, snapshot))
        if request.exchange.is_repeated:
            return
        yield (alone := self._race([request], [snapshot]))
        partners = partners_of(request.footprint, [other.footprint for other, _ in kept])
        # A request of another test comes last, because without its mocks the guard may stop the whole copy.
        for index, insertion in sorted(
            partners, key=lambda partner: kept[partner[0]][0].test != request.test
        ):
            other, rows = kept[index]
            if not (alone.kind.hangs or self._race([other], [rows]).kind.hangs):
                yield self._race([other, request], [rows, snapshot], insertion)

    def _race(
        self,
        requests: Sequence[TestRequest],
        snapshots: Sequence[Snapshot],
        insertion: Insertion | None = None,
    ) -> InProcessRace:
        key: tuple[object, ...] = tuple(map(_signature, requests))
        if insertion:
            key = insertion, *sorted(_inserting_code(request, insertion.table) for request in requests)
        elif len(requests) == 1 and _reads_and_updates(requests[0]):
            key += (self._variant(key, requests[0].call.digest),)
        if key not in self._kinds:
            code = [str(request.exchange.source_checksum) for request in requests]
            names = {call.name for request in requests for call in request.statements}
            version = version_of([str(key), *code, *names, str(snapshots[0].schema.checksum)])
            name = " with ".join(request.call.name for request in requests)
            self._kinds[key] = Kind(Candidate((), "race", name, Aim(version=version)))
        return InProcessRace(self._kinds[key], requests, snapshots, insertion)

    def _variant(self, key: object, digest: int) -> int:
        """Number the first few bodies of a kind. Any further one counts as the first."""
        digests = self._bodies[key]
        if digest not in digests and len(digests) < _MAX_BODIES:
            digests.append(digest)
        return digests.index(digest) if digest in digests else 0


def _reads_and_updates(request: TestRequest) -> bool:
    read = {call.subject for call in request.statements if not call.write}
    updated = {call.subject for call in request.writes if call.verb == Operation.UPDATE}
    return bool(request.call.write and read & updated)


def _inserting_code(request: TestRequest, table: str) -> tuple[str, ...]:
    reads = {f"{read.name} {read.stack}" for read in request.footprint.reads_before_inserts[table]}
    return request.call.name, *sorted(reads)


def _signature(request: TestRequest) -> tuple[str, ...]:
    """Return what the requests of one `Kind` share. For a GET, that is only its writes.

    A write by a GET is a side effect, such as a row that is created on first use, and any route may have it.
    """
    call = request.call
    written = {write.subject for write in request.writes}
    if not call.write:
        return tuple(sorted({f"{write.name} {write.stack}" for write in request.writes}))
    writes = {f"{write.name} {write.stack}" for write in request.writes}
    before = request.statements[: request.statements.index(request.writes[-1])]
    checks = {f"{read.subject} {read.empty} {read.stack[:1]}" for read in before if read.subject in written}
    return call.name, call.status, call.write, *sorted(writes | checks)
