"""The harness of a campaign whose workload is the user's own test command."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from laila.errors import BadConfig, LabError
from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.copies import Copies
from laila.finder.campaign.harness import Ledger, Observation, OutOfTime
from laila.finder.campaign.options import CampaignOptions, Scope
from laila.finder.command.docker_shim import RACE_DIRECTORY, RACE_SOCKET, ComposeCall
from laila.finder.races.end_to_end.rerun import DUPLICATE
from laila.finder.races.end_to_end.search import EndToEndSearch
from laila.finder.races.in_process.agents import private_directory
from laila.finder.races.in_process.search import InProcessSearch
from laila.finder.suite.candidates import CommandCandidates
from laila.finder.suite.learning import Learning
from laila.finder.suite.trials import CommandTrials
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.faults.schedule import format_schedule
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, prepare_for_faults
from laila.lab.run.steps import Step, StepContext
from laila.lab.topology import ComposeSpec, KubernetesSpec, Topology
from laila.system.display.formatting import quantity

_FIRST_TRIAL = 30.0
"""Seconds that the first race or fault may take, even if the search has less time."""
_NO_DISKS = "a test that passes shows no lost fsync; set state_mib in a topology to try it anyway"


def prepare_for_command(topology: Topology, argv: Sequence[str], plan: Plan | None = None) -> Topology:
    """Return the topology for a command, with what the faults of a plan need. Raises BadConfig."""
    source = topology.source
    if isinstance(source, KubernetesSpec):
        raise BadConfig(
            f"{CommandAccess.missing}. On Kubernetes, write rules instead (docs/test/kubernetes.md)"
        )
    if not (isinstance(source, ComposeSpec) and source.files):
        raise BadConfig(
            f"{CommandAccess.missing}. If the tests start containers of their own, as with testcontainers, give those "
            "to Lab.adopt (docs/test/drivers.md)"
        )
    topology = prepare_for_faults(topology, plan or Plan(faults=topology.faults or ()))
    if not topology.state_mib:
        topology = replace(topology, excluded_faults={"power-loss": _NO_DISKS, **topology.excluded_faults})
    call = ComposeCall.of(argv)
    services = compose_file.read(source.files, source.profiles)["services"]
    tests = call.test_service if call else ""
    others = tuple(node for node in topology.nodes if (node.service or node.name) != tests)
    if (
        not others
        or tests not in services
        or any(tests in service["depends_on"] for service in services.values())
    ):
        tests = ""
        others = topology.nodes
    return replace(topology, nodes=others).prepared(
        eager_health_checks=True, relayed=True, for_command=True, test_service=tests
    )


class CommandHarness:
    """Runs a command as the workload of a campaign, which begins with its races.

    Args:
        plan: The times and the schedule, with `trial=False`.

    Raises:
        BadConfig: The options ask for several copies.
    """

    def __init__(self, lab: LabController, plan: Plan, options: CampaignOptions, scope: Scope) -> None:
        if (options.copies or 1) > 1:
            raise BadConfig(
                "a command runs on one copy of the system, because only one can have its ports; use --shard"
            )
        self._lab = lab
        self._plan = plan
        self._options = options
        self._scope = scope
        self._in_process: InProcessSearch | None = None
        self._races: EndToEndSearch | None = None
        self._is_observed = False

    @property
    def names(self) -> tuple[str, Sequence[str]]:
        system = Path(self._scope.source).stem + ("-races" if self._options.only_races else "")
        return self._scope.names(system)

    def open(self, ledger: Ledger) -> Copies:
        lab = self._lab
        directory = ledger.directory / "trials"
        self._ledger = ledger
        ledger.limit.deadline = math.inf  # the time is that of the search alone
        self._learning = Learning(
            lab,
            self._scope.argv,
            ledger.directory / "logs",
            ledger.limit,
            shows_values=self._scope.shows_values,
        )
        options = replace(lab.options, directory=directory, name="trial", seed=lab.seed)
        self._trials = CommandTrials(self._learning, self._plan, options, ledger.meanwhile)
        return Copies(self._trials, self._plan, directory)

    def observe(self, rng: random.Random) -> Observation:
        learning = self._learning
        ledger = self._ledger
        only_races = self._options.only_races
        learning.learn(ledger.agenda.patterns, runs_twice=not only_races)
        suite = learning.suite
        ledger.agenda.patterns = sorted(learning.setting.patterns)
        if DUPLICATE not in self._lab.topology.excluded_faults:
            self._races = EndToEndSearch(self._trials, ledger, self._scope)
            ledger.agenda.may_grow = learning.launcher.has_application
        faults = (
            None
            if only_races or not suite.points
            else CommandCandidates(self._lab.driver, suite, learning.launcher.test_hosts, rng)
        )
        self._is_observed = True
        ledger.limit.deadline = time.monotonic() + self._options.seconds
        # Even a short search gets further than the last one.
        shortest = time.monotonic() + _FIRST_TRIAL
        ledger.limit.applies = lambda: ledger.agenda.has_tried_any or time.monotonic() > shortest
        tests = f" in {quantity(len(suite.windows), 'test')}" if suite.windows else ""
        links = ", ".join(dict.fromkeys(point.link for point in suite.points))
        summary = f"{quantity(len(suite.points), 'point')}{tests}" + (
            f", on the links {links}" if links else ""
        )
        return Observation(summary, faults, self._races.candidates if self._races else ())

    def steps(self) -> Sequence[Step]:
        return [Step("races", "race the writing requests", self._race, vital=True)]

    def _race(self, context: StepContext) -> str:
        summary = self._races.run() if self._races else f"the topology excludes {DUPLICATE}"
        self._learning.recorder.keeps_history = False
        if not (self._races and self._learning.launcher.has_application):
            return summary
        search = InProcessSearch(self._ledger, context.progress, self._scope)
        self._in_process = search  # the report of an interrupted search needs it too
        self._race_in_process(search)
        if search.has_requests:
            summary = search.tally.summary
        else:
            self._in_process = None
        problem = "; ".join(search.errors) or (
            "" if self._races.candidates else search.why_nothing_was_raced()
        )
        if problem and self._options.only_races:
            raise LabError(problem)
        if problem:  # the faults can still be tried
            search.tally.unjudged[f"the races within the tests' process, because {problem}"] = None
        return summary

    def _race_in_process(self, search: InProcessSearch) -> None:
        """Run the command with the agents for races. If it fails, perhaps on old data, try once more on new nodes."""
        learning = self._learning
        learning.runner.end_session()
        for is_last in (False, True):
            if is_last or learning.needs_new_nodes:
                with suppress(OutOfTime):
                    learning.renew()
            with private_directory() as private:
                (short := private / RACE_DIRECTORY).symlink_to(learning.launcher.race_directory())
                with search.listening(short / RACE_SOCKET):
                    run = learning.run_with_agents(short, self._scope.test)
            if run.passed:
                return
        search.tally.unjudged[f"some races, because in their run the command {run.outcome}"] = None

    def claim(self) -> str:
        if self._options.only_races:
            return ""
        failures = self._ledger.failures
        return self._learning.suite.claim(has_exceptions=bool([*failures, *failures.suspicions]))

    def remarks(self) -> Sequence[str]:
        if not self._is_observed:
            return ()
        lab = self._lab
        suite = self._learning.suite
        races = self._races
        nodes = {node.service or node.name for node in lab.topology.all_nodes}
        others = sorted(lab.driver.require(CommandAccess).running_services() - nodes)
        uses_recordings = not (self._in_process and self._options.only_races) or (races and races.candidates)
        unjudged = [
            *(races.unjudged if races else ()),
            *(self._in_process.tally.unjudged if self._in_process else ()),
            *(suite.unrecorded() if uses_recordings else ()),
            *([] if self._options.only_races else suite.without_faults()),
            *(f"the writes to {name}, because it is not a node" for name in others),
            *self._learning.unjudged,
        ]
        if any(not candidate.is_race for candidate in self._ledger.agenda.left):
            unjudged.insert(0, "the writes that no trial has reached yet")
        of_races = (
            races.remarks()
            if races
            else [f"Races were not tried, because the topology excludes {DUPLICATE}."]
        )
        if self._in_process:
            of_races = [*(of_races if races and races.candidates else ()), *self._in_process.remarks]
        return [*of_races, *self._learning.remarks(unjudged)]

    def replay_line(self, attempt: Attempt) -> str:
        options = ["--faults", format_schedule(attempt.schedule)]
        options += ["--test", attempt.outcome.test] if attempt.outcome.test else []
        options += [] if attempt.plan.settle is None else ["--settle", f"{attempt.plan.settle:g}"]
        return self._scope.command_line("check", options)
