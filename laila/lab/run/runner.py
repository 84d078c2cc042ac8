"""Run one check: register, prepare, steps, logs, removal, report. Everything that it made is removed in any case.

Ctrl-C, SIGTERM and SIGHUP end the steps, but not the removal. A step's CheckFailed makes the verdict failed; any other
error makes it unknown, because nothing was shown. When a vital step does not succeed, the later steps are skipped,
except those marked `always`. A step that cannot be done on this machine is skipped with its reason; in CI that makes
the verdict unknown.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from laila.errors import LabError, LailaError
from laila.lab import drivers, run_registry
from laila.lab.drivers import Choice
from laila.lab.drivers.base import Driver
from laila.lab.faults import healing
from laila.lab.history.record import History
from laila.lab.process_id import ProcessId
from laila.lab.report import render as report
from laila.lab.report import run_folder
from laila.lab.report.evidence_page import causes_of
from laila.lab.report.result import RunResult, StepResult
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, RESULT, SavedRun, environment
from laila.lab.run import trial_steps as trials
from laila.lab.run.plan import CheckPlan
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.steps import CheckContext, CheckFailed, Step, Unsupported
from laila.lab.run.system import open_context, system_of
from laila.lab.signals import interruptible, uninterruptible
from laila.lab.topology import Topology

SHOWN = 8
"""Lines of evidence that the progress display shows; the report has all of them."""


@dataclass(frozen=True, slots=True)
class CheckOptions:
    """The options of a check."""

    plan: CheckPlan
    choice: Choice
    seed: int
    command: str
    out: str = "lab-runs"
    keep: bool = False
    fail_fast: bool = False
    """After the first failed step, run only the steps marked `always`."""


def begin(topology: Topology, choice: Choice, mode: str) -> Driver:
    """Register a new run, before any part of it exists, and return its driver."""
    topology = topology.completed()
    controller = ProcessId.of(os.getpid())
    run = run_registry.Run(run_registry.new_run_id(), choice.name, topology.to_dict(), mode, controller)
    try:
        run.save()
        return drivers.make(run, topology)
    except BaseException:
        run.forget()
        raise


@contextmanager
def _registered(topology: Topology, choice: Choice, mode: str) -> Iterator[tuple[Driver, ExitStack]]:
    """Begin a run that signals interrupt. Yield its driver, and a stack that removes its record at the end.

    Clear that stack before a part of the run is made: from then on, the removal of the parts removes the record.
    """
    with interruptible(), ExitStack() as unused, closing(begin(topology, choice, mode)) as driver:
        unused.callback(driver.run.forget)
        yield driver, unused


def check(order: CheckOptions, progress: ProgressDisplay) -> tuple[RunResult, Path]:
    """Run the steps and judge. Nothing keeps running afterwards, unless `keep` is set."""
    plan = order.plan
    with _registered(plan.topology, order.choice, "check") as (driver, unused):
        if plan.trial is not None:
            trials.validate_spec(driver, plan.trial)
        folder = run_folder.make(order.out, driver.run.run_id)
        with History(folder / HISTORY) as history:
            context = open_context(driver, history, progress, order.seed)
            work = _Work(order, context, folder)
            work.run(unused)
            steps = sorted(work.results, key=lambda result: result.key == "remove")
            return write_result(
                folder, context, steps, work.environment, order.choice.reason, work.left
            ), folder


def up(topology: Topology, choice: Choice, progress: ProgressDisplay) -> run_registry.Run:
    """Start all nodes, wait until every directed link is up, and leave them running. Raises LabError with the reason
    after a failure, which removes all.
    """
    order = CheckOptions(
        CheckPlan(topology, tuple(system_of(topology).start_steps(topology))), choice, 0, "", keep=True
    )
    with (
        _registered(topology, choice, "up") as (driver, unused),
        History(driver.run.path / HISTORY) as history,
    ):
        work = _Work(order, open_context(driver, history, progress, 0))
        work.run(unused)
    for result in work.results:
        if result.state != "ok":
            why = "; ".join((result.detail, *result.evidence))
            raise LabError(f"the lab did not come up: {result.title}: {why}")
    return driver.run


def attempt(step: Step, context: CheckContext) -> StepResult:
    """Run one step. Its result is `error` after an unexpected error, because nothing was shown."""
    began = context.history.now()

    def ended(state: str, detail: str, evidence: Sequence[str] = (), excused: bool = False) -> StepResult:
        seconds = context.history.now() - began
        return StepResult(
            step.key, step.title, state, detail, began, seconds, tuple(evidence), excused, step.explanation
        )

    try:
        return ended("ok", step.run(context))
    except CheckFailed as failure:
        return ended("failed", str(failure), failure.evidence)
    except Unsupported as hindrance:
        return ended("skipped", str(hindrance), excused=not os.environ.get("CI"))
    except LailaError as error:
        return ended("error", str(error))
    except Exception as error:
        return ended("error", f"{type(error).__name__}: {error}", traceback.format_exception(error)[-4:])


def write_result(
    folder: Path,
    context: CheckContext,
    steps: Sequence[StepResult],
    environment: Mapping[str, Any],
    reason: str,
    left: Sequence[str] = (),
) -> RunResult:
    """Write the result of a run into its folder, with junit.xml and the page. `reason`: why it has this driver."""
    context.facts["client_errors"] = context.history.errors.commonest()
    facts = {k: v for k, v in context.facts.items() if isinstance(v, str | int | float | dict | list | tuple)}
    result = RunResult(
        run_id=context.driver.run.run_id,
        topology=context.topology.name,
        driver=context.driver.name,
        driver_reason=reason,
        nodes=context.names,
        seed=environment["seed"],
        command=environment["command"],
        started=context.history.started,
        seconds=context.history.now(),
        steps=tuple(steps),
        facts={**facts, "operations": dict(context.history.counts)},
        left_behind=tuple(left),
        summary=context.session.summary(),
    )
    if found := causes_of(SavedRun(folder, result, context.history, environment)):
        result = replace(result, facts={**result.facts, "causes": found})
    run_folder.write_json(folder / RESULT, result.to_dict())
    report.publish(SavedRun(folder, result, context.history, environment))
    return result


class _Work:
    """Runs a plan, and keeps the results. `folder` is None for a lab that stays: it leaves no evidence."""

    def __init__(self, order: CheckOptions, context: CheckContext, folder: Path | None = None) -> None:
        self.plan, self.order, self.context, self.folder = order.plan, order, context, folder
        self.driver, self.history, self.progress = context.driver, context.history, context.progress
        self.results: list[StepResult] = []
        self.left: Sequence[str] = ()
        self.environment: dict[str, Any] = {"seed": order.seed, "command": order.command}

    def run(self, unused: ExitStack) -> None:
        prepare = Step(
            "prepare",
            "make network, volumes, secrets",
            self._prepare,
            explanation="The lab could not create the nodes' network, volumes or files, so no check ran.",
        )
        remove = Step(
            "remove",
            "remove what was made",
            self._remove,
            explanation="A run must leave nothing behind. `laila lab gc` removes what is still there.",
        )
        self.progress.plan({step.key: step.title for step in (prepare, *self.plan.steps, remove)})
        try:
            try:
                unused.pop_all()
                self._steps(prepare)
            finally:
                with uninterruptible():
                    self._one(remove)
        except KeyboardInterrupt as interrupt:
            why = f"interrupted{f' by {interrupt}' if str(interrupt) else ''}"
            done = {result.key for result in self.results}
            for step in self.plan.steps:
                if step.key not in done:
                    self._record(step, "skipped", why)

    def _steps(self, prepare: Step) -> None:
        prepared = self._one(prepare)
        vital_failed = not prepared
        for step in self.plan.steps:
            if vital_failed and not (step.always and prepared):
                self._record(step, "skipped", "an earlier step did not succeed")
                continue
            vital = step.vital or self.order.fail_fast
            vital_failed = (not self._one(step) and vital) or vital_failed

    def _prepare(self, context: CheckContext) -> str:
        self.environment = environment(self.driver, self.order.seed, self.order.command)
        if self.folder is not None:
            run_folder.write_json(self.folder / ENVIRONMENT, self.environment)
        self.driver.prepare()
        if self.plan.trial is not None:
            trials.foresee(context, self.plan.trial)
        return f"{self.driver.name} driver ({self.order.choice.reason}), run {self.driver.run.run_id}"

    def _one(self, step: Step) -> bool:
        """Run one step; False when it did not succeed. One that is impossible here does not count."""
        self.context.step = step.key
        began = self.history.now()
        self.progress.begin(step.key)
        self.history.event("step", step.title)
        try:
            result = attempt(step, self.context)
        except KeyboardInterrupt:
            self._record(step, "error", "interrupted", began)
            raise
        self._keep(result)
        return result.state in ("ok", "skipped")

    def _record(self, step: Step, state: str, detail: str, began: float | None = None) -> None:
        now = self.history.now()
        began = now if began is None else began
        self._keep(
            StepResult(step.key, step.title, state, detail, began, now - began, explanation=step.explanation)
        )

    def _keep(self, result: StepResult) -> None:
        self.results.append(result)
        self.progress.end(result.key, result.state, result.detail)
        if result.state in ("failed", "error"):
            self.history.event("note", f"{result.title}: {result.detail}")
            for line in result.evidence[:SHOWN]:
                self.progress.say(f"         {line}")

    def _remove(self, context: CheckContext) -> str:
        """Save the logs, then remove the run; both always, also after an interrupt."""
        try:
            context.close()
            if self.folder is not None:
                run_folder.save_logs(self.folder, self.driver)
            needed = "start" if self.folder is not None else self.plan.steps[-1].key
            if self.order.keep and any((one.key, one.state) == (needed, "ok") for one in self.results):
                self.driver.run = run_registry.make_persistent(self.driver.run)
                return f"kept, as asked; end it with: laila lab down {self.driver.run.run_id}"
            self.left = healing.end(self.driver)
        except (LailaError, OSError) as error:
            self.left = [str(error)]
        if self.left:
            raise LabError(f"left behind: {', '.join(self.left)}; try laila lab gc")
        return "nothing of this run is left"
