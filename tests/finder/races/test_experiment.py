"""The race experiment, on a stage whose outcomes are scripted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from laila.finder.effects.case import Setting
from laila.finder.effects.judge import judge
from laila.finder.effects.recording import CommandRun, Recording
from laila.finder.races.experiment import (
    ALONE,
    BACKWARD,
    FORWARD,
    TWICE,
    Experiment,
    Impossible,
    Schedule,
    Unfaithful,
)
from laila.finder.races.holds import Hold
from tests.finder.effects.recordings import (
    LOAD,
    MISS,
    ORDER,
    STORE,
    Run,
    insert,
    reply,
    sent,
    summary,
    update,
)

ONCE = [ORDER, MISS, STORE]
CORRECT, RACY = [*ONCE, ORDER, LOAD], [ORDER, MISS, *ONCE, STORE]
HELD, PLAIN = Schedule(TWICE, True, Hold("db", "INSERT orders")), Schedule(TWICE, True)
NOT_REACHED = Impossible("the hold was not reached")
Script = Sequence[Run | Exception]


class ScriptedStage:
    """A stage with a script for each kind of run. The last outcome of a script repeats."""

    setting = Setting()

    def __init__(
        self,
        overlaps: Script,
        sequential: Script = (CORRECT,),
        alone: Script = (ONCE,),
        *,
        holds: bool = True,
    ) -> None:
        self._overlaps, self._sequential, self._alone = list(overlaps), list(sequential), list(alone)
        self._holds = holds
        self.schedules: list[Schedule] = []

    @property
    def overlaps(self) -> list[Schedule]:
        return [schedule for schedule in self.schedules if schedule.overlaps]

    def can_hold(self, hold: Hold) -> bool:
        return self._holds

    def run(self, schedule: Schedule) -> Recording:
        self.schedules.append(schedule)
        script = self._overlaps if schedule.overlaps else self._sequential
        if len(schedule.order) == 1:
            script = self._alone
        outcome = script.pop(0) if len(script) > 1 else script[0]
        if isinstance(outcome, Exception):
            raise outcome
        recording = sent(outcome, schedule.order, overlaps=schedule.overlaps)
        return replace(recording, run=CommandRun(len(self.schedules) / 100, 100))


def raced(stage: ScriptedStage) -> Experiment:
    experiment = Experiment(stage)
    experiment.race_with_itself()
    return experiment


def verdict(experiment: Experiment) -> str:
    return summary(result.finding for result in experiment.results.values())


def test_a_correct_request_is_sent_alone_then_sequentially_then_held() -> None:
    assert not verdict(raced(stage := ScriptedStage([CORRECT])))
    assert stage.schedules == [Schedule(ALONE), Schedule(ALONE), Schedule(TWICE), HELD]


@pytest.mark.parametrize(
    ("overlaps", "expected"),
    [
        ([RACY, RACY], "race-more"),
        ([RACY, CORRECT, CORRECT, RACY], "race-more"),
        ([RACY, NOT_REACHED, RACY], "race-more"),
        ([RACY, CORRECT, CORRECT, CORRECT], "unrepeated?"),
    ],
)
def test_a_violation_must_show_again_in_a_replay(overlaps: Script, expected: str) -> None:
    experiment = raced(stage := ScriptedStage(overlaps))
    assert (verdict(experiment), stage.overlaps) == (expected, [HELD] * len(overlaps))
    (result,) = experiment.results.values()
    assert judge(result.case).findings == [result.finding]


def test_a_finding_that_cannot_be_replayed_is_listed_as_not_judged() -> None:
    experiment = raced(ScriptedStage([RACY, *[NOT_REACHED] * 3, CORRECT]))
    assert (verdict(experiment), len(experiment.unjudged)) == ("", 1)


def test_a_violation_replaces_a_suspicion_and_is_replayed_only_once() -> None:
    experiment = raced(stage := ScriptedStage([RACY, *[CORRECT] * 3, RACY]))
    for _ in range(2):
        experiment.try_schedule(PLAIN)
    assert (verdict(experiment), stage.overlaps.count(PLAIN)) == ("race-more", 3)


@pytest.mark.parametrize("earlier_runs", [1, 2])
def test_a_system_that_has_changed_since_the_sequential_runs_has_no_race(earlier_runs: int) -> None:
    experiment = Experiment(ScriptedStage([RACY], [*[CORRECT] * earlier_runs, RACY]))
    for schedule in (*[Schedule(TWICE)] * earlier_runs, HELD):
        experiment.try_schedule(schedule)
    assert not verdict(experiment)


def test_a_plain_overlap_stands_in_for_an_impossible_hold() -> None:
    for stage in (ScriptedStage([NOT_REACHED, RACY]), ScriptedStage([RACY], holds=False)):
        assert [result.schedule for result in raced(stage).results.values()] == [PLAIN]


def test_holds_beyond_the_limit_are_listed_as_not_judged() -> None:
    alone = [ORDER, *(update(table, value=(0, 1)) for table in "abcdefghijkl")]
    experiment = raced(stage := ScriptedStage([CORRECT], alone=[alone]))
    assert (len(stage.overlaps), len(experiment.unjudged)) == (10, 1)


def test_an_unfaithful_stage_ends_the_experiment() -> None:
    with pytest.raises(Unfaithful):
        raced(ScriptedStage([Unfaithful("a file has stayed")]))


def test_each_request_of_a_pair_is_held() -> None:
    Experiment(stage := ScriptedStage([CORRECT])).race_pair("orders")
    assert stage.overlaps == [replace(HELD, order=FORWARD), replace(HELD, order=BACKWARD)]


def test_a_pair_is_not_raced_if_its_sequential_runs_have_used_up_a_request() -> None:
    stage = ScriptedStage([NOT_REACHED, CORRECT], [CORRECT, CORRECT, Unfaithful("it is refused")])
    with pytest.raises(Unfaithful):
        Experiment(stage).race_pair("orders")


def test_a_conflict_in_a_pair_is_not_judged_without_a_run_of_the_other_request_alone() -> None:
    stage = ScriptedStage([[*ONCE, ORDER | reply(409)]], [ONCE * 2], [Impossible("no run has it alone")])
    experiment = Experiment(stage)
    experiment.race_pair("orders")
    assert (verdict(experiment), len(experiment.unjudged)) == ("", 1)


@pytest.mark.parametrize(("numbers", "expected"), [((1, 1), "race-value"), ((3, 4), "")])
@pytest.mark.parametrize("column", ["number", "tree_id"])
def test_two_inserts_race_only_if_they_get_the_same_value(
    column: str, numbers: tuple[int, int], expected: str
) -> None:
    def inserting(*values: int) -> Run:
        return [step for value in values for step in (ORDER, LOAD, insert("orders", **{column: value}))]

    experiment = Experiment(ScriptedStage([inserting(*numbers)], [inserting(1, 2)]))
    experiment.race_inserts("orders")
    assert verdict(experiment) == expected
