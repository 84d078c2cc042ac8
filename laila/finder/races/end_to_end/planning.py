"""Picks the requests to race from one run of a command: each new kind of write, and pairs that can meet."""

from __future__ import annotations

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from laila.finder.campaign.outcome import version_of
from laila.finder.effects.case import Setting
from laila.finder.effects.names import general_name
from laila.finder.effects.recording import Background, Recording
from laila.finder.effects.rows import Operation, RowChange
from laila.finder.effects.writes import Effect, Target, effects_of
from laila.finder.races.pairs import (
    Footprint,
    RowIdentity,
    existing_rows,
    partners_of,
    shared_table,
    written_rows,
)
from laila.lab.remote.calls import Call, Protocol, Write

AFTERMATH = 0.25
"""Seconds after its reply within which a request without effects may still begin to write."""
_MAX_IN_SET_UP = 2
_LOOKBACK = 500
"""How many earlier writing requests are considered for a pair."""
_MAX_ALIKE = 3
"""How many requests are raced that have the same route and the same effects, but make different calls."""


@dataclass(frozen=True, eq=False)
class Request:
    """A request of the test, and what happened while it was in progress.

    Attributes:
        test: The test in whose body it is sent; empty without known tests, and None in a set-up or a teardown.
        is_exclusive: Whether no other request of the test was in progress, so that the effects are surely its own.
    """

    call: Call
    name: str
    test: str | None
    calls: Sequence[Call]
    effects: Sequence[Effect]
    is_exclusive: bool

    @property
    def changes(self) -> list[RowChange]:
        return [effect.change for effect in self.effects if effect.change and effect.change.is_substantial]

    @cached_property
    def hops(self) -> list[Call]:
        """The test's call, and the calls of the proxies that have done nothing but pass it on."""
        hops = [self.call]
        while True:
            onward = [call for call in self.calls if call.source == hops[-1].target and call not in hops]
            if len(onward) != 1 or not _is_forwarded(hops[-1], onward[0]):
                return hops
            hops += onward

    @cached_property
    def forwarded(self) -> set[Call]:
        """The calls that carry the request itself, and so are none of its effects."""
        return {*self.hops, *(call for call in self.calls if call.name == self.call.name)}

    @cached_property
    def footprint(self) -> Footprint:
        writes = dict.fromkeys(
            effect.call for effect in self.effects if effect.call and effect.call not in self.forwarded
        )
        # An ORM that saves an unchanged object can overwrite a newer one too.
        saved = written_rows(_all_changes(self) if self.call.write else self.changes, Operation.UPDATE)
        changed = existing_rows(self.changes).keys()
        return Footprint(self.name, self.test, self.call, self.calls, list(writes), saved, changed)

    @property
    def kind(self) -> tuple[str, ...]:
        """What the requests of one kind share: their route, their status, and the columns that they change."""
        effects = {
            f"{effect.target} {sorted(effect.change.columns if effect.change else ())}"
            for effect in self.effects
        }
        return self.name, self.call.target, self.call.status, self.call.write, *sorted(effects)

    @property
    def state_outside_rows(self) -> str:
        """Describe the state that the request changes and no undo restores; empty if none is known."""
        for call in (effect.call for effect in self.effects if effect.call and not effect.change):
            if call.protocol is Protocol.REDIS and call.write in (
                Write.ADDITIVE,
                Write.IDEMPOTENT,
                Write.SCRIPT,
            ):
                expiring = (other.subject for other in self.calls if other.write is Write.EXPIRING)
                if call.subject not in expiring:
                    return f"writes to {call.target}"
        return "" if self.can_rewind else "changes no row that the lab can read"

    @property
    def can_rewind(self) -> bool:
        """Whether the request's effects show without the rest of its test."""
        return any(map(is_self_evident, self.effects))


@dataclass(frozen=True, eq=False)
class RecordedRace:
    """One request to overlap with itself, or two that meet in `table`.

    Attributes:
        version: A checksum that changes with the code which handles the requests.
        inserts: Whether the two meet at an insert, and not at a row.
    """

    requests: tuple[Request, ...]
    version: str
    table: str = ""
    inserts: bool = False

    def __str__(self) -> str:
        return " with ".join(request.name for request in self.requests)

    @property
    def needs_copy(self) -> bool:
        """Whether the later request of a pair changes a row that the earlier one has created."""
        return bool(_created_rows(self.requests[0]) & existing_rows(self.requests[-1].changes).keys())

    def shares_a_row_with(self, changes: Iterable[RowChange]) -> bool:
        """Whether these changes update a row of the later request."""
        return bool(written_rows(changes, Operation.UPDATE) & existing_rows(self.requests[-1].changes).keys())


