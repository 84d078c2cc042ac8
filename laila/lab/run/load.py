"""Keeps a workload running while a step aims its own faults. It is a trial without a schedule.

def crash(load: Load) -> None:
    with fault_journal.injected(Kill(aimed_faults(context), FaultSpec("kill", groups=(("db1",),)))):
        ...
    load.wait_served("after the crash")

ops = under_load(context, workload, invoke, crash)
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement, Verdict
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext, NotServed
from laila.lab.run.client import Client, ClientResult
from laila.lab.run.plan import Plan
from laila.lab.run.steps import CheckFailed, StepContext
from laila.lab.run.trial import Trial
from laila.lab.run.trial_steps import make_exit_watch, make_fault_context
from laila.lab.workloads.base import ClientId, Invocation, Workload

Invoke = Callable[[ClientId, Invocation], ClientResult]
"""Runs an operation of a client within the step's own timeout, and records it in the history."""


@dataclass(frozen=True, slots=True)
class Load:
    """What a step can ask of the clients while they work."""

    _trial: Trial

    @property
    def ops(self) -> list[Op]:
        """The operations that have ended so far."""
        return [op for ops in list(self._trial.ops.values()) for op in ops[:]]

    def wait_served(self, phase: str) -> None:
        """Wait until each client has succeeded again, and each kind of operation for some client."""
        self._trial.wait_served(phase)


def under_load(
    context: StepContext, workload: Workload, invoke: Invoke, during: Callable[[Load], object]
) -> list[Op]:
    """Call `during` while the clients work, and return their operations once those have been judged.

    The clients must be served before the call and after it, within the run's `heal_within`.

    Raises:
        CheckFailed: The workload's checker found a violation, or the clients were no longer served.
        LabError: There is no verdict.
    """
    has_begun = False

    def begin() -> None:
        nonlocal has_begun
        has_begun = True
        during(Load(trial))

    faults = make_fault_context(context, Plan())
    faults.expected_exits.append(
        lambda node: node in fault_journal.affected(context.driver.run, fault_journal.KEEP_DOWN)
    )
    trial: Trial = Trial(
        (workload,),
        (),
        faults,
        context.history,
        lambda _, client_id: _StepClient(partial(invoke, client_id)),
        make_exit_watch(context, faults),
        seed=context.rng.randrange(1 << 31),
        plan=Plan(settle=0.0, brief=True, during=begin),
        client_nodes=context.topology.system_names,
        op_timeout=context.thresholds.op_timeout,
        progress_timeout=context.thresholds.heal_within,
        records_operations=False,
    )
    try:
        trial.run()
    except (LabError, CheckFailed) as error:
        if not has_begun:
            raise LabError(f"{error}; working clients are needed for a verdict") from error
        if isinstance(error, CheckFailed):
            raise CheckFailed(str(error), [*error.evidence, *map(str, _violations(trial))]) from error
        _require_no_violation(trial)
        if isinstance(error, NotServed) and not trial.invalid_answers:
            raise CheckFailed(str(error)) from error
        raise
    _require_no_violation(trial)
    if undecided := [judgement for judgement in trial.judgements if judgement.verdict is Verdict.UNKNOWN]:
        raise LabError(str(undecided[0]))
    return Load(trial).ops


def aimed_faults(context: StepContext, **callbacks: Any) -> FaultContext:
    """Return the context for the faults that a step injects itself. `callbacks` are those of `FaultContext`."""
    return FaultContext(context.driver, context.topology.system_names, context.rng, **callbacks)


def _violations(trial: Trial) -> list[Judgement]:
    return [judgement for judgement in trial.judgements if judgement.verdict is Verdict.ILLEGAL]


def _require_no_violation(trial: Trial) -> None:
    if illegal := _violations(trial):
        wrong = sum(judgement.violations for judgement in illegal)
        message = f"{wrong} of {len(Load(trial).ops)} operations had a wrong outcome"
        raise CheckFailed(message, [str(judgement) for judgement in illegal])


@dataclass(eq=False)
class _StepClient(Client):
    """A client whose program belongs to the step."""

    run: Callable[[Invocation], ClientResult]

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        return self.run(invocation)
