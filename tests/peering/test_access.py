"""Only the id that a peer has proved grants it anything. Its name and its address do not."""

from __future__ import annotations

import pytest

from laila import Policy
from laila.errors import AccessDenied, BadConfig, UnknownPeer
from laila.peering.peer import Peer
from tests.support.waiting import wait_until


def connect(client: Policy, server: Policy, allow: list[str] | None = None) -> Peer:
    listener = server.listen("127.0.0.1:0", allow=allow)
    peer = client.peers[client.add_peer(listener.address, listener.secret)]
    wait_until(lambda: server.communication.is_connected(client.global_id), "the link")
    return peer


def test_a_name_does_not_pass_for_an_allowed_id() -> None:
    with Policy() as server, Policy() as owner, Policy(name=owner.global_id) as other:
        server.communication.access.add("deny * *", f"allow {owner.global_id.upper()} read,write *")
        assert connect(owner, server).keys().data == []
        for route in connect(other, server), connect(other, owner).at(server.global_id):
            with pytest.raises(AccessDenied, match=other.global_id):
                route.keys().wait()


def test_a_rule_cannot_allow_a_name() -> None:
    with Policy() as server, pytest.raises(BadConfig, match="any peer can choose it"):
        server.communication.access.add("allow writer read,write *")


def test_calls_to_a_name_go_only_to_allowed_ids() -> None:
    with Policy() as server, Policy(name="store") as owner, Policy(name="store") as other:
        server.communication.access.add("deny * *", f"allow {owner.global_id} read,write *")
        connect(other, server)
        with pytest.raises(UnknownPeer, match="calls itself 'store'"):
            server.communication.peers.named("store")
        connect(owner, server)
        assert server.communication.peers.named("store").global_id == owner.global_id


def test_the_allowed_nodes_of_a_listener_apply_to_relayed_calls() -> None:
    with Policy() as server, Policy() as relay, Policy() as known, Policy() as other:
        connect(relay, server, allow=[relay.global_id, known.global_id])
        assert connect(known, relay).at(server.global_id).keys().data == []
        with pytest.raises(AccessDenied, match="list of allowed nodes"):
            connect(other, relay).at(server.global_id).keys().wait()
