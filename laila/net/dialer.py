"""A dialer keeps one outgoing link open, and redials with exponential backoff and jitter."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from enum import Enum
from functools import partial
from typing import Protocol

from laila.errors import Closed, LailaError, SelfPeer, Unreachable
from laila.net.events import Events
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.transport.link import Link
from laila.net.transport.multiplexer import LinkState
from laila.net.transport.reactor import Reactor
from laila.net.transport.tcp import ContextCache, is_literal, resolve, start_connect
from laila.system.host_port import format_address
from laila.system.runtime.jitter import jitter

_STABLE_AFTER = 5.0
"""Seconds after which a link counts as stable; when it is lost, the pauses start again from the shortest."""
MAX_DOUBLINGS = 4
"""How often the retry delay may double after the other side has dropped a first handshake, as a busy node may."""
_MIN_REDIAL_INTERVAL = 0.1
"""Minimum seconds between a failed attempt and one that a caller asks for."""
_SELF_BACKOFF_FACTOR = 6
"""The longest pause for an address that leads to this node, as a multiple of `reconnect_max`."""
_DROPPED = {"closed", "broken", "silent"}
"""Reasons for losing a link that do not indicate a mistake on this node."""


class DialerState(Enum):
    CONNECTING = "connecting"
    UP = "up"
    WAITING = "waiting"
    SELF = "self"
    """The address has led only to this node so far. It is still dialed: a load balancer may choose another node."""
    CLOSED = "closed"


class DialerOwner(Protocol):
    """The methods of a node that its dialers use."""

    limits: Limits
    events: Events

    @property
    def reactor(self) -> Reactor: ...
    def advertised_address(self, peer_id: str) -> str | None: ...
    def add_link(
        self, sock: socket.socket, address: str, context: ContextCache, source: Dialer
    ) -> Link | None: ...
    def forget_dialer(self, dialer: Dialer) -> None: ...


class Dialer:
    """Dials one address. Runs in the I/O thread, except name resolution, which may block."""

    def __init__(
        self,
        communication: DialerOwner,
        host: str,
        port: int,
        context: ContextCache,
        *,
        first: Future | None,
        until: float = 0.0,
        any_address: bool = False,
        permanent: bool = False,
    ) -> None:
        self.host = host
        self.port = port
        self.address = format_address(host, port)
        self.is_permanent = permanent
        self.state = DialerState.CONNECTING
        self.closed = False
        """Set permanently by `close`, from any thread; the I/O thread may change `state` at the same moment."""
        self.last_error: LailaError | None = None
        self.peer_id = ""
        self._advertised: str | None = ""
        """The address that the peer advertised on this dialer's last link."""
        self.attempts = 0
        self.link: Link | None = None
        self._communication = communication
        self.context = context
        self._first = first
        self._until = until
        self._any_address = any_address
        self._was_turned_away = False
        """Whether the last handshake has ended because the node had no capacity."""
        self._drops = 0
        self._addresses: list[tuple[socket.AddressFamily, tuple[object, ...]]] = []
        self._backoff = communication.limits.reconnect_min
        self._up_at = 0.0
        self._failed_at = 0.0

    def start(self) -> None:
        self._communication.reactor.call_soon(self._attempt)

    def __repr__(self) -> str:
        return f"<Dialer {self.address} {self.state.value}>"

    def close(self) -> None:
        """Stop dialing. An established link stays open."""
        self.closed = True
        self.state = DialerState.CLOSED
        link = self.link
        if link is not None and link.state is not LinkState.OPEN:
            link.refuse(Closed(f"{self.address}: dialing was cancelled"))
        first, self._first = self._first, None
        if first is not None:
            first.reject(Closed(f"{self.address}: this node was closed while it was dialing"))

    def redial(self) -> bool:
        """Cut the backoff short because a call needs the link, and return whether an attempt starts.

        No attempt starts right after a failure, or after one that a retry cannot fix, such as a wrong secret.
        Nor does one start at a node that is full: each refusal costs it a handshake.
        """
        error = self.last_error
        if self.state is not DialerState.WAITING or error is None or not error.retryable:
            return False
        if self._was_turned_away or time.monotonic() - self._failed_at < _MIN_REDIAL_INTERVAL:
            return False
        self._communication.reactor.call_soon(partial(self._retry, self.attempts))
        return True

    def resolve_again(self) -> None:
        """Dial the address although a link is up, because it may lead to another node now."""

        def attempt() -> None:
            if self.state is DialerState.UP and not is_literal(self.host):
                self._advertised = None
                self._attempt()

        self._communication.reactor.call_soon(attempt)

    # ---- in the I/O thread ----

    def _retry(self, attempts: int) -> None:
        """Dial, unless there was another attempt meanwhile: both `redial` and a timer may end the same pause."""
        if attempts == self.attempts and self.state is not DialerState.UP:
            self._attempt()

    def _has_other_link(self) -> bool:
        """Return whether the peer is connected and has not moved. If it has, another node may have this address now."""
        advertised = self._communication.advertised_address(self.peer_id)
        return advertised is not None and advertised == self._advertised

    def _attempt(self) -> None:
        if self.closed:
            return
        if self._has_other_link():
            self.state = DialerState.UP  # the peer has dialed this node in the meantime
            return
        if self.state is not DialerState.SELF:
            self.state = DialerState.CONNECTING
        self.attempts += 1
        if is_literal(self.host):
            self._resolved(resolve(self.host, self.port))
            return
        try:
            threading.Thread(target=self._resolve, name="laila-dns", daemon=True).start()
        except RuntimeError as error:
            self._failed(Unreachable(f"{self.host} cannot be resolved now: {error}"))

    def _resolve(self) -> None:
        """Resolve the name in a thread of its own, and continue in the I/O thread."""
        try:
            then = partial(self._resolved, resolve(self.host, self.port))
        except LailaError as error:
            then = partial(self._failed, error)
        with contextlib.suppress(Closed):  # this node has been closed meanwhile
            self._communication.reactor.call_soon(then)

    def _resolved(self, addresses: list[tuple[socket.AddressFamily, tuple[object, ...]]]) -> None:
        if isinstance(self.last_error, SelfPeer):  # the name may have the addresses of other nodes too
            jitter.shuffle(addresses)
        elif self._any_address and addresses:
            preferred_family = addresses[0][0]
            jitter.shuffle(addresses)
            addresses.sort(key=lambda address: address[0] != preferred_family)
        self._addresses = addresses
        self._next_address(Unreachable(f"{self.address} has no address"))

    def _next_address(self, error: LailaError) -> None:
        if self.closed:
            return
        while self._addresses:
            family, address = self._addresses.pop(0)
            try:
                sock = start_connect(family, address)
            except OSError as problem:
                error = Unreachable(f"{self.address} cannot be reached: {problem.strerror or problem}")
                continue
            self.link = self._communication.add_link(sock, self.address, self.context, self)
            if self.closed:  # another thread has closed it meanwhile, and may have missed the link
                self.close()
            return
        self._failed(error)

    def opened(self, link: Link) -> None:
        """The handshake of the link is complete."""
        if self.closed:
            return
        self.state = DialerState.UP
        assert link.peer is not None
        self.peer_id = link.peer_id
        self._advertised = link.peer.listen
        self.last_error = None
        self._up_at = time.monotonic()
        self._addresses = []
        first, self._first = self._first, None
        if first is not None:
            first.resolve(link.peer_id)

    def lost(self, error: LailaError, *, established: bool) -> None:
        """The link ended, or its handshake failed."""
        reason = "" if established or self.link is None else self.link.reason
        self._was_turned_away = reason == Unreachable.__name__  # the code of its goodbye
        self.link = None
        if self.closed:
            return
        if not established and isinstance(error, Unreachable) and self._addresses:
            self._next_address(error)
            return
        if reason in _DROPPED and self._first is not None:
            self._drops += 1
            pause = jitter.uniform(0.05, 0.1) * 2 ** min(self._drops, MAX_DOUBLINGS)
            if time.monotonic() + pause < self._until:
                self.last_error = error
                self._attempt_later(pause)
                return
        if established and self._has_other_link():
            self.state = DialerState.UP
            return
        if established and time.monotonic() - self._up_at > _STABLE_AFTER:
            self._backoff = self._communication.limits.reconnect_min
        self._failed(error)

    def _failed(self, error: LailaError) -> None:
        if self.closed:
            return
        self._failed_at = time.monotonic()
        self.last_error = error
        first, self._first = self._first, None
        if first is not None:  # the caller of add_tcpip_peer gets the error and decides
            self._communication.forget_dialer(self)
            first.reject(error)
            return
        # An address that has led to this node is still its own while it cannot be reached, unless it led elsewhere too.
        was_self = self.state is DialerState.SELF
        is_self = isinstance(error, SelfPeer) or (was_self and isinstance(error, Unreachable))
        self.state = DialerState.SELF if is_self and not self.peer_id else DialerState.WAITING
        if not (was_self and is_self):
            self._communication.events.emit(
                "dial_failed", address=self.address, kind=type(error).__name__, error=error.message
            )
        pause = self._backoff * jitter.uniform(0.5, 1.5)
        self._attempt_later(pause)
        longest = self._communication.limits.reconnect_max
        self._backoff = min(
            longest * _SELF_BACKOFF_FACTOR if self.state is DialerState.SELF else longest, self._backoff * 2
        )

    def _attempt_later(self, seconds: float) -> None:
        with contextlib.suppress(Closed):  # this node is closing
            self._communication.reactor.call_later(seconds, partial(self._retry, self.attempts))

    def peer_lost(self) -> None:
        """The peer lost a link, which may have been one that the peer dialed. Dial it again if no link is left."""
        if self.state is DialerState.UP and self.link is None:
            self._attempt()
