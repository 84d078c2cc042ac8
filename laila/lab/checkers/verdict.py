"""The results of checkers: verdicts, explanations and judgements.

Lost writes belong to a judgement, not to its explanation. Only the first violation is explained, and that may be a
stale read. They are saved with the result, so the report marks them even if it draws only a sample of operations.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Any

from laila.lab.checkers.operations import Op, by_key, gc_paused

LOST_WRITE = "lost write"
STALE_READ = "stale read"
SOMETIMES = "sometimes"
"""The check of a condition that must hold at least once. Until it has, its verdict is unknown."""


class Verdict(enum.Enum):
    """The verdict of a checker, worst first. `UNKNOWN` means that nothing could be decided, and is not a pass."""

    ILLEGAL = "illegal"
    UNKNOWN = "unknown"
    OK = "ok"


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a history is impossible: a few operations that contradict each other, in chronological order."""

    kind: str
    """The kind of violation, as a fixed phrase: `a value older than an acknowledged one`."""
    text: str
    operations: tuple[Op, ...]
    offender: Op
    """The operation with the wrong result. The report marks its end."""
    anomaly: str = ""
    """`LOST_WRITE` or `STALE_READ` if the offender missed a write, otherwise empty."""
    evidence: str = ""
    """What later operations reveal about the missed write."""

    @property
    def title(self) -> str:
        """The anomaly and the kind: `stale read (a value older than an acknowledged one)`."""
        return f"{self.anomaly} ({self.kind})" if self.anomaly else self.kind

    def __str__(self) -> str:
        return f"{self.title}: {self.text}" + (f"; {self.evidence}" if self.evidence else "")

    @classmethod
    def of(cls, kind: str, text: str, operations: Iterable[Op | None], offender: Op) -> Explanation:
        """Build an explanation from operations in any order, dropping duplicates and None."""
        distinct = {id(op): op for op in operations if op is not None}.values()
        return cls(kind, text, tuple(sorted(distinct, key=lambda op: (op.start, op.end))), offender)

    def to_dict(self) -> dict[str, Any]:
        """Convert to JSON for the report and `result.json`."""
        rows = [{**op.to_record(), "offender": op is self.offender} for op in self.operations]
        texts = {name: getattr(self, name) for name in ("kind", "anomaly", "title", "text", "evidence")}
        return {**texts, "rows": rows}


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of one check on one key. A trial returns a list of these.

    Example:
        >>> print(Judgement("linearizable register", "x", Verdict.OK, operations=120))
        linearizable register x: ok

    Args:
        check: The title of the check, such as `linearizable register` or `mutual exclusion`.
        name: The key that was judged.
        verdict: Whether the history is ok, illegal or undecided.
        operations: The number of operations that were judged.
        why: For an illegal history, the explanation of the wrong response that arrived first.
        violations: The number of violations found.
        reason: Why the verdict is unknown.
        workload: The workload that issued the operations.
        loss: A lost write after `why`, if `why` is a different kind of violation.
        excuses: What an ok verdict had to excuse, and how often; empty if nothing.
        remark: What else the checker found out, such as the strongest isolation level that held.
        affected: All operations that the violations affect, such as the lost writes. The report marks each one.
    """

    check: str
    name: str
    verdict: Verdict
    operations: int
    why: Explanation | None = None
    violations: int = 0
    reason: str = ""
    workload: str = ""
    loss: Explanation | None = None
    excuses: str = ""
    remark: str = ""
    affected: tuple[Op, ...] = ()

    def __str__(self) -> str:
        describe = (
            self.reason or self.excuses
            if self.why is None
            else "; later, ".join(map(str, filter(None, (self.why, self.loss))))
        )
        describe = "; ".join(filter(None, (describe, self.remark)))
        return f"{self.check} {self.name}: {self.verdict.value}" + (f", {describe}" if describe else "")

    def to_dict(self) -> dict[str, Any]:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return values | {
            "verdict": self.verdict.value,
            "why": None if self.why is None else self.why.to_dict(),
            "loss": None if self.loss is None else self.loss.to_dict(),
            "affected": [
                {"client": op.client, "node": op.node, "op": op.op, "start": round(op.start, 6)}
                for op in self.affected
            ],
        }


def conclude(
    check: str,
    name: str,
    operations: int,
    violations: Sequence[Explanation] = (),
    reason: str = "",
    *,
    count: int = 0,
    loss: Explanation | None = None,
    excuses: str = "",
    affected: Iterable[Op] = (),
) -> Judgement:
    """Build a judgement: illegal if there are violations, unknown if there is a `reason`, otherwise ok.

    The explanation is the violation whose offender ended first; ties go to the one listed first. `count` is the total
    number of violations, if not all are listed. `loss` is the first lost write, which an earlier violation must not
    hide. An unknown verdict includes the `excuses` in its reason. `affected` are the operations that the report
    marks if the verdict is illegal, in any order.
    """
    if violations:
        first = min(violations, key=lambda why: why.offender.end)
        loss = None if loss is first else loss
        count = count or len(violations)
        marked = tuple(sorted({id(op): op for op in affected}.values(), key=lambda op: (op.start, op.client)))
        return Judgement(check, name, Verdict.ILLEGAL, operations, first, count, loss=loss, affected=marked)
    if reason:
        reason += f" ({excuses})" if excuses else ""
        return Judgement(check, name, Verdict.UNKNOWN, operations, reason=reason)
    return Judgement(check, name, Verdict.OK, operations, excuses=excuses)


def excused(what: str, count: int) -> str:
    """Return the text for `Judgement.excuses`; empty if nothing was excused."""
    return f"{what}: {count:,}" if count else ""


def count_excused(excuses: str) -> int:
    """Return the count in a text that `excused` has made."""
    return int(excuses.rpartition(": ")[2].replace(",", "") or 0)


def format_excuses(judgements: Iterable[Judgement]) -> str:
    """Format the excuses of these judgements as a suffix for a summary; empty if there are none."""
    return "".join(
        f"; {judgement.name}: {judgement.excuses}" for judgement in judgements if judgement.excuses
    )


def format_remarks(judgements: Iterable[Judgement]) -> str:
    """Format the remarks of these judgements as a suffix for a summary; empty if there are none."""
    return "".join(f"; {judgement.remark}" for judgement in judgements if judgement.remark)


def judge_each(
    check: str, ops: Iterable[Op], kinds: Sequence[str], judge: Callable[[Sequence[Op], str], Judgement]
) -> list[Judgement]:
    """Judge the operations of these kinds on each key, sorted by key."""
    with gc_paused():
        return [judge(of_key, key) for key, of_key in sorted(by_key(ops, kinds).items())] or [nothing(check)]


def nothing(check: str) -> Judgement:
    """Return the judgement for a history that has no operations for this check."""
    return conclude(check, "", 0, reason="there are no operations to judge")


def worst_first(judgements: Iterable[Judgement]) -> list[Judgement]:
    """Sort judgements by their verdicts: illegal, then unknown, then ok."""
    return sorted(judgements, key=lambda judgement: list(Verdict).index(judgement.verdict))


def worst(judgements: Iterable[Judgement]) -> Verdict:
    """Return the worst verdict; unknown when there are no judgements."""
    return next((judgement.verdict for judgement in worst_first(judgements)), Verdict.UNKNOWN)
