"""Shrinking, against systems whose failures are known."""

import itertools
from collections.abc import Callable

from laila.finder.campaign.shrink import Shrinker
from laila.lab.faults.schedule import format_schedule, schedule


def shrunk(
    earlier: str, last: str, fails: Callable[[str], bool], replays: int = 999
) -> tuple[str, list[bool]]:
    budget = itertools.count()
    shrinker = Shrinker(lambda turns: fails(format_schedule(turns)), lambda: next(budget) < replays)
    smallest = shrinker.shrink(schedule(earlier), schedule(last))
    return format_schedule(smallest), shrinker.outcomes(smallest)


def test_faults_and_options_that_do_not_matter_are_removed() -> None:
    last = "pause+drop-reply:match=x:nth=3:count=2"
    assert shrunk("kill", last, lambda text: "count" in text) == ("drop-reply:match=x:count=2", [True] * 5)


def test_an_earlier_fault_is_kept_if_the_failure_needs_it() -> None:
    earlier = "a,kill,b,c,d,e,f"
    assert shrunk(earlier, "pause", lambda text: "kill" in text and "pause" in text)[0] == "kill,pause"


def test_a_reduction_has_several_chances() -> None:
    flaky = itertools.cycle([False, False, True])
    found = shrunk("", "kill+pause", lambda text: "kill" in text and next(flaky))
    assert found == ("kill", [False, False, True, False, False])


def test_no_fault_is_blamed_for_a_failure_that_needs_none() -> None:
    race = itertools.cycle([False, True])
    assert shrunk("", "kill", lambda text: next(race))[0] == "none"


def test_no_fault_is_tried_first() -> None:
    assert shrunk("a,b", "kill", lambda text: True, replays=1) == ("none", [True])


def test_the_budget_ends_the_replays() -> None:
    assert shrunk("a,b", "kill", lambda text: False, replays=3) == ("kill", [False, False])
