"""Nodes connect: to whom, for how long they try, and what they survive meanwhile."""

from __future__ import annotations

import os
import queue
import resource
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.errors import LinkError, Unreachable
from laila.macros.defaults import DefaultPolicy
from laila.net import network
from laila.net.dialer import Dialer, DialerState
from laila.net.transport import tls
from laila.net.transport.link import Link
from laila.net.transport.multiplexer import LinkState
from laila.net.transport.reactor import Patrol, Reactor
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.peering.hand_moved import QUIET
from tests.peering.slow_line import slow_line
from tests.peering.support import FAST, SECRET, misstate, node
from tests.support.ports import free_port
from tests.support.waiting import wait_until


def test_a_dialed_node_must_prove_its_id(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        node("victim") as (victim, _),
        node("liar") as (_, at_impostor),
        DefaultPolicy(limits=FAST) as policy,
    ):
        misstate(monkeypatch, "liar", node_id=victim.global_id)
        with pytest.raises(LinkError, match="authenticated as"):
            policy.communication.add_tcpip_peer("127.0.0.1", at_impostor.port, SECRET)
        assert dict(policy.peers) == {}


def test_dialers_share_a_tls_context_only_with_the_same_secrets() -> None:
    other = new_secret()
    with DefaultPolicy(limits=FAST) as policy:
        one, same, *others = (
            policy.communication.maintain("127.0.0.1", port, secret, also_accept=also).context
            for port, (secret, also) in enumerate(
                [(SECRET, []), (SECRET, []), (other, []), (SECRET, [other])], 1
            )
        )
    assert [context is one for context in (same, *others)] == [True, False, False]


def test_a_permanent_dialer_outlasts_a_later_one_of_its_address() -> None:
    """A node's replica dials its configured peers too, and stops that when they are no longer members."""
    with node("hub") as (hub, listener), DefaultPolicy(limits=FAST) as policy:
        configured = policy.communication.maintain("127.0.0.1", listener.port, SECRET, permanent=True)
        wait_until(lambda: configured.state is DialerState.UP)
        later = policy.communication.maintain("127.0.0.1", listener.port, SECRET)
        wait_until(lambda: policy.communication.stats.links_opened > 1 and later.state is DialerState.UP)
        policy.communication.forget_dialer(later)
        attempts = configured.attempts

        def is_dialed_again() -> bool:
            if policy.global_id in hub.peers:
                hub.communication.remove_peer(policy.global_id)
            return configured.attempts > attempts

        wait_until(is_dialed_again)


def test_a_dialer_is_not_dropped_in_the_middle_of_its_handshake():
    """The other side may have taken that link already, and given up the first one for it."""
    with node("hub") as (hub, listener), DefaultPolicy(limits=FAST) as policy:
        communication = policy.communication
        first = communication.maintain("127.0.0.1", listener.port, SECRET, permanent=True)
        wait_until(lambda: first.state is DialerState.UP)
        with communication.paused():
            second = communication.maintain("127.0.0.1", listener.port, SECRET)
            second.peer_id = hub.global_id  # as after a lost link, when both dial again
            second.link = SimpleNamespace(state=LinkState.HELLO)
            communication.opened(first.link)
            is_dropped = second.closed
            second.link = None
        assert not is_dropped
        wait_until(lambda: second.state is DialerState.UP)
        assert policy.global_id in hub.peers


def test_a_port_that_says_nothing_is_dialed_again() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        DefaultPolicy(limits=replace(FAST, connect_timeout=0.2)) as policy,
    ):
        dialer = policy.communication.maintain("127.0.0.1", silent.getsockname()[1], SECRET)
        wait_until(lambda: dialer.attempts > 1 and dialer.link, what="the second attempt")


def test_a_proxy_outlives_the_change_to_another_link() -> None:
    """The second link stays, because the node with the lower id dialed it."""
    with node("a") as a, node("b") as b:
        (low, at_low), (high, at_high) = sorted((a, b), key=lambda one: one[0].global_id)
        high.communication.add_tcpip_peer("127.0.0.1", at_low.port, SECRET)
        proxy, (old,) = low.peers[high.global_id], low.communication._links
        # Let the first link's goodbye arrive before the second link's hello. `high` may still report the first one.
        high.communication.events.subscribe(
            lambda kind, link: wait_until(lambda: old.retired_as or link["direction"] == "dialed")
        )
        low.communication.add_tcpip_peer("127.0.0.1", at_high.port, SECRET)
        assert proxy.keys("store").data == []


