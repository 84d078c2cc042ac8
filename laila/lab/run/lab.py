"""The lab: start nodes, run plans on them, and remove them. `laila lab` and the pytest plugin both use it.

A lab is registered on disk before anything is created, so that `laila lab gc` can clean up after a killed controller.
An interrupt ends the steps of a run, but never the cleanup.
"""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab import drivers
from laila.lab.checkers.verdict import Judgement
from laila.lab.drivers import confinement, deployment, run_registry
from laila.lab.drivers.base import ALIVE, Driver, NodeState
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.interception import Interception
from laila.lab.drivers.linux import disks
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import healing
from laila.lab.history.record import History
from laila.lab.report import idle_links, render, run_folder
from laila.lab.report.evidence_page import causes_of
from laila.lab.report.result import Promise, RunResult, StepResult
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, SavedRun
from laila.lab.run import fault_selection, persistent_labs, trial_steps
from laila.lab.run.assertions import AssertionCollector
from laila.lab.run.events import noting_node_changes
from laila.lab.run.manual import ManualActions
from laila.lab.run.node import Node, Nodes
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.signals import uninterruptible
from laila.lab.run.step_runner import StepRunner
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import open_context, system_of
from laila.lab.topology import Topology
from laila.system.closable import Closable

ALREADY_RUNNING = "was already running"
"""The text of the first event of each node in a history that begins after the node's start."""


class _Stage(Enum):
    NEW = auto()
    PREPARED = auto()
    """Parts of the lab may exist, but its nodes have not all started."""
    STARTED = auto()
    KEPT = auto()
    """Closed, with its nodes left running as a persistent lab."""
    REMOVED = auto()


_CLOSED = (_Stage.KEPT, _Stage.REMOVED)


