"""The client programs of laila's own parts, each through its own lines."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import laila
from laila.errors import BadConfig, BadValue, DeadlineExceeded, QuorumLost
from laila.lab.history.record import History
from laila.lab.run.client_programs import Programs
from laila.lab.run.system import open_context
from laila.lab.workloads import WORKLOADS, make
from laila.lab.workloads.base import ClientId
from laila.promises import clients
from laila.promises.builtin_topologies import shared_volume
from laila.promises.clients.base import decode_name, describe, encode_name, run
from laila.stores.replicated.store import ReplicatedStore
from laila.system.json_lines import LineServer
from tests.stores.replicated.support import Cluster

TEXTS = ("element-node1/set/0#1.7", "under_score", "ünïcode ☃", "x", "", "UPPER lower")


def ask(subject: Any, op: str, **words: Any) -> dict[str, Any]:
    return LineServer(subject.execute, describe).answer({"id": 1, "op": op, **words})


def made(name: str, options: Mapping[str, str]) -> Any:
    return clients.kind(name)(options)


@pytest.mark.parametrize("text", TEXTS)
def test_any_text_is_a_name_and_back(text: str) -> None:
    assert decode_name(encode_name(text)) == text
    assert set(encode_name(text)) <= set("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-")


def test_every_operation_of_the_workloads_for_laila_has_a_subject() -> None:
    offered = {op for name in clients.KINDS for op in clients.kind(name).ops}
    others = {name for name, workload in WORKLOADS.items() if not set(workload.ops) <= offered}
    assert others == {"transactions", "queue", "bank"}


def test_an_unknown_subject_is_answered_with_those_that_exist() -> None:
    with pytest.raises(BadConfig, match="choose from node, application, cluster, memory, replicas"):
        clients.kind("nothing")


def test_artifacts_are_a_register_with_compare_and_set(tmp_path: Path) -> None:
    store = made("shared", {"directory": str(tmp_path / "store")})
    assert ask(store, "read", key="a")["result"] == {"value": None}
    assert ask(store, "cas", key="a", old="1", new="2")["result"] == {"swapped": False}
    assert ask(store, "cas", key="a", old=None, new="1")["result"] == {"swapped": True}
    assert ask(store, "cas", key="a", old="1", new="2")["result"] == {"swapped": True}
    assert ask(store, "cas", key="a", old="1", new="3")["result"] == {"swapped": False}
    assert ask(store, "write", key="a", value=4)["ok"]
    for _ in range(2):  # past the cache, and through it
        assert ask(store, "read", key="a")["result"] == {"value": 4}
    store.close()


def test_locks_exclude_and_say_for_certain_when_they_were_not_had(tmp_path: Path) -> None:
    one, other = (made("locks", {"service": str(tmp_path)}) for _ in range(2))
    token = ask(one, "acquire", key="a", wait=1)["result"]["token"]
    refused = ask(other, "acquire", key="a", wait=0.05)
    assert (refused["ok"], refused["error"]["executed"]) == (False, "no")
    assert ask(one, "release", key="a")["ok"]
    assert ask(other, "acquire", key="a", wait=1)["result"]["token"] > token
    assert ask(one, "release", key="a")["error"]["executed"] == "no"
    for subject in (one, other):
        subject.close()


def test_locks_have_plain_values_that_only_they_protect(tmp_path: Path) -> None:
    options = {"service": str(tmp_path), "values": str(tmp_path / "values")}
    one, other = (made("locks", options) for _ in range(2))
    assert ask(one, "hello")["result"]["ops"] == ["acquire", "release", "read", "write"]
    assert ask(one, "read", key="a")["result"] == {"value": None}
    for value in ("1:a long mark", "2:a"):
        assert ask(one, "write", key="a", value=value)["ok"]
        assert ask(other, "read", key="a")["result"] == {"value": value}
    (file,) = (tmp_path / "values").iterdir()
    file.write_text('"half a va')
    assert ask(other, "read", key="a")["result"] == {"value": '"half a va'}
    assert ask(made("locks", {"service": str(tmp_path)}), "hello")["result"]["ops"] == ["acquire", "release"]
    for subject in (one, other):
        subject.close()


def test_a_damaged_artifact_is_a_wrong_value_and_no_refusal(tmp_path: Path) -> None:
    store = made("shared", {"directory": str(tmp_path)})
    assert ask(store, "write", key="a", value=4)["ok"]
    (tmp_path / "a.maif").write_bytes((tmp_path / "a.maif").read_bytes()[:-9])
    for _ in range(2):
        assert "Corrupt: " in str(ask(store, "read", key="a")["result"]["value"])
    store.close()


def test_agents_are_a_set(tmp_path: Path) -> None:
    agents = made("agents", {"directory": str(tmp_path)})
    assert ask(agents, "list", key="all")["result"] == {"values": []}
    for text in TEXTS[:3]:
        assert ask(agents, "add", key="all", value=text)["ok"]
    assert sorted(ask(agents, "list", key="all")["result"]["values"]) == sorted(TEXTS[:3])


@pytest.fixture
def _of_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "secret").write_text(laila.new_secret())
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "secret"))
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))


@pytest.mark.usefixtures("_of_a_node")
def test_a_node_that_is_not_there_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.promises.clients.replicas.JOIN_TIMEOUT", 0.5)
    options = {"nodes": "node9=127.0.0.1:1", "directory": "."}
    with pytest.raises(DeadlineExceeded, match="no link to node9"):
        made("replicas", options)


@pytest.mark.real
@pytest.mark.usefixtures("_of_a_node")
def test_a_new_store_waits_for_the_last_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On Kubernetes, the name of a pod may not resolve for a while although the pod is ready."""

    def open_store(*arguments: Any, **options: Any) -> ReplicatedStore:
        if refusals:
            return ReplicatedStore(*arguments, **options)
        with pytest.raises(QuorumLost, match="all replicas of a new store must answer") as refusal:
            ReplicatedStore(*arguments, **{**options, "timeout": 0.2})
        refusals.append(refusal.value)
        options["policy"].add_peer(addresses["c"], cluster.secret)
        raise refusal.value

    refusals: list[QuorumLost] = []
    monkeypatch.setattr("laila.promises.clients.replicas.ReplicatedStore", open_store)
    (tmp_path / "nodes").mkdir()
    with Cluster(tmp_path / "nodes") as cluster:
        (tmp_path / "secret").write_text(cluster.secret)
        nodes = list(map(cluster.node, "abc"))
        addresses = {node.name: node.address for node in nodes}
        for node in nodes:
            node.flags += "--peers", ",".join(addresses.values())
            node.start()
        for node in nodes:
            node.ready()
        listed = f"a={addresses['a']},b={addresses['b']},c=127.0.0.1:1"
        with made("replicas", {"nodes": listed, "directory": ".", "timeout": "30"}) as client:
            assert ask(client, "write", key="entry:k", value=1)["ok"]
    assert refusals


def test_a_field_of_the_wrong_type_is_named(tmp_path: Path) -> None:
    with (
        clients.kind("shared")({"directory": str(tmp_path)}) as client,
        pytest.raises(BadValue, match="`key` must be"),
    ):
        client.execute({"op": "read", "key": 7})


def test_a_subject_that_cannot_be_opened_ends_with_two(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(clients.kind("shared"), {}) == 2
    assert "pass --set directory=" in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "seconds"), [("docker", 54), ("glusterfs", 108)])
def test_programs_get_more_time_to_start_where_nodes_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, seconds: int
) -> None:
    limits: list[float] = []
    monkeypatch.setattr(Programs, "at", lambda *arguments: limits.append(arguments[-1]))
    driver: Any = SimpleNamespace(topology=shared_volume(kind=kind))
    with History(tmp_path / "history.jsonl") as history:
        session = open_context(driver, history, Mock(), 1).session
        for name, subject in {"register": "shared", "lock": "locks"}.items():
            session.client(subject, make(name), ClientId("a", "node1", 0, 1, ("node1",)))
    assert limits == [seconds, seconds]
