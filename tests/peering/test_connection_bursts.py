"""Many peers connect at once: all that know the secret are admitted, and established links are not delayed."""

from __future__ import annotations

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import groupby

import pytest

from laila.macros.defaults import DefaultPolicy
from laila.net.transport import handshakes
from laila.net.transport.pollers import READ
from laila.net.transport.reactor import Patrol, Reactor
from laila.net.transport.tls import make_context
from laila.net.wire.messages import Hello
from laila.trust.identity import Identity
from tests.peering.hand_moved import QUIET, HandMovedPeer
from tests.peering.support import FAST, SECRET, node
from tests.support.effort import amount
from tests.support.waiting import wait_until

CLIENTS = amount(20, 60)


def test_all_who_know_the_secret_get_in_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """More of them than may be half-way in: the others wait at the port."""
    # On a busy machine, a dialer may get no processor for so long that the hub takes it for an idle stranger.
    monkeypatch.setattr(handshakes, "STANDSTILL", 600.0)
    limits = replace(FAST, max_unauthenticated=4, connect_timeout=600.0)
    with node("hub", limits=limits) as (hub, port), ExitStack() as stack:
        clients = [stack.enter_context(DefaultPolicy(name=f"n{n}", limits=limits)) for n in range(CLIENTS)]

        def dial(policy: DefaultPolicy) -> str:
            return policy.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)

        with ThreadPoolExecutor(CLIENTS) as pool:
            assert set(pool.map(dial, clients)) == {hub.global_id}
        assert len(hub.communication.peers) == CLIENTS


def test_a_dropped_handshake_is_repeated_until_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A very busy node drops some, because it takes them for idle strangers."""
    drops = iter(range(12))
    monkeypatch.setattr("laila.net.dialer.MAX_DOUBLINGS", 0)
    monkeypatch.setattr("laila.net.network.leaves_spare_descriptors", lambda _: next(drops, None) is None)
    with node("hub") as (hub, port), DefaultPolicy(limits=FAST) as guest:
        assert (
            guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET, timeout=600) == hub.global_id
        )


class Pipe:
    """A handler that always has something to read, and notes its turns."""

    def __init__(self, turns: list[str], name: str, *, low_priority: bool) -> None:
        self.low_priority = low_priority
        self.turns = turns
        self.name = name
        self.descriptor, self.other = os.pipe()
        os.write(self.other, b"x")

    def ready(self, mask: int) -> None:
        self.turns.append(self.name)

    def patrol(self) -> Patrol:
        return Patrol.DONE


@pytest.mark.parametrize(("peers", "steps"), [(1, 1), (32, 9), (160, 32)])
def test_handshakes_get_a_share_of_each_round_and_no_more(peers: int, steps: int) -> None:
    turns: list[str] = []
    reactor = Reactor("test", failed=lambda error: None)
    strangers = [Pipe(turns, f"stranger-{n}", low_priority=True) for n in range(40)]
    pipes = [*strangers, *(Pipe(turns, "peer", low_priority=False) for _ in range(peers))]
    try:
        reactor.call_soon(lambda: [reactor.add(one.descriptor, one, READ) for one in pipes])
        wait_until(lambda: len(turns) > 50 * (peers + steps))
    finally:
        reactor.close()
        for one in pipes:
            os.close(one.descriptor)
            os.close(one.other)
    runs = {(is_peer, len(list(run))) for is_peer, run in groupby(turns, lambda name: name == "peer")}
    assert runs == {(True, peers), (False, steps)}
    assert {one.name for one in strangers} <= set(turns), "each of them has its turn"


def connect(stack: ExitStack, port: int, first_bytes: bytes = b"") -> socket.socket:
    sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=60))
    sock.sendall(first_bytes)
    return sock


def finish_handshake(stack: ExitStack, sock: socket.socket) -> None:
    identity = Identity.ephemeral()
    secured = stack.enter_context(make_context(identity, SECRET, server=False).wrap_socket(sock))
    client = HandMovedPeer(secured, identity.node_id)
    client.session.send_hello()
    client.send()
    client.read_until(Hello)


@pytest.mark.parametrize("failures", [0, 2 * handshakes.FLOOD], ids=["at first", "after failures"])
def test_a_slow_crowd_loses_no_handshake(monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    """All of them have connected before the first one says anything."""
    monkeypatch.setattr(handshakes, "STANDSTILL", 600.0)
    monkeypatch.setattr(handshakes, "HANDSHAKE_GRACE", 0.0)
    limits = replace(QUIET, max_unauthenticated=4, connect_timeout=600.0)
    with node(limits=limits) as (hub, port), ExitStack() as stack:
        refused = hub.communication.stats.refused
        for count in range(1, failures + 1):
            connect(stack, port.port).close()
            wait_until(lambda count=count: refused["closed"] == count)
        finish_handshake(stack, connect(stack, port.port))
        for sock in [connect(stack, port.port) for _ in range(12)]:
            finish_handshake(stack, sock)
        assert not refused["overloaded"]


@pytest.mark.parametrize("first_bytes", [b"", b"\x16\x03"], ids=["silent", "stalled"])
@pytest.mark.parametrize("sign", ["failures", "standstill"])
def test_a_flood_is_cleared_away(monkeypatch: pytest.MonkeyPatch, sign: str, first_bytes: bytes) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_GRACE", 0.2)
    monkeypatch.setattr(handshakes, "STANDSTILL", 0.2 if sign == "standstill" else 600.0)
    limits = replace(FAST, max_unauthenticated=4, connect_timeout=600.0)
    with node(limits=limits) as (hub, port), ExitStack() as stack, DefaultPolicy(limits=limits) as guest:
        if sign == "failures":
            for _ in range(handshakes.FLOOD + 4):
                connect(stack, port.port).close()
        for _ in range(8):
            connect(stack, port.port, first_bytes)
        guest.add_peer(port.address, SECRET, timeout=60)
        assert hub.communication.stats.refused["overloaded"]


@pytest.mark.linux
def test_a_dialer_that_has_given_up_gets_no_answer() -> None:
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        make_context(Identity.ephemeral(), SECRET, server=False).wrap_bio(
            ssl.MemoryBIO(), outgoing
        ).do_handshake()
    with node() as (hub, port), ExitStack() as stack:
        with hub.communication.paused():
            connect(stack, port.port, outgoing.read()).close()
        wait_until(lambda: hub.communication.stats.refused)
        assert hub.communication.stats.bytes_out == 0


def test_a_dialer_whose_turn_has_come_gets_time_to_finish() -> None:
    limits = replace(QUIET, connect_timeout=1000.0)
    with socket.create_server(("127.0.0.1", 0)) as port, DefaultPolicy(limits=limits) as guest:
        dialer = guest.communication.maintain("127.0.0.1", port.getsockname()[1], SECRET)
        with port.accept()[0] as sock:
            sock.recv(1)
            sock.sendall(b"\x16")
            wait_until(lambda: dialer.link and dialer.link.bytes_in)
            link = dialer.link
            with guest.communication.paused():
                link.tick(link.since + 900)
                link.tick(link.since + 1800)
                assert not link.closed
                sock.sendall(b"\x03")
                wait_until(link.peek)
                link.tick(link.since + 2000)
                assert not link.closed, "unread bytes are the dialer's own delay"
            wait_until(lambda: link.bytes_in == 2)
            with guest.communication.paused():
                link.tick(link.since + 3100)
                assert link.reason == "silent"
