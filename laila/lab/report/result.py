"""The result of a run, as data that can be saved and loaded again.

A `RunResult` has typed fields, but its judgements, faults and causes are JSON objects. The report and `recheck` then
work on the same data whether it comes from a live run or from `result.json`.
"""

from __future__ import annotations

import dataclasses
import enum
import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from laila.lab.checkers.verdict import count_excused
from laila.lab.history import assertions, client_errors
from laila.lab.report import idle_links
from laila.lab.report.finding import ReportedFinding
from laila.system.display.formatting import quantity, table

Record = Mapping[str, Any]
"""A JSON object."""
NOT_CHECKED = "not checked"
DETAILS = "campaign"
"""The key of a campaign's figures in `Summary.details`."""


class RunVerdict(enum.Enum):
    """The verdict of a run. `unknown` is not a pass: it means that nothing was proven."""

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
    """Whether the step was skipped as unsupported, outside CI. In CI a skipped step makes the verdict unknown."""
    explanation: str = ""
    """What the step demands and why: see `Step.explanation`."""
    unsupported: bool = False
    """Whether the step was skipped because of this machine or driver, rather than because the run ended early."""
    miss: str = ""
    """If the step has ended because a fault found nothing to act on, the reason as a `faults.base.Miss`."""
    promise: str = ""
    """The title of the promise that the step has found broken, if it belongs to none."""


@dataclass(frozen=True, slots=True)
class Promise:
    """A guarantee of the system that gets a verdict of its own.

    Example:
        Promise("durability", "no acknowledged write is lost", ("judge-set",))

    Args:
        title: Its name.
        statement: What an ok verdict means.
        steps: The keys of the steps that test it. The step that judges a workload has the key `judge-WORKLOAD`.
        not_checked: Why the run says nothing about it, unless one of its steps goes wrong.
        is_required: Whether the run is unknown unless it has checked this promise. `promises` in a topology decides
            that instead.
        is_left_out: Whether only the options of this run have kept it from being checked.
    """

    title: str
    statement: str
    steps: tuple[str, ...]
    not_checked: str = ""
    is_required: bool = True
    is_left_out: bool = False


