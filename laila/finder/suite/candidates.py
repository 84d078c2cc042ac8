"""The faults that a campaign tries with a command: those that can show something in a single run of one test.

Every write is covered, since only writes are judged. A fault that takes seconds is tried only where a quick one cannot
stand for it. Killing a service in the middle of a request, for example, gives the test an error, after which nothing is
due; so only nodes that work in the background are killed at each of their writes.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.candidates import GRACE, Candidate, Candidates
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.points import InjectionPoint
from laila.finder.suite.suite import Part, Site, Suite
from laila.lab.drivers.base import Driver

_QUICK = {
    Part.COMMITTING: ("drop-request", "drop-reply", "fail-request"),
    Part.UNREAD: ("drop-request", "drop-reply"),
    Part.UNCOMMITTED: ("drop-request", "fail-request"),  # losing its reply also ends the transaction
    Part.FETCH: ("drop-reply",),
    Part.AFTER_WRITE: ("drop-request", "fail-request"),
    Part.READ: ("drop-request",),
}
"""The faults for each part that a call can play, in the order in which the parts are tried."""
_SLOW = ("kill-on-reply", "delay-request", "delay-reply")
_ON_NODES = ("kill", "restart", "new-address", "pause", "power-loss")
_ATTEMPTS = "6"
"""How often a write is dropped so that its client gives up. MongoDB's drivers make two attempts."""
_LATE_READ_MARGIN = 0.5
"""Seconds by which a delayed read is meant to follow a repeated write."""


