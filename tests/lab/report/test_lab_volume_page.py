"""What the report says about a shared volume: its verdict, who held locks, and what nodes said to bad files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from laila.lab.checkers.operations import Op
from laila.lab.history.record import History, HistorySummary
from laila.lab.report import evidence_page, operation_columns
from laila.lab.report.result import RunVerdict
from laila.lab.report.run_folder import SavedRun
from tests.lab.report.volume_runs import CASE, VERDICT, result


def test_the_holds_of_locks_are_drawn_between_their_operations(tmp_path: Path) -> None:
    with History(tmp_path / "history.jsonl") as history:
        history.invoke("lock", Op("a/lock/0", "a", "acquire", "one", None, 7, 1.0, 1.5))
        history.invoke("lock", Op("a/lock/0", "a", "release", "one", None, None, 2.0, 2.1))
        drawn = operation_columns.operations(history)
    assert drawn["tables"]["op"] == ["acquire", "hold", "release"]
    assert drawn["length"] == [500_000, 500_000, 100_000]
    assert drawn["texts"] == ["", "7"]


@pytest.mark.parametrize(
    ("facts", "number", "bad"),
    [
        ({"volume": VERDICT}, "SAFE", False),
        ({"volume": {**VERDICT, "answer": "UNSAFE"}}, "UNSAFE", True),
        ({"damage": {"cases": [{**CASE, "served": 0}], "wrong": 0}}, "1", False),
        ({"damage": {"cases": [CASE], "wrong": 1}}, "1 / 1", True),
        ({"damage": {"cases": [{**CASE, "served": 0}], "wrong": 2}}, "2", True),
    ],
)
def test_bad_numbers_are_marked(facts: dict[str, Any], number: str, bad: bool) -> None:
    (tile,) = evidence_page.tiles(result(**facts))
    assert (tile["number"], tile.get("bad", False)) == (number, bad)


def test_a_topology_without_a_shared_volume_says_nothing_of_one(tmp_path: Path) -> None:
    data = evidence_page.page_data(SavedRun(tmp_path, result(), HistorySummary(), {}))
    assert (data["volume"], data["damage"]) == (None, [])
    assert data["tiles"] == []


def test_a_step_that_cannot_be_done_here_is_named_in_the_verdict() -> None:
    judged = {"check": "set", "verdict": "ok", "name": "", "operations": 1, "violations": 0, "reason": ""}
    run = result(volume=VERDICT, judgements=[judged])
    assert run.verdict is RunVerdict.OK
    assert run.sentence.startswith("2 nodes peer with each other and share one volume")
    assert run.sentence.endswith("Not checked here: a full volume loses nothing.")
