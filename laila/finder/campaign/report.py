"""The result of a campaign: its figures, and for each failure its diagram, its logs and the line that replays it."""

from __future__ import annotations

import linecache
import os
import shlex
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from laila.finder.campaign import diagram, known_findings, recordings, wording
from laila.finder.campaign.attempt import Attempt, command_rule
from laila.finder.campaign.failures import Failure, RaceFailure
from laila.finder.campaign.harness import Ledger, Observation
from laila.finder.effects.case import Case
from laila.finder.effects.findings import Finding, Symptom
from laila.finder.effects.handling import Handling
from laila.finder.effects.wording import compared_rows
from laila.finder.effects.wording import rows as describe_rows
from laila.finder.races.diagram import race_diagram
from laila.lab.faults.schedule import format_schedule
from laila.lab.remote.calls import SourceLine
from laila.lab.report import causes, render, run_folder
from laila.lab.report.result import DETAILS, RunResult, RunVerdict, StepResult, Summary, Tile
from laila.system.display.formatting import quantity

_MAX_OUTPUT = 4000
_WITHOUT_TRIAL: dict[str, Any] = {
    "schedule": "",
    "other_schedules": [],
    "output": "",
    "remark": "",
    "report": "",
    "exits": "",
}
_WITHOUT_RACE: dict[str, Any] = {
    "read": None,
    "write": None,
    "rows": "",
    "remedy": "",
    "other_requests": [],
    "other_keys": [],
}
_LISTED, _MAX_LINE = 3, 100


