"""Services: what a node answers beside its memory."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import pytest

from laila.codec import Buffer
from laila.errors import AccessDenied, BadValue, DeadlineExceeded, LockTimeout, ProtocolError, UnknownService
from laila.net.callers import Caller
from laila.net.wire.messages import ServiceAnswer
from tests.peering.support import SECRET, node


def test_a_service_answers_a_peer_and_knows_who_asks() -> None:
    with node("server") as (server, protocol), node("client") as (client, _):
        server.services.offer(
            "sum", lambda caller, q, buffers: {"sum": sum(q["of"]), "for": caller.name, "raw": b"\0"}
        )
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        assert peer.ask("sum", {"of": [1, 2, 3]}) == {"sum": 6, "for": "client", "raw": b"\0"}


def test_through_a_relay_both_must_be_allowed() -> None:
    with node("far") as (far, far_listener), node("middle") as (middle, listener), node("near") as (near, _):
        far.services.offer(
            "who", lambda caller, q, buffers: {"asker": caller.name, "origin": list(caller.origin or ())}
        )
        middle.communication.add_tcpip_peer("127.0.0.1", far_listener.port, SECRET)
        via = near.peers[near.communication.add_tcpip_peer("127.0.0.1", listener.port, SECRET)]
        assert via.at("far").ask("who", {}) == {"asker": "middle", "origin": [near.global_id, "near"]}
        far.communication.access.add("deny near service:who")
        with pytest.raises(AccessDenied):
            via.at("far").ask("who", {})


def test_unknown_and_doubly_offered_services_are_refused() -> None:
    with node("server") as (server, protocol), node("client") as (client, _):
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        server.services.offer("here", lambda caller, q, buffers: {})
        with pytest.raises(UnknownService, match="here"):
            peer.ask("elsewhere", {})
        with pytest.raises(BadValue, match="already"):
            server.services.offer("here", lambda caller, q, buffers: {})


def test_what_a_service_raises_is_raised_here_by_class() -> None:
    def refuse(caller: Caller, request: dict[str, object], buffers: object) -> dict[str, object]:
        raise LockTimeout("held by another", holder="pid 7")

    with node("server") as (server, protocol), node("client") as (client, _):
        server.services.offer("lock", refuse)
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        with pytest.raises(LockTimeout) as caught:
            peer.ask("lock", {})
        assert caught.value.holder == "pid 7"


def test_access_rules_bind_services_as_writes() -> None:
    with node("server") as (server, protocol), node("client") as (client, _):
        server.services.offer("volume", lambda caller, q, buffers: {"done": True})
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        server.communication.access.add("deny * *", f"allow {client.global_id} read *")
        with pytest.raises(AccessDenied, match="service:volume"):
            peer.ask("volume", {})
        server.communication.access.add(f"allow {client.global_id} read,write service:volume")
        assert peer.ask("volume", {}) == {"done": True}


def test_a_service_that_waits_holds_up_no_pool_and_its_caller_only_so_long() -> None:
    release = threading.Event()

    def wait(caller: Caller, request: dict[str, object], buffers: object) -> dict[str, object]:
        release.wait(60)
        return {}

    with node("server") as (server, protocol), node("client") as (client, _):
        server.services.offer("slow", wait)
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        with pytest.raises(DeadlineExceeded):
            peer.ask("slow", {}, timeout=0.2)
        assert peer.keys(pool_nickname="store").wait(60) == []
        release.set()


def test_a_question_is_a_map_of_named_values() -> None:
    with node("server") as (server, protocol), node("client") as (client, _):
        server.services.offer("any", lambda caller, q, buffers: {})
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        with pytest.raises((ProtocolError, ConnectionError)):
            peer.ask("any", {1: "number"})  # type: ignore[dict-item]  # what a careless caller would do


def test_buffers_travel_with_the_fields_both_ways_and_through_a_relay() -> None:
    def turn(caller: Caller, request: dict[str, object], buffers: Sequence[Buffer]) -> ServiceAnswer:
        return ServiceAnswer({"count": len(buffers)}, [bytes(buffer)[::-1] for buffer in buffers])

    big = bytes(range(256)) * 20_000
    with node("far") as (far, far_listener), node("middle") as (middle, listener), node("near") as (near, _):
        far.services.offer("turn", turn)
        middle.communication.add_tcpip_peer("127.0.0.1", far_listener.port, SECRET)
        via = near.peers[near.communication.add_tcpip_peer("127.0.0.1", listener.port, SECRET)]
        answer = via.at("far").invoke("turn", {}, [b"abc", big]).wait(60)
        assert answer.fields == {"count": 2}
        assert [bytes(buffer) for buffer in answer.buffers] == [b"cba", big[::-1]]
