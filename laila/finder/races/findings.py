"""Groups the results of many experiments by their cause."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from laila.finder.campaign.harness import Ledger
from laila.finder.campaign.options import Scope
from laila.finder.effects.causes import is_class
from laila.finder.effects.findings import Finding, Key, Mistake
from laila.finder.races.experiment import Result
from laila.finder.races.remedies import remedy_for
from laila.finder.races.reporting import report_race
from laila.lab.report.finding import ReportedFinding

_OF_INSERTS = Mistake.DUPLICATE_ROW, Mistake.DUPLICATE_VALUE, Mistake.UNHANDLED_CONFLICT


@dataclass(frozen=True, slots=True)
class Sighting:
    """A result, and the race that has shown it.

    Attributes:
        library: The application's database library; empty if the lab sees the application only from outside.
        seconds: The time into the search.
    """

    result: Result
    requests: tuple[str, ...]
    test: str
    library: str
    seconds: float

    @property
    def finding(self) -> Finding:
        return self.result.finding

    @property
    def mistake(self) -> Mistake | None:
        return self.finding.cause.mistake if self.finding.cause else None

    @property
    def name(self) -> str:
        return " with ".join(self.requests)

    @property
    def table(self) -> str:
        """The table or the call that differs; empty if only a reply does, and the source is unknown."""
        if cause := self.finding.cause:
            return cause.table
        return self.finding.key.subject if self.finding.key.node else ""

    @property
    def rank(self) -> tuple[object, ...]:
        """Sorts the most telling sighting of a cause first, in whichever order the races have ended."""
        return (
            not self.finding.damages_data,
            self.mistake is not Mistake.DUPLICATE_ROW,  # its remedy includes that for an unhandled conflict
            len(self.requests),
            len(set(self.requests)),  # a route that collides with itself is also at fault in other pairs
            not self.table,
            self.finding.key,
            self.requests,
            self.test,
        )


class Findings:
    """Collects the sightings of one search, and reports one finding for each cause."""

    def __init__(self, ledger: Ledger, scope: Scope) -> None:
        self._ledger = ledger
        self._scope = scope
        self._sightings: list[Sighting] = []
        self._announced: set[Key] = set()
        self._published: list[ReportedFinding] = []

    def add(self, sighting: Sighting) -> str:
        """Note a sighting. Return its title if it is a new violation."""
        self._sightings.append(sighting)
        finding = sighting.finding
        if finding.doubt or _on_any_route(finding) in self._announced:
            return ""
        if self._ledger.failures.acceptance(finding, finding.title):
            return ""
        self._announced.add(_on_any_route(finding))
        return f"{finding.title} ({finding.cause.write})" if finding.cause else finding.title

    def publish(self) -> None:
        """Bring the findings in the ledger up to date."""
        proven = {_on_any_route(each.finding) for each in self._sightings if not each.finding.doubt}
        by_status: dict[tuple[bool, bool], list[Sighting]] = defaultdict(list)
        for sighting in self._sightings:
            finding = sighting.finding
            if not (finding.doubt and _on_any_route(finding) in proven):
                is_accepted = bool(self._ledger.failures.acceptance(finding, finding.title))
                by_status[bool(finding.doubt), is_accepted].append(sighting)
        causes = [group for status in sorted(by_status) for group in by_cause(by_status[status])]
        failures = self._ledger.failures
        others = [finding for finding in failures.races if finding not in self._published]
        self._published = list(map(self._report, causes))
        failures.races = others + self._published

    def _report(self, sightings: Sequence[Sighting]) -> ReportedFinding:
        keys = {each.finding.key for each in sightings}
        best = sightings[0]
        options = [word for name in dict.fromkeys(best.requests) for word in ("--request", name)]
        if best.test and best.library:  # end-to-end tests all run anyway
            options += ["--test", best.test]
        # The command accepts the other findings of the same requests, so that fixing this one makes it pass.
        options += [word for key in sorted(self._keys_near(best) - keys) for word in ("--accept", str(key))]
        found_after = min(each.seconds for each in sightings)
        return replace(
            report_race(best.result, self._ledger, self._scope.command_line("races", options), found_after),
            test=best.test,
            other_requests=tuple(sorted({each.name for each in sightings} - {best.name})),
            other_keys=tuple(map(str, sorted(needed_keys(sightings) - {best.finding.key}))),
            remedy=remedy_for(best.finding.cause, best.library) if best.finding.cause else "",
        )

    def _keys_near(self, sighting: Sighting) -> set[Key]:
        return {
            other.finding.key
            for other in self._sightings
            if set(other.requests) <= set(sighting.requests) and not other.finding.doubt
        }


def _on_any_route(finding: Finding) -> Key:
    """Return the key that all routes of a finding's function share. An anonymous one is known only by its route."""
    is_anonymous = finding.cause is not None and not finding.cause.decision.function
    return finding.key if is_anonymous else finding.key.general


def needed_keys(sightings: Sequence[Sighting]) -> set[Key]:
    """Return the keys that accept all sightings, without those that another key makes needless."""
    keys = {each.finding.key for each in sightings}
    return {
        each.finding.key
        for each in sightings
        if not any(each.finding.is_accepted_by(str(other)) for other in keys - {each.finding.key})
    }


def by_cause(sightings: Iterable[Sighting]) -> list[list[Sighting]]:
    """Group the sightings that one fix would remove. The groups and their members are sorted by rank."""
    rank = attrgetter("rank")
    linked: dict[frozenset[object], list[Sighting]] = {}
    for sighting in sightings:
        identities = frozenset(_identities(sighting))
        members = [sighting]
        for related in [other for other in linked if other & identities]:
            identities |= related
            members += linked.pop(related)
        linked[identities] = sorted(members, key=rank)
    # A mere consequence joins one cause. As a link, it would merge the causes of two different requests.
    causes: list[list[Sighting]] = []
    for group in sorted(linked.values(), key=lambda group: group[0].rank):
        for cause in causes:
            if all(any(_follows_from(each, other) for other in cause) for each in group):
                cause.extend(group)
                break
        else:
            causes.append(group)
    return causes


def _identities(sighting: Sighting) -> Iterator[object]:
    """Yield values of which two sightings share at least one if they have the same cause."""
    finding = sighting.finding
    yield finding.key
    if (cause := finding.cause) is None:
        yield "requests", sighting.requests, sighting.table
        return
    if is_class(cause.junction) and cause.mistake in _OF_INSERTS:  # it shares no code with the view's updates
        yield "creation", cause.junction, cause.table
    else:
        yield "function", cause.place if cause.decision.function else cause.decision, cause.table
        yield "helper", cause.junction, cause.table
        yield "write", cause.decision, cause.route
    if cause.mistake is Mistake.UNHANDLED_CONFLICT:  # its read is only a guess
        yield "conflict", cause.route, cause.table
        return
    if cause.read is None:
        return
    if cause.mistake is Mistake.DUPLICATE_ROW:  # one constraint stops all writers
        yield "check", cause.statements[0], cause.table
    else:  # one lock protects everything that the request does afterwards
        yield "read", cause.read, cause.route


def _follows_from(sighting: Sighting, other: Sighting) -> bool:
    """Whether a sighting only shows the race of a more telling one in another way."""
    if not set(other.requests) <= set(sighting.requests):
        return False
    if sighting.finding.cause is None:
        return sighting.table in ("", other.table)
    if sighting.mistake is Mistake.DEADLOCK:
        return sighting.table == other.table
    return len(other.requests) > 1 and sighting.table == other.table  # the same pair, in the other order
