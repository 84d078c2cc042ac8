"""Masked rows can be compared, and reveal no secret in a saved case."""

from __future__ import annotations

import gzip
from typing import Any

import pytest

from laila.finder.effects.case import Case, SavedCase, encode
from laila.finder.effects.rows import Masker, RowChange
from tests.finder.effects.recordings import NOW, Fields, record


def saved_text(row: Fields, *, shows_values: bool = False) -> str:
    masker = Masker(NOW, shows_values=shows_values)
    versions = (None, row), (dict.fromkeys(row, 0), row), (row, None)
    changes = tuple(masker.change("db", "users", list(row), old, new, 1) for old, new in versions)
    return gzip.decompress(encode(SavedCase(Case(record(changes=changes), ()), {}))).decode()


def inserted(*values: Any) -> list[RowChange]:
    masker = Masker(NOW)
    return [masker.change("db", "users", (), None, {"data": value}, NOW) for value in values]


@pytest.mark.parametrize(
    ("row", "secret"),
    [
        ({"note": "sesame"}, "sesame"),
        ({"note": b"sesame"}, "sesame"),
        ({"note": '{"words": ["open", "sesame"]}'}, "sesame"),
        ({"door": 4711}, "4711"),
        ({"door": "0815"}, "815"),
        ({"pin": 815}, "815"),
        ({"data": {"pin_2": 815}}, "815"),
        ({"userPin": 815}, "815"),
        ({"card": {"cvv": "815"}}, "815"),
    ],
)
def test_a_value_is_saved_only_on_request(row: Fields, secret: str) -> None:
    assert secret not in saved_text(row)
    assert secret in saved_text(row, shows_values=True)


@pytest.mark.parametrize(
    ("column", "key"),
    [
        ("data", "sesame.street@example.com"),
        ("data", "open sesame"),
        ("data", "sesame-7f3a"),
        ("data", "QxZsesameKWpLRt"),
        ("tokens", "sesame"),
    ],
)
def test_a_json_key_that_is_data_is_not_saved(column: str, key: str) -> None:
    assert "sesame" not in saved_text({column: {key: True}})


def test_field_names_and_small_numbers_stay_readable() -> None:
    (change,) = inserted({"lineItems": [{"unit_count": 2}], "imageURL": None})
    assert change.new == {"len(data.lineItems)": 1, "data.lineItems.unit_count": 2, "data.imageURL": None}


@pytest.mark.parametrize(
    ("first", "second", "are_equal"),
    [
        ("a", "a", True),
        ("a", "b", False),
        (["a", "b"], '["b", "a"]', True),
        (NOW, NOW + 5, True),
        (NOW, NOW + 86_400, False),
        (f"saved at {NOW}", f"saved at {NOW + 5}", True),
    ],
)
def test_masked_values_can_be_compared(first: Any, second: Any, are_equal: bool) -> None:
    earlier, later = inserted(first, second)
    assert (earlier.new == later.new) == are_equal


def test_an_update_has_only_its_changed_columns() -> None:
    old = {"id": 1, "name": "a", "stock": 5000, "edited": NOW}
    change = Masker(NOW).change("db", "items", ["id"], old, old | {"stock": 4998, "edited": NOW + 1}, NOW)
    assert (change.columns, change.steps, change.row) == ({"stock"}, {"stock": -2}, change.previous_row)
