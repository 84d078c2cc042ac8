"""Lost and repeated effects and wrong results, as a comparison with runs without faults shows them."""

from __future__ import annotations

from typing import Any

import pytest

from laila.lab.campaign.command.baseline import Baseline
from laila.lab.campaign.command.trace import Background, Trace
from laila.lab.campaign.command.writes import CERTAIN, NONE, POSSIBLE, writes_in
from laila.lab.campaign.outcome import Anomaly
from laila.lab.remote.protocols.base import (
    ADDITIVE,
    EXPIRING,
    IDEMPOTENT,
    REMOVAL,
    ROLLBACK_TO,
    SAVEPOINT,
    SCRIPT,
    SUBMISSION,
    TOUCH,
)
from tests.lab.campaign.traces import BEGIN, COMMIT, INSERT, ORDER, READ, Fields, statement, trace

CHARGE = {"source": "api", "target": "psp", "name": "POST /charges", "write": SUBMISSION, "status": "200"}
DROPPED = {"effect": "drop request", "end": 0.0, "status": "", "rows": None}
UNANSWERED = {"effect": "drop reply", "abandoned": True}
MARK, UNDO = (statement(name, uncommitted=True, savepoint=5) for name in (SAVEPOINT, ROLLBACK_TO))
STORE = INSERT | {"uncommitted": False}


def baseline(*calls: Fields, idle: tuple[Fields, ...] = ()) -> Baseline:
    return Baseline([trace(*calls, id=id) for id in range(3)], Background(trace(*idle).calls))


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
        ([BEGIN, MARK, INSERT, UNDO, COMMIT], NONE),
        ([BEGIN, INSERT, MARK, UNDO, COMMIT], CERTAIN),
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


def test_a_title_is_an_english_sentence() -> None:
    (anomaly,) = baseline(ORDER, STORE, READ).lost(trace(ORDER, STORE | DROPPED, READ))
    assert anomaly.title == "POST /orders answered 201, but its row in orders was not stored"


@pytest.mark.parametrize(
    ("lost", "expected"),
    [
        (CHARGE | {"write": EXPIRING}, "suspicion"),
        (CHARGE | {"write": SCRIPT}, "suspicion"),
        (CHARGE | {"write": REMOVAL}, "proven"),
        (statement("UPDATE users", write=TOUCH, rows=1), "suspicion"),
        (statement("INSERT audit_log", write=ADDITIVE, rows=1), "suspicion"),
        (statement("INSERT coupons", write=ADDITIVE, rows=1), "suspicion"),
        (statement("INSERT order_lines", write=ADDITIVE, rows=1), "proven"),
        (CHARGE | {"name": "SET order:*", "write": IDEMPOTENT}, "suspicion"),
    ],
)
def test_a_write_beside_the_one_that_was_asked_for(lost: Fields, expected: str) -> None:
    assert (
        verdict(baseline(ORDER, STORE, lost, READ).lost(trace(ORDER, STORE, lost | DROPPED, READ)))
        == expected
    )


def test_each_write_to_the_main_table_counts_in_the_tests_own_process() -> None:
    add, remove = (
        STORE | {"source": "test"},
        statement("DELETE orders", write=IDEMPOTENT, rows=1, source="test"),
    )
    assert verdict(baseline(add, remove).lost(trace(add, remove | DROPPED))) == "proven"


def test_a_removal_of_a_key_that_may_expire_is_only_suspected() -> None:
    fill = CHARGE | {"name": "SET", "write": EXPIRING}
    usual = baseline(ORDER, CHARGE | {"write": REMOVAL}, fill, READ)
    assert verdict(usual.lost(trace(ORDER, READ))) == "suspicion"


def test_a_write_that_varies_or_comes_by_itself_does_not_always_follow() -> None:
    assert baseline(ORDER, CHARGE, READ, idle=(CHARGE,)).lost(trace(ORDER, READ)) == []
    traces = [trace(ORDER, *[CHARGE] * count, READ, id=count) for count in (1, 2, 3)]
    assert Baseline(traces, Background()).lost(trace(ORDER, READ)) == []


