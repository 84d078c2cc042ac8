"""The result of a campaign: its figures, and for each failure its diagram, its logs and the line that replays it."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from laila.lab.campaign import diagram, wording
from laila.lab.campaign.attempt import Attempt
from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.coverage import Coverage
from laila.lab.campaign.failures import Failure, Failures
from laila.lab.campaign.points import InjectionPoint
from laila.lab.faults.schedule import format_schedule
from laila.lab.history.record import History
from laila.lab.report import causes, render, run_folder
from laila.lab.report.result import RunResult, StepResult, Summary, Tile
from laila.lab.run.lab import LabController
from laila.lab.run.plan import NEED_DISK, NEED_RELAYS
from laila.lab.run.rules.runner import source_of
from laila.system.display.formatting import quantity

DETAILS = "campaign"
"""The key of a campaign's figures in `Summary.details`."""
_MAX_OUTPUT = 4000


@dataclass(frozen=True)
class CampaignReport:
    """Writes the directory of a campaign.

    `undisturbed` are the calls of a trial without faults, and `replay_line` returns what replays a trial.
    `claim` says what an ok verdict means, beyond the faults that were covered.
    """

    lab: LabController
    coverage: Coverage
    failures: Failures
    points: Sequence[InjectionPoint]
    undisturbed: Sequence[ObservedCall]
    replay_line: Callable[[Attempt], str]
    claim: str

    def write(
        self, directory: Path, history: History, steps: Sequence[StepResult], seconds: float
    ) -> RunResult:
        first = next(iter(self.failures.unexpected), None)
        summary = self._summary(directory, steps, seconds)
        steps = [*steps[:-1], replace(steps[-1], evidence=tuple(self.coverage.lines()))]
        if first is None:
            run_folder.save_logs(directory, self.lab.driver)
            result = replace(self.lab.result_of(history, steps), faults=tuple(self.coverage.faults))
        else:
            trial = first.attempt.result
            shutil.copytree(trial.directory, directory, dirs_exist_ok=True)
            steps = [replace(step, state="failed") if step.key == "search" else step for step in steps]
            steps = [*trial.steps, *(replace(step, began=trial.seconds) for step in steps)]
            result = replace(trial, steps=tuple(steps), command=self.replay_line(first.attempt))
        result = replace(result, summary=summary, directory=directory)
        run_folder.write_json(directory / run_folder.RESULT, result.to_dict())
        render.publish(run_folder.read(directory))
        return result

    def _summary(self, directory: Path, steps: Sequence[StepResult], seconds: float) -> Summary:
        coverage, accepted = self.coverage, sum(bool(failure.accepted) for failure in self.failures)
        details: dict[str, Any] = {
            "seconds": round(seconds, 3),
            "trials": coverage.trials,
            "faults": len(coverage.faults),
            "systematic": len(coverage.agenda.planned),
            "left": len(coverage.agenda.left),
            "points": [str(point) for point in self.points],
            "covered": coverage.covered(),
            "not_covered": coverage.not_covered(),
            "left_out": coverage.left_out,
            "failures": [self._describe(failure, directory) for failure in self.failures],
            "suspicions": [self._describe(failure, directory) for failure in self.failures.suspicions],
            "not_masked": list(self.failures.not_masked),
            "known_but_not_seen": [] if coverage.agenda.left else self.failures.unmatched,
        }
        tiles = (Tile(f"{coverage.trials:,}", "trials"), Tile(str(len(self.points)), "kinds of call"))
        if found := self.failures.unexpected:
            more = f" (and {quantity(len(found) - 1, 'other finding')})" if len(found) > 1 else ""
            return Summary(found[0].headline + more, tiles, {DETAILS: details}, found[0].headline + more)
        if any(step.state != "ok" for step in steps):
            return Summary("The campaign has no verdict.", tiles, {DETAILS: details})
        verdict = (
            f"Only {quantity(accepted, 'known failure')} occurred" if accepted else "No rule was violated"
        )
        claim = (
            self.claim.replace("No write", "No other write")
            if accepted or details["suspicions"]
            else self.claim
        )
        return Summary(f"{verdict}: {steps[-1].detail}. {claim}".rstrip(), tiles, {DETAILS: details})

    def _describe(self, failure: Failure, directory: Path) -> dict[str, Any]:
        attempt, result = failure.attempt, failure.attempt.result
        schedule, remarks = format_schedule(attempt.schedule), failure.remarks.copy()
        if failure.earlier and not any(failure.replays):
            earlier = quantity(len(failure.earlier), "earlier fault")
            why = "no replay has failed" if failure.replays else "it was not replayed"
            remarks.append(f"{why}, so the cause may lie in {earlier} on the same nodes")
        return {
            "headline": failure.headline,
            "rule": failure.rule,
            "schedule": schedule,
            "other_schedules": [other for other in dict.fromkeys(failure.schedules[1:]) if other != schedule],
            "accepted": failure.accepted,
            "found_after": round(failure.found_after, 1),
            "violation": _evidence(failure),
            "fault": wording.describe(attempt.schedule, attempt.calls) if failure.anomaly else "",
            "test": attempt.outcome.test,
            "output": attempt.outcome.output[-_MAX_OUTPUT:],
            "subject": failure.anomaly.subject if failure.anomaly else "",
            "replays": len(failure.replays),
            "failed_replays": sum(failure.replays),
            "remark": "; ".join(dict.fromkeys(remarks)),
            "command": self.replay_line(attempt),
            "report": os.path.relpath(result.directory / run_folder.REPORT, directory),
            "diagram": attempt.outcome.diagram
            or diagram.diagrams(attempt, attempt.outcome.usual or self.undisturbed),
            "logs": causes.logs_after(result.faults, result.started, result.directory / "logs"),
            "exits": result.exits,
        }


