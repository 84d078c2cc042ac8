"""The members follow the scale of a StatefulSet. The nodes are real; tests/k8s has the real API server and DNS."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from laila import Policy, constant, new_secret
from laila.errors import BadConfig, QuorumLost, Unreachable
from laila.maif import create_maif
from laila.node import daemon, scaling, served_pool, stopping
from laila.node.config import load
from laila.node.settings import ListenAddress
from laila.peering.transport.identity import Identity
from laila.stores.replicated.store import ReplicatedStore
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until


class Pods:
    """Nodes in this process, named like the pods of a StatefulSet. Pod N listens on 127.0.1.(N + 1)."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self._port = nodes, free_port()
        self.scale: int | None = 3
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
                "pools": f"alpha=replicated:store@{'+'.join(first)}",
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

    def store(self, ordinal: int) -> ReplicatedStore:
        return self.running[ordinal].state.replicas[0].store(60)

    def reasons(self, ordinal: int) -> str:
        return "; ".join(self.running[ordinal].state.reasons())

    def verdict(self, ordinal: int) -> str:
        return self.running[ordinal]._stop_guard.check().code

    def all_trust(self, secrets: tuple[str, ...]) -> bool:
        return all(node._secrets.trusted.secrets == secrets for node in self.running.values())

    def wait_for_members(self, count: int) -> None:
        def settled() -> bool:
            view = self.store(min(self.running)).view
            ready = {ordinal for ordinal in self.running if not self.reasons(ordinal)}
            return (
                len(view.members) == count and not view.next and ready == self.running.keys() & range(count)
            )

        wait_until(settled, f"{count} members")


