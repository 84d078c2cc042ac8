"""The duplicates that a campaign tries for the writing requests of a suite.

Plain overlap finds most races, but not every time. Holding one request at its first write, or at its COMMIT, makes a
race repeatable, and each of the two finds some that the other does not.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.candidates import Candidate
from laila.lab.campaign.command import importance
from laila.lab.campaign.command.races import KIND, is_error, table_of
from laila.lab.campaign.command.suite import Suite, version_of
from laila.lab.campaign.outcome import Aim
from laila.lab.campaign.points import InjectionPoint
from laila.lab.campaign.wording import without_fingerprints
from laila.lab.remote.interference import AFTER
from laila.lab.remote.protocols.base import IDEMPOTENT, SCRIPT, as_pattern

_MAX_ALIKE = 3
"""How many requests of one test are copied that look alike. They may differ in a header, such as If-Match."""
_MAX_LATER_HOLDS = 2
_USUAL_PAUSE = 0.15
"""Seconds between two calls of a request that the fault's default allows for."""


@dataclass(frozen=True)
class _Request:
    """A writing request of a test, and the calls that it waits for."""

    call: ObservedCall
    point: InjectionPoint
    aim: Aim
    calls: Sequence[ObservedCall]
    writes: Sequence[ObservedCall]
    """Those of its calls that write what it asks for."""

    def candidate(self, kind: str, **options: str) -> Candidate:
        number = f" (no. {self.aim.occurrence + 1})" if self.aim.occurrence else ""
        return Candidate((self.point.fault(KIND, **options),), kind, f"{self.point}{number}", self.aim)


def race_candidates(suite: Suite) -> list[Candidate]:
    """Return them in their order: every request in turn and overlapped, then held, and then with another request."""
    by_test = {test: list(_requests(suite, test)) for test in suite.calls}
    requests = _distinct(suite, [request for its in by_test.values() for request in its])
    candidates = []
    for request in requests:
        candidates += [request.candidate("duplicate in turn", order=AFTER), request.candidate("duplicate")]
    for request in requests:
        candidates += [
            request.candidate(f"duplicate held at {at}", **hold) for at, hold in _holds(suite, request)
        ]
    candidates += [candidate for its in by_test.values() for candidate in _pairs(suite, its)]
    return list({str(candidate): candidate for candidate in reversed(candidates)}.values())[::-1]


def _requests(suite: Suite, test: str) -> Iterator[_Request]:
    roots, caused = suite.traces[0].roots, defaultdict(list)
    for call in suite.calls[test]:
        if (root := roots.get(call)) is not call:
            caused[root].append(call)
    own = [call for call in suite.calls[test] if roots.get(call) is call and call.copyable]
    selected: dict[InjectionPoint, dict[ObservedCall, int]] = {}
    for call in own:
        calls, name = caused[call], suite.name_of(call)
        is_a_search = calls and all(one.name and not one.write for one in calls)
        # The name of an operation only suggests that it reads.
        is_a_read = not call.write and (name.startswith("GET ") or not any(one.rows for one in calls))
        if is_a_read or is_a_search or is_error(call.status) or (point := suite.point_of(call)) is None:
            continue
        version = version_of({f"{one.link} {suite.name_of(one) or one.label}" for one in calls})
        if point not in selected:
            selected[point] = {one: number for number, one in enumerate(filter(point.selects, own))}
        aim = Aim((test,), "", version, selected[point][call])
        writes = [
            one
            for one in calls
            if one.write
            and one.rows != 0
            and not importance.bookkeeping(importance.Role(one.name, one.write, name))
        ]
        writes = writes or [one for one in calls if one.write == SCRIPT]
        yield _Request(call, point, aim, calls, list(filter(suite.recurs, writes)) or writes)


