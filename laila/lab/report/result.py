"""The result of a check, as data that can be saved and read again."""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from laila.lab import idle_links
from laila.lab.history import client_errors


class RunVerdict(enum.Enum):
    """The verdict of a run. `unknown` is not a pass: nothing was shown."""

    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"

    @property
    def exit_code(self) -> int:
        return {RunVerdict.OK: 0, RunVerdict.FAILED: 1, RunVerdict.UNKNOWN: 2}[self]


@dataclass(frozen=True, slots=True)
class StepResult:
    """One step. `state` is ok, failed, error or skipped; times are seconds since the run began."""

    key: str
    title: str
    state: str
    detail: str
    began: float = 0.0
    seconds: float = 0.0
    evidence: tuple[str, ...] = ()
    excused: bool = False
    """Skipped because this machine or driver cannot do it, outside CI. In CI such a step makes the verdict unknown."""
    explanation: str = ""
    """What the step demands and why: see `Step.explanation`."""


@dataclass(frozen=True, slots=True)
class Tile:
    """A number at the top of the report, with what it counts. `bad` highlights it."""

    number: str
    text: str
    bad: bool = False


@dataclass(frozen=True, slots=True)
class Summary:
    """What a system's own steps add to the report.

    Args:
        sentence: Describes a successful run. If it is empty, the lab describes the trial.
        tiles: Numbers for the top of the page.
        details: Measurements by name, as JSON. They are saved in `result.json`.
    """

    sentence: str = ""
    tiles: tuple[Tile, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one run. `command` repeats its schedule (by the seed), but not the order of its operations."""

    run_id: str
    topology: str
    driver: str
    driver_reason: str
    nodes: tuple[str, ...]
    seed: int
    command: str
    started: float
    """Seconds since the epoch."""
    seconds: float
    steps: tuple[StepResult, ...]
    facts: Mapping[str, Any] = field(default_factory=dict)
    left_behind: tuple[str, ...] = ()
    summary: Summary = field(default_factory=Summary)

    @property
    def verdict(self) -> RunVerdict:
        states = {step.state for step in self.steps if not step.excused}
        if "failed" in states:
            return RunVerdict.FAILED
        return RunVerdict.OK if states == {"ok"} and not self.left_behind else RunVerdict.UNKNOWN

    @property
    def sentence(self) -> str:
        """The verdict as a sentence."""
        bad = [step for state in ("failed", "error") for step in self.steps if step.state == state]
        if self.verdict is RunVerdict.OK:
            return self._good + self._caveats
        if bad:
            if bad[0].key.startswith("judge-") and (causes := self.facts.get("causes")):  # the first in time
                bad.sort(key=lambda step: not step.detail.startswith(causes[0]["headline"]))
            return f"{bad[0].title}: {bad[0].detail}"
        return "It ended too early for a verdict."

    @property
    def errors(self) -> str:
        """The most common client errors, as lines that follow the sentence; empty when the verdict is ok."""
        return "" if self.verdict is RunVerdict.OK else client_errors.told(self.facts)

    @property
    def _good(self) -> str:
        return self.summary.sentence or (
            self._tried if self.facts.get("judgements") else "Every step succeeded."
        )

    @property
    def _tried(self) -> str:
        """The sentence for a trial alone."""
        judged = self.facts["judgements"]
        checks = ", ".join(dict.fromkeys(str(one["check"]) for one in judged))
        broken = counted(str(one["what"]) for one in self.facts.get("faults", ()))
        operations = sum(int(one["operations"]) for one in judged)
        during = f"while it was broken ({broken})" if broken else "with nothing broken"
        return f"{operations:,} operations through {len(self.nodes)} nodes {during} were answered correctly: {checks}."

    @property
    def _caveats(self) -> str:
        """Nodes that exited, volumes that kept their power, idle links, excuses, and steps that cannot be done."""
        text = f" {exits}." if (exits := self.facts.get("exits")) else ""
        text += "".join(f" {spared}." for spared in self.facts.get("spared", ()))
        text += f" {idle}." if (idle := idle_links.caveat(self.facts)) else ""
        judged = self.facts.get("judgements", ())
        text += "".join(f" {one['name']}: {one['excuses']}." for one in judged if one.get("excuses"))
        excused = [step.title for step in self.steps if step.excused]
        return text + (f" Not shown here: {', '.join(excused)}." if excused else "")

    def to_dict(self) -> dict[str, Any]:
        fields = dataclasses.asdict(self)
        return {"verdict": self.verdict.value, "sentence": self.sentence, **fields}


def counted(kinds: Iterable[str]) -> str:
    """The kinds of faults, for people: `kill 2 times, pause`."""
    return ", ".join(
        kind if times == 1 else f"{kind} {times} times" for kind, times in Counter(kinds).items()
    )