@dataclass(frozen=True, slots=True)
class Tile:
    """A number at the top of the report, with its label. `bad` highlights it."""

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
        finding: Describes a failed run. If it is empty, the step that has failed does.
        caveat: Sentences that qualify an ok verdict, one on each line. The last one has no full stop.
    """

    sentence: str = ""
    tiles: tuple[Tile, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    finding: str = ""
    caveat: str = ""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one run, as saved in `result.json`.

    `command` reproduces its operations and faults through the seed, but not their timing.
    """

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
    judgements: tuple[Record, ...] = ()
    """The checkers' results, each as `Judgement.to_dict` returns it."""
    causes: tuple[Record, ...] = ()
    """The causes of the illegal judgements, as `causes.find` returns them."""
    faults: tuple[Record, ...] = ()
    """The injected faults with their proofs, each as `FaultRecord.to_dict` returns it."""
    skipped_faults: Mapping[str, str] = field(default_factory=dict)
    """The faults that were not supported, each with the reason."""
    idle_links: Mapping[str, Sequence[Sequence[str]]] = field(default_factory=dict)
    """For each kind of network fault, the links on which it hit none of the system's traffic."""
    unaffected_volumes: tuple[str, ...] = ()
    """One sentence for each volume that a power loss could not affect."""
    exits: str = ""
    """Describes the nodes that exited by themselves."""
    operations: Mapping[str, int] = field(default_factory=dict)
    """The number of operations of all steps and workloads, by `PHASE OPERATION OUTCOME`."""
    trial_operations: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The number of operations of the trial, by workload and outcome."""
    client_errors: tuple[Record, ...] = ()
    """The most common errors that clients reported."""
    errors_without_faults: tuple[Record, ...] = ()
    """The errors that clients of the trial reported repeatedly while no fault was active."""
    summary: Summary = field(default_factory=Summary)
    promises: tuple[Promise, ...] = ()
    left_behind: tuple[str, ...] = ()
    """What the lab could not remove."""
    written_storage: tuple[str, ...] = ()
    """The storage that outlives the run, and may hold data that it wrote."""
    blocked: tuple[str, ...] = ()
    """What the lab has kept the copy of a deployment from reaching."""
    directory: Path = field(default=Path(), compare=False)
    """The directory with the run's report, history and logs. It is not saved in `result.json`."""

    @property
    def verdict(self) -> RunVerdict:
        states = {step.state for step in self.steps if not step.excused}
        if "failed" in states:
            return RunVerdict.FAILED
        if states == {"ok"} and not self.left_behind and not self.unchecked_requirements:
            return RunVerdict.OK
        return RunVerdict.UNKNOWN

    @property
    def unchecked_requirements(self) -> list[Promise]:
        """The required promises on which the run has no ok verdict."""
        return [promise for promise in self._unproven_promises if promise.is_required]

    @property
    def _unproven_promises(self) -> list[Promise]:
        return [promise for promise in self.promises if self.verdict_on(promise)[0] is not RunVerdict.OK]

    def verdict_on(self, promise: Promise) -> tuple[RunVerdict | None, str]:
        """Return the verdict on one promise, or None if it was not checked, and the reason.

        A promise also relies on the steps that belong to no promise: without the trial, for example, it is unknown.
        """
        own = [step for step in self.steps if step.key in promise.steps]
        concerned = [step for step in self.steps if step in own or step.promise == promise.title]
        if failed := [step for step in concerned if step.state == "failed"]:
            return RunVerdict.FAILED, failed[0].detail
        if errors := [step for step in self.bad_steps[:1] if step in own]:
            return RunVerdict.UNKNOWN, errors[0].detail
        if promise.not_checked:
            return None, promise.not_checked
        assigned = {key for other in self.promises for key in other.steps}
        for step in self.steps:
            is_optional = step.excused and not step.key.startswith("judge-")
            required = (step in own or step.key not in assigned) and not is_optional
            if required and step.state != "ok":
                outcome = "was skipped" if step.state == "skipped" else "did not succeed"
                return RunVerdict.UNKNOWN, f'the step "{step.title}" {outcome}'
        if not own or len(own) < len(promise.steps):
            return RunVerdict.UNKNOWN, "the run ended before its steps"
        if not self.faults and any(key.startswith("judge-") for key in promise.steps):
            return RunVerdict.UNKNOWN, "no fault was injected"
        return RunVerdict.OK, promise.statement

    @property
    def promise_verdicts(self) -> list[dict[str, str]]:
        """The `title`, `verdict` and `reason` of each promise."""
        verdicts = {promise.title: self.verdict_on(promise) for promise in self.promises}
        return [
            {"title": title, "verdict": verdict.value if verdict else NOT_CHECKED, "reason": reason}
            for title, (verdict, reason) in verdicts.items()
        ]

    @property
    def promise_lines(self) -> list[str]:
        """The verdicts on the promises as the lines of a table."""
        rows = [[row["title"], verdict_label(row["verdict"]), row["reason"]] for row in self.promise_verdicts]
        return table(rows[0], rows[1:]).splitlines() if rows else []

    @property
    def findings(self) -> list[ReportedFinding]:
        """The violations of a search, also the accepted ones, with the most serious first."""
        return self._reported("failures")

    @property
    def suspicions(self) -> list[ReportedFinding]:
        """The findings of a search that correct code may cause too."""
        return self._reported("suspicions")

    def _reported(self, kind: str) -> list[ReportedFinding]:
        return msgspec.convert(self.summary.details.get(DETAILS, {}).get(kind, ()), list[ReportedFinding])

    @property
    def bad_steps(self) -> list[StepResult]:
        """The steps that failed or raised an error. The first is the one that `sentence` describes."""
        bad = [step for state in ("failed", "error") for step in self.steps if step.state == state]
        if bad and bad[0].key.startswith("judge-") and self.causes:  # report the earliest
            bad.sort(key=lambda step: not step.detail.startswith(self.causes[0]["headline"]))
        return bad

    def causes_explain(self, step: StepResult) -> bool:
        """Whether a step failed only because of illegal judgements, which the causes describe better."""
        prefixes = tuple(
            f"judge-{judgement.get('workload')}-" for judgement in self.judgements if judgement.get("why")
        )
        return step.state == "failed" and f"{step.key}-".startswith(prefixes)

    @property
    def sentence(self) -> str:
        """The verdict as a sentence."""
        if self.verdict is RunVerdict.OK:
            return (self._promises_sentence or self.summary.sentence or self._trial_sentence) + self._caveats
        if self.verdict is RunVerdict.FAILED and self.summary.finding:
            return self.summary.finding
        if bad := self.bad_steps:
            return f"{bad[0].title}: {bad[0].detail}"
        if unsupported := [step.title for step in self.steps if step.unsupported and not step.excused]:
            return (
                f"Not checked here: {', '.join(unsupported)}. In CI, a run that skips anything is not a pass."
            )
        if self.unchecked_requirements and all(step.state == "ok" or step.excused for step in self.steps):
            return self._waiver_sentence
        return "The run ended too early for a verdict."

    @property
    def _waiver_sentence(self) -> str:
        """The sentence for a run that went well, but did not check a required promise."""
        unchecked = self.unchecked_requirements
        others = [
            promise.title for promise in self.promises if promise.is_required and promise not in unchecked
        ]
        count = (
            "1 required promise was" if len(unchecked) == 1 else f"{len(unchecked)} required promises were"
        )
        if all(promise.is_left_out for promise in unchecked):
            return f"{count} not checked. For a verdict, run the check with its default workloads and faults."
        waiver = f"promises = {json.dumps(others, ensure_ascii=False)}"
        pronoun = "it" if len(unchecked) == 1 else "them"
        return f"{count} not checked. To waive {pronoun}, write this in a topology file:\n  {waiver}"

    @property
    def errors(self) -> str:
        """The most common client errors, as lines that follow the sentence.

        After an ok verdict, these are only the errors that no fault explains. The report's page has the others too.
        """
        if self.verdict is RunVerdict.OK:
            return client_errors.summarize(self.errors_without_faults, "repeated errors with no fault active")
        return client_errors.summarize(self.client_errors)

    @property
    def listed_errors(self) -> Sequence[Record]:
        """The client errors that the report's page lists. After an ok verdict, these are the repeated ones."""
        if self.verdict is not RunVerdict.OK:
            return self.client_errors
        first = {error["text"] for error in self.errors_without_faults}
        others = [error for error in client_errors.repeated(self.client_errors) if error["text"] not in first]
        return [*self.errors_without_faults, *others]

    @property
    def judged_operations(self) -> int:
        """The number of the trial's operations in the history. Several checkers may judge each of them."""
        in_trial = sum(sum(outcomes.values()) for outcomes in self.trial_operations.values())
        return in_trial or sum(self.operations.values())

    @property
    def _promises_sentence(self) -> str:
        """The sentence for a run that kept all its promises under faults; otherwise empty."""
        if {row["verdict"] for row in self.promise_verdicts} != {RunVerdict.OK.value}:
            return ""
        return f"Checked under proven faults: {counted(str(fault['what']) for fault in self.faults)}."

    @property
    def _trial_sentence(self) -> str:
        """The sentence for a successful run, if the system supplies none."""
        # If only assertions were judged, there was no trial.
        if all(judgement.get("workload") == assertions.WORKLOAD for judgement in self.judgements):
            return "Every step succeeded."
        unproven = {promise.title for promise in self._unproven_promises}  # a check may have the same name
        names = dict.fromkeys(str(judgement["check"]) for judgement in self.judgements)
        checks = ", ".join(name for name in names if name not in unproven)
        checks += "".join(
            f"; {judgement['remark']}" for judgement in self.judgements if judgement.get("remark")
        )
        kinds = counted(str(fault["what"]) for fault in self.faults)
        during = f"under faults ({kinds})" if kinds else "without faults"
        nodes = quantity(len(self.nodes), "node")
        return f"{self.judged_operations:,} operations through {nodes} were answered correctly {during}: {checks}."

    @property
    def _caveats(self) -> str:
        """The sentences that qualify an ok verdict."""
        caveats = [
            self.exits,
            *self.unaffected_volumes,
            idle_links.caveat(self.idle_links),
        ]
        if count := sum(count_excused(judgement.get("excuses", "")) for judgement in self.judgements):
            caveats.append(f"The report explains {quantity(count, 'inconclusive result')}")
        if excused := [step.title for step in self.steps if step.excused]:
            caveats.append(f"Not checked here: {', '.join(excused)}")
        own = f"\n{self.summary.caveat}." if self.summary.caveat else ""
        return "".join(f" {caveat}." for caveat in caveats if caveat) + own

    def to_dict(self) -> dict[str, Any]:
        """Return the contents of `result.json`."""
        fields = dataclasses.asdict(self)
        del fields["directory"]
        return {
            "verdict": self.verdict.value,
            "sentence": self.sentence,
            "promise_verdicts": self.promise_verdicts,
            **fields,
        }


def verdict_label(verdict: str) -> str:
    """Return the verdict on a promise as it is shown: in capitals if there is one."""
    return verdict if verdict == NOT_CHECKED else verdict.upper()


def counted(kinds: Iterable[str]) -> str:
    """List kinds of fault with their counts: `kill 2 times, pause`."""
    return ", ".join(
        kind if times == 1 else f"{kind} {times} times" for kind, times in Counter(kinds).items()
    )
