"""A trial of a command: it runs once under each turn of faults, and again after healing until it passes.

The runs and the evaluations of its two rules are operations in the history, as those of a `RuleBasedWorkload` are. So
the report, `recheck` and the distinction of late from lost are the same.

A command has a trial of its own. The clients of other trials work without a pause, and their progress shows a recovery.
A command takes seconds, and its calls can be compared only if each run begins after its fault is ready.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial

from laila.lab.campaign.calls import calls_of
from laila.lab.campaign.command.baseline import Anomaly, Baseline, Trace
from laila.lab.campaign.command.learning import Learning
from laila.lab.campaign.command.program import Command, CommandRun, Session
from laila.lab.campaign.command.writes import is_server_error
from laila.lab.checkers.operations import FAIL, OK, Op
from laila.lab.checkers.rules import AT_END, EVENTUALLY, WITHOUT_LOAD
from laila.lab.faults import fault_class
from laila.lab.faults.base import FaultHadNoEffect, Unrecovered
from laila.lab.faults.requests.base import HIT_TIMEOUT, RequestFault
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turns import ScheduledFault, run_turn
from laila.lab.run import trial_steps
from laila.lab.run.events import note_fault, note_healing, note_violations
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan
from laila.lab.run.rules.runner import OVERTIME
from laila.lab.run.steps import Step, StepContext
from laila.lab.workloads.rule_set import RuleSet, RuleSpec
from laila.system.display.formatting import quantity

WORKLOAD = "command"
PATIENCE = 30.0
"""The default for the seconds that a write may be late."""
_LOST, _REPEATED = "no_effect_is_lost", "no_effect_is_repeated"
SHORT_WAIT = 3.0
"""Seconds to wait for a write whose absence would prove nothing, or that has been missed already."""
_POLL_INTERVAL = 0.1
_MIN_RETRIES = 3
_SLOWDOWN = 5
"""How many times its usual duration a run may take after healing, besides the time for a recovery."""


@dataclass(slots=True)
class Outcome:
    """The results of a trial of a command, besides its judgements.

    Attributes:
        trace: The runs and the calls; empty without faults.
        anomalies: The writes that are missing or repeated, and a recovery that is in doubt.
    """

    command: Command | None = None
    trace: Trace = field(default_factory=lambda: Trace((), ()))
    anomalies: list[Anomaly] = field(default_factory=list)
    needs_new_nodes: bool = False

    @property
    def suspicion(self) -> Anomaly | None:
        """The first anomaly, unless any is proven."""
        return (
            self.anomalies[0] if self.anomalies and all(anomaly.doubt for anomaly in self.anomalies) else None
        )

    @property
    def is_masked(self) -> bool:
        """Whether the command has passed in spite of the faults."""
        return all(run.passed for run in self.trace.runs[:1])


def command_plan(lab: LabController, learning: Learning, plan: Plan, outcome: Outcome) -> Plan:
    """Return the plan that runs a command under the faults of `plan`, and fills in `outcome`."""

    def run(context: StepContext) -> str:
        context.set_status("running the command without faults")
        if not (schedule := plan.schedule() or ()):
            return f"the command passes in {learning.baseline().seconds:.1f} s"
        lab.manual.validate([spec for turn in schedule for spec in turn])
        outcome.command, baseline = learning.narrowed(schedule)
        _CommandTrial(lab, context, plan, outcome, baseline, learning.startup).run()
        return f"{outcome.command} {'passes' if outcome.is_masked else 'fails'} under the faults"

    verdict = Step(
        f"judge-{WORKLOAD}",
        "no effect is lost or repeated",
        partial(trial_steps.verdict_of, WORKLOAD, ""),
        always=True,
    )
    trial = Step("trial", "run the command under faults", run)
    steps = (trial, verdict) if plan.schedule() else (trial,)
    return Plan(faults=plan.faults, trial=False, steps=steps)


class _CommandTrial:
    def __init__(
        self,
        lab: LabController,
        context: StepContext,
        plan: Plan,
        outcome: Outcome,
        baseline: Baseline,
        startup: float,
    ) -> None:
        assert outcome.command is not None
        self._lab, self._context, self._plan = lab, context, plan
        self._outcome, self._command, self._baseline = outcome, outcome.command, baseline
        self._faults = replace(trial_steps.make_fault_context(context, plan), interception=lab.interception)
        self._exits = trial_steps.make_exit_watch(context, self._faults)
        self._patience = plan.settle or PATIENCE
        self._recovery_timeout = context.thresholds.heal_within + 2 * startup
        self._rules = RuleSet((), (RuleSpec(_LOST, EVENTUALLY, self._patience), RuleSpec(_REPEATED, AT_END)))
        self._records: list[ScheduledFault] = []
        self._runs: list[CommandRun] = []
        self._ops: list[Op] = []

    def run(self) -> None:
        """Raises CheckFailed if the system does not recover, and LabError if the trial proves nothing."""
        context, interception = self._context, self._lab.interception
        context.history.workload(WORKLOAD, dataclasses.asdict(self._rules))
        try:
            with interception.recording(context.topology.test_name), self._exits.watching():
                try:
                    self._inject_faults()
                finally:
                    self._outcome.trace = self._trace()
        except Unrecovered as error:
            context.fail(str(error))
        except FaultHadNoEffect:
            self._outcome.needs_new_nodes = not (self._runs and self._runs[-1].passed)
            raise
        finally:
            self._record()

    def _inject_faults(self) -> None:
        for number, turn in enumerate(self._plan.schedule() or ()):
            if number:
                self._recover()
            self._run_under(turn)
        # Before the next run, whose work could wake up what is stuck.
        lost = self._wait_for_writes(self._patience * (1 + OVERTIME * self._plan.overtime), WITHOUT_LOAD)
        self._recover()
        if any(not anomaly.doubt for anomaly in lost):  # a write that arrives only now is still a violation
            lost = self._wait_for_writes(SHORT_WAIT, None) or lost
        else:
            lost = self._wait_for_writes(self._patience, None)
        repeated = self._baseline.repeated(self._trace())
        self._evaluated(_REPEATED, AT_END, repeated, None)
        self._outcome.anomalies += [*lost, *repeated]
        self._exits.require_running()

    def _run_under(self, turn: Sequence[FaultSpec]) -> None:
        seconds = self._baseline.seconds
        started: list[Session] = []

        def let_it_work(records: Sequence[ScheduledFault]) -> None:
            if not all(record.fault.momentary for record in records):
                started[0].wait(started[0].start + seconds - time.time())

        duration = self._plan.duration or self._context.topology.durations[0]
        specs = [_waiting_longer(spec, 2 * seconds) for spec in turn]
        with ExitStack() as stack:
            try:
                with run_turn(self._faults, specs, self._note_fault, duration, let_it_work) as records:
                    started.append(stack.enter_context(self._command.started(self._lab)))
            except FaultHadNoEffect:
                for running in started:  # it may have to clean up
                    self._finish(running)
                raise
            for record in records:
                note_healing(self._context.history, record)
            self._finish(started[0])

    def _note_fault(self, record: ScheduledFault) -> None:
        self._records.append(record)
        note_fault(self._context.history, record)

    def _finish(self, running: Session) -> CommandRun:
        running.wait(self._recovery_timeout + _SLOWDOWN * self._baseline.seconds)
        run = running.result()
        self._runs.append(run)
        start, end = (round(moment - self._context.history.started, 6) for moment in (run.start, run.end))
        result = (OK, "") if run.passed else (FAIL, f"it {run.outcome}")
        self._add(
            Op(
                WORKLOAD,
                self._caller,
                "run()",
                "",
                {"command": str(self._command)},
                None,
                start,
                end,
                *result,
            )
        )
        if run.code is None:
            raise Unrecovered(f"after everything was healed, {self._command} {run.outcome}")
        return run

    def _recover(self) -> None:
        """Run the command until it passes. Raises Unrecovered, unless its own leftovers may be what fails it."""
        self._exits.settle(self._recovery_timeout)
        began, attempts = time.monotonic(), 0
        while attempts < _MIN_RETRIES or time.monotonic() < began + self._recovery_timeout:
            self._exits.require_running()
            with self._command.started(self._lab) as running:
                run = self._finish(running)
            if run.passed:
                return
            attempts += 1
            time.sleep(min(1.0, attempts * _POLL_INTERVAL))
        trace = self._trace()
        calls = [call for call in trace.calls if call.start >= run.start]
        own = [call for call in calls if call.source == self._caller]
        text = f"{time.monotonic() - began:.0f} s after everything was healed, {self._command} still {run.outcome}"
        if not own or any(map(is_server_error, own)) or self._baseline.lost(Trace([run], calls)):
            raise Unrecovered(f"the system does not recover: {text}")
        doubt = "the services answer, so it may only stumble over what its failed run has left behind"
        self._outcome.anomalies.append(Anomaly("the command", f"keeps failing: {text}", doubt))
        self._outcome.needs_new_nodes = True

    def _wait_for_writes(self, seconds: float, value: object) -> list[Anomaly]:
        """Wait until every write that is due has taken effect, and return those that have not."""
        began, interval = 0.0, _POLL_INTERVAL
        while True:
            lost = self._baseline.lost(self._trace())
            now = self._evaluated(_LOST, EVENTUALLY, lost, value)
            began = began or now
            if not lost or now >= began + (min(seconds, SHORT_WAIT) if lost[0].doubt else seconds):
                return lost
            time.sleep(interval := min(1.0, 1.5 * interval))

    def _evaluated(self, rule: str, kind: str, anomalies: Sequence[Anomaly], value: object) -> float:
        """Add the evaluation of a rule to the history, and return its time."""
        texts = [f"{anomaly.subject} {anomaly.text}" for anomaly in anomalies if not anomaly.doubt]
        proven = texts[0] if texts else ""
        if len(texts) > 1:
            proven += f" (and {quantity(len(texts) - 1, 'other write')})"
        now = round(self._context.history.now(), 6)
        self._add(
            Op(f"{WORKLOAD}/rules", self._caller, f"{rule}()", kind, value, not proven, now, now, OK, proven)
        )
        return now

    def _add(self, op: Op) -> None:
        self._ops.append(op)
        self._context.history.invoke(WORKLOAD, op)

    @property
    def _caller(self) -> str:
        return self._context.topology.test_name

    def _trace(self) -> Trace:
        samples = self._lab.interception.recorded_so_far()
        return Trace(self._runs.copy(), calls_of(samples, self._context.topology), samples.gaps)

    def _record(self) -> None:
        record, history = self._context.trial, self._context.history
        record.judgements = [
            replace(judgement, workload=WORKLOAD) for judgement in self._rules.judge(self._ops)
        ]
        note_violations(history, record.judgements)
        record.faults = [fault.to_dict(history.began) for fault in self._records if fault.proof]
        record.unaffected_volumes, record.exits = self._faults.unaffected_volumes, self._exits.summary()
        record.operations = {WORKLOAD: dict(Counter(op.outcome for op in self._ops if op.client == WORKLOAD))}
        self._faults.close_agents()


def _waiting_longer(spec: FaultSpec, seconds: float) -> FaultSpec:
    """Give the command time to reach the request that a fault waits for."""
    if not issubclass(fault_class(spec), RequestFault):
        return spec
    return replace(
        spec, timing=replace(spec.timing, timeout=math.ceil((spec.timing.timeout or HIT_TIMEOUT) + seconds))
    )