class CampaignReport:
    """Writes the directory of a campaign. `claim`, `remarks` and `replay_line` are those of its `Harness`."""

    def __init__(
        self,
        ledger: Ledger,
        observation: Observation,
        claim: str,
        remarks: Sequence[str],
        replay_line: Callable[[Attempt], str] = lambda _: "",
    ) -> None:
        self._observation, self._claim, self._remarks, self._replay_line = (
            observation,
            claim,
            remarks,
            replay_line,
        )
        self._directory, self._coverage, self._failures = ledger.directory, ledger.coverage, ledger.failures
        is_partial = ledger.options.only_races or ledger.options.part[1] > 1
        self._has_tried_all = not (is_partial or ledger.agenda.left)

    def write(self, result: RunResult) -> RunResult:
        """Add the findings to the result of the campaign's own steps, and write all files."""
        directory, failures, steps = self._directory, self._failures, list(result.steps)
        summary = self._summary(steps)
        steps = [*steps[:-1], replace(steps[-1], evidence=tuple(self._coverage.lines()))]
        has_failed = {"races": bool(failures.unexpected_races), "search": bool(failures.unexpected)}
        steps = [replace(step, state="failed") if has_failed.get(step.key) else step for step in steps]
        if failures.unexpected and not failures.unexpected_races:
            trial = failures.unexpected[0].attempt.result
            shutil.copytree(trial.directory, directory, dirs_exist_ok=True)
            steps = [*trial.steps, *(replace(step, began=trial.seconds) for step in steps)]
            result = replace(trial, steps=tuple(steps))
        else:
            result = replace(result, steps=tuple(steps), faults=tuple(self._coverage.faults))
        if summary.finding:
            result = replace(result, command=summary.details[DETAILS]["failures"][0]["command"])
        result = replace(result, summary=summary, directory=directory)
        run_folder.write_json(directory / run_folder.RESULT, result.to_dict())
        known_findings.write(directory, result.findings)
        render.publish(run_folder.read(directory))
        return result

    def _details(self) -> dict[str, Any]:
        coverage, failures, faults = self._coverage, self._failures, self._observation.faults
        races = list(map(self._describe_race, failures.races.values()))
        described = [*races, *map(self._describe, (*failures, *failures.suspicions))]
        described.sort(key=lambda failure: bool(failure["accepted"]))
        return {
            "seconds": round(coverage.seconds, 3),
            "trials": coverage.trials,
            "faults": len(coverage.faults),
            "races": coverage.races,
            "systematic": len(coverage.agenda.planned),
            "left": len(coverage.agenda.left),
            "races_left": sum(candidate.is_race for candidate in coverage.agenda.left),
            "points": [str(point) for point in faults.points] if faults else [],
            "covered": coverage.covered(),
            "not_covered": coverage.not_covered(),
            "routes": coverage.routes,
            "left_out": coverage.left_out,
            "failures": [failure for failure in described if failure["rule"]],
            "suspicions": [failure for failure in described if not failure["rule"]],
            "not_masked": list(failures.not_masked),
            "known_but_not_seen": failures.unmatched if self._has_tried_all else [],
            "remarks": list(self._remarks),
        }

    def _summary(self, steps: Sequence[StepResult]) -> Summary:
        details = self._details()
        counts = {
            "races tried": details["races"],
            "trials": details["trials"],
            "kinds of call": len(details["points"]),
        }
        tiles = tuple(Tile(f"{count:,}", text) for text, count in counts.items() if count)
        if found := [failure["headline"] for failure in details["failures"] if not failure["accepted"]]:
            more = f" (and {quantity(len(found) - 1, 'other finding')})" if len(found) > 1 else ""
            return Summary(found[0] + more, tiles, {DETAILS: details}, found[0] + more)
        if any(step.state != "ok" for step in steps):
            return Summary("The campaign has no verdict.", tiles, {DETAILS: details})
        accepted = len(details["failures"])
        verdict = (
            f"Only {quantity(accepted, 'known failure')} occurred" if accepted else "No rule was violated"
        )
        sentences = f"{verdict}: {steps[-1].detail}.", self._claim, *details["remarks"]
        return Summary(" ".join(filter(None, sentences)), tiles, {DETAILS: details})

    def _describe_race(self, race: RaceFailure) -> dict[str, Any]:
        finding, schedule, case = race.result.finding, race.result.schedule, race.result.case
        how = "they were sent at the same time" if schedule.overlaps else "it was sent twice"
        trial = Handling(case.trial, case.setting)
        if schedule.hold:
            first = trial.name(trial.requests[0]) if len(trial.names) > 1 else "the first request"
            how = f"{first} waited at {schedule.hold.label} while the other one ran"
        return _WITHOUT_TRIAL | {
            "headline": finding.title,
            "rule": "" if finding.doubt else command_rule(finding),
            "accepted": race.accepted,
            "found_after": round(race.found_after, 1),
            "violation": finding.explanation,
            "fault": how,
            "test": race.test,
            "key": str(finding.key),
            "replays": len(case.replays),
            "failed_replays": finding.repeats,
            "command": race.command,
            "recording": race.file,
            "read": _source(finding.cause.read) if finding.cause else None,
            "write": _source(finding.cause.write) if finding.cause else None,
            "rows": _rows(trial, case, finding),
            "remedy": race.remedy,
            "other_requests": list(race.other_requests),
            "other_keys": list(map(str, race.other_keys)),
            "diagram": race_diagram(case, finding),
            "logs": self._errors_during(trial) if finding.key.symptom is Symptom.ERROR else [],
        }

    def _errors_during(self, trial: Handling) -> list[dict[str, Any]]:
        if failed := next((call for call in trial.requests if call.exception), None):
            lines = [f"{failed.exception} at {' < '.join(map(str, failed.stack[:2])) or 'an unknown line'}"]
            return [{"node": failed.target, "lines": lines, "has_errors": True}]
        start, end = min(call.start for call in trial.requests), max(call.end for call in trial.requests)
        nodes = sorted({call.target for call in trial.requests})
        return causes.errors_between(nodes, start, end, self._directory / "logs")

    def _describe(self, failure: Failure) -> dict[str, Any]:
        attempt, result = failure.attempt, failure.attempt.result
        schedule, remarks = format_schedule(attempt.schedule), failure.remarks.copy()
        if failure.earlier and not any(failure.replays):
            earlier = quantity(len(failure.earlier), "earlier fault")
            why = "no replay has failed" if failure.replays else "it was not replayed"
            remarks.append(f"{why}, so the cause may lie in {earlier} on the same nodes")
        return _WITHOUT_RACE | {
            "headline": failure.headline,
            "rule": failure.rule,
            "schedule": schedule,
            "other_schedules": [other for other in dict.fromkeys(failure.schedules[1:]) if other != schedule],
            "accepted": failure.accepted,
            "found_after": round(failure.found_after, 1),
            "violation": failure.finding.explanation if failure.finding else attempt.describe(failure.rule),
            "fault": wording.describe(attempt.schedule, attempt.calls) if failure.finding else "",
            "test": attempt.outcome.test,
            "output": attempt.outcome.output[-_MAX_OUTPUT:],
            "key": str(failure.finding.key) if failure.finding else "",
            "replays": len(failure.replays),
            "failed_replays": sum(failure.replays),
            "remark": "; ".join(dict.fromkeys(remarks)),
            "command": self._replay_line(attempt),
            "report": os.path.relpath(result.directory / run_folder.REPORT, self._directory),
            "recording": next(
                (os.path.relpath(file, self._directory) for file in recordings.files(result.directory)), ""
            ),
            "diagram": diagram.diagrams(attempt, attempt.outcome.usual or self._observation.undisturbed),
            "logs": causes.logs_after(result.faults, result.started, result.directory / "logs"),
            "exits": result.exits,
        }


