"""The result of a run on a shared volume."""

from __future__ import annotations

from typing import Any

from laila.lab.report.result import RunResult, StepResult
from laila.promises.summary import summarize

VERDICT = {
    "name": "shared",
    "answer": "SAFE",
    "reason": "they took turns",
    "one_kernel": True,
    "mount": {"fstype": "ext4"},
    "evidence": [{"check": "flock", "outcome": "ok", "text": "refused <while> held", "numbers": {}}],
}


CASE = {
    "what": "a bit of the header is flipped (byte 12)",
    "proof": "sha256 of other bytes",
    "said": {
        "a": [{"how": "load", "said": "ArtifactCorrupt", "good": True}],
        "b": [{"how": "load", "said": "served: other content", "good": False}],
    },
    "served": 1,
}


FACTS: dict[str, Any] = {
    "volume": VERDICT,
    "damage": {"cases": [{**CASE, "served": 0}], "wrong": 0},
}


def result(**facts: Any) -> RunResult:
    steps = (
        StepResult("volume", "locks on the volume are exclusive", "ok", "SAFE", 0.0, 1.0),
        StepResult("full", "a full volume loses nothing", "skipped", "no root", 1.0, 0.0, excused=True),
    )
    summary = summarize(facts, ("a", "b"), (), "judgements" in facts)
    return RunResult(
        "r",
        "shared-volume",
        "process",
        "t",
        ("a", "b"),
        7,
        "repeat",
        0.0,
        3.0,
        steps,
        facts.get("judgements", ()),
        summary=summary,
    )
