"""The listeners, dialers and links of one node or client.

Link events arrive in the thread that reads the link. `PeerTable` updates the list of peers; requests go to the
`RequestServer`.

Everything unauthenticated is cheap: at most 128 connections that have not proved the secret, no TLS object before the
first byte.
"""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import cast

from laila.errors import (
    AccessDenied,
    AuthenticationFailed,
    BadConfig,
    Closed,
    LailaError,
    PeerLost,
    SelfPeer,
    Unreachable,
)
from laila.net.callers import CredentialGate
from laila.net.dialer import Dialer
from laila.net.events import Events
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.peer_table import PeerTable
from laila.net.remote_nodes import LinkedNode, LinkInfo
from laila.net.stats import Stats
from laila.net.transport.backlogs import Backlogs
from laila.net.transport.handshakes import Handshakes
from laila.net.transport.link import Link
from laila.net.transport.memory_budget import MemoryBudget
from laila.net.transport.multiplexer import Budgets, LinkState, Multiplexer, RequestServer, finish_calls
from laila.net.transport.reactor import Reactor
from laila.net.transport.tcp import ContextCache, Listener, ServerSocket, check_address
from laila.net.wire.messages import Hello
from laila.system.display.prompt import Completable
from laila.system.open_files import leaves_spare_descriptors
from laila.system.runtime import interrupts
from laila.system.runtime.forks import FORKED, unlocked_in_child
from laila.trust.authorities import holder_of
from laila.trust.identity import Identity, principal_of
from laila.trust.keyring import Role, Secret, keyring_of
from laila.version import full_version

_NO_FILES = "this process is near its limit of open files; raise it (ulimit -n, LimitNOFILE)"
_INTERNAL_BUDGET = 32 << 20
_MIN_READ_AHEAD = 16 << 20
DRAIN_TIMEOUT = 5.0
"""Seconds without progress after which an exiting process stops waiting for the answers to its calls."""
_LINGER_TIMEOUT = 2.0
"""Seconds, within the grace period, that peers get to read what the kernel still buffers for them."""
GOODBYE_TIMEOUT = 2.0
"""Seconds, within the grace period, that peers get to answer a goodbye."""
NODE_RESERVE = 64
"""The number of links beyond `max_links` that only other nodes get, so that clients cannot keep them out."""


def drain_timeout() -> float:
    """Return `DRAIN_TIMEOUT`, or the shorter time that a program waits after Ctrl-C."""
    return interrupts.patience() if interrupts.follows_ctrl_c() else DRAIN_TIMEOUT