def _distinct(suite: Suite, requests: Sequence[_Request]) -> list[_Request]:
    """Of the tests that send the same request, take the one that reads most afterwards."""
    alike: dict[object, dict[str, list[_Request]]] = defaultdict(lambda: defaultdict(list))
    for request in requests:
        key = request.point, request.call.status, request.call.write, request.aim.version
        alike[key][request.aim.tests[0]].append(request)

    def rank(its: list[_Request]) -> tuple[bool, int, str]:
        (test,), first = its[0].aim.tests, its[0].call
        own = [call for call in suite.calls[test] if call.copyable and call.source == first.source]
        return not any(call.start > first.start and not call.write for call in own), len(own), test

    return [request for by_test in alike.values() for request in min(by_test.values(), key=rank)[:_MAX_ALIKE]]


def _holds(suite: Suite, request: _Request) -> Iterator[tuple[str, dict[str, str]]]:
    if not (writes := request.writes):
        return
    commits = [call for call in request.calls if call.status == "COMMIT" and call.start > writes[0].start]
    yield "its first write", _hold(suite, request, writes[0])
    if commits and writes[0].uncommitted:
        yield "its COMMIT", _hold(suite, request, commits[0])
    # Later transactions have races of their own.
    later = {table_of(write): write for write in writes if not commits or write.start > commits[0].start}
    later.pop(table_of(writes[0]), None)
    for write in list(later.values())[-_MAX_LATER_HOLDS:]:
        yield without_fingerprints(suite.name_of(write)), _hold(suite, request, write)


def _hold(suite: Suite, request: _Request, call: ObservedCall) -> dict[str, str]:
    """A statement is named without its fingerprint, which may change with the data that the first run has left."""
    name = suite.name_of(call)
    general = without_fingerprints(name)
    options = {"hold": as_pattern(name if general == name else f"{general} *"), "at": call.target}
    if call.context:
        options["hold_after"] = as_pattern(without_fingerprints(call.context.partition(" in ")[0])) + "*"
    times = [request.call.start, *(one.start for one in request.calls if one.start <= call.start)]
    if (pause := max(later - earlier for earlier, later in itertools.pairwise(times))) > _USUAL_PAUSE:
        options["ms"] = str(min(3000, 200 * round(10 * pause)))
    return options


def _pairs(suite: Suite, requests: Sequence[_Request]) -> Iterator[Candidate]:
    """Overlap each request with a copy of the latest earlier one that has updated the same row.

    The earlier one has taken effect already, because the later one may need its reply. An update does the same again.
    """
    shared = Counter(
        id for request in requests for id in {id for write in request.writes for id in write.ids}
    )
    latest: dict[InjectionPoint, _Request] = {}  # the relay keeps only the latest request of a name
    planned = Counter[tuple[InjectionPoint, InjectionPoint]]()
    for later in requests:
        for earlier in reversed(latest.values()):
            if update := _update_of_the_same_row(earlier, later, shared):
                planned[earlier.point, later.point] += 1
                if planned[earlier.point, later.point] <= _MAX_ALIKE:
                    name, hold = suite.name_of(earlier.call), _hold(suite, earlier, update)
                    yield later.candidate(f"overlap with {name}", of=as_pattern(name), **hold)
                break
        latest.pop(later.point, None)
        latest[later.point] = later


def _update_of_the_same_row(earlier: _Request, later: _Request, shared: Counter[int]) -> ObservedCall | None:
    """`shared` counts the requests that write each id. Small numbers are no ids, so a table may have to do."""
    if earlier.call.digest == later.call.digest or earlier.call.target != later.call.target:
        return None
    changed = {table_of(write): write for write in later.writes if write.rows}
    for update in earlier.writes:
        if update.rows and _is_update(update) and (change := changed.get(table_of(update))):
            first, second = ({id for id in write.ids if shared[id] > 1} for write in (update, change))
            if first & second or not (first and second):
                return update
    return None


def _is_update(write: ObservedCall) -> bool:
    return write.name.startswith("UPDATE ") or (
        write.name.startswith("INSERT ") and write.write == IDEMPOTENT
    )
