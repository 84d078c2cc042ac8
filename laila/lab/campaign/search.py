"""A campaign: observe the system, try every systematic fault, shrink what fails, and report.

Every attempt is an ordinary trial of `LabController.run`. If any fails, the campaign's directory is that of the
smallest trial of the first failure, with the campaign's own steps added. So the report and `recheck` work as usual.

A campaign is many short trials, not one long one. Each has its own keys and its own verdict, so a violation has one
suspect, and checkers never see a growing history. Only trials that fail or have no verdict write a report.
"""

from __future__ import annotations

import math
import random
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.campaign import copies, points
from laila.lab.campaign.agenda import Agenda, file_name
from laila.lab.campaign.attempt import Attempt
from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.candidates import Candidate, Candidates
from laila.lab.campaign.copies import Copies
from laila.lab.campaign.coverage import Coverage
from laila.lab.campaign.failures import Failures
from laila.lab.campaign.outcome import Aim
from laila.lab.campaign.report import CampaignReport, line_for_test
from laila.lab.campaign.saved_schedules import SavedSchedules
from laila.lab.campaign.shrink import shrink_failure
from laila.lab.campaign.trials import Trials
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import AddressChanges, Packets
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.history.record import History
from laila.lab.report import run_folder
from laila.lab.report.result import RunResult
from laila.lab.run import trial_steps
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, prepare_for_faults
from laila.lab.run.step_runner import StepRunner
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import open_context
from laila.lab.topology import Topology
from laila.system.display.formatting import quantity

SHRINK_SECONDS = 120.0
"""The default time for shrinking."""
_MAX_RACES = 4
"""How many trials without faults may fail, if others pass."""
_NOT_NEEDED = "not needed"
_STATUS_INTERVAL = 30.0
"""Seconds between two lines of progress, for logs that have no live display."""
_POLL_INTERVAL = 0.1


@dataclass(frozen=True, slots=True)
class CampaignOptions:
    """How long a campaign runs, and how its work is divided. A trial that has begun is always finished.

    Args:
        seconds: The time for the search. Random faults get any of it that the systematic ones leave. By default the
            search ends with the last systematic fault.
        shrink: The seconds for shrinking all failures.
        allow_incomplete: Whether a campaign may pass although it has not tried every systematic fault.
        shard: `K/N`, to try only the Kth of N parts of the systematic faults.
        copies: How many copies of the system run trials at once. With None, that depends on the machine.
        only_changed: Whether to skip the faults that have passed in the last complete campaign.

    Raises:
        BadConfig: An option is out of range.
    """

    seconds: float = math.inf
    shrink: float = SHRINK_SECONDS
    allow_incomplete: bool = False
    shard: str = "1/1"
    copies: int | None = 1
    only_changed: bool = False

    def __post_init__(self) -> None:
        if not self.seconds > 0:
            raise BadConfig(
                f"the time of a campaign must be a positive number of seconds, not {self.seconds:g}"
            )
        if not 0 <= self.shrink < math.inf:
            raise BadConfig(f"the time for shrinking must be 0 or more seconds, not {self.shrink:g}")
        if not re.fullmatch(r"[1-9]\d{0,3}/[1-9]\d{0,3}", self.shard) or self.part[0] > self.part[1]:
            raise BadConfig(f"write a shard as K/N with K from 1 to N, such as 2/4, not {self.shard!r}")
        if self.copies is not None and not 1 <= self.copies <= 32:
            raise BadConfig(f"a campaign runs on 1 to 32 copies of the system, not {self.copies}")

    @property
    def part(self) -> tuple[int, int]:
        number, count = map(int, self.shard.split("/"))
        return number, count


def prepare_for_campaign(topology: Topology) -> Topology:
    """Return the topology with relays, disks that can lose power, and nodes that are found healthy without delay."""
    topology = prepare_for_faults(topology, Plan(faults=topology.faults))
    if "power-loss" not in topology.excluded_faults:
        topology = prepare_for_faults(topology, Plan(faults="power-loss"))
    return topology.prepared(eager_health_checks=True, relayed=True)