class LabController(Closable):
    """The nodes of one topology, on which any number of plans can run. A context manager.

    Creating a lab starts nothing. The nodes start with `start` or with the first `run`.

    Example:
        with LabController(topology, RunOptions(seed=7)) as lab:
            for faults in ("kill", "partition"):
                result = lab.run(Plan(workloads=("register",), faults=faults))
                print(result.verdict, result.directory)

    Args:
        topology: The nodes. Pass it through `prepare_for_faults` first if the plans inject disk or clock faults.
        options: The seed, the output directory and the driver.
        progress: Displays the steps as they run. By default nothing is displayed.
        mode: `up` marks the nodes so that `laila lab gc` spares them even if their record is lost.

    Raises:
        BadConfig: The driver is unknown or cannot run this topology.
        LabError: The driver does not work on this machine.
    """

    def __init__(
        self,
        topology: Topology,
        options: RunOptions | None = None,
        progress: ProgressDisplay | None = None,
        *,
        mode: str = "check",
    ) -> None:
        self.options = options or RunOptions()
        self.progress = progress or ProgressDisplay()
        self.seed = secrets.randbelow(1 << 31) if self.options.seed is None else self.options.seed
        self.judgements: tuple[Judgement, ...] = ()
        """The checkers' results of the latest run, as objects. Its `RunResult` has them as JSON."""
        self.ports: set[tuple[str, int]] = set()
        """The nodes and ports whose addresses clients have looked up during the latest run."""
        driver = self.options.driver
        topology = system_of(topology).for_driver(
            topology, driver if isinstance(driver, str) else driver.name
        )
        self._choice = drivers.choose(driver, topology) if isinstance(driver, str) else driver
        self._stage = _Stage.NEW
        self._run_count = 0
        self._environment: dict[str, Any] = {}
        self._left_behind: Sequence[str] = ()
        self._watchdog = ExitStack()
        self._register(topology, mode)

    def _register(self, topology: Topology, mode: str) -> None:
        """Register a new run, and create everything that belongs to its nodes."""
        self.driver = register(topology, self._choice.name, mode)
        self.driver.passwords.learn(self.options.command)
        self._assertions = AssertionCollector(self.driver)
        self.interception = Interception(self.driver)
        try:
            self.manual = ManualActions(self.driver, self.seed, self.wait_ready, self.interception)
            """Injects faults and controls nodes outside of a plan. Its actions appear in the reports of runs."""
            if self.driver.needs_watchdog:
                self._watchdog.callback(persistent_labs.start_watchdog(self.run_id).close)
        except BaseException:
            with closing(self.driver):
                self.driver.run.forget()
            raise

    @property
    def topology(self) -> Topology:
        return self.driver.topology

    @property
    def _started(self) -> bool:
        return self._stage is _Stage.STARTED

    @property
    def run_id(self) -> str:
        """The id by which other `laila lab` commands find this lab."""
        return self.driver.run.run_id

    @property
    def nodes(self) -> dict[str, Node]:
        """The nodes by name."""
        return Nodes(self)

    def fault(self, spec: str) -> AbstractContextManager[list[str]]:
        """Inject a fault for the duration of a block. See `laila.testing.Lab.fault`."""
        return self.manual.fault(spec)

    def copy(self, number: int) -> LabController:
        """Return another lab with the same topology and driver. Its nodes have not started."""
        options = replace(self.options, seed=self.seed + (number << 20), keep=False, driver=self._choice)
        return LabController(self.topology, options)

    def start(self, progress: ProgressDisplay | None = None) -> None:
        """Start the nodes and wait until they are ready. Raises LabError or BadConfig if they do not start."""
        if self._started:
            return
        self._require_usable()
        with closing(
            open_context(self.driver, self.manual.history, progress or self.progress, self.seed)
        ) as context:
            runner = StepRunner(context, fail_fast=True)
            runner.run(self._start_steps(Plan(trial=False), None))
        if (
            self._stage is _Stage.STARTED
        ):  # by the first step, but a lab whose later steps failed must not be kept
            self._stage = _Stage.PREPARED
        runner.raise_on_failure()
        self._stage = _Stage.STARTED

    def start_or_save_logs(self) -> None:
        """Start the nodes. If that fails, save the output of all services; the error says where it is."""
        try:
            self.start()
        except LabError as error:
            if self._stage is not _Stage.PREPARED:
                raise
            directory = self.make_directory("start")
            run_folder.save_logs(directory, self.driver)
            has_disks = self.driver.run.facts.get(disks.FACT, {}).get("volumes")
            hint = f". Each volume is on a disk of {self.topology.state_mib} MiB; state_mib in a topology sets that"
            raise LabError(
                f"{error}{hint if has_disks else ''}. All output is in {directory / 'logs'}"
            ) from error

    def adopt(self) -> None:
        """Take over nodes that are already running, instead of starting them."""
        self._stage = _Stage.PREPARED
        self.driver.prepare()
        self._assertions.start()
        with self._scratch_context() as context:
            context.session.attach(context.names, healthy=False)
            context.session.survey()
        self._stage = _Stage.STARTED

    def run(
        self,
        plan: Plan,
        *,
        last: bool = False,
        options: RunOptions | None = None,
        progress: ProgressDisplay | None = None,
        report_if: Callable[[RunResult], bool] | None = None,
    ) -> RunResult:
        """Run a plan, starting the nodes first if necessary, and write its report to a new directory.

        A misbehaving system does not raise an error; it shows in the result's verdict.

        Args:
            plan: What to run.
            last: Close the lab as the run's final step, so that the verdict covers the cleanup. An interrupted last
                run returns its result instead of raising KeyboardInterrupt.
            options: The seed, the directory and the name of this run, in place of the lab's.
            progress: Displays this run, in place of the lab's display.
            report_if: Decides whether the run leaves its directory. Without a report, a short run is much faster.

        Raises:
            BadConfig: The plan names an unknown workload, fault or node.
            LabError: The nodes are running and do not support a fault that the plan names.
        """
        if self._started:
            self._retire_one_shots()
        options = options or self.options
        seed = self.seed if options is self.options or options.seed is None else options.seed
        plan = plan.for_trial(self.topology, self.nodes)
        self.ports.clear()
        self._run_count += 1
        number = "" if last and self._run_count == 1 else f"-{self._run_count}"
        checks = self._checks(plan, number)
        directory = run_folder.make(options.directory, f"{options.name or self.run_id}{number}")

        def deferred_checks() -> list[Step]:
            nonlocal plan
            if plan.deferred is None:
                return []
            plan = plan.deferred(self.topology).for_trial(self.topology, self.nodes)
            return self._checks(plan, number)

        evidence = None if report_if else directory
        opening = self._attach_steps(evidence) if self._started else self._start_steps(plan, evidence)
        cleanup = self._remove_step(directory) if last else self._detach_step(evidence)
        with (
            History(directory / HISTORY, self.driver.passwords) as history,
            noting_node_changes(history, self.driver),
        ):
            context = open_context(self.driver, history, progress or self.progress, seed)
            runner = StepRunner(context)
            late_steps = self._late_steps if checks or plan.deferred else None
            runner.run([*opening, *checks], cleanup, late_steps, deferred_checks)
            result = self._write_report(directory, context, runner.results, seed, plan.promises, report_if)
        if runner.interrupt is not None and not last:
            if (report := result.directory / run_folder.REPORT).exists():
                runner.interrupt.add_note(f"report: {report}")
            raise runner.interrupt
        return result

    def close(self) -> None:
        """Heal all faults and remove the nodes, or keep them if the options say so. Safe to call twice.

        Raises LabError, listing what could not be removed.
        """
        if self._stage in _CLOSED:
            return
        if self.options.keep and self._started:
            self.keep()
            return
        has_parts = self._stage is not _Stage.NEW
        self._stage = _Stage.REMOVED
        with uninterruptible(), self._watchdog, closing(self.driver):
            self._assertions.close()
            self.manual.close()
            self.interception.close()
            if has_parts:
                self._left_behind = healing.end(self.driver)
            else:
                self.driver.run.forget()
        if self._left_behind:
            raise LabError(f"left behind: {', '.join(self._left_behind)}; try laila lab gc")

    def keep(self) -> None:
        """Close the lab, but leave its nodes running as a persistent lab."""
        self._assertions.close()
        self.manual.close()
        self.interception.close()
        persistent_labs.save_passwords(self.driver)
        self.driver.run = run_registry.make_persistent(self.driver.run)
        self._stage = _Stage.KEPT
        self._watchdog.close()
        with closing(self.driver):
            self.driver.hand_over()

    # -- between runs

    def validate(self, plan: Plan) -> None:
        """Check a plan's faults without injecting any. Raises as `run` does."""
        self._require_usable()
        if plan.trial and self._started:
            fault_selection.select(self.driver, plan, trial_steps.client_kinds(self.topology, plan))
        elif plan.trial or plan.faults:
            fault_selection.validate(self.driver, plan)

    def wait_ready(self, node: str) -> None:
        """Wait until a node that was started is ready. Raises LabError with its last output if it is not."""
        with self._scratch_context() as context:
            context.session.wait_ready(node)

    @contextmanager
    def _scratch_context(self) -> Iterator[StepContext]:
        with (
            tempfile.TemporaryDirectory() as scratch,  # what the session records here is not a manual action
            History(Path(scratch) / HISTORY) as history,
            closing(open_context(self.driver, history, ProgressDisplay(), self.seed)) as context,
        ):
            yield context

    def restore(self) -> None:
        """Heal all faults, and resume or start every node that is not running. Raises LabError on failure."""
        if left := healing.heal_all(self.driver):
            raise LabError(f"could not undo {'; '.join(left)}")
        self._retire_one_shots()
        for name in self.topology.names:
            self.driver.refresh(name)
            state = self.driver.state(name)
            if state is NodeState.PAUSED:
                self.driver.require(Pausing).resume(name)
            elif state is not NodeState.RUNNING:
                self.driver.start(name)
            else:
                continue
            self.wait_ready(name)

    def recreate(self, progress: ProgressDisplay | None = None) -> None:
        """Replace the nodes with new ones that have no data. Raises LabError if they do not start."""
        topology = self.topology.prepared(relayed=self.interception.in_use, is_built=True)
        finished = topology.preparation.one_shots
        topology = replace(
            topology, extra_nodes=tuple(node for node in topology.extra_nodes if node.service not in finished)
        )
        # In the main thread, closing would ignore an interrupt, and the caller would go on with new nodes.
        with ThreadPoolExecutor(1, "laila-close") as thread:
            thread.submit(self.close).result()
        self._register(topology, self.driver.run.mode)
        self._stage = _Stage.NEW
        self.start(progress)
        self.reset(self.options.name, self.options.command)

    def retire(self, names: Collection[str]) -> None:
        """Stop treating these services as nodes, because they have done their work and exited."""
        topology = self.topology
        finished = tuple(
            replace(node, service=node.service or node.name) for node in topology.nodes if node.name in names
        )
        self.driver.topology = replace(
            topology,
            nodes=tuple(node for node in topology.nodes if node.name not in names),
            extra_nodes=topology.extra_nodes + finished,
            keep_alive=tuple(name for name in topology.keep_alive if name not in names),
        ).prepared(one_shots=topology.preparation.one_shots + tuple(node.service for node in finished))

    def _retire_one_shots(self) -> None:
        applications = (node.name for node in self.topology.nodes if node.application)
        if finished := list(filter(self.driver.has_finished, applications)):
            self.retire(finished)

    def make_directory(self, kind: str) -> Path:
        """Create an output directory for something other than a single run."""
        self._run_count += 1
        return run_folder.make(
            self.options.directory, f"{self.options.name or self.run_id}-{kind}-{self._run_count}"
        )

    def reset(self, name: str, command: str) -> None:
        """Prepare for another test: set these two options, forget the manual actions, and restart from the seed."""
        self.options = replace(self.options, name=name, command=command)
        self.manual.close()
        self.manual = ManualActions(self.driver, self.seed, self.wait_ready, self.interception)
        for node in self.topology.names:
            self.manual.note("up", ALREADY_RUNNING, node)

    def report_failure(self, message: str) -> Path:
        """Write a report of the manual actions, for a failure outside of a run. Returns its directory."""
        history = self.manual.history
        step = StepResult("test", "the test", "failed", message, seconds=history.now())
        name = self.options.name or f"{self.topology.name}-{self.run_id}"
        directory = run_folder.make(self.options.directory, name)
        with closing(open_context(self.driver, history, ProgressDisplay(), self.seed)) as context:
            context.trial.faults = [record.to_dict(history.began) for record in self.manual.injected]
        history.close()
        confinement.blocked(self.driver)
        shutil.copyfile(self.driver.run.path / HISTORY, directory / HISTORY)
        self._save_environment(directory)
        run_folder.save_logs(directory, self.driver)
        self._write_report(directory, context, [step], self.seed)
        return directory

    def _require_usable(self) -> None:
        if self._stage in _CLOSED:
            raise LabError("the lab is closed")
        if self._stage is _Stage.PREPARED:
            raise LabError("the lab's nodes did not start; close it and create another")

    # -- the lab's own steps

    def _checks(self, plan: Plan, key_suffix: str) -> list[Step]:
        """Return all steps of a plan. Raises as `run` does."""
        trial = trial_steps.steps(self.topology, plan, self.manual.during, key_suffix=key_suffix)
        self.validate(plan)
        return [*plan.steps, *trial, *plan.final_steps]

    def _start_steps(self, plan: Plan, directory: Path | None) -> list[Step]:
        def prepare(context: StepContext) -> str:
            if directory is not None:
                self._save_environment(directory)
            for earlier in persistent_labs.collect_abandoned(self.driver.run.driver):
                outcome = f"could not remove {', '.join(earlier.left)} of" if earlier.left else "removed"
                context.progress.print(f"{outcome} the run {earlier.run_id}, which was killed")
            self._stage = _Stage.PREPARED
            self.driver.prepare()
            if directory is not None and self.topology.image_recipes:
                self._save_environment(directory)  # with the ids of the images that were just built
            self._assertions.start()
            if plan.trial:
                trial_steps.announce_faults(context, plan)
            return f"run {self.run_id}"

        def start(step: Step, context: StepContext) -> str:
            detail = step.run(context)
            self._retire_one_shots()
            self._stage = _Stage.STARTED
            return detail

        first, *others = system_of(self.topology).start_steps(self.topology)
        return [
            Step("prepare", "create network, volumes, secrets", prepare, explanation=_PREPARE_EXPLANATION),
            replace(first, run=partial(start, first)),
            *others,
        ]

    def _attach_steps(self, directory: Path | None) -> list[Step]:
        def attach(context: StepContext) -> str:
            if directory is not None:
                self._save_environment(directory)
            self.manual.refresh()
            idle = self.manual.idle()
            for name in context.names:
                state = self.driver.state(name)
                if state in ALIVE:
                    context.history.event("up", ALREADY_RUNNING, node=name)
                elif state is NodeState.EXITED and name in idle:
                    context.down.add(name)
            if reachable := [name for name in context.names if name not in idle]:
                context.session.attach(reachable, healthy=not self.manual.active_faults)
            return f"{len(reachable)} of {len(context.names)} nodes"

        return [Step("attach", "connect to the running nodes", attach)]

    def _late_steps(self, context: StepContext) -> list[Step]:
        return [*trial_steps.coverage_steps(context), *self._assertions.steps(context)]

    def _detach_step(self, directory: Path | None) -> Step:
        def detach(context: StepContext) -> str:
            context.close()
            if directory is not None:
                run_folder.save_logs(directory, self.driver)
            confinement.blocked(self.driver)  # for the report, which is written when the nodes may be gone
            return "the nodes keep running"

        return Step("detach", "stop the clients and save the logs", detach)

    def _remove_step(self, directory: Path) -> Step:
        def remove(context: StepContext) -> str:
            try:
                self._detach_step(directory).run(context)
            finally:
                self.close()
            if self._stage is _Stage.KEPT:
                return f"kept as requested; remove it with: laila lab down {self.run_id}"
            if written := deployment.written(self.driver):
                return f"removed, except for what it wrote to {'; '.join(written)}"
            return "nothing of this run is left"

        return Step("remove", "remove the lab", remove, explanation=_REMOVE_EXPLANATION)

    # -- the report

    @property
    def command(self) -> str:
        """How to reproduce the runs of this lab."""
        return self.options.command or f"the same test with seed={self.seed}"

    def _save_environment(self, directory: Path) -> None:
        self._environment = run_folder.environment(self.driver, self.seed, self.command)
        run_folder.write_json(directory / ENVIRONMENT, self._environment)

    def result_of(self, history: History, steps: Sequence[StepResult]) -> RunResult:
        """Return the result of these steps, without anything that a trial adds. Raises LabError."""
        confinement.blocked(self.driver)
        return self._result_so_far(history, steps)

    def _result_so_far(self, history: History, steps: Sequence[StepResult]) -> RunResult:
        return RunResult(
            run_id=self.run_id,
            topology=self.topology.name,
            driver=self.driver.name,
            driver_reason=self._choice.reason,
            nodes=self.topology.names,
            seed=self.seed,
            command=self.command,
            started=history.started,
            seconds=history.now(),
            steps=tuple(steps),
            blocked=tuple(confinement.noted(self.driver)),
        )

    def _write_report(
        self,
        directory: Path,
        context: StepContext,
        steps: Sequence[StepResult],
        seed: int,
        promises: tuple[Promise, ...] = (),
        report_if: Callable[[RunResult], bool] | None = None,
    ) -> RunResult:
        """Write result.json, junit.xml and report.html, and return the result. See `run` for `report_if`."""
        history = context.history
        trial = context.trial
        self.judgements = tuple(trial.judgements)
        result = replace(
            self._result_so_far(history, steps),
            seed=seed,
            promises=promises,
            judgements=tuple(judgement.to_dict() for judgement in trial.judgements),
            faults=tuple(trial.faults),
            skipped_faults=trial.skipped_faults,
            idle_links=idle_links.find(trial.faults),
            unaffected_volumes=tuple(trial.unaffected_volumes),
            exits=trial.exits,
            operations=dict(history.counts),
            trial_operations=trial.operations,
            client_errors=tuple(history.errors.most_common()),
            errors_without_faults=tuple(trial.errors_without_faults),
            summary=trial.summary or context.session.summary(),
            left_behind=tuple(self._left_behind),
            written_storage=tuple(deployment.written(self.driver)),
            directory=directory,
        )
        if report_if is not None:
            if not report_if(result):
                shutil.rmtree(directory, ignore_errors=True)
                return result
            self._save_environment(directory)
            run_folder.save_logs(directory, self.driver)
        saved = SavedRun(directory, result, history, self._environment)
        result = replace(result, causes=tuple(causes_of(saved)))
        result = run_folder.save_result(result, self.driver.passwords)
        render.publish(replace(saved, result=result))
        return replace(result, command=self.command)  # the user must be able to paste it


def register(topology: Topology, driver: str, mode: str) -> Driver:
    """Register a new run, before any part of it exists, and return its driver."""
    topology = topology.completed()
    run = run_registry.Run(
        run_registry.new_run_id(), driver, topology.to_dict(), mode, ProcessId.of(os.getpid())
    )
    try:
        run.save()
        return drivers.make(run, topology)
    except BaseException:
        run.forget()
        raise


_PREPARE_EXPLANATION = (
    "The lab could not create the nodes' images, network, volumes or files, so nothing was checked. The error comes "
    "from the container engine or the operating system."
)
_REMOVE_EXPLANATION = "A run must leave nothing behind. `laila lab gc` removes whatever is still there."
