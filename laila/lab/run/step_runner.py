"""Run steps in order, and turn the way each one ends into a `StepResult`.

CheckFailed makes a step `failed`. Any other exception makes it an `error`, because then it has proved nothing. A step
that is not supported on this machine is `skipped`; in CI that makes the verdict unknown.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace

from laila.errors import LabError, LailaError
from laila.lab.drivers import confinement
from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.report.result import StepResult
from laila.lab.run.signals import uninterruptible
from laila.lab.run.steps import CheckFailed, SkipStep, Step, StepContext

DISPLAYED_EVIDENCE = 8
"""The lines of evidence that the progress display shows. The report has all of them."""


class StepRunner:
    """Runs the steps of one run, shows their progress, and collects their results."""

    def __init__(self, context: StepContext, *, fail_fast: bool = False) -> None:
        self.results: list[StepResult] = []
        self.interrupt: KeyboardInterrupt | None = None
        """The interrupt that ended the steps early, if any."""
        self._context = context
        self._fail_fast = fail_fast
        self._errors: dict[str, Exception] = {}

    def run(
        self,
        steps: Sequence[Step],
        cleanup: Step | None = None,
        late_steps: Callable[[StepContext], Sequence[Step]] | None = None,
        deferred: Callable[[], Sequence[Step]] | None = None,
    ) -> None:
        """Run the steps, and then `cleanup`, which always runs and cannot be interrupted.

        If the first step fails, the others are skipped. If a later vital step fails, only those marked `always` run.
        `deferred` is called if all steps have succeeded, and returns those that follow them.
        `late_steps` is called before the cleanup, and returns steps that could not be planned in advance.
        """
        self._context.progress.plan({step.key: step.title for step in (*steps, cleanup) if step})
        try:
            self._run_each(steps[1:], opened=self._run_one(steps[0]))
            if deferred is not None and all(result.state == "ok" for result in self.results):
                further = self._plan_further(deferred)
                steps = [*steps, *further]
                self._run_each(further)
            for step in late_steps(self._context) if late_steps else ():
                self._context.progress.add(step.key, step.title)
                self._run_one(step)
        except KeyboardInterrupt as interrupt:
            self.interrupt = interrupt
            for step in steps[len(self.results) :]:
                self._skip(step, f"interrupted by {interrupt}" if str(interrupt) else "interrupted")
        finally:
            if cleanup is not None:
                with uninterruptible():
                    self._run_one(cleanup)

    def raise_on_failure(self) -> None:
        """Raise the interrupt, or else a LailaError for the first step that did not succeed."""
        if self.interrupt is not None:
            raise self.interrupt
        for result in self.results:
            error = self._errors.get(result.key)
            if isinstance(error, LailaError) and str(error) == result.detail:
                raise error
            if error is not None:
                raise LabError("; ".join((result.detail, *result.evidence[:3]))) from error

    def _plan_further(self, deferred: Callable[[], Sequence[Step]]) -> Sequence[Step]:
        """Announce and return the deferred steps. If they cannot be planned, record that as a step's error."""
        progress = self._context.progress
        try:
            further = deferred()
        except LailaError as error:
            failure = StepResult("plan", "plan the check", "error", str(error))
            progress.add(failure.key, failure.title)
            self._record(failure, self._context.history.now())
            return ()
        for step in reversed(further):
            progress.add(step.key, step.title)
        return further

    def _run_each(self, steps: Sequence[Step], *, opened: bool = True) -> None:
        aborted = not opened
        for step in steps:
            if aborted and not (step.always and opened):
                self._skip(step, "an earlier step did not succeed")
            elif not self._run_one(step) and (step.vital or self._fail_fast):
                aborted = True

    def _run_one(self, step: Step) -> bool:
        """Run a step and record its result. Returns False if it failed or raised an error."""
        context = self._context
        began = context.history.now()
        context.step = step.key
        context.progress.begin(step.key)
        context.history.event("step", step.title)
        try:
            result = _result(step, "ok", step.run(context))
        except KeyboardInterrupt:
            self._record(_result(step, "error", "interrupted"), began)
            raise
        except Exception as error:
            result = _result_of_error(step, error)
            is_first = all(earlier.state in ("ok", "skipped") for earlier in self.results)
            is_explained = is_first and bool(self.results) and result.state != "skipped"
            if is_explained:
                result = self._with_causes(result)
            if (is_explained and result.state == "error") or (
                step.needs_network and result.state == "failed"
            ):
                result = self._with_blocked(result)
            self._errors[step.key] = error
        self._record(result, began)
        return result.state in ("ok", "skipped")

    def _with_causes(self, result: StepResult) -> StepResult:
        """Add what the nodes and the driver know, unless the step has said it already."""
        try:
            causes = [cause for cause in self._context.session.causes() if cause not in result.detail]
        except LailaError:  # it would hide the error that it should explain
            return result
        return replace(result, detail="; ".join((result.detail, *causes)))

    def _with_blocked(self, result: StepResult) -> StepResult:
        """If the lab has kept the nodes from reaching something, they are not to blame."""
        try:
            blocked = confinement.blocked(self._context.driver)
        except LabError as error:
            return replace(result, state="error", detail=f"{result.detail}; {error}")
        if not blocked:
            return result
        return replace(result, state="error", detail=f"{result.detail}; {confinement.explanation(blocked)}")

    def _skip(self, step: Step, reason: str) -> None:
        self._record(_result(step, "skipped", reason), self._context.history.now())

    def _record(self, result: StepResult, began: float) -> None:
        history = self._context.history
        progress = self._context.progress
        self.results.append(replace(result, began=began, seconds=history.now() - began))
        progress.end(result.key, result.state, result.detail)
        if result.state in ("failed", "error"):
            history.event("note", f"{result.title}: {result.detail}")
            for line in result.evidence[:DISPLAYED_EVIDENCE]:
                progress.print(f"         {line}")


def _result(step: Step, state: str, detail: str, evidence: Sequence[str] = ()) -> StepResult:
    return StepResult(
        step.key, step.title, state, detail, evidence=tuple(evidence), explanation=step.explanation
    )


def _result_of_error(step: Step, error: Exception) -> StepResult:
    if isinstance(error, CheckFailed):
        return replace(_result(step, "failed", str(error), error.evidence), promise=error.promise)
    if isinstance(error, SkipStep):
        return replace(
            _result(step, "skipped", str(error)), unsupported=True, excused=not os.environ.get("CI")
        )
    if isinstance(error, FaultHadNoEffect):
        return replace(_result(step, "error", str(error)), miss=error.miss or "")
    if isinstance(error, LailaError):
        return _result(step, "error", str(error))
    return _result(step, "error", f"{type(error).__name__}: {error}", traceback.format_exception(error)[-4:])
