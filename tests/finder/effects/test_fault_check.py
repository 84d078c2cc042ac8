"""Lost and repeated effects and wrong results, as a comparison with runs without faults shows them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from laila.finder.effects.case import Case
from laila.finder.effects.judge import judge, verdicts
from laila.finder.effects.recording import Background, Recording
from laila.finder.effects.writes import effects_of
from laila.lab.remote.calls import Hit, Protocol, Termination, Write
from tests.finder.effects.recordings import (
    BEGIN,
    CHARGE,
    COMMIT,
    DROPPED,
    FUNCTION,
    LOAD,
    LOST_ROW,
    NO_REPLY,
    NO_ROWS,
    NOW,
    OPEN,
    ORDER,
    READ,
    REFUSED,
    STORE,
    UNANSWERED,
    Fields,
    Run,
    call,
    delete,
    fault_case,
    insert,
    record,
    redis,
    reply,
    request,
    statement,
    summary,
    update,
)

OWN: Fields = {"source": "test"}


def verdict(usual: Run, trial: Recording, idle: Run = ()) -> str:
    return summary(judge(fault_case(usual, trial, idle)).findings)


@pytest.mark.parametrize(
    ("write", "certainties"),
    [
        (CHARGE | UNANSWERED, [True]),
        (CHARGE | reply(503) | {"hit": Hit("fail", "reply")}, [True]),
        (CHARGE | reply(502), [False]),
        (CHARGE | reply(503) | {"hit": Hit("fail", "request")}, []),
        (CHARGE | reply(409), []),
        (STORE | NO_REPLY, [True]),
        (STORE | NO_ROWS, []),
        (FUNCTION, [True]),
    ],
)
def test_whether_a_write_has_taken_effect(write: Fields, certainties: list[bool]) -> None:
    assert [effect.is_certain for effect in effects_of(record(write), Background(), ())] == certainties


@pytest.mark.parametrize(
    ("trial", "expected"),
    [
        (record(ORDER, CHARGE | DROPPED, READ), "lost"),
        (record(ORDER, READ, READ, code=1), "lost"),
        (record(ORDER, CHARGE | DROPPED, CHARGE, READ), ""),
        (record(ORDER | reply(502), CHARGE | DROPPED, READ, code=1), ""),
        (record(ORDER | UNANSWERED, READ, code=1), ""),
        (record(ORDER, CHARGE | DROPPED, code=1), "wrong-result"),  # no loss: the error may be in the body
        (record(ORDER, CHARGE | NO_REPLY, READ), ""),
        (record(ORDER, CHARGE | DROPPED, CHARGE | {"name": "POST /later"}, READ), "fallback?"),
    ],
)
def test_a_write_is_lost_only_after_a_success(trial: Recording, expected: str) -> None:
    assert verdict([ORDER, CHARGE, READ], trial) == expected


@pytest.mark.parametrize(
    ("write", "gap"),
    [(CHARGE, {"gaps": {"psp": "down"}}), (STORE, {"row_gaps": {"db": "down"}, "watched": ()})],
)
def test_a_write_that_may_have_gone_unseen_is_not_judged(write: Fields, gap: Fields) -> None:
    assessment = judge(fault_case([ORDER, write, READ], record(ORDER, READ, **gap)))
    assert (len(assessment.findings), len(assessment.unjudged)) == (0, 1)


def test_a_key_names_the_request_and_its_effect() -> None:
    assert verdicts(judge(LOST_ROW).findings) == {"lost:POST_/orders:INSERT_orders@db": ""}


@pytest.mark.parametrize(
    ("lost", "expected"),
    [
        (redis("SETEX cart:*", Write.EXPIRING), "expiring?"),
        (redis("EVAL", Write.SCRIPT), "script?"),
        (redis("DEL cart:*", Write.REMOVAL), "lost"),
        (redis("SET order:*", Write.IDEMPOTENT), "cache-of-rows?"),
        (update("users", seen=(NOW - 5, NOW)), "last-use?"),
        (insert("audit_log"), "named-like-bookkeeping?"),
        (insert("coupons"), "secondary-write?"),
        (insert("order_lines"), "lost"),
    ],
)
def test_a_lost_secondary_write(lost: Fields, expected: str) -> None:
    assert verdict([ORDER, STORE, lost, READ], record(ORDER, STORE, lost | DROPPED, READ)) == expected


SAVE = request("POST /api/*")
ENTRY = insert("zebra", name="a") | {"key": ["name"]}
COPY = insert("ordercopy", name="a") | {"key": ["name"]}
LOOKUP = statement("SELECT zebra", empty=True)


@pytest.mark.parametrize(
    ("before", "lost", "after"),
    [
        ([SAVE], ENTRY, [STORE]),
        ([SAVE], ENTRY, [update("orders", 1, total=(1, 2))]),
        ([SAVE], insert("zebra", id=1), [STORE]),
        ([SAVE], update("zebra", 1, text=("a", "b")), [STORE]),
        ([SAVE, LOOKUP], ENTRY, [STORE, READ, LOOKUP, LOAD]),
        ([ORDER], COPY, [STORE]),
        ([ORDER, STORE], COPY, []),
        ([ORDER, STORE], insert("order_html", order_id=1) | {"key": ["order_id"]}, []),
    ],
)
def test_a_skipped_cache_is_a_suspicion_whatever_its_name(before: Run, lost: Fields, after: Run) -> None:
    assert verdict([*before, lost, *after], record(*before, lost | DROPPED, *after)) == "secondary-write?"


@pytest.mark.parametrize(
    ("before", "lost", "after"),
    [
        ([SAVE], ENTRY, []),
        ([SAVE], STORE, [CHARGE]),
        ([SAVE], insert("people", id=1), [ENTRY]),
        ([SAVE], STORE, [insert("audit_log")]),
        ([SAVE], STORE, [insert("lines", order_id=1)]),
        ([SAVE], STORE, [COPY]),
        ([SAVE], STORE, [update("stock", 1, left=(2, 1))]),
        ([SAVE], STORE, [ENTRY | {"ids": ()}]),
        ([SAVE], STORE, [ENTRY, READ, LOAD]),
        ([SAVE], delete("zebra"), [STORE]),
        ([ORDER], STORE, [ENTRY]),
        ([ORDER], insert("order_lines"), [STORE]),
        ([ORDER, STORE], insert("order_notes", name="a", order_id=1) | {"key": ["name"]}, []),
        ([ORDER, STORE], insert("order_lines", order_id=1, line=1) | {"key": ["order_id", "line"]}, []),
    ],
)
def test_a_main_write_and_its_parts_are_no_cache(before: Run, lost: Fields, after: Run) -> None:
    assert verdict([*before, lost, *after], record(*before, lost | DROPPED, *after)) == "lost"


def test_a_row_is_no_cache_if_the_other_writes_are_lost_with_it() -> None:
    assert verdict([SAVE, STORE, ENTRY], record(SAVE, STORE | DROPPED)) == "lost secondary-write?"


def test_each_write_to_the_main_table_counts_in_the_tests_own_process() -> None:
    add, remove = STORE | OWN, delete("orders") | OWN
    assert verdict([add, remove], record(add, remove | DROPPED)) == "lost"


def test_a_removal_of_a_key_that_may_expire_is_only_suspected() -> None:
    remove, fill = redis("DEL cart:*", Write.REMOVAL), redis("SET cart:*", Write.EXPIRING)
    assert verdict([ORDER, remove, fill, READ], record(ORDER, READ)) == "expires-anyway? expiring?"


@pytest.mark.parametrize("write", [CHARGE, STORE])
def test_a_write_that_varies_or_comes_by_itself_does_not_always_follow(write: Fields) -> None:
    assert not verdict([ORDER, write, READ], record(ORDER, READ), idle=[write])
    runs = tuple(record(ORDER, *[write] * count, READ, id=count) for count in (1, 2, 3))
    assert not judge(Case(record(ORDER, READ), runs)).findings


def test_rows_count_and_not_statements() -> None:
    usual = [ORDER, STORE, STORE, READ]
    merged = STORE | {"name": "INSERT orders 0001", "changes": 2 * STORE["changes"]}
    assert not verdict(usual, record(ORDER, merged, READ))
    assert verdict(usual, record(ORDER, STORE, READ)) == "lost"
    assert verdict(usual, record(ORDER, STORE | UNANSWERED, merged, READ)) == "repeated"


def test_replacing_rows_may_be_repeated() -> None:
    clear = delete("orders")
    usual, start = [ORDER, clear | NO_ROWS, STORE, READ], [ORDER, clear | NO_ROWS, STORE | UNANSWERED]
    assert not verdict(usual, record(*start, clear, STORE, READ))
    assert verdict(usual, record(*start, STORE, READ, clear)) == "repeated"


def test_the_commands_own_write_is_lost_if_it_passes_without_it() -> None:
    assert verdict([ORDER], record(ORDER | DROPPED)) == "lost"
    assert not verdict([ORDER], record(ORDER | DROPPED, code=1))


@pytest.mark.parametrize("code", [0, 1])
def test_half_a_transaction_in_the_tests_own_process(code: int) -> None:
    begin, order, line, commit = (
        step | OWN for step in (BEGIN, STORE | OPEN, insert("lines") | OPEN, COMMIT)
    )
    again = line | {"connection": 1, "uncommitted": False}
    trial = record(begin, order | NO_ROWS, line | DROPPED, again, code=code)
    findings = judge(fault_case([begin, order, line, commit], trial)).findings
    assert verdicts(findings) == {"half-transaction:INSERT_orders@db": ""}


@pytest.mark.parametrize(
    ("write", "second", "expected"),
    [
        (STORE, {}, "repeated"),
        (STORE, REFUSED, ""),
        (STORE, {"ids": (7,)}, ""),  # left over from an earlier trial
        (CHARGE, {}, "receiver-deduplicates?"),
        (CHARGE | {"write": Write.IDEMPOTENT}, {}, ""),
        (redis("RPUSH jobs", Write.ADDITIVE), {}, "repeated"),
        (redis("RPUSH jobs", Write.ADDITIVE), {"empty": True}, ""),
    ],
)
def test_a_write_that_comes_twice(write: Fields, second: Fields, expected: str) -> None:
    assert verdict([ORDER, write, READ], record(ORDER, write | UNANSWERED, write | second, READ)) == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((10, 9, 8), "repeated"),
        ((1000, 2000, 4000), "repeated"),
        (("", "x", "xx"), "repeated"),
        ((10, 9, 9), ""),
        ((NOW, NOW + 1, NOW + 2), ""),
    ],
)
def test_an_update_is_repeated_if_it_changes_its_row_again(
    values: tuple[Any, Any, Any], expected: str
) -> None:
    first, second = update("orders", value=values[:2]), update("orders", value=values[1:])
    assert verdict([ORDER, first], record(ORDER, first | UNANSWERED, second)) == expected


@pytest.mark.parametrize(
    ("answer", "code", "is_proven"),
    [
        ({}, 1, True),
        ({}, 0, False),
        (reply(502), 1, False),
        ({"abandoned": True}, 1, False),
        ({"hit": Hit("delay", "reply")}, 1, False),
        ({"hit": Hit("delay", "request")}, 1, True),
    ],
)
def test_a_test_that_fails_after_its_usual_replies_proves_a_suspicion(
    answer: Fields, code: int, is_proven: bool
) -> None:
    trial = record(ORDER | answer, CHARGE | UNANSWERED, CHARGE, READ, code=code)
    assert verdict([ORDER, CHARGE, READ], trial) == ("repeated" if is_proven else "receiver-deduplicates?")


def test_a_wrong_result_needs_no_reader_for_the_link_behind_it() -> None:
    unread = call("", "broker", Protocol.UNKNOWN) | {"head": "insert"}
    usual, trial = [ORDER, unread, READ], record(ORDER, unread | UNANSWERED, unread, READ, code=1)
    findings = judge(fault_case(usual, trial)).findings
    assert (summary(findings), findings[0].needs_replay) == ("wrong-result", True)
    assert not verdict(usual, replace(trial, silenced=("api",))), "a refused connection is no call"


@pytest.mark.parametrize("field", ["title", "deadline", "idle_timeout"])
def test_the_words_of_an_assertion_decide_nothing(field: str) -> None:
    trial = record(ORDER, STORE, READ, LOAD | DROPPED, code=1, error=f"assert {field} == 5")
    assert verdict([ORDER, STORE, READ, LOAD], trial) == "wrong-result"


def test_more_polls_may_cause_more_writes() -> None:
    assert not verdict([READ, STORE], record(*[READ, STORE] * 3))


@pytest.mark.parametrize(
    ("answer", "was_ignored", "keys"),
    [({}, False, []), ({}, True, ["ignored-sigterm@api"]), (reply(502), False, ["cut-by-sigterm@api"])],
)
def test_a_stop_that_is_not_graceful_is_suspected(answer: Fields, was_ignored: bool, keys: list[str]) -> None:
    held, stop = STORE | {"hit": Hit("hold", "request")}, Termination("api", "sh", was_ignored)
    case = fault_case([ORDER, STORE], record(ORDER | answer, held, terminations=(stop,)))
    assert verdicts(judge(case).findings) == dict.fromkeys(keys, "abrupt-stop")
