"""A trial of a command: one test runs under each turn of faults, and again after healing until it passes.

The runs and the evaluations of its rules are operations in the history, as those of a `RuleBasedWorkload` are. So the
report and `recheck` are the same.

A command has a trial of its own. The clients of other trials work without a pause, and their progress shows a recovery.
A test's calls can be compared only if each run begins after its fault is ready.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial

from laila.errors import LabError
from laila.lab.campaign import wording
from laila.lab.campaign.attempt import RECOVERY
from laila.lab.campaign.candidates import victims
from laila.lab.campaign.command import races
from laila.lab.campaign.command.learning import Choice, Learning
from laila.lab.campaign.command.program import CommandRun
from laila.lab.campaign.command.race_diagram import race_diagram
from laila.lab.campaign.command.runner import Execution
from laila.lab.campaign.command.trace import Trace
from laila.lab.campaign.command.writes import is_server_error
from laila.lab.campaign.outcome import RULES, Anomaly, Outcome
from laila.lab.checkers.operations import FAIL, OK, Op
from laila.lab.checkers.rules import AT_END
from laila.lab.faults import fault_class
from laila.lab.faults.base import FaultHadNoEffect, Unrecovered
from laila.lab.faults.requests.base import MISSED, RequestFault
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turns import ScheduledFault, run_turn
from laila.lab.remote.protocols.base import MAIL
from laila.lab.report.result import Summary
from laila.lab.run import trial_steps
from laila.lab.run.events import note_fault, note_healing, note_violations
from laila.lab.run.plan import Plan
from laila.lab.run.steps import Step, StepContext
from laila.lab.workloads.rule_set import RuleSet, RuleSpec
from laila.system.display.formatting import quantity

WORKLOAD = "command"
PATIENCE = 30.0
"""The default for the seconds that a write may be late."""
SHORT_WAIT = 1.0
"""Seconds to wait for a write whose absence would prove nothing or is known, and for a retry in the background."""
NOT_RECOVERED = RECOVERY, ""
"""Among the causes that are known, a failure to recover."""
_RULES = RuleSet((), tuple(RuleSpec(rule, AT_END) for rule in RULES))
_POLL_INTERVAL = 0.02
_MIN_RETRIES = 3
_CONFLICTS = ("ERROR 23", "ERROR DuplicateKey", "409")
_KNOWN_OUTAGE = 5.0
"""Seconds to wait for a recovery that has failed to come before."""
_SLOWDOWN = 5
"""How many times its usual duration a run may take after healing, besides the time for a recovery."""


def command_plan(
    learning: Learning, choice: Choice, plan: Plan, outcome: Outcome, known: Collection[tuple[str, str]]
) -> Plan:
    """Return the plan that runs a test under the chosen faults, and fills in `outcome`.

    `known` has the identities of the anomalies that have shown before. They are neither waited for nor replayed again.
    """

    def run(context: StepContext) -> str:
        _CommandTrial(learning, choice, context, plan, outcome, known).run()
        return f"{choice.selection} {'passes' if outcome.is_masked else 'fails'} under the faults"

    judge = partial(trial_steps.verdict_of, WORKLOAD, "")
    steps = (
        Step("trial", "run the command under faults", run),
        Step(f"judge-{WORKLOAD}", "judge its effects", judge, always=True),
    )
    return Plan(faults=choice.schedule, trial=False, steps=steps)


def claim(links: Collection[str], unjudged: Sequence[str]) -> str:
    """Say what an ok verdict means, given the links whose writes were judged."""
    text = (
        f"No write on {', '.join(sorted(links))} was lost or repeated." if links else "No write was judged."
    )
    return text + (f" Not judged: {'; '.join(unjudged)}." if unjudged else "")


class _CommandTrial:
    def __init__(
        self,
        learning: Learning,
        choice: Choice,
        context: StepContext,
        plan: Plan,
        outcome: Outcome,
        known: Collection[tuple[str, str]],
    ) -> None:
        self._learning, self._context, self._plan = learning, context, plan
        self._selection, self._baseline, self._schedule = choice
        self._outcome, self._known = outcome, known
        self._recorder, self._interception = learning.recorder, learning.launcher.lab.interception
        self._faults = replace(trial_steps.make_fault_context(context, plan), interception=self._interception)
        self._exits = trial_steps.make_exit_watch(context, self._faults)
        self._patience = PATIENCE if plan.settle is None else plan.settle
        self._recovery_timeout = context.thresholds.heal_within
        self._records: list[ScheduledFault] = []
        self._ops: list[Op] = []
        self._gaps: dict[str, str] = {}

    def run(self) -> None:
        """Raises CheckFailed if the system does not recover, and LabError if the trial proves nothing."""
        self._context.history.workload(WORKLOAD, dataclasses.asdict(_RULES))
        self._outcome.usual, finding = self._baseline.traces[-1].calls, ""
        try:
            with self._interception.recording(everything=True), self._exits.watching():
                for turn in self._schedule:
                    self._try(turn)
        except Unrecovered as error:
            self._outcome.needs_new_nodes = True
            finding = (
                f"the system does not recover after {wording.describe(self._schedule, self._outcome.calls)}"
            )
            finding += f": {error}"
            self._context.fail(str(error))
        except FaultHadNoEffect:
            self._outcome.needs_new_nodes = not self._outcome.is_masked
            raise
        finally:
            self._record(finding)

    def _try(self, turn: Sequence[FaultSpec]) -> None:
        outcome, baseline, duplicate = self._outcome, self._baseline, races.duplicate_in(self._schedule)
        with self._learning.runner.prepared(self._selection) as execution:
            if (failed := execution.failed_set_up) is not None:
                outcome.needs_new_nodes = True
                raise LabError(f"before any fault, the set-up of {self._selection} {failed.outcome}")
            self._recorder.wait_until_quiet(baseline.lag if self._selection.pauses else 0.0)
            run = self._run_under(turn, execution)
            lost = [] if duplicate else self._wait_for_writes(run)
            trace = self._recorder.trace(run)
            if self._may_retry_later(turn, trace):
                self._recorder.wait_until_quiet(SHORT_WAIT)
                trace = self._recorder.trace(run)
        outcome.calls, outcome.own, self._gaps = trace.calls, trace.own, dict(trace.gaps)
        if duplicate:
            self._judge_duplicate(duplicate, trace)
            return
        anomalies = self._judged(turn, trace, lost)
        outcome.anomalies += anomalies
        stops = any(fault_class(spec).kills_clients for spec in turn)
        if not self._selection.is_clean and (self._selection.stays or anomalies or stops or not run.passed):
            self._recover()
        self._require_running()

    def _judge_duplicate(self, spec: FaultSpec, trace: Trace) -> None:
        """A copy may break the test's own assertions in either order, so only the replies count."""
        outcome, known = self._outcome, self._learning.races
        if (handling := races.Handling.of(trace, self._baseline)) is None:
            outcome.needs_new_nodes = True
            raise FaultHadNoEffect(f"{spec}: {MISSED} in the usual course of {self._selection}")
        outcome.anomalies += self._strictly(known.judge(spec, handling))
        if outcome.anomalies:
            words = f"{outcome.anomalies[0].title} {outcome.anomalies[0].evidence}"
            outcome.diagram = race_diagram(handling, known.in_turn(spec, self._baseline), words)
        outcome.is_masked = True
        if not self._selection.is_clean and (outcome.proven or not trace.run.passed):
            outcome.needs_new_nodes = not self._run_again().passed
        self._require_running()

    def _judged(self, turn: Sequence[FaultSpec], trace: Trace, lost: Sequence[Anomaly]) -> list[Anomaly]:
        if any(map(victims, turn)):  # what a node did as it died need not repeat itself
            lost = [replace(anomaly, needs_replay=False) for anomaly in lost]
        anomalies = [*lost, *self._strictly(self._baseline.repeated(trace))]
        if all(anomaly.doubt for anomaly in anomalies):
            silenced = {node for spec in turn for node in victims(spec)}
            for spec in (spec for spec in turn if not issubclass(fault_class(spec), RequestFault)):
                silenced.update(node for group in spec.groups for node in group)
            if wrong := self._baseline.wrong_result(trace, silenced, anomalies):
                anomalies = [wrong, *(other for other in anomalies if other.identity != wrong.identity)]
        return anomalies

    # -- the run under faults

    def _run_under(self, turn: Sequence[FaultSpec], execution: Execution) -> CommandRun:
        # A container that starts while a node is down would take that node's address.
        is_after = (
            self._learning.launcher.uses_containers
            and not self._selection.pauses
            and any(victims(spec) and not issubclass(fault_class(spec), RequestFault) for spec in turn)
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
        specs = [_with_timeout(spec, SHORT_WAIT + self._baseline.lag) for spec in turn]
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
            self._outcome.calls = self._recorder.trace(execution.result()).calls
        if not run.passed:
            self._outcome.is_masked, self._outcome.output = False, run.output
        return run

    def _note_fault(self, record: ScheduledFault) -> None:
        self._records.append(record)
        note_fault(self._context.history, record)

    def _finish(self, execution: Execution) -> CommandRun:
        if (run := execution.failed_set_up) is None:
            execution.wait(self._recovery_timeout + _SLOWDOWN * self._baseline.seconds)
            run = execution.result()
        start, end = (
            max(0.0, round(moment - self._context.history.started, 6)) for moment in (run.start, run.end)
        )
        is_judged = not races.duplicate_in(self._schedule)  # a copy may break any assertion
        result = (FAIL, f"it {run.outcome}") if is_judged and not run.passed else (OK, "")
        self._add(
            Op(
                WORKLOAD,
                self._caller,
                "run()",
                "",
                {"command": str(self._selection)},
                None,
                start,
                end,
                *result,
            )
        )
        if run.code is None:
            raise Unrecovered(f"after everything was healed, {self._selection} {run.outcome}")
        return run

    def _may_retry_later(self, turn: Sequence[FaultSpec], trace: Trace) -> bool:
        """Whether a node may repeat work that no request waits for."""
        if races.duplicate_in(self._schedule):
            return any(call.name == MAIL for call in self._outcome.usual) and bool(self._baseline.lag)
        hits = [call for call in trace.calls if call.effect]
        is_abandoned = any(
            call not in trace.roots or (trace.roots[call].abandoned and trace.roots[call] is not call)
            for call in hits
        )
        return is_abandoned or (bool(self._baseline.lag) and (not hits or any(map(victims, turn))))

    def _wait_for_writes(self, run: CommandRun) -> list[Anomaly]:
        """Wait until every write that is due has taken effect, and return those that have not."""
        began, interval = time.monotonic(), _POLL_INTERVAL
        while lost := self._strictly(self._baseline.lost(self._recorder.trace(run))):
            is_open = (
                not any(one.identity in self._known for one in lost if not one.doubt) and not lost[0].doubt
            )
            # Only a node can catch up. A test that makes its own writes has ended.
            patience = (
                (self._patience if is_open else min(self._patience, SHORT_WAIT)) if lost[0].request else 0.0
            )
            if (waited := time.monotonic() - began) >= patience:
                return [
                    replace(one, evidence=f"{one.evidence} within {waited:.0f} s") if patience else one
                    for one in lost
                ]
            time.sleep(min(patience - waited, interval := min(0.5, 1.5 * interval)))
        return []

    def _strictly(self, anomalies: Sequence[Anomaly]) -> list[Anomaly]:
        """Remove the doubts about the writes that the user has declared essential."""
        strict = self._context.topology.strict
        decided = [
            replace(one, doubt="")
            if any(fnmatchcase(one.subject, f"*{pattern}*") for pattern in strict)
            else one
            for one in anomalies
        ]
        return sorted(decided, key=lambda anomaly: bool(anomaly.doubt))

    # -- the recovery

    def _recover(self) -> None:
        """Run the test until it passes. Raises Unrecovered, unless what a failed run has left may be what fails it."""
        self._exits.settle(self._recovery_timeout)
        runner, began = self._learning.runner, time.monotonic()
        timeout = min(self._recovery_timeout, _KNOWN_OUTAGE if NOT_RECOVERED in self._known else math.inf)
        for attempt in range(1, 1000):
            self._require_running()
            since = time.time()
            if (
                run := self._run_again(lambda run: self._note_lasting_losses(self._wait_for_writes(run)))
            ).passed:
                return
            is_down = self._is_down(self._recorder.trace(replace(run, start=since)))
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

    def _run_again(self, if_passed: Callable[[CommandRun], None] = lambda run: None) -> CommandRun:
        """Run the test without faults. `if_passed` is called before its teardown."""
        with self._learning.runner.prepared(self._selection) as execution:
            if execution.failed_set_up is None:
                self._recorder.wait_until_quiet(self._baseline.lag if self._selection.pauses else 0.0)
                execution.start()
            if (run := self._finish(execution)).passed:
                if_passed(run)
            return run

    def _is_down(self, trace: Trace) -> bool:
        """Whether the services have failed a test, rather than refused what it asked of them."""
        if not trace.own:
            wanted = {(call.target, call.port) for call in self._baseline.traces[-1].own}
            return any(port not in self._interception.listening_ports(node) for node, port in wanted)
        is_conflict = any(call.write and call.status.startswith(_CONFLICTS) for call in trace.calls)
        usual = {(call.name, call.status) for call in self._baseline.traces[-1].own}
        return not is_conflict and any(
            is_server_error(call) and (call.abandoned or (call.name, call.status) not in usual)
            for call in trace.own
        )

    def _note_lasting_losses(self, lost: Sequence[Anomaly]) -> None:
        """A write that is missing without a fault shows lasting damage, or else a baseline that is out of date."""
        if not (lasting := {one.identity: one for one in lost if not one.doubt}):
            return
        outcome = self._outcome
        outcome.needs_new_nodes = True
        outcome.anomalies = [one for one in outcome.anomalies if one.identity not in lasting]
        outcome.anomalies += [
            replace(one, title=f"{one.title}, even after the fault had ended", needs_replay=True)
            for one in lasting.values()
        ]

    def _require_running(self) -> None:
        if self._exits.exits:
            faulty = {node for record in self._records for node in record.nodes}
            self._learning.readiness.retire_finished(self._learning.suite.nodes | faulty)
            nodes = self._learning.launcher.lab.topology.names
            self._exits.exits[:] = [event for event in self._exits.exits if event.node in nodes]
        self._exits.require_running()

    # -- the record

    def _record(self, finding: str) -> None:
        record, history, outcome = self._context.trial, self._context.history, self._outcome
        if not any(one.identity in self._known or not one.needs_replay for one in outcome.proven):
            outcome.wants_replay = [one.identity for one in outcome.proven]
            outcome.anomalies = [
                replace(one, doubt=one.doubt or "no replay has shown it again") for one in outcome.anomalies
            ]
        for rule in RULES:
            self._evaluate(rule, [one for one in outcome.proven if one.rule == rule])
        record.judgements = [replace(judgement, workload=WORKLOAD) for judgement in _RULES.judge(self._ops)]
        note_violations(history, record.judgements)
        record.faults = [fault.to_dict(history.began) for fault in self._records if fault.proof]
        record.unaffected_volumes, record.exits = self._faults.unaffected_volumes, self._exits.summary()
        record.operations = {WORKLOAD: dict(Counter(op.outcome for op in self._ops if op.client == WORKLOAD))}
        unread = {call.link: "is not read" for call in outcome.usual if not call.name}
        unread |= {
            call.link: "was not recorded all the time" for call in outcome.usual if call.target in self._gaps
        }
        links = {call.link for call in outcome.usual if call.write} - unread.keys()
        sentence = claim(links, [f"the writes on {link}, which {reason}" for link, reason in unread.items()])
        record.summary = Summary(
            sentence, finding=outcome.proven[0].title if outcome.proven and not finding else finding
        )
        self._faults.close_agents()

    def _evaluate(self, rule: str, anomalies: Sequence[Anomaly]) -> None:
        error = anomalies[0].evidence if anomalies else ""
        if len(anomalies) > 1:
            error += f" (and {quantity(len(anomalies) - 1, 'other write')})"
        now = round(self._context.history.now(), 6)
        self._add(
            Op(f"{WORKLOAD}/rules", self._caller, f"{rule}()", AT_END, None, not error, now, now, OK, error)
        )

    def _add(self, op: Op) -> None:
        self._ops.append(op)
        self._context.history.invoke(WORKLOAD, op)

    @property
    def _caller(self) -> str:
        return self._context.topology.test_name


def _with_timeout(spec: FaultSpec, seconds: float) -> FaultSpec:
    """Limit how long a fault still waits for its request when the test has ended."""
    if not issubclass(fault_class(spec), RequestFault) or spec.timing.timeout:
        return spec
    return replace(spec, timing=replace(spec.timing, timeout=round(seconds, 1) or 0.1))