def _evidence(failure: Failure) -> str:
    if (anomaly := failure.anomaly) is None:
        return failure.attempt.describe(failure.rule)
    return f"{anomaly.evidence}; not proven, because {anomaly.doubt}" if anomaly.doubt else anomaly.evidence


def line_for_test(attempt: Attempt, lab: LabController, coverage: Coverage, client: str) -> str:
    """Return the call that replays a trial in a test. `client` is the name of the plan's client class."""
    plan = attempt.plan
    options = {
        "client": client,
        "faults": f'"{format_schedule(attempt.schedule)}"',
        "time": plan.seconds,
        "clients": plan.clients,
        "clients_on": list(plan.clients_on),
        "duration": plan.duration,
        "settle": f"{plan.settling_time:g}",
    }
    arguments = [source_of(workload) for workload in plan.workloads or lab.topology.workloads]
    arguments += [f"{name}={value}" for name, value in options.items() if value]
    waiver = "sometimes=False" if coverage.has_rare_conditions else ""
    prepared = NEED_DISK | (NEED_RELAYS if lab.driver.name != "process" else set())
    needs = ",".join(sorted({spec.kind for turn in attempt.schedule for spec in turn} & prepared))
    return f"lab.run({', '.join(arguments)}).check({waiver})" + (
        needs and f'  # with @pytest.mark.faults("{needs}")'
    )


def findings(result: RunResult) -> list[str]:
    """Return what a campaign adds to its verdict: its failures, and what it has covered."""
    details, covered = result.summary.details[DETAILS], result.steps[-1]
    failures = details["failures"]
    lines = [line for failure in failures for line in _lines(failure)]
    lines += [line for suspicion in details["suspicions"] for line in _lines(suspicion, "suspicion")]
    if schedules := details["not_masked"]:
        lines.append(
            f"not masked: {quantity(len(schedules), 'fault')} reached the command as an error (not a bug); "
            "the report lists them"
        )
    lines += [f"a known failure did not occur: {pattern}" for pattern in details["known_but_not_seen"]]
    if any("kill" in failure["schedule"] and not failure["accepted"] for failure in failures):
        lines.append(
            "if a killed node is a mock that keeps its state in memory, list it in the topology's keep_alive"
        )
    if all(failure["accepted"] for failure in failures):
        return [*lines, *covered.evidence]
    return [*lines, covered.detail] if details["systematic"] else lines


def _lines(failure: Mapping[str, Any], label: str = "found") -> list[str]:
    if failure["accepted"]:
        return [f"known: {failure['headline']} ({failure['accepted']})"]
    log = next((f"{log['node']}: {log['lines'][0]}" for log in failure["logs"] if log["has_errors"]), "")
    remarks = [failure["violation"]]
    if failure["replays"]:
        remarks.append(f"fails in {failure['failed_replays']} of {failure['replays']} replays")
    if others := len(failure["other_schedules"]):
        remarks.append(f"also with {quantity(others, 'other fault')}")
    subject = shlex.quote(failure["subject"])
    facts = {
        "fault": failure["fault"],
        "calls": diagram.as_text(failure["diagram"]),
        "log": "; ".join(filter(None, (log, failure["exits"]))),
        "result": "; ".join(filter(None, (*remarks, failure["remark"]))),
        "repeat": failure["command"],
        "decide": f"--accept {subject}  or  --strict {subject}" if label == "suspicion" else "",
    }
    return [f"{label}: {failure['headline']}", *(f"  {name}: {text}" for name, text in facts.items() if text)]
