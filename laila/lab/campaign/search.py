"""A campaign: observe the system, try faults until a rule is violated or the time is up, shrink, and report.

Every attempt is an ordinary trial of `LabController.run`. If one fails, the campaign's directory is that of the
smallest failing trial, with the campaign's own steps added. So the report and `recheck` work as for any run.
"""

from __future__ import annotations

import itertools
import math
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.campaign import points
from laila.lab.campaign.attempt import Attempt
from laila.lab.campaign.candidates import Candidate, Candidates
from laila.lab.campaign.coverage import Coverage
from laila.lab.campaign.saved_schedules import SavedSchedules
from laila.lab.campaign.shrink import Shrinker
from laila.lab.campaign.trials import Trials
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Packets
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.history.record import History
from laila.lab.report import render, run_folder
from laila.lab.report.result import RunResult, StepResult, Summary, Tile
from laila.lab.run import trial_steps
from laila.lab.run.lab import LabController
from laila.lab.run.plan import NEED_DISK, Plan, prepare_for_faults
from laila.lab.run.rules.runner import source_of
from laila.lab.run.step_runner import StepRunner
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import open_context
from laila.lab.topology import Topology

SHRINK_SECONDS = 120.0
"""The default budget for shrinking."""
DETAILS = "campaign"
"""The key of a campaign's figures in `Summary.details`."""
_NOT_NEEDED = "not needed"
_STATUS_INTERVAL = 30.0
"""Seconds between two lines of progress, for logs that have no live display."""


@dataclass(frozen=True, slots=True)
class CampaignBudget:
    """Seconds for the search, and for shrinking. A trial that has begun is always finished."""

    search: float
    shrink: float = SHRINK_SECONDS

    def __post_init__(self) -> None:
        if not 0 < self.search < math.inf:
            raise BadConfig(
                f"the time of a campaign must be a positive number of seconds, not {self.search:g}"
            )
        if not 0 <= self.shrink < math.inf:
            raise BadConfig(f"the time for shrinking must be 0 or more seconds, not {self.shrink:g}")


def prepare_for_campaign(topology: Topology) -> Topology:
    """Return the topology with disks that can lose power, and with nodes that are found healthy without delay."""
    topology = prepare_for_faults(topology, Plan(faults=topology.faults))
    if "power-loss" not in topology.excluded_faults:
        topology = prepare_for_faults(topology, Plan(faults="power-loss"))
    return replace(topology, eager_health_checks=True)


