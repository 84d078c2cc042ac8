"""The one loop that serves JSON lines."""

from __future__ import annotations

import json
from typing import Any

import pytest

from laila.system.json_lines import LineServer


def divide(request: dict[str, Any]) -> float:
    return 6 / request["by"]


@pytest.mark.parametrize("chunk", [1, 7, 10_000])
def test_every_line_gets_one_answer(chunk: int) -> None:
    too_long = b'{"id": 9, "by": 1}' + b" " * 2000
    lines = [
        b'{"id": 1, "by": 2}',
        b"{",
        b"[]",
        b"",
        b"\xff",
        too_long,
        b'{"id": 2, "by": 0}',
        b'{"id": 3, "by": 3}',
    ]
    data, sent = b"\n".join(lines) + b"\n", list[bytes]()
    server = LineServer(divide, send=sent.append, max_line=1000)
    for start in range(0, len(data), chunk):
        server.feed(data[start : start + chunk])
    first, *malformed, failed, last = map(json.loads, sent)
    assert (first, last) == ({"id": 1, "ok": True, "result": 3}, {"id": 3, "ok": True, "result": 2})
    assert [(answer["id"], answer["error"]["code"]) for answer in malformed] == [(None, "BadValue")] * 5
    assert (failed["id"], failed["ok"], failed["error"]["code"]) == (2, False, "ZeroDivisionError")
