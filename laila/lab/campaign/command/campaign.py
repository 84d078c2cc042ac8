"""A campaign, and a single check, whose workload is the user's own test command."""

from __future__ import annotations

import random
import shlex
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.campaign.attempt import RECOVERY, Attempt
from laila.lab.campaign.candidates import Candidates
from laila.lab.campaign.command import races
from laila.lab.campaign.command.candidates import CommandCandidates
from laila.lab.campaign.command.docker_shim import ComposeCall
from laila.lab.campaign.command.learning import Choice, Learning
from laila.lab.campaign.command.race_candidates import race_candidates
from laila.lab.campaign.command.trial import NOT_RECOVERED, claim, command_plan
from laila.lab.campaign.outcome import Aim, Outcome
from laila.lab.campaign.search import Campaign, CampaignOptions
from laila.lab.campaign.trials import Trials
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.faults.requests.base import UNCOPYABLE
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.report.result import RunResult
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, prepare_for_faults
from laila.lab.run.steps import StepContext
from laila.lab.topology import ComposeSpec, KubernetesSpec, Topology
from laila.system.display.formatting import quantity

_NO_RACES = (
    "Races were not tried, because the tests send no writing request of HTTP or gRPC to a service; "
    "an application that runs in their own process gets none."
)
_NO_DISKS = "a test that passes shows no lost fsync; set state_mib in a topology to try it anyway"


def prepare_for_command(topology: Topology, argv: Sequence[str], plan: Plan | None = None) -> Topology:
    """Return the topology for a command, with what the faults of a plan need. Raises BadConfig."""
    source = topology.source
    if isinstance(source, KubernetesSpec):
        raise BadConfig(
            f"{CommandAccess.missing}. On Kubernetes, write rules instead (docs/lab/kubernetes.md)"
        )
    if not (isinstance(source, ComposeSpec) and source.files):
        raise BadConfig(
            f"{CommandAccess.missing}. If the tests start containers of their own, as with testcontainers, give those "
            "to Lab.adopt (docs/lab/testing.md)"
        )
    topology = prepare_for_faults(topology, plan or Plan(faults=topology.faults or ()))
    if not topology.state_mib:
        topology = replace(topology, excluded_faults={"power-loss": _NO_DISKS, **topology.excluded_faults})
    call, services = ComposeCall.of(argv), compose_file.read(source.files, source.profiles)["services"]
    tests = call.test_service if call else ""
    others = tuple(node for node in topology.nodes if (node.service or node.name) != tests)
    if (
        not others
        or tests not in services
        or any(tests in service["depends_on"] for service in services.values())
    ):
        tests, others = "", topology.nodes
    return replace(topology, nodes=others).prepared(
        eager_health_checks=True, relayed=True, for_command=True, test_service=tests
    )


class CommandTrials(Trials):
    """Runs a command under any schedule, in the place of a plan's workloads.

    The nodes are replaced only when a test no longer passes on them, since that takes far longer than a trial.
    """

    def __init__(
        self, lab: LabController, plan: Plan, directory: Path, argv: Sequence[str], logs: Path
    ) -> None:
        super().__init__(lab, plan, directory)
        self.learning = Learning(lab, argv, logs)
        self._known: set[tuple[str, str]] = set()

    def search(self, schedule: Schedule, aim: Aim | None = None) -> Attempt:
        """An anomaly that may be chance is tried once more, on new nodes and with a new baseline if it has lasted."""
        first = self._try(schedule, aim or Aim())
        if first.missed and self._is_spoiled:  # an earlier trial has left data on which the test fails
            first = self._try(schedule, aim or Aim())
        if not (outcome := first.outcome).wants_replay:
            return first
        if duplicate := races.duplicate_in(first.schedule):
            # With a serial run before it and one after it, a counter or a clock cannot pass for a difference.
            for _ in range(races.serial_rounds(outcome.anomalies[0])):
                self._try_in_turn(first.schedule, outcome.aim, again=True)
        elif self._is_spoiled:
            self.learning.forget(outcome.test)
        known, self._known = self._known, {*self._known, *outcome.wants_replay}
        second = self._try(first.schedule, outcome.aim)
        if second.violated:
            shutil.rmtree(first.result.directory, ignore_errors=True)
            return second
        self._known = known
        if duplicate and not second.error and not self.learning.races.still_stands(outcome.anomalies[0]):
            shutil.rmtree(first.result.directory, ignore_errors=True)
            return second
        return first

    def as_written(self, schedule: Schedule) -> Attempt:
        return self.search(schedule)

    def replay(self, schedule: Schedule, like: Attempt, *, overtime: bool = False) -> Attempt:
        if not schedule:  # the baseline has shown that
            return replace(
                like, schedule=(), result=replace(like.result, steps=()), judgements=(), outcome=Outcome()
            )
        return self._try(schedule, like.outcome.aim)

    def close(self) -> None:
        self.learning.runner.kill_session()

    def _try_in_turn(self, schedule: Schedule, aim: Aim, *, again: bool = False) -> Attempt | None:
        """Run the serial orders that an overlap is compared with. Return a trial that has not got that far."""
        choice = self._choose(schedule, aim)
        spec = races.duplicate_in(choice.schedule)
        for serial in races.serial_orders(spec, both=again) if spec else ():
            if again or not self.learning.races.has_run(serial, choice.baseline):
                attempt = self._try(((serial,),), replace(aim, tests=(choice.selection.test,)))
                if not self.learning.races.has_run(serial, choice.baseline):
                    return attempt
        return None

    def _choose(self, schedule: Schedule, aim: Aim) -> Choice:
        if self._is_spoiled or self.learning.runner.has_left_a_process:
            self.learning.renew()
            self._is_spoiled = False
        self.lab.manual.validate([spec for turn in schedule for spec in turn])
        return self.learning.choose(schedule, aim)

    def _try(self, schedule: Schedule, aim: Aim) -> Attempt:
        lab, learning = self.lab, self.learning
        if unfinished := self._try_in_turn(schedule, aim):
            return unfinished
        choice = self._choose(schedule, aim)
        learning.prepare(choice.selection)
        lab.interception.begin(lab.topology.names)
        outcome = Outcome(replace(aim, tests=(choice.selection.test,)))
        self._options = replace(self._options, seed=(self._options.seed or 0) + 1)
        plan = replace(self._original, faults=choice.schedule)
        result = self._execute(command_plan(learning, choice, plan, outcome, self._known), outcome)
        attempt = Attempt(choice.schedule, plan, result, lab.judgements, outcome.calls, outcome)
        self._known.update(anomaly.identity for anomaly in outcome.proven)
        if RECOVERY in attempt.violated:
            self._known.add(NOT_RECOVERED)
        self._is_spoiled = outcome.needs_new_nodes or bool(attempt.error and not attempt.missed)
        return attempt