def test_an_unexpected_error_is_reported_and_the_node_goes_on() -> None:
    with node("a") as (a, at_a), DefaultPolicy(limits=FAST) as b:
        seen: list[str] = []
        a.communication.events.subscribe(lambda kind, fields: seen.append(kind))
        a.communication.reactor.call_soon(lambda: 1 / 0)
        b.communication.add_tcpip_peer("127.0.0.1", at_a.port, SECRET)
        assert "crashed" in seen


def test_a_dialer_that_leaves_during_the_handshake_is_no_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    handshake = tls.TlsStream.handshake

    def too_late(stream: tls.TlsStream, *received: memoryview) -> bool:
        if stream._tls.server_side:
            stream._socket.shutdown(socket.SHUT_WR)  # the next send gets EPIPE, as after a reset
        return handshake(stream, *received)

    with node("a") as (a, at_a), DefaultPolicy(limits=FAST) as b:
        seen: list[str] = []
        a.communication.events.subscribe(lambda kind, fields: seen.append(kind))
        monkeypatch.setattr(tls.TlsStream, "handshake", too_late)
        with pytest.raises(LinkError):
            b.communication.add_tcpip_peer("127.0.0.1", at_a.port, SECRET)
        monkeypatch.undo()
        b.communication.add_tcpip_peer("127.0.0.1", at_a.port, SECRET)
        assert "crashed" not in seen


def test_a_port_accepts_again_when_there_are_descriptors_again() -> None:
    with node("hub") as (hub, port), DefaultPolicy(limits=FAST) as guest, socket.socket() as early:
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))  # all below are in use
        try:
            early.connect(("127.0.0.1", port.port))
            for _ in range(2):  # before the second answer, the hub has tried to accept
                peer.keys().wait(30)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        with DefaultPolicy(limits=FAST) as late:
            assert late.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET) == hub.global_id


@contextmanager
def clock(ahead: timedelta) -> Iterator[None]:
    """Another time for nodes. TLS checks certificates by the real one, like a node whose clock is right."""
    issue, now = tls.issue_leaf, time.time
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            tls, "issue_leaf", lambda identity, secret: issue(identity, secret, datetime.now(UTC) + ahead)
        )
        patch.setattr(time, "time", lambda: now() + ahead.total_seconds())
        yield


def test_nodes_connect_after_weeks_and_though_a_clock_is_ahead() -> None:
    with ExitStack() as stack:
        with clock(-2 * tls.LEAF_LIFETIME):
            _, port = stack.enter_context(node("old"))
        with clock(timedelta(minutes=50)), DefaultPolicy(limits=FAST) as policy:
            policy.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)


def test_two_first_starts_at_once_give_one_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    others: list[str] = []

    def generate() -> Ed25519PrivateKey:
        """Another program starts and ends while this one, which found no key, makes one."""
        monkeypatch.undo()
        others.append(Identity.load_or_create(tmp_path).node_id)
        return Ed25519PrivateKey.generate()

    monkeypatch.setattr(Ed25519PrivateKey, "generate", generate)
    assert [Identity.load_or_create(tmp_path).node_id] == others


def test_what_a_killed_first_start_left_does_not_matter(tmp_path: Path) -> None:
    """In a container the next start has the same process id."""
    (tmp_path / f".identity.key.{os.getpid()}").write_bytes(b"half a k")
    assert Identity.load_or_create(tmp_path).node_id == Identity.load_or_create(tmp_path).node_id


@contextmanager
def while_dialing(
    policy: DefaultPolicy, monkeypatch: pytest.MonkeyPatch, until: Callable[[], object]
) -> Iterator[tuple[Dialer, socket.socket]]:
    """Yield a dialer and its socket. The I/O thread makes no link of that socket before `until` is true."""
    connecting = queue.SimpleQueue[socket.socket]()

    def late_link(sock: socket.socket, *arguments: Any, **options: Any) -> Link:
        connecting.put(sock)
        wait_until(until)
        return Link(sock, *arguments, **options)

    monkeypatch.setattr(network, "Link", late_link)
    with socket.create_server(("127.0.0.1", 0)) as server:
        dialer = policy.communication.maintain(*server.getsockname(), SECRET)
        with connecting.get(timeout=60) as sock:
            yield dialer, sock


