"""Judge a run again from its directory alone: `laila lab recheck`.

The checkers of the run judge its history again, without a cluster, and the result is compared with the run's own. Facts
that are not in the history, such as whether links healed, stay as the run recorded them. The verdict of an interrupted
run is always unknown: its last operations are not in the history, and could explain an apparent violation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from laila.lab.checkers.verdict import Judgement, Verdict, worst, worst_first
from laila.lab.history import read as saved_history
from laila.lab.report import causes, idle_links, run_folder
from laila.lab.report import render as report
from laila.lab.report.evidence_page import causes_of
from laila.lab.report.result import RunResult, RunVerdict, StepResult
from laila.system.grouping import grouped

STATES: Mapping[Verdict, str] = {Verdict.OK: "ok", Verdict.ILLEGAL: "failed", Verdict.UNKNOWN: "error"}
"""The state of a step for each verdict of its judgements."""
MAX_LISTED = 40
"""The maximum number of judgements that are listed, worst first."""


@dataclass(frozen=True, slots=True)
class Rechecked:
    """The result of a recheck. `verdict` is the run's, with these judgements in place of its own."""

    verdict: RunVerdict
    judgements: tuple[Judgement, ...]
    same: bool
    """Whether every judgement, and the verdict, is the same as in the run."""
    text: str
    """A summary of the verdict, the differences, the causes and the judgements."""
    causes: tuple[Mapping[str, Any], ...] = ()
    """The causes of illegal judgements, as `laila.lab.report.causes.find` gives them."""


def recheck(directory: str | Path, *, write: bool = False) -> Rechecked:
    """Judge a saved run again.

    Args:
        directory: The run directory.
        write: Whether to write the report and junit.xml again, with the new judgements. result.json never changes.

    Raises:
        BadConfig: The directory does not hold a run.
    """
    with run_folder.errors_as_bad_config(directory):
        run = run_folder.read(directory, history=write)
        judged = saved_history.judge_history(run_folder.lines(run.path))
        judgements = tuple(
            judgement
            for judgement in judged
            if judgement.operations or judgement.name or judgement.check != saved_history.CHECK
        )
        if run.interrupted:
            why = f"{saved_history.INCOMPLETE}; without them"
            judgements = tuple(saved_history.mark_uncertain(judgement, why) for judgement in judgements)
        if not judgements:
            if write:
                report.publish(run)
            text = (
                "unknown: nothing in this history can be judged again; "
                f"the run said {run.result.verdict.value}: {run.result.sentence}"
            )
            return Rechecked(RunVerdict.UNKNOWN, (), False, text)
        result = _with_judgements(run, judgements)
        differing = _differences(run.result, judgements)
        if write:
            report.publish(replace(run, result=result))
        same = not differing and not run.interrupted and result.verdict is run.result.verdict
        why_illegal = tuple(causes_of(replace(run, result=result)))
        text = _text(run, result, judgements, differing, causes.as_text(why_illegal))
        return Rechecked(result.verdict, judgements, same, text, why_illegal)


# -- comparison with the run --------------------------------------------------------------------------------


def _with_judgements(run: run_folder.SavedRun, judgements: Sequence[Judgement]) -> RunResult:
    """The run's result with these judgements, and with the states of steps that follow from them."""
    by_step = grouped((_step_of(judgement, run.result), judgement) for judgement in judgements)
    steps = [_updated_step(step, by_step.pop(step.key, ())) for step in run.result.steps]
    if left := [judgement for judged in by_step.values() for judgement in judged]:
        state = STATES[worst(left)]
        detail = str(worst_first(left)[0]) if state != "ok" else f"{len(left)} histories are correct"
        steps.append(StepResult("recheck", "judge the history again", state, detail))
    return replace(
        run.result, steps=tuple(steps), judgements=tuple(judgement.to_dict() for judgement in judgements)
    )


def _step_of(judgement: Judgement, result: RunResult) -> str:
    """The key of the step that made this judgement in the run; empty when there is none."""
    keys = {step.key for step in result.steps}
    judge = f"judge-{judgement.workload}"
    return next((key for key in (f"{judge}-{judgement.check}-{judgement.name}", judge) if key in keys), "")


def _updated_step(step: StepResult, judged: Sequence[Judgement]) -> StepResult:
    state = STATES[worst(judged)] if judged else step.state
    if step.state in (state, "skipped"):
        return step
    return replace(step, state=state, detail=f"judged again: {worst_first(judged)[0]}", evidence=())


def _differences(result: RunResult, judgements: Sequence[Judgement]) -> list[str]:
    """The judgements that differ from the run's, as text."""
    before = {_key(judgement): str(judgement["verdict"]) for judgement in result.judgements}
    now = {_key(judgement.to_dict()): judgement for judgement in judgements}
    differing = []
    for key, current in now.items():
        was = before.get(key)
        if was != current.verdict.value:
            previous = f"the run said {was}" if was else "the run had no verdict on it"
            differing.append(f"{previous}, now it is {current}")
    gone = [f"{' '.join(key[1:])}: the run said {was}" for key, was in before.items() if key not in now]
    return differing + [f"{judgement}, and it is not in the history" for judgement in gone]


def _key(judgement: Mapping[str, Any]) -> tuple[str, str, str]:
    return str(judgement.get("workload", "")), str(judgement["check"]), str(judgement["name"])


# -- text ---------------------------------------------------------------------------------------------------


def _text(
    run: run_folder.SavedRun,
    result: RunResult,
    judgements: Sequence[Judgement],
    differing: Sequence[str],
    why: str,
) -> str:
    operations = run.result.judged_operations
    lines = [f"{result.verdict.value}: {len(judgements)} histories of {operations:,} operations judged again"]
    if run.interrupted:
        lines.append("the run was interrupted, so in-flight operations are missing and there is no verdict")
    elif differing:
        lines += [f"differs: {line}" for line in differing]
    else:
        lines[0] += ", with the same verdicts as the run"
    lines += result.promise_lines
    if not run.interrupted and result.verdict is not RunVerdict.OK:
        lines.append(result.sentence + result.errors)
    if result.verdict is RunVerdict.OK and (idle := idle_links.caveat(result.idle_links)):
        lines.append(f"{idle}.")
    if result.verdict is RunVerdict.OK and result.skipped_faults:
        lines.append(f"Faults that were skipped: {', '.join(result.skipped_faults)}.")
    lines += [why] if why else []
    shown = worst_first(judgements)
    lines += [
        f"  {replace(judgement, why=None)} ({judgement.operations:,} operations)"
        for judgement in shown[:MAX_LISTED]
    ]
    if len(shown) > MAX_LISTED:
        counts = Counter(judgement.verdict.value for judgement in judgements)
        previous = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
        lines.append(f"  and {len(shown) - MAX_LISTED} more; in all {previous}")
    return "\n".join(lines)
