"""The harness of a campaign whose workloads have clients and rules."""

from __future__ import annotations

import random
from collections.abc import Sequence

from laila.errors import LabError
from laila.finder.campaign import copies, points
from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.candidates import Candidates
from laila.finder.campaign.copies import Copies
from laila.finder.campaign.harness import Ledger, Observation
from laila.finder.campaign.trials import RuleTrials
from laila.lab.faults.schedule import format_schedule
from laila.lab.remote.calls import Call
from laila.lab.run import trial_steps
from laila.lab.run.lab import LabController
from laila.lab.run.plan import NEED_DISK, NEED_RELAYS, Plan
from laila.lab.run.rules.runner import source_of
from laila.lab.run.steps import Step
from laila.system.display.formatting import quantity

_MAX_RACES = 4
"""How many trials without faults may fail, if others pass."""


class RuleHarness:
    """Runs the workloads of a plan. `client` is the name of its client class, for the line to paste into a test."""

    def __init__(self, lab: LabController, plan: Plan, client: str = "") -> None:
        self._lab = lab
        self._plan = plan
        self._client = client
        self._points: list[points.InjectionPoint] = []

    @property
    def names(self) -> tuple[str, Sequence[str]]:
        topology = self._lab.topology
        return topology.name, list(
            trial_steps.client_kinds(topology, self._plan.for_trial(topology, self._lab.nodes))
        )

    def open(self, ledger: Ledger) -> Copies:
        self._ledger = ledger
        directory = ledger.directory / "trials"
        self._trials = RuleTrials(self._lab, self._plan, directory)
        self._copies = Copies(self._trials, self._plan, directory)
        return self._copies

    def observe(self, rng: random.Random) -> Observation:
        """Observe two trials in a row, because what differs between them, such as keys, does not identify a call.

        A violation may be a race, which a fault can show more reliably. So the search is given up only if they persist.
        """
        observed: list[list[Call]] = []
        outcomes: list[bool] = []
        while len(observed) < 2:
            attempt, calls = self._trials.observe()
            self._ledger.coverage.add(attempt)
            outcomes.append(not attempt.violated)
            if attempt.violated:
                self._blame_observation(attempt)
                if outcomes.count(False) == (_MAX_RACES if any(outcomes) else 2):
                    return Observation(self._give_up(has_first_passed=outcomes[0]))
            elif attempt.error:
                raise LabError(f"{attempt.error}{attempt.result.errors}")
            observed = [] if attempt.violated else [*observed, calls]
        self._copies.start(self._ledger.options.copies or copies.default_count(self._lab))
        # What only the first trial has seen belongs to the start of a node. A restart brings it back for second faults.
        self._points = [point for point in points.learn(observed) if any(map(point.selects, observed[-1]))]
        links = dict.fromkeys(point.link for point in self._points)
        summary = (
            f"{quantity(len(self._points), 'point')} on the links {', '.join(links)}"
            if links
            else "no calls were seen"
        )
        return Observation(summary, Candidates(self._lab.driver, self._points, rng), undisturbed=observed[-1])

    def _blame_observation(self, attempt: Attempt) -> None:
        resets = self._trials.resets
        new = self._ledger.failures.add(attempt)
        for failure in new if resets else ():
            failure.circumstance = (
                f"after the lab reset {quantity(resets, 'connection')} that it could not see otherwise; "
                "nodes that are started with for_campaign=True need no reset"
            )

    def _give_up(self, *, has_first_passed: bool) -> str:
        failure = next(iter(self._ledger.failures))
        if has_first_passed:
            failure.remarks.append("the first trial passed, so check that each keeps its data under self.key")
        return failure.headline

    def steps(self) -> Sequence[Step]:
        return ()

    def claim(self) -> str:
        return ""

    def remarks(self) -> Sequence[str]:
        unread = sorted({point.link for point in self._points if point.encrypted})
        return [f"The TLS of {', '.join(unread)} was not read."] if unread else []

    def replay_line(self, attempt: Attempt) -> str:
        """Return the call that replays a trial in a test."""
        plan = attempt.plan
        lab = self._lab
        options = {
            "client": self._client,
            "faults": f'"{format_schedule(attempt.schedule)}"',
            "time": plan.seconds,
            "clients": plan.clients,
            "clients_on": list(plan.clients_on),
            "duration": plan.duration,
            "settle": f"{plan.settling_time:g}",
        }
        arguments = [source_of(workload) for workload in plan.workloads or lab.topology.workloads]
        arguments += [f"{name}={value}" for name, value in options.items() if value]
        waiver = "sometimes=False" if self._ledger.coverage.has_rare_conditions else ""
        prepared = NEED_DISK | (NEED_RELAYS if lab.driver.name != "process" else set())
        needs = ",".join(sorted({spec.kind for turn in attempt.schedule for spec in turn} & prepared))
        return f"lab.run({', '.join(arguments)}).check({waiver})" + (
            needs and f'  # with @pytest.mark.faults("{needs}")'
        )