@pytest.fixture
def pods(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pods]:
    pods, resolve = Pods(nodes), socket.getaddrinfo

    def resolve_pod(host: Any, *more: Any, **options: Any) -> Any:
        found = re.fullmatch(r"pod-(\d)\.test", os.fsdecode(host or ""))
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
    wait_until(
        lambda: pods.running[3].state.replicas[0].is_member() is False and pods.reasons(3), "an unready pod"
    )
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
def test_a_call_waits_longer_for_its_pod_to_join_than_for_a_quorum(
    pods: Pods, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(served_pool, "_TIMEOUT_SHARE", 0.0)
    pods.start(3)
    served, pool = pods.running[3].state.replicas[0], pods.policy(3).memory.alpha_pool
    with pytest.raises(QuorumLost, match="is blank"):
        pool.store.status()

    for ordinal in range(3):
        pods.running[ordinal].state.scaler.close()
        pods.running[ordinal].state.scaler._thread.join()
    pods.scale = 4
    wait_until(lambda: served.will_join, "the new scale")
    with ThreadPoolExecutor() as executor:
        opened = executor.submit(lambda: pool.store)
        wait_until(lambda: served._waiting or opened.done(), "the call")
        pods.running[0].state.scaler.reconcile()
        assert opened.result().view.store == pods.store(0).view.store


@pytest.mark.real
@pytest.mark.thorough
def test_a_pod_stays_until_the_remaining_members_have_a_quorum(pods: Pods) -> None:
    pods.stop(1)
    pods.scale = 2
    with pytest.raises(QuorumLost, match="they would have no quorum"):
        pods.store(0).set_replicas([member.where for member in pods.store(0).members[:2]])
    wait_until(lambda: pods.verdict(2) == "leaving", "the refusal")
    wait_until(lambda: len(pods.running[2].state.scaler.initial_members()) == 2, "the new scale")
    pods.scale = None
    wait_until(lambda: "API server" in pods.running[2].state.scaler._problem, "the outage")
    assert pods.verdict(2) == "leaving"
    pods.scale = 2
    assert pods.policy(2).remember(nickname="kept").data == "first"
    pods.start(1)
    pods.wait_for_members(2)
    assert pods.verdict(2) == "ok"


@pytest.mark.real
@pytest.mark.thorough
@pytest.mark.parametrize(("scale", "members"), [(4, 4), (3, 3)])
def test_another_node_finishes_or_undoes_an_interrupted_change(
    pods: Pods, monkeypatch: pytest.MonkeyPatch, scale: int, members: int
) -> None:
    def interrupt(view: object) -> None:
        raise QuorumLost("interrupted")

    monkeypatch.setattr(pods.store(0), "_catch_up", interrupt)
    pods.start(3)
    pods.scale = 4
    wait_until(lambda: pods.store(1).view.next, "the joint membership")
    pods.stop(0)
    pods.scale = scale
    pods.wait_for_members(members)


@pytest.mark.real
def test_an_interrupted_change_is_cancelled_if_the_scale_has_gone_back(pods: Pods) -> None:
    """Finishing it first would end with the same members, but only while the unwanted pod still runs."""
    for node in pods.running.values():
        node.state.scaler.close()
        node.state.scaler._thread.join()
    store, scaler = pods.store(0), pods.running[0].state.scaler
    before = store.view.members
    pods.start(3)
    pods.running[3].state.scaler.close()
    pods.scale = 4
    with (
        mock.patch.object(store, "_catch_up", side_effect=QuorumLost("interrupted")),
        pytest.raises(QuorumLost, match="interrupted"),
    ):
        scaler.reconcile()
    assert len(store.view.next) == 4

    pods.scale = 3
    scaler.reconcile()
    assert store.view.members == before
    assert not store.view.next


@pytest.mark.real
@pytest.mark.thorough
@pytest.mark.parametrize("informed", [True, False])
def test_a_former_member_with_a_volume_from_before_a_rotation(
    pods: Pods, nodes: Nodes, informed: bool
) -> None:
    def save(text: str) -> None:
        places = [member.where for member in pods.store(0).members]
        with ReplicatedStore(
            places, secret=nodes.secret, identity=Identity.ephemeral(), background=False
        ) as store:
            artifact = create_maif("writer")
            artifact.add_text(text)
            store.save("plan", artifact)

    pods.scale = 4
    pods.start(3)
    pods.wait_for_members(4)
    save("first")
    if not informed:
        pods.stop(3)
    pods.scale = 3
    pods.wait_for_members(3)
    if informed:
        pods.stop(3)
    save("second")

    old, new = nodes.secret, new_secret()
    for secrets in ((old, new), (new, old), (new,)):
        nodes.file("secret", "\n".join(secrets))
        wait_until(partial(pods.all_trust, secrets), "the next secrets")

    pods.scale = 4
    pods.start(3)
    if not informed:  # it cannot tell this from a wrong secret, so it leaves its files alone
        wait_until(lambda: "empty it" in pods.running[0].state.scaler._problem, "the refusal")
        assert "does not trust" in pods.reasons(3)
        assert (nodes.folder / "state-3/replica/plan.maif").exists()
        return
    pods.wait_for_members(4)
    pods.stop(0)
    assert pods.store(3).load("plan").get_content_list()[0]["text"] == "second"


@pytest.mark.real
def test_a_pod_stays_until_its_clients_have_found_the_others(
    pods: Pods, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopping, "RECONNECT_TIMEOUT", 3600.0)
    addresses = [node.state.listen for node in pods.running.values()]
    wait_until(lambda: pods.verdict(0) == "ok", "a settled cluster")
    with Policy() as client:
        for address in addresses[:2]:
            client.peers[client.add_peer(address, nodes.secret)].ask("replica/store", {"do": "identity"})
        assert pods.verdict(0) != "ok"
        client.add_peer(addresses[2], nodes.secret)
        wait_until(lambda: pods.verdict(0) == "ok", "the client's link")


@pytest.mark.real
def test_the_members_stay_while_the_scale_is_zero_or_unknown(pods: Pods) -> None:
    scaler, before = pods.running[0].state.scaler, pods.store(0).view.members
    assert scaler is not None
    pods.scale = 0
    scaler.reconcile()
    pods.scale = None
    with pytest.raises(Unreachable):
        scaler.reconcile()
    assert (pods.store(0).view.members, pods.reasons(0)) == (before, "")


def test_the_setting_is_refused_outside_a_pod(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match="service account token"):
        scaling.ScaleReader("laila", {}, tmp_path)
    with pytest.raises(BadConfig, match="this pod's DNS name"):
        scaling.PodAddresses("laila", ListenAddress("10.0.0.1", 7400))
