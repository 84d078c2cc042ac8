"""The results of checkers: verdicts, explanations and judgements."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Any

from laila.lab.checkers.operations import Op, by_key, without_collector

LOST_WRITE, STALE_READ = "lost write", "stale read"


class Verdict(enum.Enum):
    """The verdict of a checker; `unknown` means that nothing could be decided, and is not a pass. Worst first."""

    ILLEGAL = "illegal"
    UNKNOWN = "unknown"
    OK = "ok"


@dataclass(frozen=True, slots=True)
class Explanation:
    """The reason why a history is impossible: a few operations that contradict each other, in the order of time."""

    kind: str
    """The kind of fault, in fixed words: `a value older than an acknowledged one`."""
    text: str
    operations: tuple[Op, ...]
    offender: Op
    """The operation with the wrong answer; the report puts the mark at its end."""
    anomaly: str = ""
    """`LOST_WRITE` or `STALE_READ`, if the offender missed a write; else empty."""
    evidence: str = ""
    """The evidence of later operations about the missed write."""

    @property
    def title(self) -> str:
        """The anomaly and the kind: `stale read (a value older than an acknowledged one)`."""
        return f"{self.anomaly} ({self.kind})" if self.anomaly else self.kind

    def __str__(self) -> str:
        return f"{self.title}: {self.text}" + (f"; {self.evidence}" if self.evidence else "")

    @classmethod
    def of(cls, kind: str, text: str, operations: Iterable[Op | None], offender: Op) -> Explanation:
        """Make an explanation from operations in any order; each counts once, and None is skipped."""
        distinct = {id(op): op for op in operations if op is not None}.values()
        return cls(kind, text, tuple(sorted(distinct, key=lambda op: (op.start, op.end))), offender)

    def to_dict(self) -> dict[str, Any]:
        """For the report and for `result.json`."""
        rows = [{**one.to_record(), "offender": one is self.offender} for one in self.operations]
        texts = {name: getattr(self, name) for name in ("kind", "anomaly", "title", "text", "evidence")}
        return {**texts, "rows": rows}


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of one check for one name; `check` is its title: linearizable register, mutual exclusion, …"""

    check: str
    name: str
    verdict: Verdict
    operations: int
    """The number of operations that were judged."""
    why: Explanation | None = None
    """The explanation of the first wrong answer of an illegal history, by the times of the answers."""
    violations: int = 0
    """The number of contradictions that were found."""
    reason: str = ""
    """The reason of an unknown verdict."""
    workload: str = ""
    """The workload that did the operations."""
    loss: Explanation | None = None
    """A lost write after `why`, if that is a contradiction of another kind."""
    excuses: str = ""
    """What an ok verdict had to excuse, with the number of cases; empty if it needed no excuse."""

    def __str__(self) -> str:
        said = (
            self.reason or self.excuses
            if self.why is None
            else "; later, ".join(map(str, filter(None, (self.why, self.loss))))
        )
        return f"{self.check} {self.name}: {self.verdict.value}" + (f", {said}" if said else "")

    def to_dict(self) -> dict[str, Any]:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return values | {
            "verdict": self.verdict.value,
            "why": None if self.why is None else self.why.to_dict(),
            "loss": None if self.loss is None else self.loss.to_dict(),
        }


def conclude(
    check: str,
    name: str,
    operations: int,
    faults: Sequence[Explanation] = (),
    reason: str = "",
    *,
    count: int = 0,
    loss: Explanation | None = None,
    excuses: str = "",
) -> Judgement:
    """Judge by the faults, else by the reason why nothing could be decided; without both it is ok.

    The explanation is the fault whose offender ended first; of several, the one that is given first. `count`: how many
    faults there are, if not all are given. `loss`: the first lost write, which an earlier fault must not hide.
    `excuses`: see `Judgement`; an unknown verdict has them in its reason.
    """
    if faults:
        first = min(faults, key=lambda why: why.offender.end)
        loss = None if loss is first else loss
        return Judgement(check, name, Verdict.ILLEGAL, operations, first, count or len(faults), loss=loss)
    if reason:
        reason += f" ({excuses})" if excuses else ""
        return Judgement(check, name, Verdict.UNKNOWN, operations, reason=reason)
    return Judgement(check, name, Verdict.OK, operations, excuses=excuses)


def excused(what: str, count: int) -> str:
    """Return the text for `Judgement.excuses`; empty if nothing was excused."""
    return f"{what}: {count:,}" if count else ""


def all_excuses(judgements: Iterable[Judgement]) -> str:
    """Return the excuses of these judgements as the end of a summary; empty if there are none."""
    return "".join(f"; {one.name}: {one.excuses}" for one in judgements if one.excuses)


def judge_each(
    check: str, ops: Iterable[Op], kinds: Sequence[str], judge: Callable[[Sequence[Op], str], Judgement]
) -> list[Judgement]:
    """Judge the operations of these kinds on each key, sorted by key."""
    with without_collector():
        return [judge(of_key, key) for key, of_key in sorted(by_key(ops, kinds).items())] or [nothing(check)]


def nothing(check: str) -> Judgement:
    """Return the judgement of a history without operations for this check."""
    return conclude(check, "", 0, reason="there are no operations to judge")


def worst_first(judgements: Iterable[Judgement]) -> list[Judgement]:
    """Sort judgements by their verdicts: illegal, then unknown, then ok."""
    return sorted(judgements, key=lambda one: list(Verdict).index(one.verdict))


def worst(judgements: Iterable[Judgement]) -> Verdict:
    """Return the worst verdict; unknown when there are no judgements."""
    return next((one.verdict for one in worst_first(judgements)), Verdict.UNKNOWN)
