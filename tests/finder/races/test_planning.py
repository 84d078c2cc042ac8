"""Which requests of a run are raced."""

from __future__ import annotations

from typing import Any

import pytest

from laila.finder.effects.case import Setting
from laila.finder.races.end_to_end.planning import RacePlan
from laila.lab.remote.calls import Outcome, Protocol, Write
from tests.finder.effects.recordings import (
    FUNCTION,
    LOAD,
    MISS,
    NO_ROWS,
    ORDER,
    READ,
    STORE,
    Fields,
    delete,
    insert,
    record,
    redis,
    request,
    update,
)

RENAME = request("POST /rename"), update("orders", 1, name=("a", "b"))
CLOSE = request("POST /close"), update("orders", 1, open=(True, False))


def plan(*steps: Fields | str, **fields: Any) -> RacePlan:
    return RacePlan(record(*steps, **fields), Setting())


def raced(*steps: Fields | str, **fields: Any) -> list[str]:
    return list(map(str, plan(*steps, **fields).races))


@pytest.mark.parametrize("write", [STORE, FUNCTION])
@pytest.mark.parametrize(
    "sender",
    [
        ORDER,
        READ,
        ORDER | {"name": "Tickets/Scan", "protocol": Protocol.GRPC, "write": Write.NONE},
        ORDER | {"outcome": Outcome.REJECTED, "error_in_body": True},  # a record with "status": "failed"
    ],
)
def test_whatever_has_changed_a_row_is_raced(sender: Fields, write: Fields) -> None:
    assert raced(sender, MISS, write) == [sender["name"]]
    assert not raced(sender, MISS)


def test_a_search_is_listed_as_without_effect() -> None:
    assert plan(request("POST /search"), MISS, ORDER, STORE, READ, LOAD).without_effect == ["POST /search"]


def test_a_write_whose_rows_cannot_be_read_is_raced() -> None:
    assert raced(ORDER, STORE | NO_ROWS, watched=()) == raced(ORDER) == ["POST /orders"]


def test_an_overlapping_read_does_not_hide_a_write() -> None:
    assert raced(ORDER | {"end": 9.0}, READ, STORE) == ["POST /orders"]


def test_equal_requests_are_raced_once_and_in_the_body_of_a_test() -> None:
    (race,) = plan(ORDER, STORE, "shop", ORDER, STORE, ORDER, STORE).races
    assert race.requests[0].test == "shop"


def test_a_route_is_raced_again_if_it_changes_other_tables() -> None:
    assert raced(ORDER, STORE, ORDER, insert("drafts")) == ["POST /orders"] * 2


@pytest.mark.parametrize(
    ("steps", "tables"),
    [
        ([*RENAME, *CLOSE], ["orders"]),
        ([*RENAME, ORDER, insert("orders", id=2), *CLOSE], ["orders"]),
        ([*RENAME, request("DELETE /orders/*"), delete("orders", id=1)], ["orders"]),
        ([*RENAME, CLOSE[0], update("orders", 2, open=(True, False))], []),
        ([ORDER, insert("orders", id=1), RENAME[1], *CLOSE], ["orders"]),
        ([ORDER, insert("orders", id=1), *CLOSE], []),
        ([ORDER, insert("tags"), update("orders", 1), *CLOSE], ["orders"]),
        (["first", *RENAME, "second", *CLOSE], []),
    ],
)
def test_two_requests_that_change_one_existing_row_are_a_pair(
    steps: list[Fields | str], tables: list[str]
) -> None:
    assert [race.table for race in plan(*steps).races if len(race.requests) == 2] == tables


OTHER = {"digest": 1}


@pytest.mark.parametrize(
    ("steps", "count"),
    [
        ([ORDER, LOAD, STORE, ORDER | OTHER, LOAD, STORE], 1),
        ([ORDER, LOAD, STORE, ORDER, LOAD, STORE | OTHER] * 3, 1),
        ([ORDER, MISS, STORE, request("POST /import"), LOAD | OTHER, STORE | OTHER], 1),
        ([ORDER, STORE | {"has_subquery": True}, ORDER, STORE | OTHER | {"has_subquery": True}], 1),
        (["first", ORDER, MISS, STORE, "second", ORDER, MISS, STORE | OTHER], 1),
        (["first", ORDER, LOAD, STORE, "second", ORDER, LOAD | OTHER, STORE | OTHER], 0),
        ([ORDER, MISS, STORE, ORDER, MISS | OTHER, STORE | OTHER], 0),
        ([ORDER, STORE, LOAD, ORDER, STORE | OTHER, LOAD], 0),
        (["first", ORDER, MISS, STORE, "second", request("POST /import"), MISS, STORE], 0),
    ],
)
def test_two_requests_that_read_a_table_and_insert_into_it_are_a_pair(
    steps: list[Fields | str], count: int
) -> None:
    assert [race.table for race in plan(*steps).races if race.inserts] == ["orders"] * count


@pytest.mark.parametrize(("write", "is_outside"), [(Write.ADDITIVE, True), (Write.EXPIRING, False)])
def test_a_lasting_key_in_redis_is_state_outside_the_rows(write: Write, is_outside: bool) -> None:
    (race,) = plan(ORDER, STORE, redis("SET total", write)).races
    assert bool(race.requests[0].state_outside_rows) == is_outside