class RacePlan:
    """The races of a recording.

    Attributes:
        races: The races to try, in the order of their first requests.
        footprints: The footprints of all requests whose effects are surely their own.
        without_effect: The names of the writing requests that have changed nothing in any test.
        probes: A race for each request without effect that may work after its reply, since a row has changed soon.
    """

    def __init__(self, recording: Recording, setting: Setting) -> None:
        self._recording = recording
        self._patterns = setting.patterns
        self._effects = effects_of(recording, Background(setting.idle), setting.patterns)
        self._web = [call for call in recording.own if call.protocol.is_web and call.name]
        self._caused: dict[Call, list[Call]] = defaultdict(list)
        for call, root in recording.roots.items():
            self._caused[root] += [] if call is root else [call]
        requests = list(self._requests())
        writing = list(filter(self._may_write, requests))
        races = [*self._distinct([(request,) for request in writing]), *self._pairs(writing)]
        self.footprints = [request.footprint for request in requests if request.is_exclusive]
        self.races = sorted(races, key=lambda race: race.requests[0].call.start)
        self.without_effect = sorted(
            {request.name for request in requests if request.call.write}
            - {request.name for request in writing}
        )

        idle = [
            request
            for request in requests
            if request.name in self.without_effect and self._is_followed(request.call)
        ]
        self.probes = list(
            {str(race): race for race in self._distinct([(request,) for request in idle])}.values()
        )

    def _is_followed(self, request: Call) -> bool:
        later = (effect.time - request.end for effect in self._effects if effect.change)
        return request.succeeded and any(0 <= seconds <= AFTERMATH for seconds in later)

    def _requests(self) -> Iterator[Request]:
        busy_until = 0.0
        for index, call in enumerate(self._web, 1):
            following = self._web[index].start if index < len(self._web) else math.inf
            is_exclusive = busy_until <= call.start and call.end <= following
            busy_until = max(busy_until, call.end)
            first, last = (
                bisect.bisect_left(self._effects, time, key=lambda effect: effect.time)
                for time in (call.start, call.end)
            )
            effects = [effect for effect in self._effects[first:last] if _may_cause(call, effect)]
            name = general_name(call, self._patterns)
            yield Request(call, name, self._test_of(call), self._caused[call], effects, is_exclusive)

    def _test_of(self, call: Call) -> str | None:
        if not (windows := self._recording.run.tests):
            return ""
        window = windows[bisect.bisect_right(windows, call.start, key=lambda window: window.start) - 1]
        return window.test if window.start <= call.start <= window.end else None

    def _may_write(self, request: Request) -> bool:
        """Whether a request has changed a row, or asks for a write and has made calls that may have carried it out."""
        call = request.call
        watched = self._recording.watched
        if request.changes:
            return True
        if not call.write or not (call.succeeded or call.error_in_body):
            return False
        forwarded = request.forwarded
        calls = [other for other in request.calls if other not in forwarded]
        is_unseen = any(other.target not in watched and (other.write or not other.name) for other in calls)
        is_unseen |= any(other.target in self._recording.row_gaps for other in calls)
        return not calls or is_unseen or any(effect.call not in forwarded for effect in request.effects)

    def _pairs(self, requests: Sequence[Request]) -> list[RecordedRace]:
        at_rows = []
        at_inserts: dict[str, RecordedRace] = {}
        for position, later in enumerate(requests):
            earlier = requests[max(0, position - _LOOKBACK) : position]
            for index, insertion in partners_of(later.footprint, [other.footprint for other in earlier]):
                pair = earlier[index], later
                if insertion is None:
                    at_rows.append(pair)
                else:
                    version = version_of(
                        [str(insertion), *(request.name for request in pair), *self._calls_of(pair)]
                    )
                    at_inserts.setdefault(version, RecordedRace(pair, version, insertion.table, inserts=True))
        return [*self._distinct(at_rows), *at_inserts.values()]

    def _calls_of(self, requests: Iterable[Request]) -> set[str]:
        return {general_name(call, self._patterns) for request in requests for call in request.calls}

    def _distinct(self, groups: Sequence[tuple[Request, ...]]) -> Iterator[RecordedRace]:
        """Yield one race for each set of equal requests.

        One in the body of a test is preferred, because it can also be raced by running that test again.
        """
        seen: dict[object, set[str]] = defaultdict(set)
        in_set_up = Counter[str]()
        for requests in sorted(
            groups, key=lambda group: (group[-1].test is None, not group[-1].is_exclusive)
        ):
            kinds = tuple(request.kind for request in requests)
            version = version_of([str(kinds), *self._calls_of(requests)])
            limit = _MAX_ALIKE if len(requests) == 1 and requests[0].is_exclusive else 1
            if version in seen[kinds] or len(seen[kinds]) >= limit:
                continue
            seen[kinds].add(version)
            # A set-up sends the same request for each test, beside varying other work.
            if requests[0].test is None:
                in_set_up[requests[0].name] += 1
            if in_set_up[requests[0].name] <= _MAX_IN_SET_UP:
                yield RecordedRace(
                    requests, version, shared_table(*map(_all_changes, requests)) if len(requests) > 1 else ""
                )


def is_self_evident(effect: Effect) -> bool:
    """Whether an effect is a row, a mail or a message. The meaning of other calls shows only in later replies."""
    call = effect.call
    if effect.change or call is None:
        return True
    return call.protocol is Protocol.SMTP or (call.write is Write.SUBMISSION and not call.protocol.is_web)


def written_targets(effects: Sequence[Effect]) -> Counter[Target]:
    """Count the rows of each table and operation, without updates that change nothing or only a time."""
    return Counter(effect.target for effect in effects if effect.change and effect.change.is_substantial)


def _is_forwarded(outer: Call, inner: Call) -> bool:
    """Whether one call passes another on. A proxy may add a prefix to the path, or remove one."""
    is_same_route = outer.subject.endswith(inner.subject) or inner.subject.endswith(outer.subject)
    return inner.copyable and is_same_route and (inner.verb, inner.outcome) == (outer.verb, outer.outcome)


def _may_cause(request: Call, effect: Effect) -> bool:
    """Whether an effect may belong to a request.

    With several requests in progress, an effect may belong to any of them. Sending each alone will tell.
    """
    if effect.call is None:
        return True
    if effect.root is None or effect.root is effect.call:
        return False
    return bool(request.write) or not effect.root.write


def _created_rows(request: Request) -> set[RowIdentity]:
    return written_rows(request.changes, Operation.INSERT) - existing_rows(request.changes).keys()


def _all_changes(request: Request) -> list[RowChange]:
    return [effect.change for effect in request.effects if effect.change]
