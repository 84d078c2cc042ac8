"""`laila lab recheck` for the saved recordings of a test command."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from laila.errors import BadConfig
from laila.finder.campaign import recordings
from laila.finder.effects.case import SUFFIX
from laila.finder.effects.findings import Finding, Key
from laila.finder.effects.judge import judge, verdicts
from laila.lab.report import run_folder
from laila.lab.report.result import RunVerdict
from laila.system.display.formatting import quantity


@dataclass(frozen=True, slots=True)
class RecheckedRecordings:
    """The violations and suspicions in saved recordings. `same` says whether their run had exactly these."""

    verdict: RunVerdict
    findings: tuple[Finding, ...]
    same: bool
    text: str


def recheck_recordings(path: str | Path) -> RecheckedRecordings:
    """Judge one recording again, or all in the directory of a run. Raises BadConfig if there is none to read."""
    with run_folder.errors_as_bad_config(path):
        path = Path(path)
        files = sorted(path.rglob(f"{run_folder.RECORDINGS}/*{SUFFIX}")) if path.is_dir() else [path]
        if not files:
            raise BadConfig(f"{path} has no recordings; name the directory of a run with findings")
        return _judge_files(files)


def _judge_files(files: Sequence[Path]) -> RecheckedRecordings:
    findings: dict[Key, Finding] = {}
    differing = []
    unjudged = []
    for file in files:
        saved = recordings.load(file)
        assessment = judge(saved.case)
        now = verdicts(assessment.findings)
        differing += [
            f"differs: {key} was {_standing(saved.verdicts.get(key))}, and is now {_standing(now.get(key))}"
            for key in {**saved.verdicts, **now}
            if saved.verdicts.get(key) != now.get(key)
        ]
        unjudged += [f"not judged: {text}" for text in assessment.unjudged]
        findings |= {new.key: new for new in assessment.findings if new.outranks(findings.get(new.key))}
    verdict = RunVerdict.OK if all(finding.doubt for finding in findings.values()) else RunVerdict.FAILED
    same = "" if differing else ", with the same findings as in the run"
    lines = [
        f"{verdict.value}: {quantity(len(files), 'recording')} judged again{same}",
        *dict.fromkeys(differing),
    ]
    for finding in sorted(findings.values(), key=lambda finding: finding.severity, reverse=True):
        label = "suspicion" if finding.doubt else "found"
        lines += [f"{label}: {finding.title}", f"  result: {finding.explanation}", f"  key: {finding.key}"]
    text = "\n".join([*lines, *dict.fromkeys(unjudged)])
    return RecheckedRecordings(verdict, tuple(findings.values()), not differing, text)


def _standing(doubt: str | None) -> str:
    return "no finding" if doubt is None else f"a suspicion ({doubt})" if doubt else "a violation"
