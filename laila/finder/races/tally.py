"""The bookkeeping of a search for races: what was tried, what was not and why, and what was found."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence

from laila.finder.campaign.candidates import Candidate
from laila.finder.campaign.harness import Ledger
from laila.finder.campaign.options import Scope
from laila.finder.races.experiment import Experiment
from laila.finder.races.findings import Findings, Sighting
from laila.finder.races.own_writes import OwnWrites, Reach
from laila.finder.races.pairs import Footprint
from laila.lab.run.progress import ProgressDisplay
from laila.system.display.formatting import quantity


class Tally:
    """Keeps the ledger's agenda, coverage and findings in step with the races of one search. It is not thread-safe.

    A race is identified by its `Candidate`. Several candidates have the same name if a route writes in several ways.

    Attributes:
        own_writes: Tells a route's own writes from incidental ones. It must be told of each request of the tests.
        raced: The names of the races that were completed.
        unjudged: The effects and the overlaps that could not be judged, each with the reason.
    """

    def __init__(self, ledger: Ledger, progress: ProgressDisplay, scope: Scope) -> None:
        self._ledger = ledger
        self._progress = progress
        self._scope = scope
        self._completed: set[str] = set()
        self._failed: set[str] = set()
        self._untried: dict[str, tuple[str, str]] = {}
        self._reaches: dict[str, dict[str, tuple[Footprint, Reach]]] = defaultdict(dict)
        self._runs = 0
        self._findings = Findings(ledger, scope)
        self.own_writes = OwnWrites()
        self.raced: set[str] = set()
        self.unjudged: dict[str, None] = {}

    def note_experiment(
        self,
        candidate: Candidate,
        experiment: Experiment,
        requests: Sequence[Footprint],
        library: str = "",
    ) -> None:
        """Collect the results of an experiment, even of an incomplete one, and announce the new violations."""
        coverage = self._ledger.coverage
        coverage.seconds = time.time() - coverage.started
        self._runs += experiment.runs
        self.unjudged |= experiment.unjudged
        names = tuple(request.name for request in requests)
        test = requests[-1].test if requests[0].test in (None, requests[-1].test) else None
        if experiment.reach:
            self._reaches[names[0]][str(candidate)] = requests[0], experiment.reach
        for result in experiment.results.values():
            if not result.finding.doubt:
                self._failed.add(str(candidate))
            if title := self._findings.add(Sighting(result, names, test or "", library, coverage.seconds)):
                self._progress.print(f"after {coverage.seconds:.0f} s: {title}")

    def note_raced(self, name: str, candidate: Candidate) -> None:
        """Count a race as completed, whatever has stopped its earlier attempts."""
        self._ledger.coverage.races += str(candidate) not in self._completed
        self._completed.add(str(candidate))
        self._untried.pop(str(candidate), None)
        self.raced.add(name)

    def note_untried(self, name: str, reason: str, candidate: Candidate | None = None) -> None:
        """Note why a race was not tried, as a clause. A request that could not even be planned has no candidate."""
        self._untried.setdefault(str(candidate or name), (name, reason))

    def finish(self, candidate: Candidate) -> None:
        """Take a race off the agenda. If it has failed or was not tried, the next search comes back to it."""
        is_open = self.has_failed(candidate) or str(candidate) in self._untried
        self._ledger.agenda.finish(candidate, passed=not is_open)

    def conclude(self) -> None:
        """Publish the findings, and take back each route whose own write none of its races has reached."""
        self._findings.publish()
        if self._scope.requests:  # the user may be asking for the race of a middleware
            return
        for name in sorted(self.raced & self._reaches.keys()):
            races = [race for candidate, race in self._reaches[name].items() if candidate in self._completed]
            reasons = [self.own_writes.why_not_raced(*race) for race in races]
            if reasons and all(reasons):
                self.raced.remove(name)
                self._ledger.coverage.races -= len(races)
                self._ledger.agenda.revoke(self._reaches[name])
                if any(request.call.verb != "GET" for request, _ in races):
                    self.note_untried(name, min(reasons))

    def has_failed(self, candidate: Candidate) -> bool:
        return str(candidate) in self._failed

    @property
    def untried(self) -> dict[str, str]:
        """The first reason for each name of a race that was not tried."""
        return dict(reversed(self._untried.values()))

    @property
    def reasons(self) -> dict[str, list[str]]:
        """The names of the races that were not tried, by reason."""
        names = defaultdict(list)
        for name, reason in sorted(self.untried.items()):
            names[reason].append(f"one form of {name}" if name in self.raced else name)
        return dict(sorted(names.items()))

    @property
    def summary(self) -> str:
        """The detail of the search's step, after `conclude`."""
        found = quantity(len(self._ledger.failures.unexpected_races), "violation")
        return f"{found} in {quantity(self._runs, 'trial')}"