@pytest.mark.parametrize("knows_dialer", [True, False])
def test_a_node_that_closes_while_it_dials_keeps_no_connection(
    monkeypatch: pytest.MonkeyPatch, knows_dialer: bool
) -> None:
    """It does not know a dialer yet that another thread is creating."""
    policy = DefaultPolicy(limits=QUIET)
    reactor = policy.communication.reactor

    def is_closing() -> bool:
        return policy.communication._closed if knows_dialer else reactor.stopping

    with while_dialing(policy, monkeypatch, until=is_closing) as (dialer, sock):
        if not knows_dialer:
            policy.communication._dialers.remove(dialer)
        policy.close()
        assert sock.fileno() == -1


def test_a_dialer_that_is_forgotten_while_it_connects_keeps_no_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client of replicas forgets its dialers when it is closed."""
    forgotten = threading.Event()
    with (
        DefaultPolicy(limits=QUIET) as policy,
        while_dialing(policy, monkeypatch, forgotten.is_set) as (dialer, sock),
    ):
        policy.communication.forget_dialer(dialer)
        forgotten.set()
        with policy.communication.paused():  # the I/O thread has made the link by now
            assert not policy.communication._links


class Faulty:
    low_priority = False

    def ready(self, mask: int) -> None: ...

    def patrol(self) -> Patrol:
        raise MemoryError


def test_an_error_in_a_patrol_does_not_end_the_io_thread() -> None:
    errors: list[BaseException] = []
    reactor, done = Reactor("test", failed=errors.append), threading.Event()
    try:
        reactor.patrol(Faulty())
        wait_until(lambda: errors)
        reactor.call_soon(done.set)
        assert done.wait(30)
    finally:
        reactor.close()


def test_the_old_address_of_a_peer_that_has_moved_is_still_dialed() -> None:
    """Another node may take the address over, as happens when containers restart in a different order."""
    with (
        node("a") as (a, _),
        node("moves", port=free_port()) as (moves, old),
        DefaultPolicy(limits=FAST) as successor,
    ):
        dialer = a.communication.maintain("127.0.0.1", old.port, SECRET)
        wait_until(lambda: dialer.state is DialerState.UP)
        old.close()
        a.add_peer(moves.listen("127.0.0.1:0", SECRET).address, SECRET)
        attempts = dialer.attempts
        wait_until(lambda: dialer.attempts > attempts + 1, "the old address is dialed")
        successor.listen(old.address, SECRET)
        wait_until(lambda: dialer.peer_id == successor.global_id, "the successor is found")


def test_a_balanced_address_that_led_to_the_node_itself_is_dialed_again() -> None:
    with node("a") as (a, at_a), node("b") as (b, at_b), slow_line(at_a.port) as balancer:
        events: list[str] = []
        a.communication.events.subscribe(lambda kind, _: events.append(kind))
        dialer = a.communication.maintain("127.0.0.1", balancer.port, SECRET)
        wait_until(lambda: dialer.attempts >= 3)
        assert dialer.state is DialerState.SELF
        balancer.target = at_b.port
        wait_until(lambda: "link_up" in events)
        assert (dialer.peer_id, events) == (b.global_id, ["dial_failed", "link_up"])


def test_a_dial_that_is_refused_at_once_leaves_no_dialer(monkeypatch):
    """Locks and stores share the dialers of their policy, and would take such a one for the link to that address."""
    with DefaultPolicy() as policy:
        reactor = policy.communication.reactor
        call_soon = reactor.call_soon

        def call_and_let_it_fail(call):
            call_soon(call)
            if isinstance(dialer := getattr(call, "__self__", None), Dialer):
                wait_until(lambda: dialer.closed, "the refusal")

        monkeypatch.setattr(reactor, "call_soon", call_and_let_it_fail)
        with pytest.raises(Unreachable):
            policy.communication.add_tcpip_peer("127.0.0.1", free_port(), new_secret())
        assert policy.communication.dialers == []
