"""What one trial means for a campaign."""

from __future__ import annotations

import re
from dataclasses import dataclass

from laila.lab.checkers.rules import LINEARIZABLE
from laila.lab.checkers.verdict import SOMETIMES, Judgement, Verdict
from laila.lab.faults.requests.base import MISSED
from laila.lab.faults.schedule import Schedule
from laila.lab.remote.interference import GAVE_UP
from laila.lab.report.result import RunResult
from laila.lab.workloads import WORKLOADS

RECOVERY = "the system recovers"


@dataclass(frozen=True, slots=True)
class Attempt:
    """A schedule, and the result of one trial of it."""

    schedule: Schedule
    result: RunResult
    judgements: tuple[Judgement, ...]

    @property
    def violated(self) -> list[str]:
        """The names of the rules that the trial has violated. Empty if it has not failed."""
        rules = [rule_name(one) for one in self.judgements if one.verdict is Verdict.ILLEGAL]
        if any(step.state == "failed" and not step.key.startswith("judge-") for step in self.result.steps):
            rules.append(RECOVERY)
        return list(dict.fromkeys(rules))

    @property
    def missed(self) -> bool:
        """Whether a fault has hit none of the system's traffic."""
        counts = [[link["count"] for link in fault["traffic"]] for fault in self.result.faults]
        return MISSED in self.error or any(links and not any(links) for links in counts)

    @property
    def client_timeout(self) -> float:
        """The milliseconds after which a client gave up on a delayed reply, if that was the only fault; otherwise 0."""
        if [fault["what"] for fault in self.result.faults] != ["delay-reply"]:
            return 0.0
        found = re.search(rf"{GAVE_UP} (\d+) ms", self.result.faults[0]["proof"])
        return float(found[1]) if found else 0.0

    @property
    def error(self) -> str:
        """Why the trial has no verdict. A sometimes-condition is no reason, because another trial may meet it."""
        steps = [
            one for one in self.result.steps if one.state == "error" and not one.key.startswith("judge-")
        ]
        undecided = [
            one for one in self.judgements if one.verdict is Verdict.UNKNOWN and one.check != SOMETIMES
        ]
        return next(iter([*(step.detail for step in steps), *map(str, undecided)]), "")


def rule_name(judgement: Judgement) -> str:
    """Name the rule behind a judgement, in a way that does not depend on the keys of a trial."""
    keyed = judgement.workload in WORKLOADS or judgement.check == LINEARIZABLE
    return f"{judgement.workload}: {judgement.check if keyed else judgement.name}"
