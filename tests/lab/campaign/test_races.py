"""Races, as a comparison of two overlapping requests with the same two in turn shows them."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from laila.lab.campaign.command.baseline import Baseline
from laila.lab.campaign.command.race_candidates import race_candidates
from laila.lab.campaign.command.races import Handling, Races, serial_orders, serial_rounds
from laila.lab.campaign.command.suite import Suite
from laila.lab.campaign.command.trace import Background
from laila.lab.campaign.outcome import Anomaly
from laila.lab.faults.schedule import FaultSpec, format_schedule
from laila.lab.remote.protocols.base import ADDITIVE, IDEMPOTENT, SCRIPT, SUBMISSION
from tests.lab.campaign.traces import BEGIN, COMMIT, INSERT, ORDER, READ, Fields, statement, trace

Run = Sequence[Fields]
MISS = statement("SELECT orders", empty=True)
STORE = INSERT | {"uncommitted": False}
UPDATE = statement("UPDATE orders", write=IDEMPOTENT, rows=1)
UPSERT = STORE | {"write": IDEMPOTENT}
LOG = statement("INSERT audit_log", write=ADDITIVE, rows=1)
REFUSED = STORE | {"status": "ERROR 23505", "refused": True, "rows": None}
OVERLAP = FaultSpec("duplicate")


def first(status: str = "201", **fields: object) -> Fields:
    return ORDER | {"status": status, "effect": "duplicate request", **fields}


def copy(status: str = "201", **fields: object) -> Fields:
    return ORDER | {"status": status, "effect": "copy request", **fields}


def read(**fields: int) -> Fields:
    return READ | {"fields": fields}


def judge(alone: Run, in_turn: Sequence[Run], overlap: Run, spec: FaultSpec = OVERLAP) -> list[Anomaly]:
    baseline, races = Baseline([trace(*alone, id=id) for id in range(2)], Background()), Races()
    orders = serial_orders(spec)
    for number, run in enumerate(in_turn):
        races.judge(orders[number % len(orders)], Handling.of(trace(*run), baseline))
    return races.judge(spec, Handling.of(trace(*overlap), baseline))


def verdict(anomalies: list[Anomaly]) -> str:
    return (
        "none"
        if not anomalies
        else "suspicion"
        if anomalies[0].doubt
        else anomalies[0].title.partition(", ")[2]
    )


@pytest.mark.parametrize(
    ("in_turn", "overlap", "expected"),
    [
        ("201 201", "201 201", "none"),
        ("201 200", "409 201", "none"),
        ("201 409", "409 201", "none"),
        ("201 200", "201 201", "suspicion"),
        ("201 404", "201 201", "suspicion"),
        ("201 400", "201 422", "suspicion"),
        ("201 201", "201 503", "suspicion"),
        ("201 201", "201 400", "suspicion"),
        ("201 400", "500 201", "one request is answered with 500"),
        ("201 412", "201 201", "both requests pass a precondition that in turn refuses one with 412"),
    ],
)
def test_statuses(in_turn: str, overlap: str, expected: str) -> None:
    serial, both = ([first(one), copy(other)] for one, other in map(str.split, (in_turn, overlap)))
    assert verdict(judge([ORDER], [serial], both)) == expected


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (STORE, "both requests find no row in orders, and both insert one"),
        (UPSERT, "none"),
        (UPDATE, "none"),
        (UPDATE | {"write": ADDITIVE}, "suspicion"),
        (LOG, "suspicion"),
        (LOG | {"name": "INSERT cms_pagelogentry"}, "suspicion"),
        (statement("MAIL", target="mail", write=ADDITIVE), "MAIL takes effect 2 times instead of 1"),
    ],
)
def test_a_write_that_only_one_of_them_makes_in_turn(write: Fields, expected: str) -> None:
    serial, both = [first(), MISS, write, copy()], [first(), MISS, copy(), MISS, write, write]
    assert verdict(judge([ORDER, MISS, write], [serial], both)) == expected


def test_an_error_of_the_client_is_a_race_if_a_failed_statement_causes_it() -> None:
    both = [first(), copy("400"), STORE, REFUSED]
    assert verdict(judge([ORDER, STORE], [[first(), STORE, copy()]], both)) == (
        "one request is answered with 400, after its INSERT orders has violated a constraint"
    )


@pytest.mark.parametrize(("field", "expected"), [("id", "none"), ("ownerId", "none"), ("link", "suspicion")])
def test_a_sequence_may_skip_a_number(field: str, expected: str) -> None:
    usual, later = read(**{field: 2}), read(**{field: 3})
    serial, both = [first(), STORE, copy("409"), usual], [first(), copy("409"), STORE, REFUSED, later]
    assert verdict(judge([ORDER, STORE, usual], [serial], both)) == expected


def test_a_rate_limiter_may_count_a_copy_that_has_an_idempotency_key() -> None:
    count = statement("INCR rl:*", target="cache", write=ADDITIVE)
    alone = [ORDER, count, statement("EXPIRE rl:*", target="cache")]
    twice = [first(write=IDEMPOTENT), count, copy(write=IDEMPOTENT), count]
    assert verdict(judge(alone, [], twice, FaultSpec("duplicate", {"order": "after"}))) == "suspicion"


def test_a_request_that_writes_in_a_stored_function_is_held_there() -> None:
    calls = ["shop", ORDER | {"copyable": True}, MISS, statement("SELECT lend 1a2b", write=SCRIPT)]
    candidates = race_candidates(Suite([trace(*calls)], Background(), ()))
    assert candidates[-1].turn[0].options["hold"] == "SELECT_lend_*"


def test_two_rows_from_two_requests_are_no_race_and_neither_is_a_conflict() -> None:
    serial = [first(), STORE, copy(), STORE, read(count=2)]
    for both in (
        [first(), copy(), STORE, STORE, read(count=2)],
        [first(), copy("409"), STORE, read(count=1)],
    ):
        assert judge([ORDER, STORE, read(count=1)], [serial], both) == []


def test_a_write_in_the_background_that_happens_to_overlap_does_not_count() -> None:
    batch = STORE | {"name": "INSERT events"}
    assert judge([ORDER], [[first(), copy()]], [first(), copy(), batch]) == []


def test_a_refused_request_may_leave_less_behind_than_in_turn() -> None:
    serial = [first(), STORE, copy("400"), STORE]
    assert judge([ORDER, STORE], [serial], [first(), copy("400"), STORE]) == []


def test_a_second_entry_in_a_tables_history_is_only_suspected() -> None:
    edit = [UPDATE, LOG | {"name": "INSERT orders_version"}]
    assert (
        verdict(judge([ORDER, *edit], [[first(), *edit, copy()]], [first(), copy(), *edit, *edit]))
        == "suspicion"
    )


def test_a_row_that_is_rolled_back_does_not_count() -> None:
    undone = [BEGIN, INSERT, COMMIT | {"name": "ROLLBACK", "status": "ROLLBACK"}]
    assert judge([ORDER, STORE], [[first(), STORE, copy()]], [first(), copy(), STORE, *undone]) == []


def test_a_lost_update_shows_only_in_a_later_reply() -> None:
    load = statement("SELECT orders")
    serial = [first(), load, UPDATE, copy(), load, UPDATE, read(likes=2)]
    both = [first(), load, copy(), load, UPDATE, UPDATE, read(likes=1)]
    assert verdict(judge([ORDER, load, UPDATE, read(likes=1)], [serial], both)) == (
        "both requests read orders and then update it, and GET /orders later returns a different value of `likes`"
    )


@pytest.mark.parametrize(("code_in_turn", "is_a_race"), [(1, True), (0, False)])
def test_a_lost_update_of_a_counter_that_outlives_the_test(code_in_turn: int, is_a_race: bool) -> None:
    load, races = statement("SELECT orders"), Races()
    baseline = Baseline([trace(ORDER, load, UPDATE, read(likes=likes)) for likes in (1, 2)], Background())
    in_turn = trace(first(), load, UPDATE, copy(), load, UPDATE, read(likes=4), code=code_in_turn)
    races.judge(*serial_orders(OVERLAP), Handling.of(in_turn, baseline))
    both = trace(first(), load, copy(), load, UPDATE, UPDATE, read(likes=5))
    assert bool(races.judge(OVERLAP, Handling.of(both, baseline))) == is_a_race


def test_a_mail_that_is_sent_after_the_reply_counts() -> None:
    mail = statement("MAIL", target="mail", write=ADDITIVE)
    alone, serial = [ORDER, READ, mail], [first(), copy(), READ, mail]
    assert verdict(judge(alone, [serial], [*serial, mail])) == "2 mails are sent instead of 1"
    assert not judge(alone, [serial], [*serial, ORDER, mail])


def test_work_that_follows_the_reply_may_fall_into_the_time_of_the_copy() -> None:
    hook = statement("POST /hook", target="partner", write=SUBMISSION)
    serial, both = [first(), copy(), hook, READ, hook], [first(), copy(), READ, hook, hook]
    assert not judge([ORDER, READ, hook], [serial], both)


def test_a_timeout_that_the_hold_has_caused_is_only_suspected() -> None:
    spec = FaultSpec("duplicate", {"hold": "UPDATE_orders", "at": "db"})
    both = [first("500"), UPDATE | {"abandoned": True}, copy(), UPDATE]
    assert verdict(judge([ORDER, UPDATE], [[first(), UPDATE, copy(), UPDATE]], both, spec)) == "suspicion"


def test_a_rate_limit_that_the_trials_have_reached_is_no_race() -> None:
    assert not judge([ORDER, READ], [[first(), copy(), READ]], [first(), copy(), READ | {"status": "429"}])


def test_a_note_of_each_request_may_come_before_its_key_is_checked() -> None:
    note = STORE | {"name": "INSERT inbox"}
    twice = [first(write=IDEMPOTENT), note, STORE, copy(write=IDEMPOTENT), note]
    spec = FaultSpec("duplicate", {"order": "after"})
    assert verdict(judge([ORDER, note, STORE], [], twice, spec)) == "suspicion"


def test_an_operation_that_is_named_like_a_read_is_copied_if_it_writes_rows() -> None:
    scan = ORDER | {"copyable": True, "name": "Tickets/Scan", "write": ""}
    assert race_candidates(Suite([trace("shop", scan, MISS, STORE)], Background(), ()))
    assert not race_candidates(Suite([trace("shop", scan, MISS)], Background(), ()))


def test_a_field_that_vanishes_is_a_difference_unless_the_reply_has_none() -> None:
    alone, serial = [ORDER, read(title=1, year=2)], [first(), copy(), read(title=1, year=2)]
    assert (
        verdict(judge(alone, [serial], [first(), copy(), read(title=1)]))
        == "GET /orders later returns no `year`"
    )
    assert not judge(alone, [serial], [first(), copy(), read()])


def test_a_field_that_differs_between_serial_runs_proves_nothing() -> None:
    before, both, after = ([first(), copy(), read(time=time)] for time in (1, 2, 2))
    (anomaly,) = judge([ORDER, read(time=1)], [before], both)
    assert serial_rounds(anomaly) > 1
    assert not judge([ORDER, read(time=1)], [before, after], both)


@pytest.mark.parametrize(("title", "is_a_race"), [(1, False), (2, False), (3, True)])
def test_two_different_requests_may_end_as_either_order_does(title: int, is_a_race: bool) -> None:
    one, other, both = ([first(), copy(), read(title=title)] for title in (1, 2, title))
    spec = FaultSpec("duplicate", {"of": "POST_/orders"})
    assert bool(judge([ORDER, read(title=1)], [one, other], both, spec)) == is_a_race


@pytest.mark.parametrize("order", ["after", "overlap"])
def test_a_copy_with_an_idempotency_key_takes_effect_once(order: str) -> None:
    twice = [first(write=IDEMPOTENT), STORE, copy(write=IDEMPOTENT), STORE]
    in_turn = [twice] if order == "overlap" else []
    (anomaly,) = judge([ORDER, STORE], in_turn, twice, FaultSpec("duplicate", {"order": order}))
    assert anomaly.title == "POST /orders took effect twice, although its copy had the same idempotency key"


def test_a_run_that_has_left_its_usual_course_is_not_compared() -> None:
    baseline = Baseline([trace(READ, ORDER)] * 2, Background())
    assert Handling.of(trace(READ, first(), copy()), baseline)
    assert not Handling.of(trace(READ | {"status": "500"}, first(), copy()), baseline)


def test_each_write_is_sent_in_turn_then_overlapped_then_held_then_beside_another() -> None:
    order, edit = (
        ORDER | {"copyable": True, "name": f"POST /{name}", "digest": len(name)} for name in ("add", "edit")
    )
    change = UPDATE | {"name": "UPDATE orders 1a2b", "uncommitted": True}
    search = [order | {"name": "POST /search"}, MISS]
    calls = ["shop", order, BEGIN, LOG | {"uncommitted": True}, change, COMMIT, *search, edit, UPDATE]
    candidates = race_candidates(Suite([trace(*calls)], Background(), ()))
    assert [format_schedule((one.turn,)).removeprefix("duplicate:call=POST_/") for one in candidates] == [
        "add:order=after@test/api",
        "add@test/api",
        "edit:order=after@test/api",
        "edit@test/api",
        "add:hold=UPDATE_orders_*:at=db:ms=2000@test/api",
        "add:hold=COMMIT:at=db:hold_after=INSERT_orders*:ms=2000@test/api",
        "edit:hold=UPDATE_orders:at=db:ms=2000@test/api",
        "edit:of=POST_/add:hold=UPDATE_orders_*:at=db:ms=2000@test/api",
    ]
