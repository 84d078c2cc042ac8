"""The members follow the scale of a StatefulSet. The nodes are real; tests/k8s has the real API server and DNS."""

from __future__ import annotations

import os
import re
import shutil
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from laila import Policy, ReplicatedStore, constant, new_secret
from laila.errors import BadConfig, Unreachable
from laila.node import daemon, scaling, stopping
from laila.node.config import load
from laila.node.replicas import ServedReplica
from laila.replication.links import Call
from laila.replication.raft.leader import Leader
from laila.replication.raft.messages import Membership
from laila.system.host_port import ListenAddress
from tests.locks.servers import certify
from tests.node.replicated_nodes import content, text
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until


class Pods:
    """Nodes in this process, named like the pods of a StatefulSet. Pod N listens on 127.0.1.(N + 1)."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self._port = nodes, free_port()
        self.scale: int | None = 3
        self.pending: set[int] = set()
        """The pods without a DNS record."""
        self.running: dict[int, daemon.Daemon] = {}

    def read_scale(self) -> int:
        if self.scale is None:
            raise Unreachable("the API server does not answer")
        return self.scale

    def start(self, *ordinals: int) -> None:
        first = [f"pod-{ordinal}.test:{self._port}" for ordinal in range(3)]
        for ordinal in ordinals:
            state = self._nodes.folder / f"state-{ordinal}"
            settings = {
                "name": f"pod-{ordinal}",
                "listen": f"127.0.1.{ordinal + 1}:{self._port}",
                "advertise": f"pod-{ordinal}.test:{self._port}",
                "status": "127.0.0.1:0",
                "secret_file": str(self._nodes.secret_file),
                "state_dir": str(state),
                "peers": ",".join(first),
                "replicas": f"store={state}/replica",
                "pools": f"alpha=laila://{','.join(first)}/store",
                "statefulset": "pod",
            }
            config = load(settings, {})
            self.running[ordinal] = daemon.Daemon(config, daemon.NodeSecrets(config))
            self.running[ordinal].start()

    def stop(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            self.running.pop(ordinal).close()

    def policy(self, ordinal: int) -> Any:
        return self.running[ordinal].state.policy

    def replica(self, ordinal: int) -> ServedReplica:
        return self.running[ordinal].state.replicas[0]

    def store(self, client: Policy) -> ReplicatedStore:
        addresses = [member.address for member in self.replica(min(self.running)).admin.members()]
        return ReplicatedStore(addresses, secret=self._nodes.secret_file, policy=client)

    def reasons(self, ordinal: int) -> str:
        return "; ".join(self.running[ordinal].state.reasons())

    def problem(self, ordinal: int) -> str:
        return self.running[ordinal].state.scaler.problem

    def verdict(self, ordinal: int) -> str:
        return self.running[ordinal]._stop_guard.check().code

    def all_trust(self, secrets: tuple[str, ...]) -> bool:
        return all(node._secrets.trusted.secrets == secrets for node in self.running.values())

    def wait_for_members(self, count: int) -> None:
        def settled() -> bool:
            voters = [voter for _, _, voter in self.replica(min(self.running)).status()["members"]]
            ready = {ordinal for ordinal in self.running if not self.reasons(ordinal)}
            return voters == [True] * count and ready == self.running.keys() & range(count)

        wait_until(settled, f"{count} members")


@pytest.fixture
def pods(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pods]:
    pods, resolve = Pods(nodes), socket.getaddrinfo

    def resolve_pod(host: Any, *more: Any, **options: Any) -> Any:
        found = re.fullmatch(r"pod-(\d)\.test", os.fsdecode(host or ""))
        if found and int(found[1]) in pods.pending:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(f"127.0.1.{int(found[1]) + 1}" if found else host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_pod)
    monkeypatch.setattr(scaling, "ScaleReader", lambda *_: pods.read_scale)
    monkeypatch.setattr(scaling, "INTERVAL", 0.1)
    monkeypatch.setattr(stopping, "MIN_UPTIME", 0.0)
    try:
        pods.start(0, 1, 2)
        pods.wait_for_members(3)
        pods.policy(0).memorize(constant("first", nickname="kept")).wait()
        yield pods
    finally:
        pods.stop(*pods.running)


@pytest.mark.real
def test_members_join_leave_and_join_again_with_their_old_volumes(pods: Pods) -> None:
    pods.scale = 5
    pods.start(3)
    wait_until(lambda: "pod-4" in "".join(map(pods.problem, range(3))), "the leader to wait for both pods")
    assert pods.reasons(3)
    pods.start(4)
    pods.wait_for_members(5)

    pods.scale = 3
    pods.wait_for_members(3)
    assert [pods.verdict(3), pods.verdict(4)] == ["ok", "ok"]
    pods.stop(3, 4)
    pods.policy(0).memorize(constant("second", nickname="kept")).wait()

    pods.scale = 5
    pods.start(3, 4)
    pods.wait_for_members(5)
    pods.stop(0, 1)
    assert pods.policy(4).remember(nickname="kept").data == "second"


@pytest.mark.real
def test_a_pod_stays_until_the_remaining_members_have_a_quorum(pods: Pods) -> None:
    def leader_misses_a_member() -> bool:
        statuses = (pods.replica(ordinal).status() for ordinal in pods.running)
        return any(one["problem"] for status in statuses for one in status["followers"].values())

    pods.stop(1)
    wait_until(leader_misses_a_member)
    pods.scale = 2
    wait_until(lambda: "would remain have no quorum" in pods.problem(0) + pods.problem(2), "the refusal")
    wait_until(lambda: len(pods.running[2].state.scaler.initial_members()) == 2, "the new scale")
    assert pods.verdict(2) == "leaving"
    pods.scale = None
    wait_until(lambda: "API server" in pods.problem(2), "the outage")
    assert pods.verdict(2) == "leaving"
    pods.scale = 2
    assert pods.policy(2).remember(nickname="kept").data == "first"
    pods.start(1)
    pods.wait_for_members(2)
    assert pods.verdict(2) == "ok"


@pytest.mark.real
def test_a_pod_says_that_it_waits_for_a_pending_one(pods: Pods, nodes: Nodes) -> None:
    advice = "pod pod-2 has no address, as while it is Pending"
    pods.pending = {2}
    pods.stop(2)
    wait_until(lambda: advice in pods.running[0]._stop_guard.check().reason, "the reason for not stopping")
    pods.stop(0, 1)
    for ordinal in (0, 1):
        shutil.rmtree(nodes.folder / f"state-{ordinal}")
    pods.start(0, 1)
    wait_until(lambda: advice in pods.reasons(0), "the reason for not being ready")
    assert not pods.replica(0).status()["store"]


@pytest.mark.real
def test_a_learner_is_not_ready_and_is_removed_if_the_scale_goes_back(
    pods: Pods, monkeypatch: pytest.MonkeyPatch
) -> None:
    reconfigure = Leader.reconfigure

    def never_promote(leader: Leader, members: Membership, data: bytes = b"") -> int:
        return 0 if sum(member.voter for member in members) > 3 else reconfigure(leader, members, data)

    monkeypatch.setattr(Leader, "reconfigure", never_promote)
    for ordinal in pods.running:
        pods.replica(ordinal).client.timeout = 1.0  # after which the leader gives up on the larger scale
    pods.start(3)
    pods.scale = 4
    wait_until(lambda: "it is being rebuilt" in pods.reasons(3), "the learner")
    pods.stop(3)
    pods.scale = 3
    pods.wait_for_members(3)


@pytest.mark.real
@pytest.mark.thorough
def test_a_former_member_rejoins_with_a_volume_from_before_a_rotation(pods: Pods, nodes: Nodes) -> None:
    pods.scale = 4
    pods.start(3)
    pods.wait_for_members(4)
    with Policy() as client, pods.store(client) as store:
        store.save("plan", text("first"))
        pods.stop(3)
        pods.scale = 3
        pods.wait_for_members(3)
        store.save("plan", text("second"))

    old, new = nodes.secret, new_secret()
    for secrets in ((old, new), (new, old), (new,)):
        nodes.file("secret", "\n".join(secrets))
        wait_until(partial(pods.all_trust, secrets), "the next secrets")

    pods.scale = 4
    pods.start(3)
    pods.wait_for_members(4)
    pods.stop(0)
    with Policy() as client, pods.store(client) as store:
        assert content(store.load("plan")) == "second"


@pytest.mark.real
def test_a_leader_hands_over_before_it_closes_anything(pods: Pods) -> None:
    (leader,) = wait_until(lambda: [one for one in pods.running if pods.replica(one).view()["leader"]])
    replica, views = pods.replica(leader), []
    pods.running[leader]._undo.callback(lambda: views.append(replica.view()))
    pods.stop(leader)
    assert not views[0]["leader"]


@pytest.mark.real
def test_a_pod_stays_until_its_clients_have_found_the_others(
    pods: Pods, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopping, "RECONNECT_TIMEOUT", 3600.0)
    addresses = [node.state.listen for node in pods.running.values()]
    wait_until(lambda: pods.verdict(0) == "ok", "a settled cluster")
    with Policy() as client:
        for address in addresses[:2]:
            Call(client.peers[client.add_peer(address, nodes.secret)], "store", ("view", "", None)).wait()
        assert pods.verdict(0) != "ok"
        client.add_peer(addresses[2], nodes.secret)
        wait_until(lambda: pods.verdict(0) == "ok", "the client's link")


@pytest.mark.real
def test_the_members_stay_while_the_scale_is_zero_or_unknown(pods: Pods) -> None:
    scaler, before = pods.running[0].state.scaler, pods.replica(0).admin.members()
    assert scaler is not None
    pods.scale = 0
    scaler.reconcile()
    pods.scale = None
    with pytest.raises(Unreachable):
        scaler.reconcile()
    assert (pods.replica(0).admin.members(), pods.reasons(0)) == (before, "")


def test_the_setting_is_refused_outside_a_pod(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match="service account token"):
        scaling.ScaleReader("laila", {}, tmp_path)
    with pytest.raises(BadConfig, match="this pod's DNS name"):
        scaling.PodAddresses("laila", ListenAddress("10.0.0.1", 7400))


@pytest.mark.parametrize(("status", "blames_rights"), [(403, True), (429, False), (503, False)])
def test_only_a_refusal_is_taken_for_a_missing_right(status, blames_rights, tmp_path, monkeypatch):
    (tmp_path / "namespace").write_text("shop")
    (tmp_path / "token").write_text("mine")
    certify(tmp_path)[0].rename(tmp_path / "ca.crt")
    answer = SimpleNamespace(status=status, read=lambda size: b"{}")
    monkeypatch.setattr("http.client.HTTPSConnection", lambda *_, **__: Mock(getresponse=lambda: answer))
    variables = {"KUBERNETES_SERVICE_HOST": "api", "KUBERNETES_SERVICE_PORT": "1"}
    reader = scaling.ScaleReader("laila", variables, tmp_path)
    with pytest.raises(Unreachable, match=str(status)) as caught:
        reader()
    assert ("needs `get`" in str(caught.value)) is blames_rights
