"""Where the first of two requests waits."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from laila.finder.effects.case import Setting
from laila.finder.effects.handling import Handling
from laila.finder.races.experiment import ALONE
from laila.finder.races.holds import Hold, holds_in
from tests.finder.effects.recordings import (
    BEGIN,
    CHARGE,
    COMMIT,
    FUNCTION,
    LOAD,
    MISS,
    NO_ROWS,
    NOW,
    OPEN,
    ORDER,
    STORE,
    Run,
    insert,
    sent,
    update,
)

EDIT = update("orders", name=("a", "b"))
ENTRY = insert("events", message="edited")
AT_INSERT, AT_UPDATE = Hold("db", "INSERT orders"), Hold("db", "UPDATE orders")
AT_COMMIT, IN_DATABASE = Hold("db", "COMMIT", "INSERT orders"), Hold("db", table="orders")


def holds(run: Run, table: str = "", **fields: Any) -> list[Hold]:
    return holds_in(Handling(sent([ORDER, *run], ALONE, **fields), Setting()), table)


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        pytest.param([LOAD], [], id="no write"),
        pytest.param([MISS, STORE, EDIT], [AT_INSERT, AT_UPDATE], id="each transaction"),
        pytest.param([MISS, BEGIN, STORE | OPEN, EDIT | OPEN, COMMIT], [AT_INSERT, AT_COMMIT], id="commit"),
        pytest.param([MISS, BEGIN, STORE | OPEN, COMMIT], [AT_INSERT], id="commit of one write"),
        pytest.param([STORE], [AT_INSERT, IN_DATABASE], id="insert that may check"),
        pytest.param([MISS, FUNCTION], [Hold("db", "SELECT lend"), IN_DATABASE], id="function"),
        pytest.param([STORE | {"name": ""}], [IN_DATABASE], id="unread call"),
        pytest.param([EDIT] * 4, [AT_UPDATE, replace(AT_UPDATE, nth=4)], id="loop"),
        pytest.param([ENTRY, EDIT], [AT_UPDATE], id="event log"),
        pytest.param([update("users", seen=(NOW, NOW + 1)), EDIT], [AT_UPDATE], id="only a time"),
        pytest.param([CHARGE], [Hold("psp", "POST /charges")], id="another service"),
    ],
)
def test_holds_of_a_request(run: Run, expected: list[Hold]) -> None:
    assert holds(run) == expected


def test_a_row_without_ids_is_not_skipped_like_a_log_entry() -> None:
    assert Hold("db", "INSERT accounts") in holds([insert("accounts", email="a"), EDIT])


def test_a_log_entry_that_begins_a_transaction_does_not_hide_its_write() -> None:
    """A request that waits at the log entry has not yet read the row."""
    assert AT_COMMIT in holds([BEGIN, ENTRY | OPEN, LOAD | OPEN, EDIT | OPEN, COMMIT])


def test_a_pair_is_held_at_its_shared_table() -> None:
    assert holds([insert("lines"), EDIT, STORE], "orders") == [AT_UPDATE]
    assert not holds([insert("lines")], "orders")


def test_statements_stand_in_for_rows_that_cannot_be_read() -> None:
    assert holds([STORE | NO_ROWS], watched=(), row_gaps={"db": "no password"}) == [AT_INSERT]
