"""The faults that a campaign has covered, and those that it has not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.finder.campaign.agenda import Agenda
from laila.finder.campaign.attempt import Attempt, rule_name
from laila.finder.campaign.candidates import SECOND_FAULT, Candidate
from laila.lab.checkers.verdict import SOMETIMES, Verdict
from laila.lab.faults.base import Miss
from laila.lab.faults.schedule import format_schedule
from laila.lab.report.result import Record
from laila.system.display.formatting import quantity
from laila.system.grouping import grouped

_TIMES = ("from", "injected", "to", "healed")
_NOT_REACHED = "not reached"
_LISTED = 2
"""The maximum number of places on a line of text. `result.json` has all of them."""


@dataclass(slots=True)
class Coverage:
    """Adds up the trials of a campaign. A fault is covered if it hit the system and its trial had a verdict."""

    agenda: Agenda
    started: float = 0.0
    """When the campaign began, in seconds since the epoch."""
    seconds: float = 0.0
    """When the latest trial ended, in seconds into the campaign."""
    races: int = 0
    """The number of race experiments that were completed."""
    routes: Mapping[str, Any] = field(default_factory=dict)
    """For an application in the process of its tests, `Routes.details`."""
    searching_since: float = 0.0
    """When the first trial began, in seconds into the campaign."""
    left_out: dict[str, str] = field(default_factory=dict)
    trials: int = 0
    operations: int = 0
    faults: list[Record] = field(default_factory=list)
    """The covered faults, with times since the beginning of the campaign."""
    undecided: dict[str, str] = field(default_factory=dict)
    """The schedules that had no verdict, each with the reason."""
    has_rare_conditions: bool = False
    """Whether a complete trial has missed a sometimes-condition, as a replay then may."""
    _covered: dict[tuple[str, str], None] = field(default_factory=dict)
    _gaps: dict[tuple[str, str], str] = field(default_factory=dict)
    _conditions: dict[str, str] = field(default_factory=dict)
    """For each sometimes-condition, why it has not held; empty once it has."""

    def add(
        self,
        attempt: Attempt,
        candidate: Candidate | None = None,
        *,
        repeats: bool = False,
        required: bool = False,
    ) -> None:
        """Count a trial. `repeats` says that it will run again, and `required` that its faults must hit."""
        result = attempt.result
        schedule = format_schedule(attempt.schedule)
        self.trials += 1
        self.operations += sum(result.operations.values())
        for judgement in attempt.judgements:
            if judgement.check == SOMETIMES and judgement.verdict is not Verdict.OK and not attempt.error:
                self.has_rare_conditions = True
            if judgement.check == SOMETIMES and self._conditions.get(rule_name(judgement)) != "":
                self._conditions[rule_name(judgement)] = (
                    "" if judgement.verdict is Verdict.OK else judgement.reason
                )
        keys = [] if candidate is None else [(candidate.kind, candidate.location)]
        why = attempt.error + ("" if attempt.missed else f" (see {result.directory})")
        if attempt.violated or not (attempt.missed or attempt.error):
            self._covered |= dict.fromkeys(keys)
            offset = result.started - self.started
            self.faults += [
                {**fault, **{key: round(fault[key] + offset, 4) for key in _TIMES}} for fault in result.faults
            ]
        elif attempt.missed and not (required and attempt.error):
            self._gaps |= dict.fromkeys(keys, attempt.missed)
            if not keys:
                self.left_out[schedule] = attempt.missed
        elif repeats:
            self.left_out[f"a first attempt at {schedule}"] = why
        else:
            self._gaps |= dict.fromkeys(keys, "its trial had no verdict")
            self.undecided[schedule] = why

    def skips(self, candidate: Candidate) -> bool:
        """Whether the calls of a point have stopped coming, as when their size has changed. That is noted as a gap."""
        misses = [
            kind
            for (kind, place), why in self._gaps.items()
            if (place, why) == (candidate.location, Miss.NO_TRAFFIC)
            and kind.endswith(SECOND_FAULT) == candidate.kind.endswith(SECOND_FAULT)
        ]
        is_silent = len(misses) > 1 and all(place != candidate.location for _, place in self._covered)
        if is_silent:
            self._gaps[candidate.kind, candidate.location] = Miss.NO_TRAFFIC
        return is_silent

    def problems(self) -> list[str]:
        """Return the reasons why a campaign without a violation is not ok, apart from being incomplete."""
        problems = [f"{schedule} had no verdict: {reason}" for schedule, reason in self.undecided.items()]
        problems += [f"{name}: {reason}" for name, reason in self._conditions.items() if reason]
        is_for_other_shards = self.agenda.is_shard and self.routes.get("skipped") and not self.agenda.planned
        if self.faults or self.races or self.agenda.inherited or is_for_other_shards:
            return problems
        return [*problems, "no fault hit the system" if self.trials else "nothing could be tried"]

    def covered(self) -> dict[str, list[str]]:
        """For each kind of fault, the places at which this campaign has covered it."""
        return grouped(self._covered)

    def not_covered(self) -> dict[str, list[str]]:
        """For each kind of fault and reason, the planned places at which it was not covered."""
        planned = {(candidate.kind, candidate.location) for candidate in self.agenda.planned.values()}
        gaps = {key: why for key, why in self._gaps.items() if key in planned and key not in self._covered}
        gaps |= {(candidate.kind, candidate.location): _NOT_REACHED for candidate in self.agenda.left}
        return grouped((f"{kind} ({why})", place) for (kind, place), why in gaps.items())

    def sentence(self) -> str:
        if not self.routes:
            return self._sentence_on_agenda()
        raced, pairs, untried, unwritten, skipped = (
            len(self.routes[group]) for group in ("raced", "pairs", "not_tried", "never_written", "skipped")
        )
        text = f"{quantity(raced, 'route')} raced" + (f" (and {quantity(pairs, 'pair')})" if pairs else "")
        text += f", {untried} not tried, {unwritten} never written by any test"
        text += f", {skipped} skipped" if skipped else ""
        has_more = self.trials or self.agenda.left or self.agenda.inherited
        return f"{text}; {self._sentence_on_agenda()}" if has_more else text

    def _sentence_on_agenda(self) -> str:
        agenda = self.agenda
        tried = len(agenda.planned) - len(agenda.left)
        earlier = agenda.inherited - agenda.unchanged
        remarks = [f"{earlier} in earlier campaigns"] if earlier else []
        if missed := sum(
            len(places) for why, places in self.not_covered().items() if _NOT_REACHED not in why
        ):
            remarks.append(f"{missed} without effect")
        kinds = {candidate.is_race for candidate in agenda.planned.values()}
        if kinds == {True} or (self.routes and not kinds):
            what = "races"
        else:
            what = "races and faults" if True in kinds else "systematic faults"
        scope = f"{len(agenda.planned)} {what}"
        if agenda.unchanged:
            tried -= agenda.unchanged
            scope = f"{len(agenda.planned) - agenda.unchanged} {what} at new or changed calls"
            remarks.append(
                f"{agenda.unchanged} others passed in the last complete campaign, and were skipped"
            )
        text = f"{tried} of the {scope} were tried" + (f" ({', '.join(remarks)})" if remarks else "")
        if self.trials:
            text += (
                f"; {quantity(len(self.faults), 'fault')} hit the system in {quantity(self.trials, 'trial')}"
            )
        return f"{text} with {self.operations:,} operations" if self.operations else text

    def lines(self) -> list[str]:
        """Describe the coverage, with one line for each kind of fault."""
        reasons = grouped((reason, what) for what, reason in self.left_out.items())
        gaps = {what: places for what, places in self.not_covered().items() if _NOT_REACHED not in what}
        left = ", ".join(
            f"{kind} ({count})"
            for kind, count in Counter(candidate.kind for candidate in self.agenda.left).items()
        )
        lines = [*_lines("covered", self.covered()), *_lines("not covered", gaps)]
        if left:
            lines.append(f"{_NOT_REACHED}: {left}")
        return lines + [f"not covered: {', '.join(what)}: {reason}" for reason, what in reasons.items()]


def _lines(label: str, places: Mapping[str, Sequence[str]]) -> list[str]:
    """List few places by name, and many by their links."""
    lines = []
    for what, names in places.items():
        links = Counter(name.partition(" ")[0] if "→" in name else name for name in sorted(names))
        counted = [link if count == 1 else f"{link} ({count} points)" for link, count in links.items()]
        lines.append(f"{label}: {what} at {', '.join(sorted(names) if len(names) <= _LISTED else counted)}")
    return lines