class CommandCheck(CommandTrials):
    """Runs a command under one schedule, and always leaves a report."""

    def __init__(self, lab: LabController, plan: Plan, argv: Sequence[str], logs: Path) -> None:
        super().__init__(lab, plan, Path(lab.options.directory), argv, logs)
        self._options, self._progress = lab.options, lab.progress

    def run(self, test: str) -> Attempt:
        """Learn the command, and try the plan's schedule with this test, or with any that it reaches."""
        try:
            self.learning.learn(None, is_for_search=False)
            return self.search(self._original.schedule() or (), Aim((test,) if test else ()))
        finally:
            self.close()

    def _is_worth_a_report(self, result: RunResult, outcome: Outcome) -> bool:
        return True


class CommandCampaign(Campaign):
    """A campaign with a command as its workload.

    Args:
        argv: The command.
        source: The file of the topology, for the line that replays a trial.

    The other arguments are those of `Campaign`. The plan must have no trial.
    """

    def __init__(
        self, lab: LabController, plan: Plan, options: CampaignOptions, argv: Sequence[str], source: str
    ) -> None:
        if (options.copies or 1) > 1:
            raise BadConfig(
                "a command runs on one copy of the system, because only one can have its ports; use --shard"
            )
        self._argv, self._source = tuple(argv), source
        super().__init__(lab, plan, replace(options, copies=1))

    def _names(self) -> tuple[str, Sequence[str]]:
        """Neither has a directory, because another job in CI may have other ones."""
        words = (Path(word).name if word.startswith("/") else word for word in self._argv)
        return Path(self._source).stem, [" ".join(words)]

    def _first_trials(self, directory: Path) -> Trials:
        self._trials = CommandTrials(
            self._lab, self._plan, directory / "trials", self._argv, directory / "logs"
        )
        return self._trials

    def _observe(self, context: StepContext) -> str:
        learning = self._trials.learning
        learning.learn(self._agenda.patterns)
        self._agenda.patterns = sorted(learning.patterns)
        self._is_observed, self._points, suite = True, learning.suite.points, learning.suite
        tests = f" in {quantity(len(suite.windows), 'test')}" if suite.windows else ""
        links = ", ".join(dict.fromkeys(point.link for point in self._points))
        return f"{quantity(len(self._points), 'point')}{tests}, on the links {links}"

    def _candidates(self, rng: random.Random) -> Candidates:
        learning = self._trials.learning
        return CommandCandidates(self._lab.driver, learning.suite, learning.launcher.test_hosts, rng)

    def _has_time(self, context: StepContext) -> bool:
        """The time is that of the search alone, and always allows one new fault, so that each campaign gets further."""
        return (
            not self._agenda.has_tried_any
            or context.history.now() < self._searching_since + self._options.seconds
        )

    def _claim(self) -> str:
        if not self._is_observed:
            return ""
        suite, lab = self._trials.learning.suite, self._lab
        nodes = {node.service or node.name for node in lab.topology.all_nodes}
        others = sorted(lab.driver.require(CommandAccess).running_services() - nodes)
        unjudged = suite.unjudged() + [f"the writes to {name}, because it is not a node" for name in others]
        unread = {
            point.link for point in suite.points if not point.label or point.target in suite.traces[0].gaps
        }
        if uncopied := self._coverage.places_without_effect(UNCOPYABLE):
            unjudged.append(f"the races of {', '.join(uncopied)}, because {UNCOPYABLE}")
        if self._agenda.left:
            unjudged.insert(0, "the writes that no trial has reached yet")
        text = claim({site.point.link for site in suite.sites if site.call.write} - unread, unjudged)
        return text if race_candidates(suite) else f"{text} {_NO_RACES}"

    def _replay_line(self, attempt: Attempt) -> str:
        options = ["--faults", format_schedule(attempt.schedule)]
        options += ["--test", attempt.outcome.test] if attempt.outcome.test else []
        options += [] if attempt.plan.settle is None else ["--settle", f"{attempt.plan.settle:g}"]
        options += [word for pattern in self._lab.topology.strict for word in ("--strict", pattern)]
        return shlex.join(["laila", "lab", "check", self._source, *options, "--", *self._argv])
