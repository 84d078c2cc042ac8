"""Groups the results of many experiments by their cause."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from laila.finder.campaign.harness import Ledger
from laila.finder.effects.findings import Finding, Key, Mistake
from laila.finder.races.experiment import Result
from laila.finder.races.remedies import remedy_for
from laila.finder.races.reporting import report_race
from laila.lab.report.finding import ReportedFinding

ReplayLine = Callable[[Sequence[str]], str]
"""Returns the command `laila lab races` with further options."""
Review = Callable[[Result], Result]
"""Judges a result again, with what the tests have shown since its experiment."""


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


@dataclass(eq=False)
class _Group:
    """The sightings of one cause."""

    sightings: list[Sighting]
    identities: set[object]

    def absorb(self, others: Sequence[_Group]) -> None:
        for other in others:
            self.sightings += other.sightings
            self.identities |= other.identities


class Findings:
    """Collects the sightings of one search, and reports one finding for each cause."""

    def __init__(self, ledger: Ledger, replay_line: ReplayLine, review: Review) -> None:
        self._ledger = ledger
        self._replay_line = replay_line
        self._review = review
        self._sightings: list[Sighting] = []
        self._announced: set[Key] = set()
        self._published: list[ReportedFinding] = []

    def add(self, sighting: Sighting) -> str:
        """Note a sighting. Return its title if it is a new violation, as far as the tests have run."""
        self._sightings.append(sighting)
        result = sighting.result
        if result.finding.doubt or result.finding.key in self._announced:
            return ""
        finding = self._review(result).finding
        if finding.doubt or self._ledger.failures.acceptance(finding, finding.title):
            return ""
        self._announced.add(result.finding.key)
        return f"{finding.title} ({finding.cause.write})" if finding.cause else finding.title

    def publish(self) -> int:
        """Bring the findings in the ledger up to date. Return how many of the announced ones are now in doubt."""
        by_key: dict[Key, list[Sighting]] = defaultdict(list)
        for sighting in self._sightings:
            sighting = replace(sighting, result=self._review(sighting.result))
            by_key[sighting.finding.key].append(sighting)
        causes: list[_Group] = []
        for sightings in by_key.values():
            proven = [each for each in sightings if not each.finding.doubt]
            group = _Group(proven or sightings, self._identities(proven[0]) if proven else set())
            if related := [other for other in causes if other.identities & group.identities]:
                related[0].absorb([*related[1:], group])
                causes = [other for other in causes if other not in related[1:]]
            else:
                causes.append(group)
        failures = self._ledger.failures
        others = [finding for finding in failures.races if finding not in self._published]
        self._published = [self._report(group.sightings) for group in causes]
        failures.races = others + self._published
        return sum(all(each.finding.doubt for each in by_key[key]) for key in self._announced)

    def _identities(self, sighting: Sighting) -> set[object]:
        """Two violations have the same cause if they share one of these."""
        finding = sighting.finding
        if (cause := finding.cause) is None:
            return set()
        identities: list[object] = []
        if cause.read:
            identities.append((cause.read, cause.write, cause.table))
        if cause.mistake is Mistake.UNHANDLED_CONFLICT:  # each line must handle its own, whatever the table
            identities.append(cause.write)
        elif cause.mistake is Mistake.DUPLICATE_ROW:  # one constraint stops all writers
            identities.append((cause.read, cause.table))
        elif cause.read:  # one lock protects everything that the request does afterwards
            identities.append((cause.read, cause.request))
        is_accepted = bool(self._ledger.failures.acceptance(finding, finding.title))
        return {(identity, is_accepted) for identity in identities}

    def _report(self, sightings: Sequence[Sighting]) -> ReportedFinding:
        keys = {each.finding.key for each in sightings}
        worst = [each for each in sightings if each.finding.damages_data] or sightings
        # The remedy for a duplicate row includes that for an unhandled conflict.
        duplicates = [each for each in worst if each.mistake is Mistake.DUPLICATE_ROW]
        best = min(
            duplicates or worst, key=lambda each: (len(self._keys_near(each) - keys), len(each.requests))
        )
        options = [word for name in dict.fromkeys(best.requests) for word in ("--request", name)]
        if best.test and best.library:  # end-to-end tests all run anyway
            options += ["--test", best.test]
        # The command accepts the other findings of the same requests, so that fixing this one makes it pass.
        options += [word for key in sorted(self._keys_near(best) - keys) for word in ("--accept", str(key))]
        found_after = min(each.seconds for each in sightings)
        return replace(
            report_race(best.result, self._ledger, self._replay_line(options), found_after),
            test=best.test,
            other_requests=tuple(sorted({each.name for each in sightings} - {best.name})),
            other_keys=tuple(map(str, sorted(keys - {best.finding.key}))),
            remedy=remedy_for(best.finding.cause, best.library) if best.finding.cause else "",
        )

    def _keys_near(self, sighting: Sighting) -> set[Key]:
        return {
            other.finding.key
            for other in self._sightings
            if set(other.requests) <= set(sighting.requests) and not other.finding.doubt
        }
