"""The members' addresses may lead elsewhere from an operator's machine, or nowhere."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

from laila import Policy
from laila.net.dialer import resolve
from laila.replication.admin import Admin
from laila.replication.opening import open_client
from tests.node.replicated_nodes import address_of, hide, leader_first, places, start
from tests.peering.slow_line import SlowLine
from tests.support.running_nodes import Nodes, Running

pytestmark = pytest.mark.real


def status_through_follower(cluster: list[Running]) -> dict[str, Any]:
    """Return the status that an operator gets through a tunnel to the last of these nodes."""
    with closing(SlowLine(cluster[-1].port)) as tunnel, Policy() as policy:
        client = open_client(
            [f"laila://127.0.0.1:{tunnel.port}/store"], secret=cluster[0].secret_file, policy=policy
        )
        with closing(client.transport):
            return Admin(client).status(60)


def test_members_whose_addresses_lead_to_another_cluster_are_not_foreign(
    cluster: list[Running], nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = [nodes.node(name) for name in ("local1", "local2")]
    for node in others:
        node.flags = ("--replicas", f"store={node.state}/replica", "--pools", f"alpha={address_of(others)}")
    local, _ = start(others)
    ports = {node.port for node in cluster}

    def resolve_locally(host: str, port: int) -> object:
        return resolve(host, local.port if port in ports else port)

    monkeypatch.setattr("laila.net.dialer.resolve", resolve_locally)
    cluster = leader_first(cluster)
    status = status_through_follower(cluster)
    rows = {row["address"]: row for row in status["replicas"]}
    leader, hidden, reached = (rows[address] for address in places(cluster))
    assert status["quorum"]
    assert [row["state"] for row in (leader, hidden, reached)] == ["ok"] * 3
    assert leader["leader"]
    assert "from this machine" in hidden["error"]


def test_the_quorum_is_seen_through_a_follower(
    cluster: list[Running], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(cluster, monkeypatch)
    status = status_through_follower(leader_first(cluster))
    assert status["quorum"]
    assert sorted(row["state"] for row in status["replicas"]) == ["ok", "ok", "unreachable"]
