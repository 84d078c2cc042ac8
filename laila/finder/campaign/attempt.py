"""One trial of a campaign, and the rules that it has violated."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from laila.finder.campaign.outcome import TrialOutcome
from laila.finder.effects.findings import Finding
from laila.lab.checkers.rules import LINEARIZABLE
from laila.lab.checkers.verdict import SOMETIMES, Judgement, Verdict
from laila.lab.faults.base import Miss
from laila.lab.faults.schedule import Schedule
from laila.lab.remote.calls import Call
from laila.lab.report.result import RunResult
from laila.lab.run.plan import Plan
from laila.lab.workloads import WORKLOADS

RECOVERY = "the system recovers"


@dataclass(frozen=True, slots=True)
class Attempt:
    """A schedule, and the result of one trial of it."""

    schedule: Schedule
    plan: Plan
    result: RunResult
    judgements: tuple[Judgement, ...]
    calls: Sequence[Call] = ()
    outcome: TrialOutcome = field(default_factory=TrialOutcome)
    """The further results of a trial whose workload is a command."""

    @property
    def violated(self) -> list[str]:
        """The names of the rules that the trial has violated. Empty if it has not failed."""
        rules = [
            rule_name(judgement) for judgement in self.judgements if judgement.verdict is Verdict.ILLEGAL
        ]
        rules += map(command_rule, self.outcome.proven)
        if any(step.state == "failed" and not step.key.startswith("judge-") for step in self.result.steps):
            rules.append(RECOVERY)
        return list(dict.fromkeys(rules))

    def describe(self, rule: str) -> str:
        """Say how a rule was violated."""
        explanations = [
            judgement.why for judgement in self.judgements if judgement.why and rule_name(judgement) == rule
        ]
        return (
            f"{explanations[0].kind}: {explanations[0].text}"
            if explanations
            else self.result.bad_steps[0].detail
        )

    @property
    def missed(self) -> str:
        """Why a fault has had no effect on the system's own work; empty if all have had one."""
        if misses := [step.miss for step in self.result.steps if step.miss]:
            return misses[0]
        counts = [[link["count"] for link in fault["traffic"]] for fault in self.result.faults]
        return Miss.NO_TRAFFIC if any(links and not any(links) for links in counts) else ""

    @property
    def repeatable(self) -> bool:
        """Whether the trial lacks a verdict because of the lab, or because it was too short for a built-in checker.

        A user's rule that stays undecided after a complete trial may point to a bug, which a second trial could hide.
        """
        if self.violated or self.missed or not self.error:
            return False
        return bool(self._step_errors) or all(
            judgement.workload in WORKLOADS for judgement in self._undecided
        )

    @property
    def is_worth_a_report(self) -> bool:
        return bool(self.violated or self.outcome.findings or (self.error and not self.missed))

    @property
    def client_timeout(self) -> float:
        """The milliseconds after which a client gave up on a delayed reply, if that was the only fault; otherwise 0."""
        faults = self.result.faults
        return float(faults[0].get("client_timeout_ms", 0)) if len(faults) == 1 else 0.0

    @property
    def error(self) -> str:
        """Why the trial has no verdict. A sometimes-condition does not count: another trial may meet it."""
        return next(iter([*self._step_errors, *map(str, self._undecided)]), "")

    @property
    def _step_errors(self) -> list[str]:
        steps = self.result.steps
        return [step.detail for step in steps if step.state == "error" and not step.key.startswith("judge-")]

    @property
    def _undecided(self) -> list[Judgement]:
        return [
            judgement
            for judgement in self.judgements
            if judgement.verdict is Verdict.UNKNOWN and judgement.check != SOMETIMES
        ]


def command_rule(finding: Finding) -> str:
    return f"command: {finding.rule}"


def rule_name(judgement: Judgement) -> str:
    """Name the rule behind a judgement, in a way that does not depend on the keys of a trial."""
    keyed = judgement.workload in WORKLOADS or judgement.check == LINEARIZABLE
    return f"{judgement.workload}: {judgement.check if keyed else judgement.name}"
