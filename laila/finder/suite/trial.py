"""A trial of a command: one test runs under each turn of faults, and again after healing until it passes.

The lab's usual trial does not fit, because its clients work without a pause. A test's calls can be compared only if
each run begins after its fault is ready.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from laila.errors import LabError
from laila.finder.campaign import wording
from laila.finder.campaign.candidates import victims
from laila.finder.campaign.outcome import TrialOutcome
from laila.finder.campaign.points import is_request_fault, with_timeout
from laila.finder.command.runner import Execution
from laila.finder.effects.case import Case, SavedCase
from laila.finder.effects.checks.faults import FaultCheck
from laila.finder.effects.findings import UNREPEATED, Finding, Key, Rule
from laila.finder.effects.judge import judge, strictly, verdicts
from laila.finder.effects.recording import CommandRun, Recording
from laila.finder.suite.learning import Learning, TrialSetup
from laila.lab.faults import fault_class
from laila.lab.faults.base import FaultHadNoEffect, Unrecovered
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.requests.kinds import KillOnReply, KillOnRequest
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turn_runner import ScheduledFault, run_turn
from laila.lab.remote.calls import Outcome, Protocol, Termination
from laila.lab.report.result import Summary
from laila.lab.run import trial_steps
from laila.lab.run.events import note_fault, note_healing
from laila.lab.run.plan import Plan
from laila.lab.run.steps import Step, StepContext

LATE_WRITE_TIMEOUT = 30.0
"""The default for the seconds that a write may be late."""
SHORT_WAIT = 1.0
"""Seconds to wait for a write whose absence would prove nothing or is known, and for a retry in the background."""
_POLL_INTERVAL = 0.02
_MIN_RETRIES = 3
_KNOWN_OUTAGE = 5.0
"""Seconds to wait for a recovery that has failed to come before."""
_SLOWDOWN = 5
"""How many times its usual duration a run may take after healing, besides the time for a recovery."""


@dataclass(slots=True)
class EarlierFailures:
    """The failures of earlier trials, which are neither waited for nor replayed again.

    Attributes:
        catches_up: Whether a node has gone on with the work of a trial that had ended.
    """

    keys: set[Key] = field(default_factory=set)
    has_outage: bool = False
    catches_up: bool = False


def command_plan(
    learning: Learning, choice: TrialSetup, plan: Plan, outcome: TrialOutcome, known: EarlierFailures | None
) -> Plan:
    """Return the plan that runs a test under the chosen faults, and fills in `outcome`.

    Without `known` it only records, for a race experiment: a duplicated request may break any assertion of the test.
    """

    def run(context: StepContext) -> str:
        _CommandTrial(learning, choice, context, plan, outcome, known).run()
        return f"{choice.selection} {'passes' if outcome.is_masked else 'fails'} under the faults"

    trial = Step("trial", "run the command under faults", run)
    return Plan(faults=choice.schedule, trial=False, steps=(trial, verdict_step(learning, outcome)))


def verdict_step(learning: Learning, outcome: TrialOutcome, claim: str = "") -> Step:
    """Return the step that fails if an outcome has a violation. `claim` says what it means if it has none."""

    def conclude(context: StepContext) -> str:
        suite = learning.suite
        violations = outcome.proven
        sentence = claim or suite.claim(has_exceptions=bool(outcome.findings))
        sentence = " ".join([sentence, *learning.remarks([*suite.unrecorded(), *outcome.unjudged])])
        context.trial.summary = context.trial.summary or Summary(
            sentence, finding="".join(finding.title for finding in violations[:1])
        )
        if violations:
            context.history.event("bad", violations[0].title, node=violations[0].key.node)
            context.fail(violations[0].title, [finding.evidence for finding in violations])
        return "no rule was violated"

    return Step("judge-command", "judge its effects", conclude, always=True)


class _CommandTrial:
    def __init__(
        self,
        learning: Learning,
        choice: TrialSetup,
        context: StepContext,
        plan: Plan,
        outcome: TrialOutcome,
        known: EarlierFailures | None,
    ) -> None:
        self._learning = learning
        self._context = context
        self._plan = plan
        self._selection, self._baseline, self._schedule = choice
        self._outcome = outcome
        self._judges = known is not None
        self._known = known or EarlierFailures()
        self._recorder = learning.recorder
        self._interception = learning.launcher.lab.interception
        self._faults = replace(trial_steps.make_fault_context(context, plan), interception=self._interception)
        self._exits = trial_steps.make_exit_watch(context, self._faults)
        self._late_write_timeout = LATE_WRITE_TIMEOUT if plan.settle is None else plan.settle
        self._recovery_timeout = context.thresholds.heal_within
        self._records: list[ScheduledFault] = []

    def run(self) -> None:
        """Try each turn of the schedule, and record the outcome.

        Raises CheckFailed if the system does not recover, and LabError if the trial proves nothing.
        """
        outcome = self._outcome
        outcome.usual = self._baseline.last.calls
        try:
            with self._recorder.recording(), self._exits.watching():
                for turn in self._schedule:
                    self._try(turn)
        except Unrecovered as error:
            outcome.needs_new_nodes = True
            cause = wording.describe(self._schedule, outcome.recording.calls)
            self._context.trial.summary = Summary(
                finding=f"the system does not recover after {cause}: {error}"
            )
            self._context.fail(str(error))
        except FaultHadNoEffect:
            if any(stop.was_ignored for stop in self._terminations):
                self._judge(self._schedule[-1])
                outcome.findings = [finding for finding in outcome.findings if finding.rule is Rule.SHUTDOWN]
            else:
                outcome.needs_new_nodes = not outcome.is_masked
            raise
        finally:
            self._record()

    def _try(self, turn: Sequence[FaultSpec]) -> None:
        outcome = self._outcome
        selection = self._selection
        with self._learning.runner.prepared(selection) as execution:
            if (failed := execution.failed_set_up) is not None:
                outcome.needs_new_nodes = True
                raise LabError(f"before any fault, the set-up of {selection} {failed.outcome}")
            self._finish_set_up()
            run = self._run_under(turn, execution)
            if self._judges:
                outcome.overdue = self._wait_briefly(run)
            if self._may_retry_later(turn, outcome.recording):
                self._recorder.wait_until_quiet(SHORT_WAIT)
            outcome.recording = self._recorder.result(run)
        if self._judges:
            self._judge(turn)
            stops = any(fault_class(spec).kills_clients for spec in turn)
            if not selection.is_clean and (selection.stays or outcome.findings or stops or not run.passed):
                self._recover()
        self._require_running()

    def _finish_set_up(self) -> None:
        """Keep the writes of a test's set-up out of its recording."""
        if self._selection.pauses:
            self._recorder.wait_until_quiet(self._baseline.lag)
            self._recorder.rows.watch()

    @property
    def _terminations(self) -> tuple[Termination, ...]:
        kills = [
            record.fault for record in self._records if isinstance(record.fault, KillOnRequest | KillOnReply)
        ]
        return tuple(kill.termination for kill in kills if kill.termination)

    def _judge(self, turn: Sequence[FaultSpec]) -> None:
        outcome = self._outcome
        stopped = {node for spec in turn for node in victims(spec)}
        on_nodes = [spec for spec in turn if not is_request_fault(spec)]
        silenced = stopped.union(*(group for spec in on_nodes for group in spec.groups))
        trial = replace(outcome.recording, silenced=tuple(sorted(silenced)), terminations=self._terminations)
        for finding in self._assess(trial):
            # A node that dies may do something else the next time.
            is_proof = bool(stopped) and finding.rule is Rule.LOST
            outcome.findings.append(replace(finding, needs_replay=False) if is_proof else finding)

    def _assess(self, trial: Recording) -> Sequence[Finding]:
        case = Case(trial, tuple(self._baseline.runs), self._learning.setting, self._selection.test)
        assessment = judge(case)
        self._outcome.cases.append(SavedCase(case, verdicts(assessment.findings)))
        self._outcome.unjudged += [
            f"in some trials, {text}"
            for text in assessment.unjudged
            if text not in self._learning.suite.unrecorded()
        ]
        return assessment.findings

    # -- the run under faults

    def _run_under(self, turn: Sequence[FaultSpec], execution: Execution) -> CommandRun:
        # A container that starts while a node is down would take that node's address.
        is_after = (
            self._learning.launcher.uses_containers
            and not self._selection.pauses
            and any(victims(spec) and not is_request_fault(spec) for spec in turn)
        )
        deadline = time.monotonic() + self._recovery_timeout + _SLOWDOWN * self._baseline.seconds

        def let_it_work(records: Sequence[ScheduledFault]) -> None:
            aimed = [record.fault for record in records if isinstance(record.fault, RequestFault)]
            if is_after:
                return
            if not all(record.fault.momentary for record in records):
                execution.wait(min(self._baseline.seconds, duration))
            while not all(fault.traffic() for fault in aimed) and time.monotonic() < deadline:
                if execution.wait(_POLL_INTERVAL):
                    break

        duration = self._plan.duration or self._context.topology.durations[0]
        specs = [with_timeout(spec, SHORT_WAIT + self._baseline.lag) for spec in turn]
        try:
            with run_turn(self._faults, specs, self._note_fault, duration, let_it_work) as records:
                if not is_after:
                    execution.start()
        except FaultHadNoEffect:
            if (
                execution.session is not None
                and self._records
                and all(record.proof for record in self._records)
            ):
                self._finish_under_faults(execution)  # it may have to clean up
            raise
        for record in records:
            note_healing(self._context.history, record)
        if is_after:
            execution.start()
        return self._finish_under_faults(execution)

    def _finish_under_faults(self, execution: Execution) -> CommandRun:
        try:
            run = self._finish(execution)
        finally:
            self._outcome.recording = self._recorder.result(execution.result())
        if not run.passed:
            self._outcome.is_masked = False
            self._outcome.output = run.output
        return run

    def _note_fault(self, record: ScheduledFault) -> None:
        self._records.append(record)
        note_fault(self._context.history, record)

    def _finish(self, execution: Execution) -> CommandRun:
        if (run := execution.failed_set_up) is None:
            execution.wait(self._recovery_timeout + _SLOWDOWN * self._baseline.seconds)
            run = execution.result()
        self._context.history.event("note", f"{self._selection} {'passes' if run.passed else run.outcome}")
        if run.code is None:
            raise Unrecovered(f"after everything was healed, {self._selection} {run.outcome}")
        return run

    def _may_retry_later(self, turn: Sequence[FaultSpec], recording: Recording) -> bool:
        """Whether a node may repeat work that no request waits for."""
        if not self._judges:
            return any(call.protocol is Protocol.SMTP for call in self._outcome.usual) and bool(
                self._baseline.lag
            )
        hits = [call for call in recording.calls if call.hit]
        roots = recording.roots
        is_abandoned = any(
            call not in roots or (roots[call].abandoned and roots[call] is not call) for call in hits
        )
        return is_abandoned or (bool(self._baseline.lag) and (not hits or any(map(victims, turn))))

    def _wait_briefly(self, run: CommandRun) -> frozenset[int]:
        """Wait for the effects that are due. If a missing row can be recognized later, return its ids instead."""
        if self._late_write_timeout > SHORT_WAIT and not (self._known.catches_up or self._selection.is_clean):
            lost = self._wait_for_writes(run, SHORT_WAIT)
            if not self._is_new(lost):
                return frozenset()
            if lost[0].ids:
                self._recorder.expect(lost[0].ids)
                return lost[0].ids
        self._wait_for_writes(run, self._late_write_timeout)
        return frozenset()

    def _is_new(self, lost: Sequence[Finding]) -> bool:
        return bool(lost) and not (lost[0].doubt or any(finding.key in self._known.keys for finding in lost))

    def _wait_for_writes(self, run: CommandRun, seconds: float) -> list[Finding]:
        """Wait until every effect that is due has come, and return the findings about those that have not."""
        began = time.monotonic()
        interval = _POLL_INTERVAL
        strict = self._learning.setting.strict
        while lost := strictly(FaultCheck(self._baseline, self._recorder.result(run)).lost(), strict):
            timeout = seconds if self._is_new(lost) else min(seconds, SHORT_WAIT)
            # Only a node can catch up. A test that makes its own writes has ended.
            if (waited := time.monotonic() - began) >= timeout or not lost[0].key.requests:
                break
            time.sleep(min(timeout - waited, interval := min(0.5, 1.5 * interval)))
        return lost

    # -- the recovery

    def _recover(self) -> None:
        """Run the test until it passes.

        Raises Unrecovered if a service stays down. If leftover data may be the cause, asks for new nodes.
        """
        self._exits.settle(self._recovery_timeout)
        runner = self._learning.runner
        began = time.monotonic()
        timeout = min(self._recovery_timeout, _KNOWN_OUTAGE if self._known.has_outage else math.inf)
        for attempt in range(1, 1000):
            self._require_running()
            since = time.time()
            if (run := self._run_again()).passed:
                return
            is_down = self._is_down(self._recorder.result(replace(run, start=since)))
            if attempt >= _MIN_RETRIES and (not is_down or time.monotonic() > began + timeout):
                break
            if attempt > 1:
                runner.end_session()  # its own connections may be broken
            time.sleep(min(1.0, 0.1 * attempt) if is_down else 0.0)
        if is_down:
            waited = time.monotonic() - began
            raise Unrecovered(
                f"{waited:.0f} s after everything was healed, {self._selection} still {run.outcome}"
            )
        self._outcome.needs_new_nodes = True

    def _run_again(self) -> CommandRun:
        """Run the test without faults."""
        with self._learning.runner.prepared(self._selection) as execution:
            if execution.failed_set_up is None:
                self._finish_set_up()
                execution.start()
            if (run := self._finish(execution)).passed:
                self._note_lasting_losses(run)
            return run

    def _is_down(self, recording: Recording) -> bool:
        """Whether the services have failed a test, rather than refused what it asked of them."""
        if not recording.own:
            wanted = {(call.target, call.port) for call in self._baseline.last.own}
            return any(port not in self._interception.listening_ports(node) for node, port in wanted)
        if any(call.write and call.outcome is Outcome.CONFLICT for call in recording.calls):
            return False
        unusual = [call for call in recording.own if not self._baseline.is_usual(call)]
        return any(call.abandoned or not (call.succeeded or call.outcome.is_refusal) for call in unusual)

    def _note_lasting_losses(self, run: CommandRun) -> None:
        """Add a finding for each effect that is missing in a run after the healing.

        An effect that is missing without a fault shows lasting damage, or else a baseline that is out of date.
        """
        if all(finding.doubt for finding in self._wait_for_writes(run, self._late_write_timeout)):
            return
        findings = self._assess(self._recorder.result(run))
        lasting = {
            finding.key: finding for finding in findings if finding.rule is Rule.LOST and not finding.doubt
        }
        outcome = self._outcome
        outcome.needs_new_nodes = True
        outcome.findings = [finding for finding in outcome.findings if finding.key not in lasting]
        outcome.findings += [
            replace(finding, title=f"{finding.title}, even after the fault had ended", needs_replay=True)
            for finding in lasting.values()
        ]

    def _require_running(self) -> None:
        if self._exits.exits:
            faulty = {node for record in self._records for node in record.nodes}
            self._learning.readiness.retire_finished(self._learning.suite.nodes | faulty)
            nodes = self._learning.launcher.lab.topology.names
            self._exits.exits[:] = [event for event in self._exits.exits if event.node in nodes]
        self._exits.require_running()

    # -- the record

    def _record(self) -> None:
        record = self._context.trial
        history = self._context.history
        outcome = self._outcome
        if all(finding.needs_replay and finding.key not in self._known.keys for finding in outcome.proven):
            outcome.wants_replay = [finding.key for finding in outcome.proven]
            outcome.findings = [
                replace(finding, doubt=finding.doubt or UNREPEATED) for finding in outcome.findings
            ]
        record.faults = [fault.to_dict(history.began) for fault in self._records if fault.proof]
        record.unaffected_volumes = self._faults.unaffected_volumes
        record.exits = self._exits.summary()
        self._faults.close_agents()
