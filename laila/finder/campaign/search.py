"""A campaign: observe the system, try every systematic fault, shrink what fails, and report.

A campaign is many short trials of `LabController.run`. Each has its own keys and its own verdict, so a violation has
one suspect, and checkers never see a growing history. Only trials that fail or have no verdict write a report.

If any fails, the campaign's directory is that of the smallest trial of the first failure, with the campaign's own steps
added. So the report and `recheck` work as usual.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace

from laila.errors import BadConfig, LailaError
from laila.finder.campaign.agenda import Agenda, file_name
from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.candidates import Candidate, Candidates
from laila.finder.campaign.coverage import Coverage
from laila.finder.campaign.failures import Failures
from laila.finder.campaign.harness import Harness, Ledger, Observation, OutOfTime
from laila.finder.campaign.options import CampaignOptions
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.report import CampaignReport, Interrupted
from laila.finder.campaign.rules import RuleHarness
from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.finder.campaign.shrink import shrink_failure
from laila.finder.campaign.trials import Trials
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import AddressChanges, Packets
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.history.record import History
from laila.lab.report import run_folder
from laila.lab.report.result import RunResult
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, prepare_for_faults
from laila.lab.run.signals import uninterruptible
from laila.lab.run.step_runner import StepRunner
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import open_context
from laila.lab.topology import Topology
from laila.system.display.formatting import quantity

_NOT_NEEDED = "not needed"
_STATUS_INTERVAL = 30.0
"""Seconds between two lines of progress, for logs that have no live display."""
_POLL_INTERVAL = 0.1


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
        harness: Runs the workload. By default that is the plan's.

    Attributes:
        failures: The trials that have failed.

    Raises:
        BadConfig: The plan is invalid.
    """

    def __init__(
        self, lab: LabController, plan: Plan, options: CampaignOptions, harness: Harness | None = None
    ) -> None:
        self._lab = lab
        self._plan = plan
        self._options = options
        self._harness = harness or RuleHarness(lab, plan)
        self._resolved = plan.for_trial(lab.topology, lab.nodes)
        lab.validate(self._resolved)
        if (options.copies or 1) > 1 and (lab.driver.borrowed or plan.client or plan.roles or plan.hooks):
            raise BadConfig(
                "copies need nodes that the lab has started itself, and no client, role or hook from the test, since "
                "those reach only the first copy"
            )
        self.failures = Failures(lab.topology.known_failures, lab.topology, only_damage=options.only_damage)
        self._lock = threading.Lock()
        """Guards the saved schedules, the agenda, the coverage and the failures while copies work."""
        self._running = 0
        self._is_searching = False
        self._planned_for: Sequence[str] = ()
        self._observation = Observation("")
        self._reported = 0.0
        """Seconds into the campaign of the latest line of progress."""

    def run(self) -> RunResult:
        """Run the campaign, starting the nodes if necessary, and write its report. Raises Interrupted after that."""
        lab = self._lab
        lab.start_or_save_logs()
        self._load_progress()
        # Each may build an image, which must not use up the time.
        for capability in (Packets, AddressChanges):
            unsupported_reason(lab.driver, capability)
        directory = lab.make_directory("campaign")
        environment = run_folder.environment(lab.driver, lab.seed, lab.command)
        run_folder.write_json(directory / run_folder.ENVIRONMENT, environment)
        self._ledger = Ledger(
            self._options,
            directory,
            self._agenda,
            self._coverage,
            self.failures,
            self._meanwhile,
            passwords=lab.driver.passwords,
        )
        self._ledger.limit.deadline = time.monotonic() + self._options.seconds
        self._copies = self._harness.open(self._ledger)
        with (
            History(directory / run_folder.HISTORY, lab.driver.passwords) as history,
            closing(open_context(lab.driver, history, lab.progress, lab.seed)) as context,
            closing(self._copies),
        ):
            self._history = history
            self._coverage.started = history.started
            runner = StepRunner(context)
            runner.run(self._steps())
        if self.failures.races or not self.failures.unexpected:
            run_folder.save_logs(directory, lab.driver)
        harness = self._harness
        has_verdict = all(step.state == "ok" for step in runner.results)
        claim = harness.claim() if has_verdict else ""
        report = CampaignReport(
            self._ledger, self._observation, claim, harness.remarks(), harness.replay_line
        )
        with uninterruptible():
            result = report.write(lab.result_of(history, runner.results))
        if runner.interrupt is not None:
            raise Interrupted(result) from runner.interrupt
        return result

    def _steps(self) -> list[Step]:
        faults = [
            Step("search", "search for faults that violate a rule", self._search, vital=True),
            Step("shrink", "shrink the failing schedules", self._shrink),
        ]
        return [
            Step("observe", "learn the calls without faults", self._observe, vital=True),
            *self._harness.steps(),
            *([] if self._options.only_races else faults),
            Step("covered", "coverage", lambda _: self._ledger.require_coverage()),
        ]

    def _observe(self, context: StepContext) -> str:
        observation = self._harness.observe(context.rng)
        self._observation = observation
        faults = observation.faults
        self._planned_for = self._lab.topology.names
        if faults is None and not observation.races:
            return observation.summary
        if self._options.only_changed and not self._agenda.has_record:
            context.progress.print(
                f"{self._agenda.path.parent} has no complete campaign, so every call is new"
            )
        self._coverage.left_out = faults.left_out if faults else {}
        self._agenda.begin([*observation.races, *(faults.systematic if faults else ())])
        self._coverage.searching_since = context.history.now()
        return observation.summary

    # -- searching

    def _search(self, context: StepContext) -> str:
        if (candidates := self._observation.faults) is None:
            return _NOT_NEEDED
        saved = iter(list(self._saved_schedules(candidates)))
        random_turns = candidates.random_turns()

        def work(trials: Trials) -> None:
            while not self._copies.stopping.is_set() and (entry := next(saved, None)) is not None:
                self._try(trials, entry[0], aim=entry[1])
            if trials is self._copies.first:
                self._try_as_written()
            while candidate := self._next_systematic():
                with self._unless_obsolete(candidate):
                    self._try_systematic(trials, candidates, candidate)
            while (
                math.isfinite(self._options.seconds)
                and not self._options.only_changed
                and self._has_time()
                and not self.failures.unexpected
            ):
                with self._lock:
                    candidate = next(random_turns, None)
                if candidate is None:
                    break
                with self._unless_obsolete(candidate):
                    self._try(trials, (candidate.turn,), candidate)

        self._is_searching = True
        with suppress(OutOfTime):
            self._copies.each(work)
        self._is_searching = False
        self._ledger.limit.deadline = math.inf
        if problems := self._copies.problems:
            context.progress.print(f"only {self._copies.count} of the copies could be used: {problems[0]}")
        found = len(self.failures.unexpected)
        return quantity(found, "violation") if found else "no rule was violated"

    def _meanwhile(self) -> bool:
        candidates = self._observation.faults
        if not (self._is_searching and candidates and self._has_time()):
            return False
        if (candidate := self._agenda.take_without_stop()) is None:
            return False
        if self._coverage.skips(candidate):
            self._agenda.finish(candidate, passed=True)
            return True
        self._running += 1
        with self._unless_obsolete(candidate):
            self._try_systematic(self._copies.first, candidates, candidate)
        return True

    def _has_time(self) -> bool:
        return not (self._ledger.limit.has_passed or self._copies.stopping.is_set())

    def _load_progress(self) -> None:
        """Read the files of earlier campaigns. Only a started lab knows all the passwords that they must not have."""
        options = self._options
        out = self._lab.options.directory
        passwords = self._lab.driver.passwords
        name = file_name(*self._harness.names, passwords)
        self._saved = SavedSchedules(out, name, passwords)
        self._agenda = Agenda(out, name, options.part, only_changed=options.only_changed, passwords=passwords)
        self._coverage = Coverage(self._agenda)

    def _saved_schedules(self, candidates: Candidates) -> Iterator[tuple[Schedule, Aim]]:
        for text, _, test in (line.partition("\t") for line in self._saved.load()):
            try:
                self._lab.validate(saved := replace(self._resolved, faults=text))
                candidates.require_allowed(schedule := saved.schedule() or ())
            except LailaError as error:
                self._coverage.left_out[f"the saved schedule {text}"] = str(error)
            else:
                yield schedule, candidates.aim_at(test)

    def _try_as_written(self) -> None:
        if (requested := self._resolved.schedule() or ()) or self._plan.seconds:
            self._lab.progress.set_status("the trial as it is written")
            attempt = self._copies.first.as_written(requested)
            with self._lock:
                self._coverage.add(attempt, required=True)
                self._note(attempt, ())

    def _next_systematic(self) -> Candidate | None:
        """Return the next candidate. A trial on another copy may still suggest more, so it is waited for."""
        while self._has_time():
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
        """Drop a fault that has become invalid, because a service has turned out to be a one-shot, not a node."""
        try:
            yield
        except BadConfig:
            if self._lab.topology.names == self._planned_for:
                raise
            with self._lock:
                self._agenda.finish(candidate, passed=True)

    def _try_systematic(self, trials: Trials, candidates: Candidates, planned: Candidate) -> None:
        try:
            with self._lock:
                variants = candidates.variants(planned)
            for variant in variants:
                attempt = self._try(trials, (variant.turn,), variant)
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
        self, trials: Trials, schedule: Schedule, candidate: Candidate | None = None, aim: Aim | None = None
    ) -> Attempt:
        """Run a trial, and once more if that may give it a verdict."""
        for is_last in (False, True):
            self._lab.progress.set_status(f"trial {self._coverage.trials + 1}: {format_schedule(schedule)}")
            attempt = trials.search(schedule, candidate.aim if candidate else aim)
            repeats = attempt.repeatable and not is_last
            with self._lock:
                self._coverage.add(attempt, candidate, repeats=repeats)
                self._note(attempt, trials.survived)
            if not repeats:
                break
        return attempt

    def _note(self, attempt: Attempt, earlier: Schedule) -> None:
        now = self._history.now()
        self._coverage.seconds = now
        for failure in self.failures.add(attempt, earlier):
            failure.found_after = now
            self._lab.progress.print(f"after {now:.0f} s: {failure.headline}")
            if attempt.schedule and not failure.accepted:
                self._saved.add(_saved_form(attempt))  # now, in case the campaign is interrupted
        if now >= self._reported + _STATUS_INTERVAL:
            self._reported = now
            self._lab.progress.print(f"after {now:.0f} s: {self._coverage.sentence()}")

    # -- afterwards

    def _shrink(self, context: StepContext) -> str:
        failures = self.failures.unexpected
        if not failures or not self._options.shrink:
            return _NOT_NEEDED if not failures else "no time was given for it"
        deadline = time.monotonic() + self._options.shrink
        waiting = failures.copy()

        def work(trials: Trials) -> None:
            while True:
                with self._lock:
                    if not waiting or self._copies.stopping.is_set():
                        return
                    share = math.ceil(len(waiting) / self._copies.count)
                    failure = waiting.pop(0)
                original = _saved_form(failure.attempt)
                now = time.monotonic()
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


def _saved_form(attempt: Attempt) -> str:
    return "\t".join(filter(None, (format_schedule(attempt.schedule), attempt.outcome.test)))
