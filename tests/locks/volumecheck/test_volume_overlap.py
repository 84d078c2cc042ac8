"""Whether holds overlapped, and whether counts were lost: the judge of the hammer."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from laila.locks.volumecheck.volume_trials import (
    CONTENDED,
    HeldSpan,
    creation_race_trial,
    judge_holds,
    lost_updates,
    overlaps,
    update_trial,
)
from laila.system.files.volume_verdict import BAD


def hold(node: str, entered: float, left: float, number: int = 0, uncertainty: float = 0.0) -> HeldSpan:
    return HeldSpan(node, entered, left, number, uncertainty)


def test_one_after_the_other_is_exclusion() -> None:
    assert overlaps([hold("a", 0, 1), hold("b", 1, 2), hold("a", 2, 3), hold("a", 2.5, 3)]) == []


def test_two_at_once_are_seen() -> None:
    one, other = hold("a", 0, 10), hold("b", 4, 6)
    (found,) = overlaps([other, one])
    assert found == (2, one, other)


def test_only_what_no_clock_can_excuse_counts() -> None:
    """Each clock may be off by its slack, in the direction that parts the two."""
    assert overlaps([hold("a", 0, 10, uncertainty=0.5), hold("b", 9, 11, uncertainty=0.5)]) == []
    (found,) = overlaps([hold("a", 0, 10, uncertainty=0.5), hold("b", 8, 11, uncertainty=0.5)])
    assert found[0] == 1.0


def test_without_contention_a_few_holds_show_nothing_and_many_are_suspicious() -> None:
    for count, outcome in ((CONTENDED - 2, "unknown"), (CONTENDED, BAD)):
        holds = [hold("ab"[number % 2], number, number + 0.5, number + 1) for number in range(count)]
        each = {"a": count // 2, "b": count // 2}
        assert next(judge_holds("flock", holds, each, refused=0, corrupt=0, lost_count=0)).outcome == outcome


HOLDS = st.lists(
    st.builds(
        lambda node, entered, length, uncertainty: hold(node, entered, entered + length, 0, uncertainty),
        st.sampled_from("abc"),
        st.integers(0, 50),
        st.integers(1, 10),
        st.sampled_from((0.0, 0.25, 2.0)),
    ),
    max_size=30,
)


@given(HOLDS)
def test_as_comparing_every_two_holds_would(holds: list[HeldSpan]) -> None:
    """An overlap is found if and only if two holds of different nodes overlap beyond doubt."""

    def beyond_doubt(one: HeldSpan, other: HeldSpan) -> float:
        shared = min(one.left, other.left) - max(one.entered, other.entered)
        return shared - one.uncertainty - other.uncertainty if one.node != other.node else 0.0

    longest = max((beyond_doubt(one, other) for one in holds for other in holds), default=0.0)
    found = overlaps(holds)
    assert bool(found) == (longest > 0)
    assert max((seconds for seconds, _, _ in found), default=0.0) == max(longest, 0.0)
    assert all(beyond_doubt(one, other) == seconds for seconds, one, other in found)


def test_every_number_once_and_all_there() -> None:
    assert lost_updates([hold("a", 0, 1, 1), hold("b", 1, 2, 2), hold("a", 2, 3, 3)], 3) == 0


def test_numbers_twice_are_lost_counts() -> None:
    assert lost_updates([hold("a", 0, 1, 1), hold("b", 1, 2, 1), hold("a", 2, 3, 2)], 2) == 1


def test_what_is_missing_at_the_end_is_lost() -> None:
    holds = [hold("a", 0, 1, 1), hold("b", 1, 2, 2)]
    assert lost_updates(holds, 1) == 1
    assert lost_updates(holds, None) == 2


@pytest.mark.parametrize(
    ("late", "outcome", "races"), [(0, "ok", 1), (1.5, "ok", 3), (4, "ok", 4), (60, "unknown", 15)]
)
def test_races_get_longer_while_a_slow_node_misses_them(late: float, outcome: str, races: int) -> None:
    """A node begins each race `late` seconds after the others. Further races of the same length would not help."""
    lengths = []

    def ask_all(steps: Any, seconds: float) -> list[dict[str, Any]]:
        lengths.append(seconds)
        return [{"tried": tried, "won": [], "errors": {}} for tried in (100, 100 if seconds > late else 0)]

    members = [SimpleNamespace(name=name) for name in "ab"]
    group: Any = SimpleNamespace(members=members, ask_all=ask_all, progress=lambda text: None)
    (found,) = creation_race_trial(group, "O_EXCL", 0.3)
    assert (found.outcome, len(lengths)) == (outcome, races)


@pytest.mark.parametrize(("seconds_each", "outcome"), [(15, "ok"), (30, "unknown")])
def test_updates_go_on_for_a_minute_while_a_node_has_too_few(seconds_each: float, outcome: str) -> None:
    counter = itertools.count()
    lengths = []

    def ask_all(steps: Any, seconds: float) -> list[dict[str, Any]]:
        before = sum(lengths) // seconds_each
        lengths.append(seconds)
        slow = int(sum(lengths) // seconds_each - before)
        return [{"written": list(itertools.islice(counter, count)), "error": ""} for count in (10, slow)]

    members = [SimpleNamespace(name=name) for name in "ab"]
    group: Any = SimpleNamespace(members=members, ask_all=ask_all, progress=lambda text: None)
    (found,) = update_trial(group, "cifs", 0.3)
    assert found.outcome == outcome
    assert ("`laila volume check` with a longer --time" in found.text) == (outcome == "unknown")
