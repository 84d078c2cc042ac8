"""Races, as a comparison of two overlapping requests with the same two sent sequentially shows them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from laila.finder.effects.case import Case
from laila.finder.effects.judge import judge, verdicts
from laila.finder.races.experiment import ALONE, BACKWARD, FORWARD, TWICE
from laila.lab.remote.calls import Hit, Outcome, Protocol, SourceLine, Write
from tests.finder.effects.recordings import (
    BEGIN,
    CHARGE,
    DOUBLE_INSERT,
    LOAD,
    MISS,
    NO_ROWS,
    NOW,
    OPEN,
    ORDER,
    READ,
    REFUSED,
    ROLLBACK,
    STORE,
    Fields,
    Run,
    call,
    insert,
    race_case,
    redis,
    reply,
    sent,
    statement,
    summary,
    update,
)

KEYED = ORDER | {"write": Write.KEYED}
MAIL = call("MAIL", "mail", Protocol.SMTP, Write.ADDITIVE)
DUE = "2027-03-01", "2027-03-15", "2027-03-29"
CLOSE, CLOSE_AGAIN = update("orders", open=(True, False)), update("orders", open=(False, False))


def order(status: int) -> Fields:
    return ORDER | reply(status)


def read(**fields: int) -> Fields:
    return READ | {"fields": fields}


def verdict(alone: Run, sequential: Run, overlap: Run) -> str:
    return summary(judge(race_case(alone, [sequential], overlap)).findings)


def sequential_verdict(alone: Run, twice: Run) -> str:
    return summary(judge(Case(sent(twice, TWICE), (sent(alone, ALONE),))).findings)


@pytest.mark.parametrize(
    ("sequential", "overlap", "expected"),
    [
        ((201, 201), (201, 201), ""),
        ((201, 200), (409, 201), ""),
        ((201, 409), (409, 201), ""),
        ((201, 200), (201, 201), "only-statuses?"),
        ((201, 404), (201, 201), "only-statuses?"),
        ((201, 400), (201, 422), "only-statuses?"),
        ((201, 201), (201, 503), "retry-later?"),
        ((201, 201), (201, 400), "deliberate-refusal?"),
        ((201, 400), (500, 201), "race-error"),
        ((201, 412), (201, 201), "race-precondition"),
    ],
)
def test_statuses(sequential: Sequence[int], overlap: Sequence[int], expected: str) -> None:
    assert verdict([ORDER], list(map(order, sequential)), list(map(order, overlap))) == expected


@pytest.mark.parametrize(
    ("write", "second", "expected"),
    [
        (STORE, {}, "race-more"),
        (STORE, {"changes": CLOSE_AGAIN["changes"]}, ""),  # an upsert
        (CLOSE, CLOSE_AGAIN, ""),
        (update("orders", version=(1, 2)), update("orders", version=(2, 3)), "version-counter?"),
        (update("orders", likes=(1, 2)), update("orders", likes=(2, 3)), "race-value"),
        (update("music_track", plays=(1, 2)), update("music_track", plays=(2, 3)), "race-value"),
        (insert("audit_log"), {}, "named-like-bookkeeping?"),
        (insert("cms_pagelogentry"), {}, "named-like-bookkeeping?"),
        (MAIL, {}, "race-more"),
    ],
)
def test_a_write_that_sequentially_only_the_first_request_makes(
    write: Fields, second: Fields, expected: str
) -> None:
    alone = [ORDER, MISS, write]
    assert verdict(alone, [*alone, ORDER], [ORDER, MISS, ORDER, MISS, write, write | second]) == expected


@pytest.mark.parametrize(
    ("left_behind", "damages_data"), [([], False), ([insert("audit_log")], False), ([MAIL], True)]
)
def test_an_error_damages_data_if_its_request_leaves_an_effect(left_behind: Run, damages_data: bool) -> None:
    alone = [ORDER, MISS, *left_behind, STORE]
    overlap = [ORDER, MISS, order(500), MISS, *left_behind, *left_behind, STORE, STORE | REFUSED]
    (finding,) = judge(race_case(alone, [[*alone, ORDER]], overlap)).findings
    assert (summary([finding]), finding.damages_data) == ("race-error", damages_data)
    assert finding.key.matches("race-error:POST_/orders:orders@db") is not damages_data
    assert finding.key.matches(str(finding.key))


@pytest.mark.parametrize(("writes", "watched"), [([], ()), ([STORE | {"target": "unknown"}], ("db",))])
def test_an_error_may_have_damaged_rows_that_are_not_read(writes: Run, watched: tuple[str, ...]) -> None:
    alone = [ORDER, *writes]
    case = race_case(alone, [[*alone, ORDER]], [ORDER, order(500), *writes])
    (finding,) = judge(replace(case, trial=replace(case.trial, watched=watched))).findings
    assert finding.damages_data


@pytest.mark.parametrize(("column", "damages_data"), [("event_id", True), ("number", False)])
def test_a_row_to_which_data_refers_is_no_log(column: str, damages_data: bool) -> None:
    def alone(id: int) -> Run:
        return [ORDER, MISS, insert("events", id=id, kind="a"), insert("orders", **{column: id})]

    overlap = [*alone(4), order(500), MISS, insert("events", id=5, kind="a"), STORE | REFUSED]
    case = race_case(alone(1), [[*alone(id), ORDER] for id in (2, 3)], overlap)
    (finding,) = judge(case).findings
    assert finding.damages_data == damages_data


def test_a_date_that_moves_only_once_is_a_lost_update() -> None:
    first = update("loans", due=DUE[:2])
    alone = [ORDER, LOAD, first]
    sequential = [*alone, ORDER, LOAD, update("loans", due=DUE[1:])]
    assert verdict(alone, sequential, [ORDER, LOAD, ORDER, LOAD, first, first | NO_ROWS]) == "race-value"


def test_a_counter_beside_another_write_may_be_bookkeeping() -> None:
    count = update("visits", total=(1, 2))
    alone = [ORDER, STORE, count]
    sequential = [*alone, ORDER, STORE, update("visits", total=(2, 3))]
    assert verdict(alone, sequential, [*alone, ORDER, STORE, count | NO_ROWS]) == "named-like-bookkeeping?"


def verdict_on_second_write(*calls: Fields) -> str:
    """Judge some calls that follow the closing of an order, which sequentially only the first request does."""
    alone = [ORDER, CLOSE, *calls]
    return verdict(alone, [*alone, ORDER], [*alone, ORDER, CLOSE_AGAIN, *calls])


NOTE = insert("changes", message="closed")
LOOKUP = statement("SELECT changes", stack=(SourceLine("log.py", 1, "note"),))


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ([NOTE, LOOKUP], "event-log?"),
        ([LOOKUP, NOTE], "race-more"),
        ([NOTE, LOOKUP | {"empty": True}, NOTE], "race-more"),
    ],
)
def test_a_request_may_reload_its_entry_of_a_log(calls: Run, expected: str) -> None:
    assert verdict_on_second_write(*calls) == expected


def new_row(definition: str) -> Fields:
    """Return an insert into `table(column, …)`. A column has a text, unless it is an id or has `=` and a type."""
    table, _, columns = definition.removesuffix(")").partition("(")
    values = {"": "a", "number": 5, "time": NOW, "json": {"amount": 5}}
    row = {}
    for column in columns.split(", "):
        name, _, kind = column.partition("=")
        row[name] = 1 if name.endswith(("_id", "Id")) else values[kind]
    return insert(table, **row)


DATA = [
    "payouts(iban, euros=number)",
    "accounts(email, role)",
    "tickets(order_id, user_id, event, seat, created_at=time)",
    "gift_cards(order_id, value=number, message)",
    "calendar_events(user_id, title)",
    "calendar_events(user_id, name, type, starts_at=time)",
    "events(name, description, organizer_id)",
    "core_event(name, kind, date)",
    "event_tickets(event_id, type, seat)",
    "journal(account_id, text, euros=number)",
    "email_changes(user_id, new_email, token)",
    "exchanges(item_id, kind)",
    "transactions(account_id, action, created_at=time)",
    "transaction(id=number, issued_at=time, iban)",
    "corrective_actions(incident_id, type)",
    "permissions(user_id, action, resource_type, resource_id, created_at=time)",
    "approvals(actor_id, action, created_at=time)",
    "jobs(action, payload=json, created_at=time)",
    "notifications(user_id, message)",
    "outbox(recipient, message)",
]
LOGS = [
    "events(message)",
    "journal(member_id, text)",
    "shop_events(order_id, payload=json)",
    "IssueEvent(issueId, eventType, createdBy=number)",
    "api_event(name, user_id, project_id, data=json, created_at=time)",
    "extras_objectchange(time=time, user_id, action, changed_object_type_id, postchange_data=json)",
    "actstream_action(actor_content_type_id, actor_object_id, verb, timestamp=time)",
    "action(user_id, op_type=number, repo_id, content, created_unix=time)",
    "outbox(aggregate_type, aggregate_id, payload=json)",
    "zebra(operation, entity_type, entity_id, old_values=json, at=time)",
    "django_admin_log(action_time=time, user_id, object_id, action_flag=number, change_message)",
    "auditlog_logentry(content_type_id, object_pk, action=number, changes=json, actor_id)",
    "polls_historicalpoll(title, history_date=time, history_type, history_user_id)",
    "versions(item_type, item_id, event, whodunnit, object=json)",
]


@pytest.mark.parametrize("definition", DATA)
def test_a_new_row_is_data_by_default(definition: str) -> None:
    assert verdict_on_second_write(new_row(definition)) == "race-more"


@pytest.mark.parametrize("definition", LOGS)
def test_a_row_shows_by_itself_that_it_is_an_entry_of_a_log(definition: str) -> None:
    assert verdict_on_second_write(new_row(definition)) in ("event-log?", "named-like-bookkeeping?")


def test_an_entry_is_data_if_its_request_writes_nothing_else() -> None:
    alone = [ORDER, NOTE]
    assert verdict(alone, [*alone, ORDER], [*alone, *alone]) == "race-more"


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ("customers(email)", "race-more"),
        ("tags(name)", "race-more"),
        ("email_templates(name, html)", "race-more"),
        ("preview_invitations(email)", "race-more"),
        ("link_previews(url, title)", "cache-table?"),
        ("wagtailimages_rendition(image_id, filter_spec, file)", "cache-table?"),
        ("geo_cache(address, place)", "named-like-bookkeeping?"),
    ],
)
def test_a_row_that_is_inserted_on_a_miss_is_data_by_default(definition: str, expected: str) -> None:
    row = new_row(definition)
    alone = [ORDER, STORE, statement(f"SELECT {row['subject']}", empty=True), row]
    assert verdict(alone, [*alone, ORDER, STORE], [*alone, *alone]) == expected


def test_an_error_of_the_client_is_a_race_if_a_failed_statement_causes_it() -> None:
    case = race_case([ORDER, STORE], [[ORDER, STORE, ORDER]], [ORDER, order(400), STORE, STORE | REFUSED])
    assert verdicts(judge(case).findings) == {"race-error:POST_/orders:orders@db": ""}


@pytest.mark.parametrize(
    ("part", "path", "expected"),
    [
        *(("fields", path, "new-id?") for path in ("id", "ownerId", "link", "")),
        ("lengths", "items", "race-reply"),
    ],
)
def test_a_sequence_may_skip_a_number(part: str, path: str, expected: str) -> None:
    usual, later = (READ | {part: {path: value}} for value in (2, 3))
    overlap = [ORDER, order(409), STORE, STORE | REFUSED, later]
    assert verdict([ORDER, STORE, usual], [ORDER, STORE, order(409), usual], overlap) == expected


def test_two_rows_from_two_requests_are_no_race_and_neither_is_a_conflict() -> None:
    alone, sequential = [ORDER, STORE, read(count=1)], [ORDER, STORE, ORDER, STORE, read(count=2)]
    assert not verdict(alone, sequential, [ORDER, ORDER, STORE, STORE, read(count=2)])
    assert not verdict(alone, sequential, [ORDER, order(409), STORE, read(count=1)])


def test_a_write_in_the_background_that_happens_to_overlap_is_only_suspected() -> None:
    assert verdict([ORDER], [ORDER, ORDER], [ORDER, ORDER, insert("events")]) == "background-work?"


@pytest.mark.parametrize(
    ("work", "expected"),
    [(CHARGE, "receiver-deduplicates?"), (insert("parcels"), "background-work?"), (MAIL, "background-work?")],
)
def test_work_that_follows_the_reply_may_fall_into_the_time_of_the_copy(work: Fields, expected: str) -> None:
    sequential, overlap = [ORDER, ORDER, READ, work, work], [ORDER, ORDER, work, READ, work]
    assert verdict([ORDER, READ, work], sequential, overlap) == expected
    assert verdict([ORDER, READ, work], overlap, sequential) == expected


def test_a_refused_request_may_leave_less_behind_than_sequentially() -> None:
    assert not verdict([ORDER, STORE], [ORDER, STORE, order(400), STORE], [ORDER, order(400), STORE])


def test_a_second_entry_in_a_tables_history_is_only_suspected() -> None:
    entry = insert("orders_version")
    alone, overlap = [ORDER, CLOSE, entry], [ORDER, ORDER, CLOSE, entry, CLOSE_AGAIN, entry]
    assert verdict(alone, [*alone, ORDER], overlap) == "named-like-bookkeeping?"


def test_a_row_that_is_rolled_back_does_not_count() -> None:
    undone = [BEGIN, STORE | OPEN | NO_ROWS, ROLLBACK]
    assert not verdict([ORDER, STORE], [ORDER, STORE, ORDER], [ORDER, ORDER, STORE, *undone])


def test_a_lost_update_outside_the_rows_shows_in_a_later_reply() -> None:
    case = race_case([ORDER, read(likes=1)], [[ORDER, ORDER, read(likes=2)]], [ORDER, ORDER, read(likes=1)])
    assert verdicts(judge(case).findings) == {"race-reply:POST_/orders:GET_/orders": ""}


@pytest.mark.parametrize("values", [(0, 1, 2), (5000, 6000, 7000), ([], ["a"], ["a", "a"]), ("", "a", "aa")])
def test_a_lost_update_shows_in_the_rows(values: tuple[Any, Any, Any]) -> None:
    first, second, stale = (
        update("orders", value=pair) for pair in (values[:2], values[1:], (values[1], values[1]))
    )
    alone, overlap = [ORDER, LOAD, first], [ORDER, LOAD, ORDER, LOAD, first, stale]
    assert verdict(alone, [*alone, ORDER, LOAD, second], overlap) == "race-value"


@pytest.mark.parametrize(("last", "expected"), [(6, "race-value"), (7, "")])
def test_a_lost_update_of_a_counter_that_outlives_the_test(last: int, expected: str) -> None:
    def like(old: int, new: int) -> list[Fields]:
        return [ORDER, LOAD, update("orders", likes=(old, new))]

    sequential = [like(1, 2) + like(2, 3), like(3, 4) + like(4, 5)]
    assert summary(judge(race_case(like(0, 1), sequential, like(5, 6) + like(6, last))).findings) == expected


@pytest.mark.parametrize(("slugs", "expected"), [("ff", "race-value"), ("fg", "")])
def test_two_rows_must_not_share_a_value_that_is_sequentially_unique(slugs: str, expected: str) -> None:
    def posts(names: str) -> Run:
        return [step for name in names for step in (ORDER, insert("orders", slug=name))]

    assert (
        summary(judge(race_case(posts("a"), [posts("bc"), posts("de")], posts(slugs))).findings) == expected
    )


def test_a_mail_that_is_sent_after_the_reply_counts() -> None:
    alone, sequential = [ORDER, READ, MAIL], [ORDER, ORDER, READ, MAIL]
    assert verdict(alone, sequential, [*sequential, MAIL]) == "race-more"
    assert not verdict(alone, sequential, [*sequential, ORDER, MAIL])


def test_a_timeout_that_the_hold_has_caused_is_only_suspected() -> None:
    overlap = [order(500), CLOSE | {"abandoned": True}, ORDER, CLOSE_AGAIN]
    assert verdict([ORDER, CLOSE], [ORDER, CLOSE, ORDER, CLOSE_AGAIN], overlap) == "hold-timeout?"


def test_a_rate_limit_that_the_trials_have_reached_is_no_race() -> None:
    assert not verdict([ORDER, READ], [ORDER, ORDER, READ], [ORDER, ORDER, READ | reply(429)])


def test_a_field_that_vanishes_is_a_difference_unless_the_reply_has_none() -> None:
    alone, sequential = [ORDER, read(title=1, year=2)], [ORDER, ORDER, read(title=1, year=2)]
    assert verdict(alone, sequential, [ORDER, ORDER, read(title=1)]) == "race-reply"
    assert not verdict(alone, sequential, [ORDER, ORDER, read()])


def test_a_field_that_differs_between_sequential_runs_proves_nothing() -> None:
    before, after, overlap = ([ORDER, ORDER, read(time=time)] for time in (1, 2, 3))
    assert judge(race_case([ORDER, read(time=1)], [before] * 3, overlap)).needs == [(0,), TWICE]
    assert not judge(race_case([ORDER, read(time=1)], [before, after], overlap)).findings


@pytest.mark.parametrize(("title", "expected"), [(1, ""), (2, ""), (3, "race-value")])
def test_two_different_requests_may_end_as_either_order_does(title: int, expected: str) -> None:
    forward, backward, overlap = ([ORDER, ORDER, update("orders", title=(0, last))] for last in (1, 2, title))
    case = Case(sent(overlap, FORWARD, overlaps=True), (sent(forward, FORWARD), sent(backward, BACKWARD)))
    assert summary(judge(case).findings) == expected


def test_a_copy_with_an_idempotency_key_takes_effect_once() -> None:
    assert sequential_verdict([KEYED, STORE], [KEYED, STORE] * 2) == "ignored-key"
    assert not sequential_verdict([KEYED, STORE], [KEYED, STORE, KEYED])
    assert verdict([KEYED, STORE], [KEYED, STORE, KEYED], [KEYED, STORE] * 2) == "race-more"


def test_a_rate_limiter_may_count_a_copy_that_has_an_idempotency_key() -> None:
    counted = [KEYED, redis("INCR rl:*", Write.ADDITIVE)]
    assert sequential_verdict([*counted, redis("EXPIRE rl:*", Write.EXPIRING)], counted * 2) == "expiring?"


def test_a_note_of_each_request_may_come_before_its_key_is_checked() -> None:
    noted = [KEYED, insert("inbox")]
    assert sequential_verdict([*noted, STORE], [*noted, STORE, *noted]) == "secondary-write?"


def test_a_column_that_is_random_with_few_values_proves_nothing() -> None:
    def orders(colours: str) -> Run:
        return [step for colour in colours for step in (ORDER, insert("orders", colour=colour))]

    assert judge(race_case(orders("r"), [orders("rb")] * 3, orders("rr"))).needs == [ALONE, TWICE]
    assert not judge(race_case(orders("r"), [orders("rb"), orders("gb")], orders("rr"))).findings


def test_a_chain_must_not_fork() -> None:
    def links(parents: str) -> Run:
        return [step for parent in parents for step in (ORDER, insert("orders", parent=parent))]

    case = race_case(links("a"), [links("ab"), links("ac")], links("aa"))
    assert summary(judge(case).findings) == "race-value"
    assert judge(case).needs == [ALONE, TWICE], "it may still be chance"


def test_a_date_that_is_moved_only_once_is_a_lost_update() -> None:
    def renew(old: int, new: int) -> Run:
        return [ORDER, LOAD, update("orders", due=(f"2090-01-{old}T00:00:00", f"2090-01-{new}T00:00:00"))]

    case = race_case(renew(10, 17), [renew(10, 17) + renew(17, 24)], renew(10, 17) + renew(17, 17))
    assert summary(judge(case).findings) == "race-value"


def test_a_sequential_run_with_a_gap_hides_no_race() -> None:
    *alone, sequential = DOUBLE_INSERT.references
    with_gap = replace(sequential, watched=(), row_gaps={"db": "scratch was dropped"})
    assert judge(replace(DOUBLE_INSERT, references=(*alone, with_gap))).needs == [TWICE]
    case = replace(DOUBLE_INSERT, references=(*alone, sequential, with_gap))
    assert summary(judge(case).findings) == "race-more"


@pytest.mark.parametrize("victim", [0, 1])
def test_the_key_of_a_deadlock_ignores_its_victim(victim: int) -> None:
    def save(table: str) -> Fields:
        return update(table) | NO_ROWS | {"stack": (SourceLine("app.py", 1, f"save_{table}"),)}

    held = [ORDER, save("orders"), save("lines") | {"hit": Hit("suspend", "request")}]
    other = [ORDER, save("lines"), save("orders")]
    alone = [ORDER, save("orders"), save("lines")]
    failed = (held, other)[victim]
    failed[0] = order(500)
    failed[-1] |= {"status": "ERROR 40P01", "outcome": Outcome.UNAVAILABLE}
    (finding,) = judge(race_case(alone, [alone * 2], held + other)).findings
    assert str(finding.key) == "race-error:app.save_lines:lines@db:POST_/orders"