class Network[Peer: LinkedNode](Completable):
    """Keeps links to other nodes. `server` answers their requests, and `peers` has a proxy for each of them."""

    def __init__(
        self,
        identity: Identity,
        name: str,
        limits: Limits,
        peers: PeerTable[Peer],
        server: RequestServer,
        stats: Stats,
    ) -> None:
        self.identity = identity
        self.name = name
        self.limits = limits
        self.peers = peers
        self.stats = stats
        self.events = Events()
        self.instance = secrets.token_hex(8)
        self.stop_reason = ""
        """Why no further calls may be made, from the moment at which `stop` begins."""
        self.dialing = unlocked_in_child(threading.Lock())
        """Held by those who share dialers, while they look one up or give one up."""
        self.gate: CredentialGate | None = None
        """Without one, named credentials are refused."""
        self._delegation = b""
        self._server = server
        self._budgets = Budgets(
            MemoryBudget(limits.body_budget),
            MemoryBudget(_INTERNAL_BUDGET),
            Backlogs(max(limits.body_budget // 2, 2 * limits.outbox)),
            MemoryBudget(max(limits.body_budget // 2, _MIN_READ_AHEAD)),
        )
        self._reactor: Reactor | None = None
        self._reactor_lock = unlocked_in_child(threading.Lock())
        self._listeners: dict[Listener, ServerSocket] = {}
        self._dialers: list[Dialer] = []
        self._links: dict[Link, Dialer | ServerSocket] = {}
        self._handshakes = Handshakes(limits.max_unauthenticated)
        self._closed = False
        self.forked = False
        """Whether this is the copy in a forked child."""

    @property
    def connections(self) -> list[Listener]:
        """The node's listeners."""
        return list(self._listeners)

    def add_connection(self, protocol: Listener) -> Listener:
        """Start a listener and return it. Afterwards `protocol.port` is the bound port.

        Raises:
            BadConfig: The address cannot be bound, the listener was already added, or its secret is a credential.
            Unreachable: The host name does not resolve.
        """
        if protocol in self._listeners:
            raise BadConfig(f"{protocol!r} was already added")
        self._listeners[protocol] = ServerSocket(
            protocol, self.identity, self.reactor, self._accepted, self._handshakes.free_a_slot
        )
        protocol._stop = lambda: self._close_listener(protocol)
        return protocol

    def remove_connection(self, protocol: Listener) -> None:
        """Stop listening on an address, and close the links that were accepted there. Raises BadConfig."""
        listener = self._listeners.pop(protocol, None)
        if listener is None:
            raise BadConfig(f"{protocol!r} was not added here")
        self._run(listener.close)
        for link, source in self._links.copy().items():
            if source is listener:
                self._close_link(link)

    def _close_listener(self, listener: Listener) -> None:
        if not self._closed and listener in self._listeners:
            self.remove_connection(listener)

    def maintain(
        self,
        host: str,
        port: int,
        secret: Secret | None = None,
        *,
        also_accept: Sequence[str] = (),
        first: Future | None = None,
        until: float = 0.0,
        any_address: bool = False,
        permanent: bool = False,
    ) -> Dialer:
        """Keep a link to `host:port`: dial in the background until the node answers, and again after every loss.

        If `first` is given, it receives the peer's id, or the error of the first attempt, after which dialing stops.
        A handshake that a busy node drops is tried again until the monotonic time `until`.
        With `any_address`, the addresses of a host name are tried in random order, so that clients spread over them.
        A later dialer of the same address replaces this one, unless it is `permanent`, as for a configured peer.
        """
        check_address(host, port)
        keyring = keyring_of(secret, also_accept)
        # Creating a context takes 2 ms, so dialers with the same secrets share one.
        shared = (
            dialer.context for dialer in self.dialers if dialer.context.keyring.interchangeable(keyring)
        )
        context = next(shared, None) or ContextCache(self.identity, keyring, server=False)
        dialer = Dialer(
            self, host, port, context, first=first, until=until, any_address=any_address, permanent=permanent
        )
        self._dialers.append(dialer)  # first, because a refused attempt removes it at once
        dialer.start()
        return dialer

    def remove_peer(self, peer_id: str) -> None:
        """Close the link to a peer and stop dialing it. Raises UnknownPeer."""
        peer = self.peers[peer_id]
        for dialer in self.dialers:
            if dialer.peer_id == peer_id:
                self.forget_dialer(dialer)
        self.peers.remove(peer_id)
        if peer.link is not None:
            self._close_link(peer.link)

    def links(self) -> list[LinkInfo]:
        """Return the state of the link to every known peer."""
        return [peer.info() for peer in list(self.peers.values())]

    @property
    def dialers(self) -> list[Dialer]:
        return list(self._dialers)

    def stop(self, grace: float | None = None) -> None:
        """Close listeners and dialers immediately, and links after at most `grace` seconds for calls in flight.

        With `grace=None`, links close once this process's own calls have finished, or made no progress for 5 seconds,
        or for one after Ctrl-C.
        """
        self.stop_reason = self.stop_reason or "this node was closed"
        patience = drain_timeout()
        for link in list(self._links):
            link.end_long_polls()
        if grace is None:
            finish_calls(self._links, patience)
        self._closed = True
        if self._reactor is None:
            return
        if self._dialers or self._listeners:
            self._run(self._stop_connecting)
        end = time.monotonic() + (grace or 0.0)
        while time.monotonic() < end and any(link.parked for link in list(self._links)):
            time.sleep(0.002)  # a retired link takes no more requests, not even queued ones
        for link in list(self._links):
            link.review_bodies()
            link.retire("closing", "it is stopping")
        # A request may be on its way until the other side has said goodbye too, and it must get an answer.
        soon = min(end, time.monotonic() + GOODBYE_TIMEOUT)
        while time.monotonic() < soon and any(link.expects_requests for link in list(self._links)):
            time.sleep(0.002)
        while time.monotonic() < end and any(not link.idle for link in list(self._links)):
            time.sleep(0.01)
        for link in list(self._links):
            link.end_output()
        end = min(end, time.monotonic() + _LINGER_TIMEOUT)
        while time.monotonic() < end and any(link.state is LinkState.OPEN for link in list(self._links)):
            time.sleep(0.01)
        for link in list(self._links):
            self._close_link(link)
        self._reactor.close()
        self.peers.clear()

    def _stop_connecting(self) -> None:
        """Close dialers and listeners. Runs in the I/O thread, where a new link may be only partly set up."""
        for dialer in self.dialers:
            self.forget_dialer(dialer)
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def abandon(self) -> None:
        """Release all links in a forked child: it has no I/O thread, and the links belong to the parent."""
        self._closed = True
        self.forked = True
        self.stop_reason = FORKED
        if self._reactor is not None:
            self._reactor.stopping = True  # under gevent the thread is a greenlet, which the child has too
        self._reactor = None
        for listener in self._listeners.values():
            listener.abandon()
        for link in list(self._links):
            link.abandon()

    # ---- for dialers and proxies ----

    @property
    def reactor(self) -> Reactor:
        """The I/O thread, started on first use."""
        with self._reactor_lock:
            if self._closed:
                raise Closed(FORKED if self.forked else "this node was closed; make another policy")
            if self._reactor is None:
                self._reactor = Reactor(
                    f"laila-io-{self.name}", spin=self.limits.spin, failed=self.events.crashed
                )
                self._reactor.call_later(self.limits.ping_interval / 4, self._tick)
            return self._reactor

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the I/O thread from serving anything during the block."""
        waiting = threading.Event()
        resumed = threading.Event()

        def wait() -> None:
            waiting.set()
            resumed.wait()

        self.reactor.call_soon(wait)
        try:
            waiting.wait()
            yield
        finally:
            resumed.set()

    def act_for(self, principal: Identity | None) -> None:
        """Have the nodes that are dialed from now on apply the access rules of another key to this one."""
        self._delegation = b"" if principal is None else principal.delegation(self.identity.node_id)

    def is_connected(self, peer_id: str) -> bool:
        peer = self.peers.get(peer_id)
        return peer is not None and peer.connected

    def advertised_address(self, peer_id: str) -> str | None:
        """Return the address that a peer advertises: "" if it does not listen, and None if it is not connected."""
        peer = self.peers.get(peer_id)
        link = peer.link if peer is not None and peer.connected else None
        return link.peer.listen if link is not None and link.peer is not None else None

    def forget_dialer(self, dialer: Dialer) -> None:
        dialer.close()
        if dialer in self._dialers:
            self._dialers.remove(dialer)

    def add_link(
        self, sock: socket.socket, address: str, context: ContextCache, source: Dialer | ServerSocket
    ) -> Link | None:
        """Start a link on this socket. If the node is shutting down, close the socket and return None."""
        try:
            reactor = self.reactor
        except Closed:
            sock.close()
            return None
        held = context.keyring.secrets
        link = Link(
            sock,
            address,
            context=context,
            dialed=isinstance(source, Dialer),
            hello=self._hello(),
            owner=self,
            server=self._server,
            reactor=reactor,
            limits=self.limits,
            budgets=self._budgets,
        )
        link.credentials.secrets = held
        self._links[link] = source
        if self._closed:  # `stop` has begun meanwhile, and may have missed this link
            self._close_link(link)
        return link

    # ---- links' owner ----

    def authenticated(self, link: Link) -> None:
        source = self._links.get(link)
        link.identify(() if source is None else source.context.keyring.secrets)
        if link.dialed:  # an accepted link may act for another key, which only its hello shows
            self._require_admission(link)

    def _require_admission(self, link: Link) -> None:
        # A node that has dialed itself learns that from the hello.
        if link.peer_id != self.identity.node_id and not self._admits(link, link.principal):
            raise AuthenticationFailed(f"node {link.principal} is not in this node's list of allowed nodes")

    def _admits(self, link: Multiplexer, node_id: str) -> bool:
        """Whether a node may use this link: as its peer, or with calls that the peer relays."""
        source = self._links.get(cast("Link", link))
        allowed = source.protocol.allow if isinstance(source, ServerSocket) else None
        return allowed is None or node_id in allowed

    def vet(self, link: Link, proceed: Callable[[], None]) -> None:
        def decide(refusal: LailaError | None) -> None:
            if link.state is not LinkState.HELLO:
                return
            try:
                if refusal is not None:
                    raise refusal
                proceed()
            except LailaError as error:
                link.refuse(error)
            link.flush()

        def decided(refusal: LailaError | None) -> None:
            with suppress(Closed):  # its links are being closed too
                self.reactor.call_soon(partial(decide, refusal))

        assert link.named is not None
        if self.gate is None:
            raise AuthenticationFailed(
                f"{self.name or 'this peer'} is a program, and only `laila node` accepts named credentials"
            )
        self.gate.admit(link.named, decided)

    def hello_received(self, link: Link, hello: Hello) -> None:
        source = self._links.get(link)
        if isinstance(source, Dialer) and source.closed:
            raise Closed(f"{link.address}: dialing was cancelled")
        if source is not None:  # a handshake may have been drawn out until after a rotation
            link.require_secret(source.context.keyring.secrets)
        if not link.dialed:
            if hello.delegation:
                link.principal = principal_of(hello.delegation, link.peer_id)
            self._require_admission(link)
        self._handshakes.end(link, succeeded=True)
        if not link.dialed and not self._has_capacity_for(link, hello):
            text = (
                f"{self.name or 'the node'} has reached max_links={self.limits.max_links}; try again later, use "
                "another node, or give this one more memory or a larger max_links"
            )
            link.refuse(Unreachable(text), "max_links")
            return
        stale = self.peers.admit(link, hello, self.limits.ping_interval)
        if stale is not None:
            stale.fail(PeerLost(f"{stale.where()} was restarted"), "replaced")

    def opened(self, link: Link) -> None:
        peer, duplicate = self.peers.attach(link)
        self.stats.links_opened += 1
        source = self._links.get(link)
        if isinstance(source, Dialer):
            source.opened(link)
            # The program dialed the same address again. The newest dialer keeps the link; the others would open more
            # links.
            for other in self.dialers:
                if other.link is not None and other.link.state in (LinkState.HANDSHAKE, LinkState.HELLO):
                    continue  # the other side may have taken that link already, and given up this one for it
                is_same = (other.peer_id, other.address) == (source.peer_id, source.address)
                if is_same and other is not source and not other.is_permanent:
                    self.forget_dialer(other)
        if duplicate is not None:
            duplicate.retire_duplicate()
        if duplicate is not link:
            self.events.emit("link_up", **peer.info().as_dict(), **_credential_of(link))
        if source is not None and len(held := source.context.keyring.secrets) > 1:
            link.prove_secrets(held)  # the handshake has proved only the first

    def may_close(self, link: Link) -> bool:
        return self.peers.may_close(link)

    def denied(self, link: Link, error: AccessDenied) -> None:
        name = "" if link.peer is None else link.peer.name
        self.events.emit(
            "denied", peer_name=name, address=link.address, error=error.message, **_credential_of(link)
        )

    def lost(self, link: Link, error: LailaError) -> None:
        source = self._links.pop(link, None)
        self._handshakes.end(link, succeeded=False)
        self.stats.bytes_in += link.bytes_in
        self.stats.bytes_out += link.bytes_out
        established = link.peer is not None
        if not established:
            if not (link.dialed or isinstance(error, SelfPeer)):
                self.stats.refused[link.reason] += 1
                self.events.emit(
                    "refused",
                    address=link.address,
                    reason=link.reason,
                    error=error.message,
                    **_credential_of(link),
                )
        else:
            self.stats.links_lost += 1
            self._peer_lost(link, error)
        if isinstance(source, Dialer) and not self._closed:
            self.reactor.call_soon(lambda: source.lost(error, established=established))

    def _peer_lost(self, link: Link, error: LailaError) -> None:
        peer = self.peers.detach(link, kept=self._is_dialed(link.peer_id))
        if peer is None:
            return
        self.events.emit(
            "link_lost",
            **peer.info().as_dict(),
            reason=link.reason,
            error=error.message,
            **_credential_of(link),
        )
        if not self._closed:
            for dialer in self.dialers:
                if dialer.peer_id == link.peer_id:
                    self.reactor.call_soon(dialer.peer_lost)

    def _is_dialed(self, peer_id: str) -> bool:
        return any(dialer.peer_id == peer_id for dialer in self._dialers)

    # ---- inside ----

    def _accepted(self, sock: socket.socket, address: str, listener: ServerSocket) -> None:
        if not leaves_spare_descriptors(sock.fileno()):
            self.stats.refused["open_files"] += 1
            self.events.emit("refused", address=address, reason="open_files", error=_NO_FILES)
            sock.close()
        elif (link := self.add_link(sock, address, listener.context, listener)) is not None:
            self._handshakes.begin(link)

    def _has_capacity_for(self, link: Link, hello: Hello) -> bool:
        """Whether an accepted link may open. Only the hello tells a node from a client that has the same secret."""
        allowed = self.limits.max_links
        if link.role is Role.NODE and hello.listen:
            allowed += NODE_RESERVE
        return len(self._links) - len(self._handshakes) <= allowed  # this link is counted already

    def _hello(self) -> Hello:
        listen = next((protocol.advertise for protocol in self._listeners), "")
        return Hello(
            node_id=self.identity.node_id,
            name=self.name,
            instance=self.instance,
            listen=listen,
            software=full_version(),
            max_requests=self.limits.max_requests,
            max_body=self.limits.max_body,
            delegation=self._delegation,
        )

    def _tick(self) -> None:
        now = time.monotonic()
        for link, source in self._links.copy().items():
            link.tick(now)
            held = source.context.keyring.secrets
            if link.state is not LinkState.OPEN:
                continue
            if (
                link.named is not None
                and self.gate is not None
                and (ended := self.gate.revocation(link.named))
            ):
                link.refuse(ended)
            elif held != link.credentials.secrets:
                self._follow_secrets(link, held)
        self.peers.expire(now - self.limits.linger, self._is_dialed, self.limits.max_links + NODE_RESERVE)
        if not self._closed:
            self.reactor.call_later(self.limits.ping_interval / 4, self._tick)

    def _follow_secrets(self, link: Link, held: tuple[str, ...]) -> None:
        """A link keeps the role and the grants of its handshake, so another credential needs another link."""
        is_replaced = holder_of(held[0]) != holder_of(link.credentials.secrets[0])
        link.prove_secrets(held)
        if is_replaced:
            link.retire("closing", "this client has got another credential")
            link.end_long_polls()

    def _close_link(self, link: Link) -> None:
        link.retire("closing", "the node closed the link")
        link.fail(PeerLost(f"the link to {link.where()} was closed here"), "goodbye")

    def _run(self, call: Callable[[], object]) -> None:
        """Run `call` in the I/O thread and wait for it, at most 5 seconds."""
        reactor = self.reactor if not self._closed else self._reactor
        assert reactor is not None
        if reactor.inside:
            call()
            return
        done = threading.Event()
        reactor.call_soon(call)
        reactor.call_soon(done.set)  # the calls run in order, even after one of them raised
        done.wait(5.0)


def _credential_of(link: Link) -> dict[str, str]:
    return {} if link.named is None else {"credential": link.named.name}
