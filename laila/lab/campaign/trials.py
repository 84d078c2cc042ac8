"""Runs the trials of a campaign: those that observe, those that search, and replays."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from laila.lab.campaign.attempt import Attempt
from laila.lab.campaign.points import ObservedRequest
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Relays
from laila.lab.faults import fault_class
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.schedule import AT_ONCE, FaultSpec, Schedule, Timing, format_schedule
from laila.lab.report.result import RunResult
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan
from laila.lab.run.progress import ProgressDisplay

OBSERVATION = 2.0
"""Seconds for which one trial records requests."""
_HIT_TIMEOUT = 2 * OBSERVATION
"""Seconds that a fault waits for a request that has been observed."""


class Trials:
    """Runs a plan's workloads under any schedule. Only trials that fail or have no verdict leave a report.

    Attributes:
        plan: The plan of each trial, apart from its faults.
        survived: The turns that the current nodes have been through without a violation.
    """

    def __init__(self, lab: LabController, plan: Plan) -> None:
        self._lab = lab
        self._original = plan
        self.plan = replace(plan, seconds=0.0, settle=plan.settle or 0.0)
        self.survived: Schedule = ()

    @contextmanager
    def reporting_to(self, directory: Path) -> Iterator[None]:
        """Let the lab work silently, write to this directory, and take a new seed for each trial."""
        lab = self._lab
        before = lab.options, lab.progress, lab.seed
        lab.options, lab.progress = replace(lab.options, directory=directory, name="trial"), ProgressDisplay()
        try:
            yield
        finally:
            lab.options, lab.progress, lab.seed = before

    def observe(self) -> tuple[Attempt, list[ObservedRequest]]:
        """Run without faults, and record the requests while the clients work, but not those of the setup."""
        topology, interception = self._lab.topology, self._lab.interception
        targets = () if unsupported_reason(self._lab.driver, Relays) else topology.names
        requests: list[ObservedRequest] = []

        def record() -> None:
            for node in targets:
                interception.call(node, "record")
            time.sleep(OBSERVATION)
            for node in targets:
                for sample in interception.call(node, "samples").get("samples", ()):
                    has_name = sample["source"] in (*topology.names, topology.test_name)
                    requests.append(
                        ObservedRequest(target=node, **sample | ({} if has_name else {"source": ""}))
                    )

        if targets:
            interception.begin(targets)
        return self._run(
            (), replace(self.plan, faults=format_schedule(()), brief=True, during=record)
        ), requests

    def search(self, schedule: Schedule) -> Attempt:
        """Try a schedule on the running nodes, as briefly as possible."""
        impatient = format_schedule(tuple(tuple(map(_with_short_timeout, turn)) for turn in schedule))
        attempt = self._run(schedule, replace(self.plan, faults=impatient, brief=True))
        if attempt.error and not attempt.violated:
            self._lab.restore()
        elif not attempt.violated:
            self.survived += schedule
        return attempt

    def as_written(self, schedule: Schedule) -> Attempt:
        """Run the plan with its own times, so that a campaign finds whatever the plain test would."""
        attempt = self._run(schedule, self._original)
        if attempt.violated:
            self.plan = self._original  # the failure may need those times
        return attempt

    def replay(self, schedule: Schedule) -> Attempt:
        """Run a schedule as a test would. The nodes are new, unless the lab has only borrowed them."""
        if self._lab.driver.borrowed:
            self._lab.restore()
        else:
            self._lab.recreate()
        return self._run(schedule, replace(self.plan, faults=format_schedule(schedule)))

    def _run(self, schedule: Schedule, plan: Plan) -> Attempt:
        def is_interesting(result: RunResult) -> bool:
            attempt = Attempt(schedule, result, self._lab.judgements)
            return bool(attempt.violated or (attempt.error and not attempt.missed))

        self._lab.seed += 1
        return Attempt(schedule, self._lab.run(plan, report_if=is_interesting), self._lab.judgements)


def _with_short_timeout(spec: FaultSpec) -> FaultSpec:
    waits = issubclass(fault_class(spec), RequestFault) and spec.timing == AT_ONCE
    return replace(spec, timing=Timing(timeout=_HIT_TIMEOUT)) if waits else spec