class Campaign:
    """Searches for a fault that makes a plan's workloads fail.

    Example:
        with LabController(prepare_for_campaign(topology)) as lab:
            result = Campaign(lab, Plan(workloads=(Shop,)), CampaignBudget(120)).run()

    Args:
        lab: The lab. Shrinking replaces its nodes.
        plan: The workloads and their clients. If it has a schedule, that is tried early on.
        budget: The time limits.
        client: The name of the plan's client class, for the line to paste into a test.

    Attributes:
        failure: The smallest trial that has failed, if any.

    Raises:
        BadConfig: The plan is invalid.
    """

    def __init__(self, lab: LabController, plan: Plan, budget: CampaignBudget, client: str = "") -> None:
        self._lab, self._plan, self._budget, self._client = lab, plan, budget, client
        self._resolved = plan.for_trial(lab.topology, lab.nodes)
        workloads = list(trial_steps.client_kinds(lab.topology, self._resolved))
        lab.validate(self._resolved)
        self._saved = SavedSchedules(lab.options.directory, lab.topology.name, workloads)
        self._trials = Trials(lab, plan)
        self._coverage = Coverage(0.0)
        self._points: list[points.InjectionPoint] = []
        self._replays: list[bool] = []
        self._searched = 0.0
        """Seconds from the beginning to the end of the search."""
        self.failure: Attempt | None = None

    def run(self) -> RunResult:
        """Run the campaign, starting the nodes if necessary, and write its report. Then an interrupt is raised."""
        lab = self._lab
        lab.start()
        unsupported_reason(lab.driver, Packets)  # it may build an image, which must not use up the budget
        directory = lab.make_directory("campaign")
        environment = run_folder.environment(lab.driver, lab.seed, lab.command)
        run_folder.write_json(directory / run_folder.ENVIRONMENT, environment)
        steps = [
            Step("observe", "learn the requests without faults", self._observe, vital=True),
            Step("search", "search for a fault that violates a rule", self._search, vital=True),
            Step("shrink", "shrink the failing schedule", self._shrink),
            Step("covered", "coverage", self._require_coverage),
        ]
        with (
            History(directory / run_folder.HISTORY) as history,
            closing(open_context(lab.driver, history, lab.progress, lab.seed)) as context,
            self._trials.reporting_to(directory / "trials"),
        ):
            self._coverage.started = history.started
            runner = StepRunner(context)
            runner.run(steps)
        result = self._write_report(directory, history, runner.results)
        if runner.interrupt is not None:
            raise runner.interrupt
        return result

    # -- steps

    def _observe(self, context: StepContext) -> str:
        """Observe two trials, because what differs between them, such as keys, does not identify a request."""
        observed: list[list[points.ObservedRequest]] = []
        for _ in range(2):
            attempt, requests = self._trials.observe()
            self._coverage.add(attempt)
            if attempt.violated:
                self.failure = attempt
                advice = "; the first trial passed, so check that each keeps its data under self.key"
                return f"{attempt.violated[0]} is violated without any fault{advice if observed else ''}"
            if attempt.error:
                raise LabError(f"{attempt.error}{attempt.result.errors}")
            observed.append(requests)
        self._points = points.learn(observed)
        links = dict.fromkeys(point.link for point in self._points)
        return (
            f"points: {len(self._points)}, on the links {', '.join(links)}"
            if links
            else "no requests were seen"
        )

    def _search(self, context: StepContext) -> str:
        if self.failure is not None:
            return _NOT_NEEDED
        next_status = _STATUS_INTERVAL
        for attempt in self._attempts(context):
            self._searched, schedule = context.history.now(), format_schedule(attempt.schedule)
            if attempt.violated:
                self.failure = attempt
                if attempt.schedule:
                    self._saved.add(schedule)  # now, in case shrinking is interrupted
                return f"{schedule} violates {attempt.violated[0]}, in trial {self._coverage.trials}"
            if self._searched >= next_status:
                next_status = self._searched + _STATUS_INTERVAL
                context.progress.print(f"after {self._searched:.0f} s: {self._coverage.sentence()}")
        return "no rule was violated"

    def _attempts(self, context: StepContext) -> Iterator[Attempt]:
        """Run the saved schedules and the plan's own. Then, while there is time, systematic faults and random ones."""
        candidates = Candidates(self._lab.driver, self._points, context.rng)
        self._coverage.planned, self._coverage.left_out = candidates.systematic, candidates.left_out
        for schedule in self._saved_schedules(candidates):
            yield self._try(context, schedule)
        if (requested := self._resolved.schedule() or ()) or self._plan.seconds:
            context.set_status("the trial as it is written")
            self._coverage.add(attempt := self._trials.as_written(requested), required=True)
            yield attempt
        systematic = ((one,) for one in candidates.systematic if not self._coverage.is_silent(one.place))
        for turn in itertools.chain(systematic, candidates.random_turns()):
            if context.history.now() >= self._budget.search:
                return
            yield (attempt := self._try(context, (tuple(one.spec for one in turn),), turn))
            if attempt.client_timeout:
                late = turn[0].just_in_time(attempt.client_timeout)
                yield self._try(context, ((late.spec,),), [late])

    def _saved_schedules(self, candidates: Candidates) -> Iterator[Schedule]:
        for text in self._saved.load():
            try:
                self._lab.validate(saved := replace(self._resolved, faults=text))
                candidates.require_allowed(schedule := saved.schedule() or ())
            except LailaError as error:
                self._coverage.left_out[f"the saved schedule {text}"] = str(error)
            else:
                yield schedule

    def _try(self, context: StepContext, schedule: Schedule, candidates: Sequence[Candidate] = ()) -> Attempt:
        """Run a trial, and once more if that may give it a verdict."""
        for is_last in (False, True):
            context.set_status(f"trial {self._coverage.trials + 1}: {format_schedule(schedule)}")
            attempt = self._trials.search(schedule)
            repeats = attempt.repeatable and not is_last
            self._coverage.add(attempt, candidates, repeats=repeats)
            if not repeats:
                break
        return attempt

    def _shrink(self, context: StepContext) -> str:
        if (original := self.failure) is None:
            return _NOT_NEEDED
        deadline = time.monotonic() + self._budget.shrink
        seconds_per_turn = self._searched / self._coverage.trials
        errors = []

        def replay(schedule: Schedule) -> bool:
            context.set_status(f"replaying {format_schedule(schedule)}")
            attempt = self._trials.replay(schedule)
            if failed := original.violated[0] in attempt.violated:
                self.failure = attempt
            elif attempt.error and not attempt.missed:
                errors.append(f"; a replay had no verdict: {attempt.error}")
            return failed

        shrinker = Shrinker(replay, lambda turns: time.monotonic() + len(turns) * seconds_per_turn < deadline)
        smallest = shrinker.shrink(self._trials.survived, original.schedule)
        self._replays = shrinker.outcomes(smallest)
        if smallest:
            self._saved.add(format_schedule(smallest), replacing=format_schedule(original.schedule))
        return self._describe_replays(smallest) + "".join(errors[:1])

    def _describe_replays(self, schedule: Schedule) -> str:
        what = format_schedule(schedule) if schedule else "a trial without faults"
        state = (
            "the same nodes, which the lab cannot recreate" if self._lab.driver.borrowed else "fresh state"
        )
        text = f"{what} fails in {sum(self._replays)} of {len(self._replays)} replays on {state}"
        if not self._replays:
            text = f"{what} was not replayed, for lack of time"
        if not any(self._replays) and self._trials.survived:
            text += f"; the nodes had been through {len(self._trials.survived)} other faults before"
        return text

    def _require_coverage(self, context: StepContext) -> str:
        if self.failure is None and (problems := self._coverage.problems()):
            raise LabError("; ".join(problems[:3]))
        return self._coverage.sentence()

    # -- the report

    def _test_line(self, schedule: Schedule) -> str:
        """Return the call that replays a schedule in a test."""
        plan = self._trials.plan
        options = {
            "client": self._client,
            "faults": f'"{format_schedule(schedule)}"',
            "time": plan.seconds,
            "clients": plan.clients,
            "clients_on": list(plan.clients_on),
            "duration": plan.duration,
            "settle": f"{plan.settling_time:g}",
        }
        arguments = [source_of(one) for one in plan.workloads or self._lab.topology.workloads]
        arguments += [f"{name}={value}" for name, value in options.items() if value]
        waiver = "sometimes=False" if self._coverage.has_rare_conditions else ""
        needs = ",".join(sorted({spec.kind for turn in schedule for spec in turn} & NEED_DISK))
        return f"lab.run({', '.join(arguments)}).check({waiver})" + (
            needs and f'  # with @pytest.mark.faults("{needs}")'
        )

    def _summary(self) -> Summary:
        coverage = self._coverage
        details: dict[str, Any] = {
            "seconds": round(self._searched, 3),
            "trials": coverage.trials,
            "faults": len(coverage.faults),
            "points": [str(point) for point in self._points],
            "covered": coverage.covered(),
            "not_covered": coverage.not_covered(),
            "left_out": coverage.left_out,
        }
        if self.failure is not None:
            details["failure"] = {
                "rule": self.failure.violated[0],
                "schedule": format_schedule(self.failure.schedule),
                "replays": len(self._replays),
                "failed_replays": sum(self._replays),
            }
        tiles = (Tile(f"{coverage.trials:,}", "trials"), Tile(str(len(self._points)), "kinds of request"))
        return Summary(f"No rule was violated: {coverage.sentence()}.", tiles, {DETAILS: details})

    def _write_report(self, directory: Path, history: History, steps: Sequence[StepResult]) -> RunResult:
        steps = [*steps[:-1], replace(steps[-1], evidence=tuple(self._coverage.lines()))]
        if self.failure is None:
            run_folder.save_logs(directory, self._lab.driver)
            result = replace(self._lab.result_of(history, steps), faults=tuple(self._coverage.faults))
        else:
            trial = self.failure.result
            shutil.copytree(trial.directory, directory, dirs_exist_ok=True)
            shutil.rmtree(trial.directory)
            steps = [*trial.steps, *(replace(step, began=trial.seconds) for step in steps)]
            result = replace(trial, steps=tuple(steps), command=self._test_line(self.failure.schedule))
        result = replace(result, summary=self._summary(), directory=directory)
        run_folder.write_json(directory / run_folder.RESULT, result.to_dict())
        render.publish(run_folder.read(directory))
        return result


def findings(result: RunResult) -> list[str]:
    """Return what a campaign adds to its verdict: how it found and shrank a failure, or else what it covered."""
    steps = {step.key: step for step in result.steps}
    if (failure := result.summary.details[DETAILS].get("failure")) is None:
        return list(steps["covered"].evidence)
    found = steps["search" if steps["search"].detail != _NOT_NEEDED else "observe"]
    lines = [f"found: {found.detail}", f"shrunk: {steps['shrink'].detail}"]
    if "kill" in failure["schedule"]:
        lines.append(
            "if the killed node is a mock that keeps its state in memory, list it in the topology's keep_alive"
        )
    return lines
