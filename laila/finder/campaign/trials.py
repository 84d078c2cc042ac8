"""Runs the trials of a campaign on one copy of the system: those that observe, those that search, and replays."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from laila.errors import LabError
from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.points import with_timeout
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Relays
from laila.lab.faults.schedule import Schedule
from laila.lab.remote.calls import Call
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan
from laila.lab.run.progress import ProgressDisplay

OBSERVATION = 2.0
"""Seconds for which one trial records calls."""
_HIT_TIMEOUT = 2 * OBSERVATION
"""Seconds that a fault waits for a call that has been observed."""


class Trials(Protocol):
    """Runs trials on one copy of the system.

    Attributes:
        survived: The turns that the current nodes have been through without a violation, if those may matter.
    """

    lab: LabController
    survived: Schedule

    def search(self, schedule: Schedule, aim: Aim | None = None) -> Attempt:
        """Try a schedule as briefly as possible. Only a command has tests at which a fault can be aimed."""

    def as_written(self, schedule: Schedule) -> Attempt:
        """Run the plan with its own times, so that a campaign finds whatever the plain test would."""

    def replay(self, schedule: Schedule, like: Attempt, *, overtime: bool = False) -> Attempt:
        """Run a schedule with the times of another trial."""

    def close(self) -> None:
        """End whatever runs beside the nodes."""


class RuleTrials:
    """Runs a plan's workloads under any schedule. Only trials that fail or have no verdict leave a report.

    Attributes:
        resets: The number of connections that the lab had to reset to see their calls.
    """

    def __init__(self, lab: LabController, plan: Plan, directory: Path, name: str = "trial") -> None:
        self.lab = lab
        self._original = plan
        self._plan = replace(plan, seconds=0.0, settle=plan.settle or 0.0)
        self._options = replace(lab.options, directory=directory, name=name, seed=lab.seed)
        self._progress = ProgressDisplay()
        self.survived: Schedule = ()
        self.resets = 0
        self._is_spoiled = False

    def observe(self, seconds: float | None = None) -> tuple[Attempt, list[Call]]:
        """Run without faults. Return the calls from the time in which the clients work, without those of the setup."""
        window: list[float] = []

        def wait() -> None:
            window.append(time.time())
            time.sleep(OBSERVATION if seconds is None else seconds)
            window.append(time.time())

        attempt = self._run((), replace(self._plan, faults=(), brief=True, during=wait))
        return attempt, [call for call in attempt.calls if window and window[0] <= call.start <= window[-1]]

    def search(self, schedule: Schedule, aim: Aim | None = None) -> Attempt:
        """Try a schedule briefly on the current nodes, or on new ones if those have failed."""
        impatient = tuple(tuple(with_timeout(spec, _HIT_TIMEOUT) for spec in turn) for turn in schedule)
        attempt = self._run(schedule, replace(self._plan, faults=impatient, brief=True))
        if attempt.error and not attempt.violated:
            try:
                self.lab.restore()
            except LabError:  # new nodes may still work, and the rest of the search needs them
                self._is_spoiled = True
        elif not attempt.violated:
            self.survived += schedule
        return attempt

    def as_written(self, schedule: Schedule) -> Attempt:
        return self._run(schedule, self._original)

    def replay(self, schedule: Schedule, like: Attempt, *, overtime: bool = False) -> Attempt:
        """Run a schedule as a test would, with the times of another trial. The nodes are new, unless borrowed."""
        self._renew()
        return self._run(
            schedule, replace(like.plan, faults=schedule, brief=False, during=None, overtime=overtime)
        )

    def close(self) -> None:
        """Do nothing, because nothing runs between two trials."""

    def _renew(self) -> None:
        if self.lab.driver.borrowed:
            self.lab.restore()
        else:
            self.lab.recreate(ProgressDisplay())
            self.survived = ()
        self._is_spoiled = False

    def _run(self, schedule: Schedule, plan: Plan) -> Attempt:
        if self._is_spoiled:
            self._renew()
        lab = self.lab
        if not unsupported_reason(lab.driver, Relays):
            self.resets += lab.interception.begin(lab.topology.names)
        self._options = replace(self._options, seed=(self._options.seed or 0) + 1)
        with lab.interception.recording() as samples:
            result = lab.run(
                plan,
                options=self._options,
                progress=self._progress,
                report_if=lambda result: Attempt((), plan, result, lab.judgements).is_worth_a_report,
            )
        attempt = Attempt(schedule, plan, result, lab.judgements, samples.ordered())
        self._is_spoiled = bool(attempt.violated)
        return attempt