def test_rows_count_and_not_statements() -> None:
    usual, merged = baseline(ORDER, STORE, STORE, READ), STORE | {"rows": 2, "name": "INSERT orders 0001"}
    assert usual.lost(trace(ORDER, merged, READ)) == usual.repeated(trace(ORDER, merged, READ)) == []
    assert verdict(usual.lost(trace(ORDER, STORE, READ))) == "proven"
    assert verdict(usual.repeated(trace(ORDER, STORE | UNANSWERED, merged, READ))) == "proven"


def test_replacing_rows_may_be_repeated() -> None:
    none, one = (statement("DELETE orders 1a2b", write=IDEMPOTENT, rows=rows) for rows in (0, 1))
    usual = baseline(ORDER, none, STORE, READ)
    assert usual.repeated(trace(ORDER, none, STORE | UNANSWERED, one, STORE, READ)) == []
    assert verdict(usual.repeated(trace(ORDER, none, STORE | UNANSWERED, STORE, READ, one))) == "proven"


def test_the_commands_own_write_is_lost_if_it_passes_without_it() -> None:
    assert verdict(baseline(ORDER).lost(trace(ORDER | DROPPED))) == "proven"
    assert verdict(baseline(ORDER).lost(trace(ORDER | DROPPED, code=1))) == "none"


@pytest.mark.parametrize("code", [0, 1])
def test_half_a_transaction_in_the_tests_own_process(code: int) -> None:
    begin, order, commit = (call | {"source": "test"} for call in (BEGIN, INSERT, COMMIT))
    line = order | {"name": "INSERT lines"}
    again = line | {"position": 1, "uncommitted": False}
    (anomaly, *_) = baseline(begin, order, line, commit).lost(
        trace(begin, order, line | DROPPED, again, code=code)
    )
    assert anomaly.title.endswith("half a transaction: INSERT lines was stored without INSERT orders")
    assert not anomaly.doubt


@pytest.mark.parametrize(
    ("write", "second", "expected"),
    [
        (ADDITIVE, {}, "proven"),
        (SUBMISSION, {}, "suspicion"),
        (IDEMPOTENT, {}, "none"),
        (ADDITIVE, {"empty": True}, "none"),
        (ADDITIVE, {"refused": True, "status": "ERROR 23505"}, "none"),
        (ADDITIVE, {"ids": [7]}, "none"),  # of an earlier trial
    ],
)
def test_a_write_that_comes_twice(write: str, second: Fields, expected: str) -> None:
    charge = CHARGE | {"write": write}
    trial = trace(ORDER, charge | UNANSWERED, charge | second, READ)
    assert verdict(baseline(ORDER, charge, READ).repeated(trial)) == expected


@pytest.mark.parametrize(
    ("reply", "code", "is_proven"),
    [
        ({}, 1, True),
        ({}, 0, False),
        ({"status": "502"}, 1, False),
        ({"abandoned": True}, 1, False),
        ({"effect": "delay reply"}, 1, False),
        ({"effect": "delay request"}, 1, True),
    ],
)
def test_a_test_that_fails_after_its_usual_replies_proves_a_suspicion(
    reply: dict[str, Any], code: int, is_proven: bool
) -> None:
    usual, trial = (
        baseline(ORDER, CHARGE, READ),
        trace(ORDER | reply, CHARGE | UNANSWERED, CHARGE, READ, code=code),
    )
    wrong = usual.wrong_result(trial, (), usual.repeated(trial))
    assert (wrong is not None and not wrong.doubt and wrong.title.endswith("reached psp twice")) == is_proven


def test_a_wrong_result_needs_no_reader_for_the_link_behind_it() -> None:
    unread = statement("", head="insert")
    usual, trial = baseline(ORDER, unread, READ), trace(ORDER, unread | UNANSWERED, unread, READ, code=1)
    wrong = usual.wrong_result(trial, (), [])
    assert wrong is not None
    assert wrong.needs_replay
    assert usual.wrong_result(trial, ["api"], []) is None, "a refused connection shows in no trace"


def test_more_polls_may_cause_more_writes() -> None:
    assert baseline(READ, STORE).repeated(trace(*[READ, STORE] * 3)) == []