class Campaign:
    """Searches for the faults that make a plan's workloads fail.

    Example:
        with LabController(prepare_for_campaign(topology)) as lab:
            result = Campaign(lab, Plan(workloads=(Shop,)), CampaignOptions()).run()

    Args:
        lab: The lab. Its nodes are replaced after a failure.
        plan: The workloads and their clients. If it has a schedule, that is tried early on.
        options: The time limits, and the division of the work.
        client: The name of the plan's client class, for the line to paste into a test.

    Attributes:
        failures: The trials that have failed.

    Raises:
        BadConfig: The plan is invalid.
    """

    def __init__(self, lab: LabController, plan: Plan, options: CampaignOptions, client: str = "") -> None:
        self._lab, self._plan, self._options, self._client = lab, plan, options, client
        self._resolved = plan.for_trial(lab.topology, lab.nodes)
        name = file_name(*self._names())
        lab.validate(self._resolved)
        if (options.copies or 1) > 1 and (lab.driver.borrowed or plan.client or plan.roles or plan.hooks):
            raise BadConfig(
                "copies need nodes that the lab has started itself, and no client, role or hook from the test, since "
                "those reach only the first copy"
            )
        self._saved = SavedSchedules(lab.options.directory, name)
        self._agenda = Agenda(lab.options.directory, name, options.part, only_changed=options.only_changed)
        self._agenda.load()
        self._coverage = Coverage(self._agenda)
        self.failures = Failures(lab.topology)
        self._undisturbed: list[ObservedCall] = []
        self._points: list[points.InjectionPoint] = []
        self._lock = threading.Lock()
        """Guards all of the above while copies work."""
        self._running = 0
        self._planned_for: Sequence[str] = ()
        self._is_observed = False
        self._searching_since = self._searched = self._reported = 0.0
        """Seconds into the campaign of the first fault, the latest trial and the latest line of progress."""

    def run(self) -> RunResult:
        """Run the campaign, starting the nodes if necessary, and write its report. Then an interrupt is raised."""
        lab = self._lab
        lab.start_or_save_logs()
        # Each may build an image, which must not use up the time.
        for capability in (Packets, AddressChanges):
            unsupported_reason(lab.driver, capability)
        directory = lab.make_directory("campaign")
        environment = run_folder.environment(lab.driver, lab.seed, lab.command)
        run_folder.write_json(directory / run_folder.ENVIRONMENT, environment)
        steps = [
            Step("observe", "learn the calls without faults", self._observe, vital=True),
            Step("search", "search for faults that violate a rule", self._search, vital=True),
            Step("shrink", "shrink the failing schedules", self._shrink),
            Step("covered", "coverage", self._require_coverage),
        ]
        self._copies = Copies(self._first_trials(directory), self._plan, directory / "trials")
        with (
            History(directory / run_folder.HISTORY) as history,
            closing(open_context(lab.driver, history, lab.progress, lab.seed)) as context,
            closing(self._copies),
        ):
            self._coverage.started = history.started
            runner = StepRunner(context)
            runner.run(steps)
        report = CampaignReport(
            lab,
            self._coverage,
            self.failures,
            self._points,
            self._undisturbed,
            self._replay_line,
            self._claim(),
        )
        result = report.write(directory, history, runner.results, self._searched)
        if runner.interrupt is not None:
            raise runner.interrupt
        return result

    # -- what differs for a command

    def _names(self) -> tuple[str, Sequence[str]]:
        """Return the names of the system and of its workloads, for the files that campaigns keep."""
        topology = self._lab.topology
        return topology.name, list(trial_steps.client_kinds(topology, self._resolved))

    def _first_trials(self, directory: Path) -> Trials:
        return Trials(self._lab, self._plan, directory / "trials")

    def _candidates(self, rng: random.Random) -> Candidates:
        return Candidates(self._lab.driver, self._points, rng)

    def _claim(self) -> str:
        """Say what an ok verdict means, beyond the faults that were covered."""
        unread = sorted({point.link for point in self._points if point.encrypted})
        return f"The TLS of {', '.join(unread)} was not read." if unread else ""

    def _replay_line(self, attempt: Attempt) -> str:
        return line_for_test(attempt, self._lab, self._coverage, self._client)

    # -- observing

    def _observe(self, context: StepContext) -> str:
        """Observe two trials in a row, because what differs between them, such as keys, does not identify a call.

        A violation may be a race, which a fault can show more reliably. So the search is given up only if they persist.
        """
        observed: list[list[ObservedCall]] = []
        outcomes: list[bool] = []
        for attempt, calls in self._copies.first.observations():
            self._coverage.add(attempt)
            outcomes.append(not attempt.violated)
            if attempt.violated:
                self._blame_observation(attempt)
                if outcomes.count(False) == (_MAX_RACES if any(outcomes) else 2):
                    return self._give_up(has_first_passed=outcomes[0])
            elif attempt.error:
                raise LabError(f"{attempt.error}{attempt.result.errors}")
            observed = [] if attempt.violated else [*observed, calls]
            if len(observed) == 2:
                break
        self._is_observed = True
        self._copies.start(self._options.copies or copies.default_count(self._lab))
        # What only the first trial has seen belongs to the start of a node. A restart brings it back for second faults.
        self._undisturbed = observed[-1]
        self._points = [point for point in points.learn(observed) if any(map(point.selects, observed[-1]))]
        links = dict.fromkeys(point.link for point in self._points)
        return (
            f"{quantity(len(self._points), 'point')} on the links {', '.join(links)}"
            if links
            else "no calls were seen"
        )

    def _blame_observation(self, attempt: Attempt) -> None:
        resets = self._copies.first.resets
        new = self.failures.add(attempt)
        for failure in new if resets else ():
            failure.circumstance = (
                f"after the lab reset {quantity(resets, 'connection')} that it could not see otherwise; "
                "nodes that are started with for_campaign=True need no reset"
            )

    def _give_up(self, *, has_first_passed: bool) -> str:
        failure = next(iter(self.failures))
        if has_first_passed:
            failure.remarks.append("the first trial passed, so check that each keeps its data under self.key")
        return failure.headline

    # -- searching

    def _search(self, context: StepContext) -> str:
        if not self._is_observed:
            return _NOT_NEEDED
        candidates, self._planned_for = self._candidates(context.rng), self._lab.topology.names
        self._coverage.left_out, self._points = candidates.left_out, candidates.points
        if self._options.only_changed and not self._agenda.has_record:
            context.progress.print(
                f"{self._agenda.path.parent} has no complete campaign, so every call is new"
            )
        self._agenda.begin(candidates.systematic)
        saved, random_turns = iter(list(self._saved_schedules(candidates))), candidates.random_turns()
        self._searching_since = context.history.now()

        def work(trials: Trials) -> None:
            while not self._copies.stopping.is_set() and (entry := next(saved, None)) is not None:
                self._try(context, trials, entry[0], aim=entry[1])
            if trials is self._copies.first:
                self._try_as_written(context)
            while candidate := self._next_systematic(context):
                with self._unless_obsolete(candidate):
                    self._try_systematic(context, trials, candidates, candidate)
            while (
                math.isfinite(self._options.seconds)
                and not self._options.only_changed
                and self._has_time(context)
                and not self.failures.unexpected
            ):
                with self._lock:
                    candidate = next(random_turns, None)
                if candidate is None:
                    break
                with self._unless_obsolete(candidate):
                    self._try(context, trials, (candidate.turn,), candidate)

        self._copies.each(work)
        if problems := self._copies.problems:
            context.progress.print(f"only {self._copies.count} of the copies could be used: {problems[0]}")
        found = len(self.failures.unexpected)
        return quantity(found, "violation") if found else "no rule was violated"

    def _has_time(self, context: StepContext) -> bool:
        return context.history.now() < self._options.seconds and not self._copies.stopping.is_set()

    def _saved_schedules(self, candidates: Candidates) -> Iterator[tuple[Schedule, Aim]]:
        for text, _, test in (line.partition("\t") for line in self._saved.load()):
            try:
                self._lab.validate(saved := replace(self._resolved, faults=text))
                candidates.require_allowed(schedule := saved.schedule() or ())
            except LailaError as error:
                self._coverage.left_out[f"the saved schedule {text}"] = str(error)
            else:
                yield schedule, candidates.aim_at(test)

    def _try_as_written(self, context: StepContext) -> None:
        if (requested := self._resolved.schedule() or ()) or self._plan.seconds:
            context.set_status("the trial as it is written")
            attempt = self._copies.first.as_written(requested)
            with self._lock:
                self._coverage.add(attempt, required=True)
                self._note(context, attempt, ())

    def _next_systematic(self, context: StepContext) -> Candidate | None:
        """Return the next candidate. A trial on another copy may still suggest more, so it is waited for."""
        while self._has_time(context):
            with self._lock:
                while (candidate := self._agenda.take()) and self._coverage.skips(candidate):
                    self._agenda.finish(candidate, passed=True)
                self._running += candidate is not None
                if candidate is not None or not self._running:
                    return candidate
            time.sleep(_POLL_INTERVAL)
        return None

    @contextmanager
    def _unless_obsolete(self, candidate: Candidate) -> Iterator[None]:
        """Drop a fault that has become invalid, because a service has turned out to be a one-shot and is no node."""
        try:
            yield
        except BadConfig:
            if self._lab.topology.names == self._planned_for:
                raise
            with self._lock:
                self._agenda.finish(candidate, passed=True)

    def _try_systematic(
        self, context: StepContext, trials: Trials, candidates: Candidates, planned: Candidate
    ) -> None:
        try:
            with self._lock:
                variants = candidates.variants(planned)
            for variant in variants:
                attempt = self._try(context, trials, (variant.turn,), variant)
                if attempt.violated or not attempt.missed:
                    break
            with self._lock:
                if not attempt.missed:
                    candidates.note_hit(variant)
                if not (attempt.violated or attempt.error):
                    self._agenda.add(candidates.second_faults(planned, attempt))
                elif attempt.missed:
                    self._agenda.add(candidates.after_miss(planned))
                if attempt.client_timeout and not attempt.violated and "ms" not in planned.turn[0].options:
                    self._agenda.add([planned.just_in_time(attempt.client_timeout)])
                is_decided = not attempt.error or bool(attempt.missed)
                self._agenda.finish(planned, passed=is_decided and not attempt.violated)
        finally:
            with self._lock:
                self._running -= 1

    def _try(
        self,
        context: StepContext,
        trials: Trials,
        schedule: Schedule,
        candidate: Candidate | None = None,
        aim: Aim | None = None,
    ) -> Attempt:
        """Run a trial, and once more if that may give it a verdict."""
        for is_last in (False, True):
            context.set_status(f"trial {self._coverage.trials + 1}: {format_schedule(schedule)}")
            attempt = trials.search(schedule, candidate.aim if candidate else aim)
            repeats = attempt.repeatable and not is_last
            with self._lock:
                self._coverage.add(attempt, candidate, repeats=repeats)
                self._note(context, attempt, trials.survived)
            if not repeats:
                break
        return attempt

    def _note(self, context: StepContext, attempt: Attempt, earlier: Schedule) -> None:
        self._searched = context.history.now()
        for failure in self.failures.add(attempt, earlier):
            failure.found_after = self._searched
            context.progress.print(f"after {self._searched:.0f} s: {failure.headline}")
            if attempt.schedule and not failure.accepted:
                self._saved.add(_saved_form(attempt))  # now, in case the campaign is interrupted
        if self._searched >= self._reported + _STATUS_INTERVAL:
            self._reported = self._searched
            context.progress.print(f"after {self._searched:.0f} s: {self._coverage.sentence()}")

    # -- afterwards

    def _shrink(self, context: StepContext) -> str:
        failures = self.failures.unexpected
        if not failures or not self._options.shrink:
            return _NOT_NEEDED if not failures else "no time was given for it"
        deadline, waiting = time.monotonic() + self._options.shrink, failures.copy()

        def work(trials: Trials) -> None:
            while True:
                with self._lock:
                    if not waiting or self._copies.stopping.is_set():
                        return
                    share = math.ceil(len(waiting) / self._copies.count)
                    failure = waiting.pop(0)
                original, now = _saved_form(failure.attempt), time.monotonic()
                shrink_failure(
                    failure, trials, now + (deadline - now) / share, self._copies.stopping, context.set_status
                )
                with self._lock:
                    if failure.attempt.schedule:
                        self._saved.add(_saved_form(failure.attempt), replacing=original)

        self._copies.each(work)
        self.failures.doubt_unrepeated()
        self.failures.merge()
        return quantity(len(self.failures.unexpected), "cause")

    def _require_coverage(self, context: StepContext) -> str:
        sentence, left = self._coverage.sentence(), len(self._agenda.left)
        if left:
            tried = len(self._agenda.planned) - left - self._agenda.inherited
            if tried > 1:  # the first may have started a test runner
                rest = left * (self._searched - self._searching_since) / tried
                sentence += f"; the rest would take about {math.ceil(rest / 60)} min"
            sentence = f"incomplete: {sentence}. The next campaign continues from here"
        if self.failures.unexpected:
            return sentence
        problems = self._coverage.problems()[:3]
        if left and not self._options.allow_incomplete:
            problems.insert(0, f"{sentence}; to pass without the rest, allow an incomplete campaign")
        if problems:
            raise LabError("; ".join(problems))
        return sentence


def _saved_form(attempt: Attempt) -> str:
    return "\t".join(filter(None, (format_schedule(attempt.schedule), attempt.outcome.test)))
