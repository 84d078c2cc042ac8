"""Whether a node may stop: the decision, the endpoint and the command."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from laila.cli.status import get
from laila.node.status import NodeStatus
from laila.node.stopping import MemberReport, StopGuard, StopVerdict, judge
from laila.replication.raft.messages import MemberInfo
from laila.system.host_port import ListenAddress
from laila.trust.secret import new_secret
from tests.node.replicated_nodes import configure, leader_first, replica_of, start
from tests.support.effort import amount
from tests.support.running_nodes import Nodes, Running, laila, laila_with
from tests.support.waiting import wait_until

REPORTS = {
    "up": MemberReport(),
    "down": MemberReport(absent="it does not answer"),
    "waiting": MemberReport(intent="waiting"),
    "stopping": MemberReport(intent="stopping"),
    "full": MemberReport(problem="No space left"),
    "split": MemberReport(cannot_reach=("node1", "node2")),
}


def decide(others: str, leaving: str = "") -> StopVerdict:
    """Decide for the member "0", while "1", "2", … are in these states."""
    states = {str(id): state for id, state in enumerate(["up", *others.split()])}
    members = tuple(MemberInfo(id, f"node{id}", state != "learner") for id, state in states.items())
    reports = {id: REPORTS[state] for id, state in states.items() if id != "0" and state != "learner"}
    return judge(members, "0", reports, frozenset(leaving))


@pytest.mark.parametrize(
    ("others", "leaving", "code"),
    [
        ("up up", "", "ok"),
        ("up waiting", "", "ok"),
        ("up down", "", "needed"),
        ("up stopping", "", "needed"),
        ("up full", "", "needed"),
        ("up learner", "", "needed"),
        ("up up up down", "", "ok"),
        ("up up down stopping", "", "needed"),
        ("waiting stopping", "", "shutdown"),
        ("waiting down", "", "shutdown"),
        ("down down", "", "no-quorum"),
        ("", "", "no-spare"),
        ("up", "", "no-spare"),
        ("full", "", "needed"),
        ("up up up up", "04", "leaving"),
        ("up up waiting waiting", "34", "ok"),
        ("up down waiting waiting", "34", "needed"),
    ],
)
def test_the_decision(others: str, leaving: str, code: str) -> None:
    assert decide(others, leaving).code == code


def test_the_bridge_between_two_members_may_not_stop() -> None:
    verdict = decide("split split")
    assert verdict.code == "needed"
    assert "cannot reach node" in verdict.reason


def test_a_refusal_does_not_withdraw_an_earlier_reservation(monkeypatch: pytest.MonkeyPatch) -> None:
    """After `may-stop --wait && systemctl restart`, the unit's hook asks again, and passes on "shutdown"."""
    guard = StopGuard(NodeStatus("node", "1"))
    for code, intent in (("needed", "waiting"), ("ok", "stopping"), ("shutdown", "stopping")):
        monkeypatch.setattr(guard, "check", partial(StopVerdict, code, ""))
        guard.reserve()
        assert guard.report([])["intent"] == intent


def test_a_node_that_has_just_started_covers_for_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    guard = StopGuard(NodeStatus("node", "1"))
    for uptime, problem in (3600, "it has been up for less than 3600 s"), (0, ""):
        monkeypatch.setattr("laila.node.stopping.MIN_UPTIME", uptime)
        assert guard.report([])["problem"] == problem


def may_stop(node: Running, *flags: str) -> dict[str, Any]:
    settings = {"LAILA_STATUS": f"127.0.0.1:{node.status_port}", "LAILA_SECRET_FILE": str(node.secret_file)}
    done = laila("may-stop", "--json", *flags, env=settings, timeout=120)
    answer: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == (not answer["may_stop"]), done
    return answer


@pytest.fixture
def cluster(nodes: Nodes) -> list[Running]:
    started = configure(nodes)
    for node in started:
        node.program = laila_with({"laila.node.stopping.MIN_UPTIME": amount(0.0, 3.0)})
    start(started)
    wait_until(lambda: all(node.get("/may-stop").status == 200 for node in started), "a settled cluster")
    return started


@pytest.mark.real
def test_one_node_of_three_may_stop_unless_all_are_stopping(cluster: list[Running]) -> None:
    first, second, third = leader_first(cluster)
    assert may_stop(first, "--wait")["code"] == "ok"
    wait_until(lambda: not replica_of(first)["leader"], "the leader to hand over")
    assert not may_stop(second, "--wait", "--timeout", "1")["may_stop"]
    wait_until(lambda: "it is stopping" in may_stop(second)["reason"], "the reason")
    first.stop()
    assert second.get("/may-stop").status == 503
    assert may_stop(first, "--hook")["may_stop"]

    with ThreadPoolExecutor() as threads:
        answers = threads.map(lambda node: may_stop(node, "--hook"), [second, third])
        assert [answer["code"] for answer in answers] == ["shutdown", "shutdown"]


@pytest.mark.real
@pytest.mark.thorough
def test_nodes_that_ask_at_once_restart_in_turn(cluster: list[Running]) -> None:
    down: set[str] = set()

    def restart(node: Running) -> None:
        assert may_stop(node, "--wait")["may_stop"]
        down.add(node.name)
        node.stop()
        node.start().ready()
        assert down == {node.name}
        down.clear()

    with ThreadPoolExecutor() as threads:
        list(threads.map(restart, cluster))


@pytest.mark.real
def test_a_reservation_needs_the_secret_and_the_nodes_own_host(nodes: Nodes) -> None:
    node = nodes.node("alone").start().ready()
    port = ListenAddress("127.0.0.1", node.status_port)
    assert get(port, "/may-stop", timeout=30, method="POST").status == 401
    wrong_secret = ("--secret-file", str(nodes.file("other", new_secret())))
    refused = laila("may-stop", "--wait", "--status", str(port), *wrong_secret)
    assert (refused.returncode, b"does not accept this secret" in refused.stderr) == (2, True)
    assert may_stop(node, "--hook", *wrong_secret)["may_stop"], "a hook still asks"
    assert "may stop" not in node.log_text()
    assert may_stop(node, "--wait")["reason"] == "this node serves no replica"
    wait_until(lambda: "may stop" in node.log_text(), "the reservation")
    with socket.create_connection(("127.0.0.1", node.status_port), 30, ("127.0.0.2", 0)) as other:
        other.sendall(b"POST /may-stop HTTP/1.1\r\n\r\n")
        assert other.recv(100).startswith(b"HTTP/1.1 403")
