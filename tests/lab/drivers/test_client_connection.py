"""Calls to a client program always come to an end, and say which."""

from __future__ import annotations

import json
import threading
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers import client_connection
from laila.lab.drivers.client_connection import OperationResult, RemoteClient
from tests.support.labs import TestedEnd
from tests.support.waiting import wait_until


def client() -> tuple[RemoteClient, TestedEnd]:
    end = TestedEnd()
    return RemoteClient(end, "node1"), end


def calls(remote: RemoteClient, *ops: str) -> tuple[list[threading.Thread], dict[str, OperationResult]]:
    found: dict[str, OperationResult] = {}

    def call(op: str) -> None:
        found[op] = remote.call(op, timeout=60)

    threads = [threading.Thread(target=call, args=(op,)) for op in ops]
    for thread in threads:
        thread.start()
    return threads, found


def test_answers_find_their_questions_in_any_order() -> None:
    connection, end = client()
    threads, found = calls(connection, "one", "two", "three")
    asked = [json.loads(end.sent.get(timeout=60)) for _ in threads]
    for request in reversed(asked):
        end.says.put(json.dumps({"id": request["id"], "ok": True, "result": {"op": request["op"]}}).encode())
    for thread in threads:
        thread.join(60)
    assert {op: outcome.result["op"] for op, outcome in found.items()} == {
        op: op for op in ("one", "two", "three")
    }
    connection.close()


def test_an_error_keeps_its_class_and_whether_it_may_have_run() -> None:
    connection, end = client()
    threads, found = calls(connection, "memorize")
    number = json.loads(end.sent.get(timeout=60))["id"]
    error = {"code": "PeerLost", "message": "gone", "executed": "maybe"}
    end.says.put(json.dumps({"id": number, "ok": False, "error": error}).encode())
    threads[0].join(60)
    outcome = found["memorize"]
    assert (outcome.ok, outcome.error, outcome.executed, str(outcome)) == (
        False,
        "PeerLost",
        "maybe",
        "PeerLost: gone",
    )
    connection.close()


def test_silence_is_a_hang_after_the_bound_and_the_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_connection, "MARGIN", 0.1)
    connection, _ = client()
    outcome = connection.call("remember", timeout=0.1)
    assert outcome.error == "NoAnswer"
    assert "its timeout was 0.1 s" in outcome.message
    assert outcome.ended - outcome.started >= 0.2
    connection.close()


def test_the_end_of_the_program_ends_calls_under_way_and_later_ones() -> None:
    connection, end = client()
    threads, found = calls(connection, "one", "two")
    wait_until(lambda: end.sent.qsize() == 2, "two requests")
    end.says.put(None)
    for thread in threads:
        thread.join(60)
    assert {outcome.error for outcome in found.values()} == {"ClientGone"}
    assert connection.gone
    assert connection.call("three", timeout=60).error == "ClientGone"
    connection.close()


@pytest.mark.parametrize(
    "rubbish",
    [b"Segmentation fault", b"[]", b"\xff\xfe", b"7", b"[" * 200_000, b'{"id": true, "ok": true}'],
    ids=["words", "list", "bytes", "number", "deep", "id"],
)
def test_a_program_that_prints_rubbish_is_given_up(rubbish: bytes) -> None:
    connection, end = client()
    threads, found = calls(connection, "one")
    end.sent.get(timeout=60)
    end.says.put(rubbish)
    threads[0].join(60)
    assert found["one"].error == "ClientGone"
    assert "not an answer" in found["one"].message
    connection.close()


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ({"ok": True, "result": "x"}, client_connection.BAD_ANSWER),
        ({"ok": "false", "result": {}}, client_connection.BAD_ANSWER),
        ({"ok": False, "error": "x"}, client_connection.BAD_ANSWER),
        ({"ok": False}, "an error without a code"),
        ({"ok": True, "more": 5}, ""),
    ],
)
def test_an_answer_that_is_none_is_told_from_an_error(answer: dict[str, Any], error: str) -> None:
    connection, end = client()
    threads, found = calls(connection, "one")
    number = json.loads(end.sent.get(timeout=60))["id"]
    end.says.put(json.dumps({"id": number, **answer}).encode())
    threads[0].join(60)
    assert found["one"].error == error
    connection.close()


def test_must_says_where_and_why() -> None:
    connection, end = client()
    end.closed = True
    with pytest.raises(LabError, match=r"peers on node1: ClientGone: .* \(last words\)"):
        connection.must("peers", timeout=1)
    connection.close()


def test_a_program_that_is_not_wanted_any_more_is_not_waited_for() -> None:
    connection, end = client()
    with pytest.raises(LabError, match=r"the client did not start \(last words\)"):
        connection.handshake("the client", 600, wanted=lambda: False)
    assert end.closed
