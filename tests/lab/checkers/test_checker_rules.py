"""Which operations explain the violation of a user's rule. tests/testing has such rules on real nodes."""

from __future__ import annotations

from typing import Any

import pytest

from laila.lab.checkers.operations import Op
from laila.lab.checkers.rules import ALWAYS, judge_rule
from laila.lab.checkers.verdict import Explanation


def explain(error: str, *results: Any) -> Explanation:
    calls = [Op("buyer", "shop", "buy()", "", {}, result, at, at + 0.5) for at, result in enumerate(results)]
    evaluation = Op("rules", "test", "holds()", ALWAYS, None, False, 100, 101, error=error)
    why = judge_rule("holds", ALWAYS, 0.0, [*calls, evaluation]).why
    assert why is not None
    return why


@pytest.mark.parametrize(
    ("error", "results", "shown"),
    [
        ("ticket 2 was sold twice\nassert 2 not in {1, 2, 3}", (1, 2, 3, 1, 2), [2, 2]),
        ("order-17 is lost", ("order-16", "order-17"), ["order-17"]),
        ("2 tickets are lost", (1, 2, 3), []),
        ("expected 200", (200,) * 9, []),
    ],
    ids=["a repeated number", "an identifier", "a count", "a common result"],
)
def test_the_results_that_a_message_names_are_shown(
    error: str, results: tuple[Any, ...], shown: list[Any]
) -> None:
    why = explain(error, *results)
    assert [op.result for op in why.operations if op is not why.offender] == shown


def test_what_pytest_appends_to_a_message_is_set_apart() -> None:
    assert explain("it was sold twice\nassert 2 not in {2}").text == "it was sold twice (assert 2 not in {2})"
