"""The client program, against a real node in this process."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.macros.defaults import DefaultPolicy, DefaultPool, DefaultTCPIPProtocol
from laila.promises import values
from laila.promises.clients.base import describe, run
from laila.promises.clients.node import NodeClient
from laila.system.json_lines import LineServer

SECRET = "9f3c61e2b7d84a05c1e96f2038ab47d5"  # noqa: S105  opens nothing


@pytest.fixture
def node() -> Iterator[DefaultTCPIPProtocol]:
    with DefaultPolicy(name="node1") as policy:
        policy.memory.extend(DefaultPool(), pool_nickname="scratch")
        listening = DefaultTCPIPProtocol("127.0.0.1", 0, SECRET)
        policy.communication.add_connection(listening)
        yield listening


@pytest.fixture
def link(node: DefaultTCPIPProtocol, tmp_path: Path) -> Iterator[NodeClient]:
    client = NodeClient(where(tmp_path, node.port))
    yield client
    client.close()


def secret_file(folder: Path, text: str = SECRET) -> Path:
    path = folder / "secret"
    path.write_text(text + "\n", encoding="ascii")
    return path


def where(folder: Path, port: int = 1, secret: str = SECRET, wait: float = 0) -> dict[str, str]:
    """The options of the program."""
    return {
        "connect": f"127.0.0.1:{port}",
        "secret": str(secret_file(folder, secret)),
        "wait": str(wait),
    }


def ask(link: NodeClient, op: str, **words: Any) -> Any:
    answer = LineServer(link.execute, describe).answer({"id": 1, "op": op, **words})
    assert answer["ok"], answer
    return answer["result"]


def test_what_is_stored_is_what_is_got(link: NodeClient) -> None:
    entries = [{"nickname": name, "value": {"kind": "typed", "name": name}} for name in values.TYPED]
    stored = ask(link, "memorize", entries=entries, pool="scratch")
    assert ask(link, "remember", ids=stored["ids"], pool="scratch")["prints"] == stored["prints"]
    assert ask(link, "exists", ids=[*stored["ids"], "nope"], pool="scratch")["exists"][-2:] == [True, False]
    ask(link, "forget", ids=stored["ids"], pool="scratch")
    assert not any(ask(link, "exists", ids=stored["ids"], pool="scratch")["exists"])


def test_a_node_that_lies_is_found_out(link: NodeClient) -> None:
    """The fingerprint is of what the node gave, not of what was asked for."""
    entry = {"nickname": "a", "value": {"kind": "small", "seed": 1}}
    stored = ask(link, "memorize", entries=[entry], pool="scratch")
    ask(link, "memorize", entries=[{**entry, "value": {"kind": "small", "seed": 2}}], pool="scratch")
    assert ask(link, "remember", ids=stored["ids"], pool="scratch")["prints"] != stored["prints"]


def test_programs_like_this_one_are_no_peers(link: NodeClient) -> None:
    assert ask(link, "peers")["peers"] == []


def test_it_says_hello_and_pings(link: NodeClient) -> None:
    assert ask(link, "hello")["ops"] == list(link.ops)
    assert 0 < ask(link, "ping")["rtt"] < 5


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ("text", "BadValue"),
        ({"op": "explode"}, "BadValue"),
        ({"op": "peers", "timeout": 0}, "BadValue"),
        ({"op": "peers", "timeout": True}, "BadValue"),
        ({"op": "remember", "ids": "abc"}, "BadValue"),
        ({"op": "remember", "ids": ["nope"], "pool": "scratch"}, "EntryNotFound"),
        ({"op": "remember", "ids": ["nope"], "pool": "nowhere"}, "UnknownPool"),
        ({"op": "peers", "at": "nobody"}, "UnknownPeer"),
        ({"op": "memorize", "entries": [{}]}, "KeyError"),
        ({"op": "memorize", "entries": [{"nickname": "a", "value": {"kind": "magic"}}]}, "BadValue"),
    ],
)
def test_every_failure_is_an_answer(link: NodeClient, request_: Any, code: str) -> None:
    answer = LineServer(link.execute, describe).answer(request_)
    assert (answer["ok"], answer["error"]["code"]) == (False, code), answer


@contextlib.contextmanager
def standard_input(data: bytes) -> Iterator[None]:
    original, (reading, writing) = os.dup(0), os.pipe()
    os.write(writing, data)
    os.dup2(reading, 0)
    for descriptor in (reading, writing):
        os.close(descriptor)
    try:
        yield
    finally:
        os.dup2(original, 0)
        os.close(original)


def test_the_program_answers_every_line_and_ends_with_its_input(
    node: DefaultTCPIPProtocol, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    lines = ["rubbish", json.dumps({"id": 1, "op": "hello"}), json.dumps({"id": 2, "op": "peers"})]
    with standard_input("\n".join(lines).encode()):
        assert run(NodeClient, where(tmp_path, node.port)) == 0
    answers = {answer["id"]: answer["ok"] for answer in map(json.loads, capfd.readouterr().out.splitlines())}
    assert answers == {None: False, 1: True, 2: True}


def test_a_wrong_secret_ends_it_at_once_and_says_so(
    node: DefaultTCPIPProtocol, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    wrong = where(tmp_path, node.port, SECRET[::-1], wait=30)
    assert run(NodeClient, wrong) == 2
    assert "AuthenticationFailed" in capsys.readouterr().err


def test_a_node_that_is_not_there_is_waited_for_no_longer_than_asked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(NodeClient, where(tmp_path, wait=0.2)) == 2
    assert "Unreachable" in capsys.readouterr().err
