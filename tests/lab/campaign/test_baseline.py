"""Lost and repeated effects, as a comparison with runs without faults shows them."""

from __future__ import annotations

from typing import Any

import pytest

from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command.baseline import Anomaly, Baseline, Trace
from laila.lab.campaign.command.program import CommandRun
from laila.lab.campaign.command.writes import CERTAIN, NONE, POSSIBLE, writes_in
from laila.lab.remote.protocols.base import ADDITIVE, EXPIRING, IDEMPOTENT, REMOVAL, SCRIPT, SUBMISSION

Fields = dict[str, Any]
ORDER = {"source": "test", "target": "api", "name": "POST /orders", "write": SUBMISSION, "status": "201"}
READ = {"source": "test", "target": "api", "name": "GET /orders", "status": "200"}
CHARGE = {"source": "api", "target": "psp", "name": "POST /charges", "write": SUBMISSION, "status": "200"}
DROPPED = {"effect": "drop request", "end": 0.0, "status": ""}
UNANSWERED = {"effect": "drop reply", "abandoned": True}
BEGIN, INSERT, COMMIT = (
    {"source": "api", "target": "db"} | fields
    for fields in (
        {"name": "BEGIN", "uncommitted": True},
        {"name": "INSERT orders", "write": ADDITIVE, "uncommitted": True},
        {"name": "COMMIT", "context": "INSERT orders", "status": "COMMIT"},
    )
)


def trace(*calls: Fields, code: int = 0, id: int = 99, gaps: tuple[str, ...] = ()) -> Trace:
    """One call each second, each with the run's id."""
    observed = [
        ObservedCall(**{"start": at, "end": at + 0.5, "position": at, "ids": [id]} | call)
        for at, call in enumerate(calls, 2)
    ]
    return Trace([CommandRun(0, 100, code)], observed, gaps)


def baseline(*calls: Fields, idle: tuple[Fields, ...] = ()) -> Baseline:
    return Baseline([trace(*calls, id=id) for id in range(3)], trace(*idle).calls, "test")


def verdict(anomalies: list[Anomaly]) -> str:
    return "none" if not anomalies else "suspicion" if anomalies[0].doubt else "proven"


@pytest.mark.parametrize(
    ("calls", "effect"),
    [
        ([BEGIN, INSERT, COMMIT], CERTAIN),
        ([BEGIN, INSERT, COMMIT | UNANSWERED], CERTAIN),
        ([BEGIN, INSERT, COMMIT | {"effect": "fail reply"}], CERTAIN),
        ([BEGIN, INSERT, COMMIT | {"end": 0.0}], POSSIBLE),
        ([BEGIN, INSERT, COMMIT | DROPPED], NONE),
        ([BEGIN, INSERT, COMMIT | {"status": "ROLLBACK"}], NONE),
        ([BEGIN, INSERT, COMMIT | {"status": "ERROR 23505", "refused": True}], NONE),
        ([BEGIN, INSERT], NONE),
        ([BEGIN, INSERT, BEGIN | {"position": 1}, COMMIT], NONE),
        ([CHARGE | {"status": "502", "refused": True}], POSSIBLE),
        ([CHARGE | {"status": "503", "effect": "fail request"}], NONE),
        ([CHARGE | {"status": "409", "refused": True}], NONE),
    ],
)
def test_whether_a_write_has_taken_effect(calls: list[Fields], effect: str) -> None:
    assert [write.effect for write in writes_in(trace(*calls).calls)] == [effect]


@pytest.mark.parametrize(
    ("trial", "expected"),
    [
        (trace(ORDER, CHARGE | DROPPED, READ), "proven"),
        (trace(ORDER, READ, READ, code=1), "proven"),
        (trace(ORDER, CHARGE | DROPPED, CHARGE, READ), "none"),
        (trace(ORDER | {"status": "502"}, CHARGE | DROPPED, READ, code=1), "none"),
        (trace(ORDER | UNANSWERED, READ, code=1), "none"),
        (trace(ORDER, CHARGE | DROPPED, code=1), "none"),  # the error may be in the body
        (trace(ORDER, CHARGE | {"end": 0.0}, READ), "none"),
        (trace(ORDER, READ, gaps=("psp",)), "none"),
        (trace(ORDER, CHARGE | DROPPED, CHARGE | {"name": "POST /later"}, READ), "suspicion"),
    ],
)
def test_a_write_is_lost_only_after_a_success(trial: Trace, expected: str) -> None:
    assert verdict(baseline(ORDER, CHARGE, READ).lost(trial)) == expected


@pytest.mark.parametrize(
    ("usual", "expected"),
    [
        ([CHARGE | {"write": EXPIRING}], "none"),
        ([CHARGE | {"write": SCRIPT}], "suspicion"),
        ([CHARGE | {"write": REMOVAL}], "proven"),
        ([CHARGE | {"write": REMOVAL}, CHARGE | {"name": "SET", "write": EXPIRING}], "suspicion"),
    ],
)
def test_some_missing_writes_prove_nothing(usual: list[Fields], expected: str) -> None:
    assert verdict(baseline(ORDER, *usual, READ).lost(trace(ORDER, READ))) == expected


def test_a_write_that_varies_or_comes_by_itself_does_not_always_follow() -> None:
    assert baseline(ORDER, CHARGE, READ, idle=(CHARGE,)).lost(trace(ORDER, READ)) == []
    traces = [trace(ORDER, *[CHARGE] * count, READ, id=count) for count in (1, 2, 3)]
    assert Baseline(traces, (), "test").lost(trace(ORDER, READ)) == []


def test_the_commands_own_write_is_lost_if_it_passes_without_it() -> None:
    assert verdict(baseline(ORDER).lost(trace(ORDER | DROPPED))) == "proven"
    assert verdict(baseline(ORDER).lost(trace(ORDER | DROPPED, code=1))) == "none"


@pytest.mark.parametrize(
    ("write", "second", "code", "expected"),
    [
        (ADDITIVE, {}, 0, "proven"),
        (SUBMISSION, {}, 0, "suspicion"),
        (SUBMISSION, {}, 1, "proven"),
        (IDEMPOTENT, {}, 1, "none"),
        (ADDITIVE, {"empty": True}, 0, "none"),
        (ADDITIVE, {"refused": True, "status": "ERROR 23505"}, 0, "none"),
        (ADDITIVE, {"ids": [7]}, 0, "none"),  # of an earlier trial
    ],
)
def test_a_write_that_comes_twice(write: str, second: Fields, code: int, expected: str) -> None:
    charge = CHARGE | {"write": write}
    trial = trace(ORDER, charge | UNANSWERED, charge | second, READ, code=code)
    assert verdict(baseline(ORDER, charge, READ).repeated(trial)) == expected


@pytest.mark.parametrize("error", [{"status": "502"}, {"abandoned": True}])
def test_an_honest_error_does_not_prove_a_repetition(error: Fields) -> None:
    trial = trace(ORDER | error, CHARGE | UNANSWERED, CHARGE, READ, code=1)
    assert verdict(baseline(ORDER, CHARGE, READ).repeated(trial)) == "suspicion"


def test_more_polls_may_cause_more_writes() -> None:
    def polls(count: int) -> list[Fields]:
        audit = CHARGE | {"write": ADDITIVE}
        return [call for at in range(2, 2 + 2 * count, 2) for call in (READ | {"end": at + 1.6}, audit)]

    assert baseline(*polls(1)).repeated(trace(*polls(3))) == []
