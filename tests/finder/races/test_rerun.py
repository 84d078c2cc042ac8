"""The stage that runs a test again for each trial of a race."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from laila.finder.campaign.outcome import Aim
from laila.finder.effects.baseline import Baseline
from laila.finder.effects.recording import Background, Recording
from laila.finder.races.end_to_end.rerun import RerunStage
from laila.finder.races.experiment import TWICE, Impossible, Schedule
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.calls import Hit
from tests.finder.effects.recordings import ORDER, READ, Fields, record, reply


def overlap_after(earlier: Fields) -> Recording:
    spec, trials = FaultSpec("duplicate"), Mock()
    baseline = Baseline([record(READ, ORDER)] * 2, Background())
    recording = record(
        earlier, *(ORDER | {"hit": Hit(action, "request")} for action in ("duplicate", "copy"))
    )
    trials.learning.choose.return_value = Mock(schedule=((spec,),), baseline=baseline)
    trials.run.return_value = Mock(missed="", error="", violated=[], outcome=Mock(recording=recording))
    return RerunStage(trials, spec, Aim()).run(Schedule(TWICE, overlaps=True))


def test_a_run_that_has_left_its_usual_course_is_not_compared() -> None:
    assert overlap_after(READ).sending
    with pytest.raises(Impossible):
        overlap_after(READ | reply(500))