class CommandCandidates(Candidates):
    """The faults for the sites of a suite. `hosts` are the nodes in which the tests run."""

    def __init__(self, driver: Driver, suite: Suite, hosts: Collection[str], rng: random.Random) -> None:
        self._suite = suite
        self._hosts = hosts
        super().__init__(driver, suite.points, rng)
        self.left_out |= {f"stopping {host}": "the tests run in it" for host in hosts}

    def _plan(self, by_kind: Mapping[str, Sequence[Candidate]]) -> list[Candidate]:
        sites = sorted(self._suite.sites, key=lambda site: (site.is_own, list(_QUICK).index(site.part)))
        once = [site for site in sites if not self._suite.recurs(site.call)]  # each needs new nodes
        sites = [site for site in sites if self._suite.recurs(site.call)]
        writes = [site for site in sites if site.part not in (Part.READ, Part.AFTER_WRITE)]
        reads = [site for site in sites if site.part in (Part.READ, Part.AFTER_WRITE)]
        involved = self._suite.nodes
        dependencies = {target for _, target in self._links.values()}
        # The tests may have databases of their own.
        dependencies |= {site.point.target for site in sites if not site.call.copyable}
        workers = {site.point.source for site in sites if not site.is_awaited}
        on_nodes = [
            candidate
            for kind in _ON_NODES
            for candidate in by_kind.get(kind, ())
            if set(candidate.turn[0].groups[0])
            <= (dependencies | workers if kind == "pause" else involved) - set(self._hosts)
        ]
        return [
            *itertools.chain(*map(self._quick, writes)),
            *self._in_the_background(writes),
            *itertools.chain(*map(self._quick, reads)),
            *self._during_a_request(writes),
            *on_nodes,
            *self._slow(writes),
            *self._down_at_start(),
            *itertools.chain(*map(self._quick, once)),
        ]

    def _quick(self, site: Site) -> Iterator[Candidate]:
        kinds: Sequence[str] = _QUICK[site.part]
        if site.part is Part.COMMITTING and not site.call.protocol.has_rows:
            kinds = kinds[:2] if site.is_own else (*kinds, "fail-reply")
        for kind in kinds:
            # An application in the test's own process retries after an error of its database, too.
            is_own_error = site.is_own and kind == "fail-request" and "request" in site.point.failable
            if kind in self._kinds and is_own_error:
                yield Candidate((site.point.fault(kind),), kind, str(site.point), site.aim)
            else:
                yield from self._at_site(site, kind)

    def _at_site(self, site: Site, kind: str) -> Iterator[Candidate]:
        point = replace(site.point, repeated=False, polls=site.part is Part.FETCH)
        if kind in self._kinds and (spec := self._at(point, kind)):
            yield Candidate((spec,), kind, str(site.point), site.aim)

    def _slow(self, writes: Sequence[Site]) -> Iterator[Candidate]:
        """Yield the slow faults: once for each database, but for each call to a service, which has its own timeout."""
        seen: set[object] = set()
        for site in sorted(writes, key=lambda site: (str(site.point), site.within)):
            key = site.point if site.call.protocol.is_web and not site.is_own else site.point.link
            if site.part in (Part.COMMITTING, Part.UNREAD) and key not in seen:
                seen.add(key)
                # A test's own timeouts say nothing about the system.
                for kind in _SLOW[:1] if site.is_own else _SLOW:
                    yield from self._at_site(site, kind)

    def _in_the_background(self, writes: Sequence[Site]) -> Iterator[Candidate]:
        """Stop each node that works in the background: as it gets work, as it writes, and as work is accepted."""
        background = [site for site in writes if not site.is_awaited and self._can_stop(site.point.source)]
        if "kill-on-reply" not in self._kinds:
            return
        for site in background:
            if site.part is Part.FETCH:
                yield from self._stops(site, "kill-on-reply", site.point.source, empty="0")
            elif site.part is not Part.UNCOMMITTED and "kill-on-request" in self._kinds:
                yield from self._stops(site, "kill-on-request", site.point.source)
        for node in sorted({site.point.source for site in background}):
            tests = {test for site in background if site.point.source == node for test in site.tests}
            for site in (site for site in writes if site.is_own and site.point.target != node):
                if common := [test for test in site.aim.tests if test in tests]:
                    for stop in self._stops(site, "kill-on-reply", node):
                        yield replace(stop, aim=replace(stop.aim, tests=tuple(common)))

    def _during_a_request(self, writes: Sequence[Site]) -> Iterator[Candidate]:
        """Send each service SIGTERM at one of its writes. It should finish that request, and then exit."""
        awaited = [
            site
            for site in writes
            if site.is_awaited and not site.is_own and self._can_stop(site.point.source)
        ]
        by_service = {
            site.point.source: site
            for site in sorted(awaited, key=lambda site: (str(site.point), site.within))
        }
        for node, site in by_service.items() if {"kill-on-request", "restart"} <= set(self._kinds) else ():
            yield self._termination(site, "kill-on-request", node)

    def _stops(self, site: Site, kind: str, node: str, **options: str) -> Iterator[Candidate]:
        point = site.point
        yield Candidate((point.fault(kind, node=node, **options),), f"{kind} of {node}", str(point), site.aim)
        if "restart" in self._kinds:
            yield self._termination(site, kind, node, **options)

    @staticmethod
    def _termination(site: Site, kind: str, node: str, **options: str) -> Candidate:
        spec = site.point.fault(kind, node=node, grace=GRACE, **options)
        return Candidate((spec,), f"{kind} of {node} by SIGTERM", str(site.point), site.aim)

    def _can_stop(self, name: str) -> bool:
        return name not in self._hosts and super()._can_stop(name)

    def _second_kinds(self, point: InjectionPoint) -> Sequence[str]:
        """Return the kinds of second fault for a point; none if it only reads.

        An application reads dozens of times as it starts, and a test shows only whether it recovers from that.
        """
        return ("drop-request", "drop-reply") if point.writes else ()

    def second_faults(self, first: Candidate, attempt: Attempt) -> list[Candidate]:
        aimed = replace(first, turn=attempt.schedule[0], aim=attempt.outcome.aim)
        return [*self._with_late_read(aimed, attempt), *super().second_faults(aimed, attempt)]

    def _on_retry(self, first: Candidate, attempt: Attempt) -> Candidate | None:
        """Drop a write until its client gives up. Only then does the code behind a driver's retry see an error."""
        (spec,) = first.turn
        hit = next((call for call in attempt.calls if call.hit), None)
        if spec.kind != "drop-request" or "count" in spec.options or not (hit and (hit.write or hit.context)):
            return super()._on_retry(first, attempt)
        usual, now = (
            sum((call.link, call.name) == (hit.link, hit.name) for call in calls)
            for calls in (attempt.outcome.usual, attempt.calls)
        )
        every = replace(spec, options={**spec.options, "count": _ATTEMPTS})
        return replace(first, turn=(every,), kind=f"{spec.kind} with its retries") if now > usual else None

    def random_turns(self) -> Iterator[Candidate]:
        """Yield nothing: a test makes the same calls each time, so the systematic faults leave little to chance."""
        return iter(())

    def aim_at(self, test: str) -> Aim:
        return Aim((test,) if test in self._suite.windows else ())

    def after_miss(self, missed: Candidate) -> list[Candidate]:
        return []

    def _with_late_read(self, first: Candidate, attempt: Attempt) -> list[Candidate]:
        """Return a fault again that has repeated a write, with the test's reads held back until after the copy."""
        own = attempt.outcome.recording.own
        suspicion = next((finding for finding in attempt.outcome.suspicions if finding.writes), None)
        if suspicion is None or len(first.turn) > 1:
            return []
        original = suspicion.writes[0]
        copy = suspicion.writes[-1]
        seen_by = next(
            (call for call in own if original.start <= call.start <= copy.end and call is not original), None
        )
        point = next((point for point in self.points if seen_by and point.selects(seen_by)), None)
        if seen_by is None or point is None or original in own:
            return []
        earlier = own[: own.index(seen_by) + 1]
        polls = list(itertools.takewhile(point.selects, reversed(earlier)))  # their number varies
        nth = sum(map(point.selects, earlier)) - len(polls) + 1
        delay = round(1000 * (max(0.0, copy.start - polls[-1].start) + _LATE_READ_MARGIN))
        late = point.fault("delay-request", ms=str(delay), **({"nth": str(nth)} if nth > 1 else {}))
        return [Candidate((*first.turn, late), "a late read", str(suspicion.key), Aim(first.aim.tests))]
