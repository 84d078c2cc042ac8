"""Groups the results of many experiments by their cause in the source."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from laila.finder.campaign.harness import Ledger
from laila.finder.effects.case import Setting
from laila.finder.effects.findings import Finding, Key, Mistake
from laila.finder.effects.judge import judge
from laila.finder.races.experiment import Result
from laila.finder.races.in_process.planning import InProcessRace
from laila.finder.races.remedies import remedy_for

ReplayLine = Callable[[Sequence[str]], str]
"""Returns the command `laila lab races` with further options."""


@dataclass(frozen=True, slots=True)
class _Sighting:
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

    sightings: list[_Sighting]
    identities: set[object]

    def absorb(self, others: Sequence[_Group]) -> None:
        for other in others:
            self.sightings += other.sightings
            self.identities |= other.identities


class Findings:
    """Only the whole suite shows which tables are mere logs, so each result is judged again at the end."""

    def __init__(self, ledger: Ledger, replay_line: ReplayLine) -> None:
        self._ledger, self._replay_line = ledger, replay_line
        self._sightings: list[_Sighting] = []
        self._announced: set[Key] = set()

    def add(self, race: InProcessRace, result: Result, library: str, setting: Setting) -> str:
        """Note a result. Return its title if it is a new violation, as far as the tests have run."""
        names = tuple(request.call.name for request in race.requests)
        self._sightings.append(
            _Sighting(result, names, race.requests[-1].test, library, self._ledger.coverage.seconds)
        )
        if result.finding.doubt or result.finding.key in self._announced:
            return ""
        finding = _judged_again(result, setting).finding
        if finding.doubt or self._ledger.failures.acceptance(finding, finding.title):
            return ""
        self._announced.add(result.finding.key)
        return f"{finding.title} ({finding.cause.write})" if finding.cause else finding.title

    def publish(self, setting: Setting) -> int:
        """Add the findings to the ledger. Return how many of the announced ones are now in doubt."""
        by_key: dict[Key, list[_Sighting]] = defaultdict(list)
        for sighting in self._sightings:
            sighting = replace(sighting, result=_judged_again(sighting.result, setting))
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
        for group in causes:
            self._publish_cause(group.sightings)
        return sum(all(each.finding.doubt for each in by_key[key]) for key in self._announced)

    def _identities(self, sighting: _Sighting) -> set[object]:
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

    def _publish_cause(self, sightings: Sequence[_Sighting]) -> None:
        keys = {each.finding.key for each in sightings}
        # The remedy for a duplicate row includes that for an unhandled conflict.
        duplicates = [each for each in sightings if each.mistake is Mistake.DUPLICATE_ROW]
        best = min(
            duplicates or sightings, key=lambda each: (len(self._keys_near(each) - keys), len(each.requests))
        )
        options = [word for name in dict.fromkeys(best.requests) for word in ("--request", name)]
        options += ["--test", best.test] if best.test else []
        # The command accepts the other findings of the same requests, so that fixing this one makes it pass.
        options += [word for key in sorted(self._keys_near(best) - keys) for word in ("--accept", str(key))]
        failure = self._ledger.add_race(best.result, best.test, self._replay_line(options))
        failure.found_after = min(each.seconds for each in sightings)
        failure.other_requests = sorted({each.name for each in sightings} - {best.name})
        failure.other_keys = sorted(keys - {best.finding.key})
        failure.remedy = remedy_for(best.finding.cause, best.library) if best.finding.cause else ""

    def _keys_near(self, sighting: _Sighting) -> set[Key]:
        return {
            other.finding.key
            for other in self._sightings
            if set(other.requests) <= set(sighting.requests) and not other.finding.doubt
        }


def _judged_again(result: Result, setting: Setting) -> Result:
    if result.finding.doubt:
        return result
    findings = judge(case := replace(result.case, setting=setting)).findings
    same = (finding for finding in findings if finding.key == result.finding.key)
    return Result(next(same, findings[0] if findings else result.finding), result.schedule, case)
