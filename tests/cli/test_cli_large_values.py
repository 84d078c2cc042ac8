"""Values that are converted piece by piece come out as `json` and `msgpack` would have them."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import pytest

from laila import codec, constant
from laila.cli import large_values
from laila.cli.entries import plain
from laila.cli.large_values import WINDOW, JsonPrinter
from laila.codec import Buffer
from laila.errors import LimitExceeded
from laila.pools.entries import bytes_payload, with_bytes_payload, with_packed_payload

LONG = 'é"\\\n\U0001f600' * (WINDOW // 3)
WIDE = ["x" * 1000] * (WINDOW // 400)
VALUES = {
    "string": LONG,
    "array": [1.5, 2**70, None, *WIDE, [], {"a": [True]}],
    "object": {f"{number}{text}": number for number, text in enumerate(WIDE)},
    "nested": {"first": 1, LONG: [0, {"wide": WIDE}, LONG, 2], "last": {"again": WIDE}},
}


def collect(pieces: Iterable[Buffer]) -> memoryview:
    return memoryview(bytearray().join(pieces))


def packed(document: str) -> memoryview:
    blocks = large_values.windows(memoryview(document.encode()))
    return large_values.pack_json(large_values.decoded(blocks), collect)


@pytest.mark.parametrize("options", [{}, {"ensure_ascii": False, "indent": 1}], ids=["ascii", "indented"])
@pytest.mark.parametrize("name", VALUES)
def test_json_is_stored_as_its_value(name: str, options: dict[str, Any]) -> None:
    entry = with_packed_payload(constant(None), packed(json.dumps(VALUES[name], **options)))
    is_equal = entry.data == VALUES[name]  # pytest would take minutes to explain a difference
    assert is_equal


@pytest.mark.parametrize(
    "end", ["", ",]", " 1]", "]]", ',"open', ',{"a" 1}]', ",{1: 1}]", ',"\\x"]', ",nul]"]
)
def test_invalid_json_is_refused(end: str) -> None:
    with pytest.raises(ValueError, match="character"):
        packed(json.dumps(WIDE)[:-1] + end)


@pytest.mark.thorough(but=["small"])
@pytest.mark.parametrize("inner", ["", json.dumps(WIDE)[1:-1]], ids=["small", "large"])
def test_the_limit_on_depth_is_that_of_entries(inner: str) -> None:
    def document(depth: int) -> str:
        return f"[{json.dumps(LONG)}, {'[' * (depth - 1)}{inner}{']' * depth}"

    assert with_packed_payload(constant(None), packed(document(99))).data
    with pytest.raises(LimitExceeded):
        packed(document(100))


@pytest.mark.parametrize("name", VALUES)
def test_a_value_is_printed_as_json(name: str) -> None:
    printer = JsonPrinter(memoryview(codec.encode(VALUES[name]).head))
    assert printer.checked_type() == type(VALUES[name]).__name__
    is_equal = "".join(printer) == json.dumps(VALUES[name])
    assert is_equal


@pytest.mark.parametrize("other", [(1,), b"x", float("nan"), {1: 2}, {"$type": 1}, {2: WIDE}, 1j])
def test_a_value_with_other_types_is_not(other: Any) -> None:
    assert JsonPrinter(memoryview(codec.encode([*WIDE, other]).head)).checked_type() is None


def test_bytes_are_stored_and_printed_as_small_ones_are() -> None:
    data = bytes(range(256)) * (WINDOW // 100) + b"'"
    assert with_bytes_payload(constant(None), memoryview(data)).data == data
    assert bytes_payload(constant(data).record) == ("bytes", data)
    assert bytes_payload(constant([data]).record) is None
    assert "".join(large_values.bytes_as_literal(memoryview(data))) == repr(data)
    assert json.loads("".join(large_values.bytes_as_json(memoryview(data)))) == plain(data)