def _source(line: SourceLine | None) -> dict[str, Any] | None:
    """Return a line with its text, if its file is here too. The end of a chain of calls is shown with its beginning."""
    if line is None:
        return None
    *earlier, last = linecache.getlines(line.file)[: line.line] or [""]
    text, indent = last.strip(), _indent_of(last)
    if text.startswith((".", ")")):
        outer = (other.strip() for other in reversed(earlier) if _indent_of(other) <= indent)
        text = f"{next((other for other in outer if other[:1].isalpha()), '')} … {text}"
    return {**line._asdict(), "text": text if len(text) <= _MAX_LINE else f"{text[:_MAX_LINE]}…"}


def _indent_of(line: str) -> int:
    return len(line) - len(line.lstrip())


def _rows(trial: Handling, case: Case, finding: Finding) -> str:
    """Describe the changes to the finding's table in the trial, and in a sequential run."""
    table = finding.key.subject or (finding.cause.table if finding.cause else "")
    references = (Handling(recording, case.setting) for recording in case.references)
    sequential = next((run for run in references if run.order == trial.order), trial)
    actual, usual = (
        [change for change in run.changes if change.table == table] for run in (trial, sequential)
    )
    if not (actual or usual):
        return describe_rows(trial.changes) if trial.changes else ""
    if finding.key.symptom in (Symptom.ERROR, Symptom.IGNORED_KEY):
        return describe_rows(actual)
    return compared_rows(actual, usual)


def findings(result: RunResult) -> list[str]:
    """Return what a campaign adds to its verdict: its failures, and what it has covered."""
    details, covered = result.summary.details[DETAILS], result.steps[-1]
    failures = details["failures"]
    lines = [line for failure in failures for line in _lines(failure)]
    # A suite of unit tests has many more requests than a smoke test, and its suspicions would bury the findings.
    located = [suspicion for suspicion in details["suspicions"] if suspicion["write"]]
    lines += [
        line for each in details["suspicions"] if not each["write"] for line in _lines(each, "suspicion")
    ]
    if located:
        lines.append(
            f"{quantity(len(located), 'suspicion')}, which correct code may cause too: see the report"
        )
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
    reasons = details["routes"].get("reasons", {})
    lines += [f"not tried: {_listed(names)}, because {reason}" for reason, names in reasons.items()]
    if idle := details["routes"].get("without_write"):
        lines.append(f"no write seen: {_listed(idle)}, although the request has succeeded in a test")
    if any(failure["key"] and not failure["accepted"] for failure in failures):
        file = result.directory / known_findings.FILE
        lines.append(f"to fail only on new findings, commit {file} and pass it with --known")
    if result.verdict is not RunVerdict.OK:  # otherwise its sentence has them
        lines += details["remarks"]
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
    key = shlex.quote(failure["key"])
    facts = {
        "fault": failure["fault"],
        "calls": diagram.as_text(failure["diagram"]),
        "log": "; ".join(filter(None, (log, failure["exits"]))),
        "result": "; ".join(filter(None, (*remarks, failure["remark"]))),
        "repeat": failure["command"],
        "accept": " ".join(f"--accept {shlex.quote(each)}" for each in known_findings.keys_of(failure)),
    }
    if failure["write"]:  # the source lines say more than the calls, which the report has
        facts = {
            "read": _shown(failure["read"]),
            "write": _shown(failure["write"]),
            "rows": failure["rows"],
            "error": "".join(log["lines"][0] for log in failure["logs"]),
            "test": failure["test"],
            "also": _listed(failure["other_requests"]),
            "fix": failure["remedy"],
            **{name: facts[name] for name in ("result", "repeat", "accept")},
        }
    if label == "suspicion":  # the report has the rest
        facts = {"fault": facts["fault"], "result": facts["result"], "decide": f"--accept or --strict {key}"}
    return [f"{label}: {failure['headline']}", *(f"  {name}: {text}" for name, text in facts.items() if text)]


def _shown(source: Mapping[str, Any] | None) -> str:
    return f"{source['file']}:{source['line']}  {source['text']}".rstrip() if source else ""


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:_LISTED]) + (f" and {len(names) - _LISTED} more" if len(names) > _LISTED else "")
