"""Ways to reach a node: how they are written, and what happens when they fail."""

from __future__ import annotations

import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila.errors import (
    BadConfig,
    BadValue,
    DeadlineExceeded,
    PeerLost,
    ProtocolError,
    RemoteError,
    StorageError,
)
from laila.locks.volumecheck.nodes import LOCAL, PROBE, AgentNode, NodeLinks, ParticipantSpec, parse
from laila.peering.policy import Policy
from laila.trust.keyring import command_keyring

pytestmark = pytest.mark.real

WRITTEN = {
    "local": ParticipantSpec("local", LOCAL),
    "local=/mnt/x": ParticipantSpec("local", LOCAL, "/mnt/x"),
    "docker:n1": ParticipantSpec("docker:n1", ("docker", "exec", "-i", "n1", *PROBE)),
    "docker:n1=/a=b": ParticipantSpec("docker:n1", ("docker", "exec", "-i", "n1", *PROBE), "/a=b"),
    "ssh:me@host": ParticipantSpec("ssh:me@host", PROBE, host="me@host"),
    "exec:a 'b c', d": ParticipantSpec("exec:a 'b c', d", ("a", "b c,", "d")),
    "exec:a --b=/c =/d": ParticipantSpec("exec:a --b=/c =/d", ("a", "--b=/c"), "/d"),
    "host:7400": ParticipantSpec("host:7400", ()),
    "[::1]:7400=/x": ParticipantSpec("[::1]:7400", (), "/x"),
}


@pytest.mark.parametrize("text", WRITTEN)
def test_nodes_as_they_are_written(text: str) -> None:
    assert ParticipantSpec.parse(text) == WRITTEN[text]


def test_commas_separate_nodes_but_not_in_commands() -> None:
    found = parse(["docker:a, docker:b=/x", "exec:a,b c", "local"])
    assert [spec.text for spec in found] == ["docker:a", "docker:b", "exec:a,b c", "local"]


@pytest.mark.parametrize(
    "text",
    ["", "host", "docker:", "ssh:", "ssh:-oProxyCommand=evil", "docker:--privileged", "exec:", "exec:=/x", "exec:'a",
     "host:0", "host:99999", ":7400", "docker", "kubernetes:pod"],
)  # fmt: skip
def test_what_is_no_node_is_refused(text: str) -> None:
    with pytest.raises(BadConfig, match="--with"):
        ParticipantSpec.parse(text)


def no_secret() -> str:
    return command_keyring("/no/such/secret").own


def test_a_peer_needs_the_secret() -> None:
    with NodeLinks(no_secret, Policy) as nodes, pytest.raises(BadConfig, match="--secret-file"):
        nodes.open(ParticipantSpec.parse("127.0.0.1:1"))


def test_one_node_named_twice_is_told_apart() -> None:
    with NodeLinks(no_secret, Policy) as nodes:
        assert [nodes.open(spec).name for spec in parse(["local,local=/x"])] == ["local", "local #2"]


def program(text: str) -> AgentNode:
    return AgentNode((sys.executable, "-c", f"import sys, time, json\n{text}"), name="n")


def test_each_thread_gets_the_answer_to_its_own_step() -> None:
    """After Ctrl-C the main thread asks, while another one still waits for the answer to its step."""
    echo = """
for line in sys.stdin:
    asked = json.loads(line)
    time.sleep(0.005)
    print(json.dumps({"id": asked["id"], "ok": True, "result": asked["step"]}), flush=True)
"""
    with program(echo) as node, ThreadPoolExecutor(8) as pool:
        steps = [{"do": f"{number}"} for number in range(24)]
        assert list(pool.map(lambda step: node.ask(step, 120), steps)) == steps


def answering(answer: str) -> AgentNode:
    return program(f"for line in sys.stdin: print({answer!r}, flush=True)")


def test_an_agent_answers() -> None:
    with AgentNode(name="n") as node:
        assert node.ask({"do": "time"}, 120)["monotonic"] > 0
        with pytest.raises(BadValue, match="`do` must be one of"):
            node.ask({"do": "nothing"}, 120)
        with pytest.raises(StorageError, match="No such file") as caught:
            node.ask({"do": "begin", "path": "/nowhere", "probe": "0" * 16}, 120)
        assert caught.value.reason == "ENOENT"


def test_a_late_answer_is_not_taken_for_the_next_one() -> None:
    late = """
for n, line in enumerate([input(), input()]):
    print(json.dumps({"id": json.loads(line)["id"], "ok": True, "result": {"n": n}}), flush=True)
"""
    with program(late) as node:
        with pytest.raises(DeadlineExceeded, match=r"n did not answer the step 'time' within 0\.05 s"):
            node.ask({"do": "time"}, 0.05)
        assert node.ask({"do": "time"}, 120) == {"n": 1}


@pytest.mark.parametrize(
    ("answer", "error", "expected_text"),
    [
        ("hello", ProtocolError, "'hello\\\\n', which is not a response"),
        ("[1]", ProtocolError, "which is not a response"),
        ('{"id": 1, "ok": true, "result": 3}', ProtocolError, "neither a result nor an error"),
        ('{"id": 1, "ok": false, "error": {}}', ProtocolError, "neither a result nor an error"),
        (
            '{"id": 1, "ok": false, "error": {"code": "MemoryError", "message": "none"}}',
            RemoteError,
            "MemoryError: none",
        ),
        ("[" * 100_000, ProtocolError, "which is not a response"),
    ],
    ids=["text", "list", "no table", "no message", "strange error", "deep"],
)
def test_an_invalid_response_is_an_error(answer: str, error: type[Exception], expected_text: str) -> None:
    with answering(answer) as node, pytest.raises(error, match=expected_text):
        node.ask({"do": "time"}, 120)


def test_an_agent_that_ends_says_why() -> None:
    with program("sys.stdin.readline(); print('one\\ntwo', file=sys.stderr); sys.exit(5)") as node:
        for _ in range(2):
            with pytest.raises(PeerLost, match=r"exited with code 5 \(stderr: one / two\)"):
                node.ask({"do": "time"}, 120)


def test_a_flood_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither its answers nor its complaints are kept without bound, and closing does not wait for them."""
    monkeypatch.setattr("laila.locks.volumecheck.nodes.EXIT_TIMEOUT", 0.3)
    node = program("while True: print('x' * 1000); print('y' * 1000, file=sys.stderr)")
    with pytest.raises(ProtocolError):
        node.ask({"do": "time"}, 120)
    started = time.monotonic()
    node.close()
    assert time.monotonic() - started < 60
    assert len(node.stderr_tail()) < 5000


def test_a_program_with_children_that_stay_is_ended(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """They share its session, which is ended as a whole; closing again is no error."""
    monkeypatch.setattr("laila.locks.volumecheck.nodes.EXIT_TIMEOUT", 0.3)
    node = AgentNode(("sh", "-c", f"sleep 60 & echo $! > {tmp_path}/pid; exec cat"), name="n")
    while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
        time.sleep(0.01)
    node.close()
    node.close()
    child = Path("/proc", (tmp_path / "pid").read_text().strip(), "stat")
    deadline = time.monotonic() + 30  # it dies when it is next given a processor
    with contextlib.suppress(OSError):  # gone, and buried
        while child.read_text().split(") ")[1][0] != "Z":
            assert time.monotonic() < deadline
            time.sleep(0.01)


def test_a_program_that_is_not_there() -> None:
    with pytest.raises(BadConfig, match="n: cannot run 'no-such-program' on this machine: No such file"):
        AgentNode(("no-such-program",), name="n")
