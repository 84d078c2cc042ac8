"""The verdict on a case."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from laila.finder.effects.baseline import Baseline
from laila.finder.effects.case import Case
from laila.finder.effects.checks.faults import FaultCheck
from laila.finder.effects.checks.races import RaceCheck
from laila.finder.effects.findings import UNREPEATED, Assessment, Finding, Symptom
from laila.finder.effects.recording import Background, Recording


def judge(case: Case) -> Assessment:
    """Return the findings of a trial, what could not be judged, and the further runs that would decide a finding.

    Example:
        saved = decode(Path("lab-runs/RUN/recordings/race-1.json.gz").read_bytes())
        for finding in judge(saved.case).findings:
            print(finding.key, finding.title)
    """
    trial = case.trial
    setting = case.setting
    if trial.sending is None:
        baseline = Baseline(case.references, Background(setting.idle), case.test)
        assessment = Assessment(FaultCheck(baseline, trial).findings())
    else:
        assessment = RaceCheck(case.references, trial, setting).assess()
    findings = strictly(assessment.findings, setting.strict)
    if case.replays:
        again = (RaceCheck(case.references, replay, setting).assess() for replay in case.replays)
        outcomes = [set(map(_outcome, other.findings)) for other in again]
        findings = [_after_replays(finding, outcomes) for finding in findings]
    return replace(assessment, findings=findings, unjudged=[*assessment.unjudged, *gaps_in(trial)])


def _after_replays(finding: Finding, replays: Collection[set[object]]) -> Finding:
    """Return a finding with the count of its repeats, and with a doubt if they are too few.

    A value must differ in most replays, because it may depend on whether the clock ticks during a request.
    """
    repeats = sum(_outcome(finding) in outcomes for outcomes in replays)
    is_confirmed = repeats > (len(replays) / 2 if finding.key.symptom is Symptom.VALUE else 0)
    return replace(finding, repeats=repeats, doubt=finding.doubt if is_confirmed else UNREPEATED)


def _outcome(finding: Finding) -> object:
    """Return what a replay must show again. Which call fails may vary, as with the victim of a deadlock."""
    return Symptom.ERROR if finding.key.symptom is Symptom.ERROR else finding.key.general


def strictly(findings: Iterable[Finding], strict: Collection[str]) -> list[Finding]:
    """Return the violations and then the suspicions, without the doubts that the user has ruled out."""
    decided = [
        replace(finding, doubt=None) if finding.key.is_among(strict) else finding for finding in findings
    ]
    return sorted(decided, key=lambda finding: bool(finding.doubt))


def gaps_in(recording: Recording) -> list[str]:
    """Say which effects a recording may lack, and why."""
    rows = [f"the rows of {node}, because {reason}" for node, reason in recording.row_gaps.items()]
    calls = [
        "the calls to a node that the fault restarts"
        if node in recording.silenced
        else f"the writes to {node}, because {reason}"
        for node, reason in recording.gaps.items()
        if node not in recording.watched
    ]
    return rows + calls


def verdicts(findings: Iterable[Finding]) -> dict[str, str]:
    """Return `SavedCase.verdicts`. A case has its own requests, so its keys need no scope."""
    return {str(finding.key.general): finding.doubt.name if finding.doubt else "" for finding in findings}
