"""The race experiment. It decides which runs are made, and whether a finding was chance; `effects` judges them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

from laila.finder.effects.case import Case, Setting
from laila.finder.effects.findings import UNREPEATED, Assessment, Finding, Key, Symptom
from laila.finder.effects.handling import Handling
from laila.finder.effects.judge import judge
from laila.finder.effects.recording import Order, Recording
from laila.finder.effects.state import Aspect
from laila.finder.races.holds import Hold, holds_in
from laila.finder.races.own_writes import Reach

ALONE = (0,)
TWICE = (0, 0)
FORWARD = (0, 1)
BACKWARD = (1, 0)
_MAX_HOLDS = 10
_REPLAYS = 3


class Impossible(Exception):
    """A stage cannot make this particular run. The message is a clause that says why."""


class Unfaithful(Exception):
    """A stage cannot bring back the state in which a request was sent. The message is a clause that says why."""


class ChangesNothing(Exception):
    """A request has had no effect alone, or two requests have none on the same row."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """How requests are sent: one after the other, or overlapping, perhaps with a hold for the first one."""

    order: Order
    overlaps: bool = False
    hold: Hold | None = None


class Stage(Protocol):
    """A way to send the requests of one race, always from the same state."""

    @property
    def setting(self) -> Setting: ...

    def can_hold(self, hold: Hold) -> bool: ...

    def run(self, schedule: Schedule) -> Recording:
        """Return a recording with a `sending`. Raises Impossible or Unfaithful."""


@dataclass(frozen=True, slots=True)
class Result:
    """A finding, the schedule that has shown it, and the case from which it can be judged again."""

    finding: Finding
    schedule: Schedule
    case: Case


class Experiment:
    """The runs for one request or one pair. Methods raise what the stage raises for a sequential run.

    Attributes:
        results: The most severe result for each key.
        unjudged: The effects and the overlaps that could not be judged, each with the reason.
        runs: The number of runs so far.
        reach: How far two copies have got, once a request has been raced with itself.
    """

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._references: list[Recording] = []
        self._impossible: set[Order] = set()
        self.results: dict[Key, Result] = {}
        self.unjudged: dict[str, None] = {}
        self.runs = 0
        self.reach: Reach | None = None
        self._trials: list[Recording] = []

    def race_with_itself(self) -> None:
        alone = self.run_alone()
        self.try_schedule(Schedule(TWICE))
        holds = list(filter(self._stage.can_hold, wanted := holds_in(alone)))
        if len(holds) < len(wanted):
            self.unjudged[
                f"overlaps within a statement of {alone.names[0]}, because it could not be held there"
            ] = None
        if len(holds) > _MAX_HOLDS:
            self.unjudged[f"overlaps at the writes of {alone.names[0]} after its first {_MAX_HOLDS}"] = None
        self._overlap([Schedule(TWICE, True, hold) for hold in holds[:_MAX_HOLDS]], TWICE)
        self.reach = Reach.of(alone, [Handling(trial, self._stage.setting) for trial in self._trials])

    def race_pair(self, table: str) -> None:
        """Hold each of two requests at its write to the table in which they share a row."""
        holds: dict[Order, list[Hold]] = {
            order: holds_in(self._add_reference(order), table) for order in (FORWARD, BACKWARD)
        }
        if not holds[FORWARD]:
            raise Impossible("the earlier request changes nothing when it is sent again")
        self._hold_each(holds)

    def race_inserts(self, table: str) -> None:
        """Hold each of two requests at its insert into a table. Raises ChangesNothing unless both orders insert."""
        holds: dict[Order, list[Hold]] = {}
        for order in (FORWARD, BACKWARD):
            holds[order] = holds_in(self._add_reference(order), table)
            if not holds[order]:
                raise ChangesNothing
        try:
            self._hold_each(holds)
        finally:
            self.results = {key: each for key, each in self.results.items() if _is_collision(each, table)}

    def _hold_each(self, holds: Mapping[Order, Sequence[Hold]]) -> None:
        schedules = [
            Schedule(order, True, hold)
            for order in holds
            for hold in holds[order]
            if self._stage.can_hold(hold)
        ]
        self._overlap(schedules, FORWARD)

    def run_alone(self) -> Handling:
        """Send the request alone, twice, to learn what varies."""
        self._add_reference(ALONE)
        return self._add_reference(ALONE)

    def _overlap(self, schedules: list[Schedule], order: Order) -> None:
        """Try the schedules with holds, and a plain overlap if there are none or one was not reached."""
        needs_plain = not schedules
        for schedule in schedules:
            try:
                self.try_schedule(schedule)
            except Impossible:
                needs_plain = True
        if needs_plain:
            if schedules and order == FORWARD:  # the stage then notices a request that is now always refused
                self._add_reference(order)
            self.try_schedule(Schedule(order, overlaps=True))

    def try_schedule(self, schedule: Schedule) -> Case:
        """Run a schedule, and replay it if it shows a new violation."""
        trial = self._run(schedule)
        self._trials.append(trial)
        if not schedule.overlaps:
            self._references.append(trial)
        case, assessment = self._decide(trial)
        if assessment.is_unexplained and schedule.hold:
            with suppress(Impossible):  # the delay alone may cause the difference, as in a stored duration
                self._references.append(
                    self._run(
                        Schedule(ALONE if schedule.order == TWICE else schedule.order, hold=schedule.hold)
                    )
                )
                case, assessment = self._decide(trial)
        if any(not finding.doubt for finding in self._new(assessment)):
            case, assessment = self._confirm(schedule, case)
        self.unjudged |= dict.fromkeys(assessment.unjudged)
        self.results |= {finding.key: Result(finding, schedule, case) for finding in self._new(assessment)}
        return case

    def _new(self, assessment: Assessment) -> Iterator[Finding]:
        for finding in assessment.findings:
            known = self.results.get(finding.key)
            if finding.outranks(known.finding if known else None):
                yield finding

    def _decide(self, trial: Recording) -> tuple[Case, Assessment]:
        """Make the sequential runs that the judge asks for."""
        while True:
            assessment = judge(case := Case(trial, tuple(self._references), self._stage.setting))
            needs = [order for order in assessment.needs if order not in self._impossible]
            if not needs:
                return case, assessment
            try:
                self._add_reference(needs[0])
            except Impossible:
                if len(needs[0]) > 1:
                    raise
                self._impossible.add(needs[0])

    def _confirm(self, schedule: Schedule, case: Case) -> tuple[Case, Assessment]:
        """Replay a violation, and judge it again.

        A sequential run must follow the trial, so that a clock or a cache cannot pass for a difference.
        """
        for _ in range(_REPLAYS):
            with suppress(Impossible):  # the next replay may reach the hold
                case = replace(case, replays=(*case.replays, self._run(schedule)))
                findings = judge(case).findings
                may_be_chance = len(case.replays) == 1 and any(
                    each.key.symptom is Symptom.VALUE for each in findings
                )
                if not may_be_chance and all(finding.doubt != UNREPEATED for finding in findings):
                    break
        if not case.replays:
            keys = [finding.key for finding in self._new(judge(case))]
            self.unjudged |= dict.fromkeys(f"{key}, because no replay of it was possible" for key in keys)
            raise Impossible("its finding could not be replayed")
        if self._references[-1].run.start <= case.trial.run.start:
            self._add_reference(schedule.order)
        case = replace(case, references=tuple(self._references), setting=self._stage.setting)
        return case, judge(case)

    def _add_reference(self, order: Order) -> Handling:
        self._references.append(self._run(Schedule(order)))
        return Handling(self._references[-1], self._stage.setting)

    def _run(self, schedule: Schedule) -> Recording:
        self.runs += 1
        return self._stage.run(schedule)


def _is_collision(result: Result, table: str) -> bool:
    """Whether two inserts have collided. Other values may differ only because they took their ids in a mixed order."""
    key = result.finding.key
    if key.subject != table or key.symptom is not Symptom.VALUE:
        return key.subject == table
    case = result.case
    runs = [Handling(recording, case.setting) for recording in case.references]
    return any(
        all(len(values) < len(run.state.get(measure, ())) for run in runs if len(run.order) > 1)
        for measure, values in Handling(case.trial, case.setting).state.items()
        if measure.aspect is Aspect.VALUES and measure.subject == table
    )
