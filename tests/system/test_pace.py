"""The pauses between repetitions of work that must take little of the time."""

from __future__ import annotations

from laila.system.runtime.clock import PAUSE_FACTOR, Pace


def test_only_work_that_is_slow_twice_in_a_row_causes_a_pause() -> None:
    pace = Pace()
    assert [pace.pause(seconds) for seconds in (3, 0, 3, 3, 0)] == [0, 0, 0, 3 * PAUSE_FACTOR, 0]
