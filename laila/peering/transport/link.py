"""A link: one connection to another node, from the first packet to the last.

The channel moves bytes; the link handles requests and their answers, the hello, keepalive and the end. Each call is
removed from `pending` exactly once, and the code that removes it completes it.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial
from typing import Protocol

from ... import errors
from ...codec import Buffer
from ...common.buffers import ReceiveBudget
from ...common.limits import Limits
from ...errors import (
    AuthenticationFailed,
    Busy,
    Closed,
    DeadlineExceeded,
    LailaError,
    LimitExceeded,
    LinkError,
    PeerLost,
    ProtocolError,
    Unreachable,
)
from ...futures import Future
from ..keyed_executor import EntryOrder, PendingCall
from ..wire import frames as wire
from ..wire.frames import MAX_INLINE, FrameKind, needs_credit
from ..wire.messages import Hello, pack_error, unpack_error
from ..wire.session import Phase
from .channel import Channel
from .reactor import Reactor
from .tls import explain, peer_identity

_COALESCE = 700
"""While answers are pending, small requests are collected up to this many bytes (about twelve requests) before they are
sent. Measured: with less there are more system calls; with much more the other side is idle while this one writes.
"""
_LEAST_TICKS = 4
_LOOKS = 4
"""Number of checks within one request timeout whether bodies make progress."""
_ENDS = (ssl.SSLEOFError, ssl.SSLZeroReturnError)


class LinkState(Enum):
    HANDSHAKE = "handshake"
    """TCP and TLS."""
    HELLO = "hello"
    OPEN = "open"
    CLOSED = "closed"


_OPEN = LinkState.OPEN  # needed for every message, and looking up members of an enum is slow


class LinkListener(Protocol):
    """The node that owns a link. Its methods are called in the reading thread and must not block."""

    def authenticated(self, link: Link) -> None:
        """The other side proved the secret and `link.peer_id`. Raise AuthenticationFailed to refuse it."""

    def greeted(self, link: Link, hello: Hello) -> None:
        """The other side said hello. Raise LinkError to refuse it."""

    def requested(self, link: Link, request: wire.Request) -> None: ...
    def opened(self, link: Link) -> None: ...
    def may_part(self, link: Link) -> bool:
        """Whether a retired link may be closed: not before the link that replaces it is up."""

    def lost(self, link: Link, error: LailaError) -> None: ...


class Link(Channel):
    """One connection to another node."""

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        *,
        context: Callable[[], ssl.SSLContext],
        dialed: bool,
        hello: Hello,
        owner: LinkListener,
        reactor: Reactor,
        limits: Limits,
        budget: ReceiveBudget,
    ) -> None:
        self.address = address
        self.state = LinkState.HANDSHAKE
        self.peer_id = ""
        self.peer: Hello | None = None
        self.error: LailaError | None = None
        self.reason = ""
        """A short word for the reason of the end, for counters."""
        self.since = time.monotonic()
        self.rtt: float | None = None
        self.requests_out = self.errors = 0
        self.serving = 0
        """Number of requests of the other side without an answer yet."""
        self.retired_as = ""
        """The code of the goodbye that was sent or received."""
        self.retired_at = 0.0
        self.pending: dict[int, tuple[PendingCall, float]] = {}
        """The calls without an answer, and their deadlines, by request id."""
        self._answering: tuple[PendingCall, float] | None = None
        self._order = EntryOrder()
        self._moving: set[int] = set()
        self._looked = self.since
        self._owner = owner
        self._limits = limits
        self._budget = budget
        self._accepted = 0
        self._served: dict[int, int] = {}
        """The bytes of large requests that are being served: a pool may still have to write them."""
        self._asked_at: float | None = None
        """When the silent peer was asked for a sign of life."""
        self._ticks = 0
        super().__init__(sock, context, dialed=dialed, hello=hello, reactor=reactor, spin=limits.spin)

    def __repr__(self) -> str:
        way = "to" if self.dialed else "from"
        return f"<Link {way} {self.address} {self.state.value} peer={self.peer_id or '?'}>"

    @property
    def idle(self) -> bool:
        """Whether nothing is in flight in either direction."""
        with self.lock:  # while another thread sends, its bytes are neither in the session nor left over
            return self._idle_locked()

    def _idle_locked(self) -> bool:
        return not (self.calling or self.serving or self.session.bodies or self.has_output)

    @property
    def calling(self) -> bool:
        return bool(self.pending or self._order.last)

    @property
    def parked(self) -> bool:
        """Whether calls wait for an earlier one on the same entry, and are not sent yet."""
        return bool(self._order.last)

    def unfinished(self, newest: dict[Link, int]) -> tuple[int, int]:
        """The number of calls without an answer, and the bytes of bodies that are still to be sent. Calls after the
        first question with the same `newest` do not count, except those that waited for others even then.
        """
        with self.lock:
            parked = self.parked
            if parked:
                newest.pop(self, None)  # they get their ids later
            last = self.session.newest if parked else newest.setdefault(self, self.session.newest)
            return parked + sum(one <= last for one in list(self.pending)), self.session.unsent

    # ---- requests ----

    @property
    def has_room(self) -> bool:
        """Whether less than half of the allowed calls are in flight, so that a further one does not wait."""
        return (
            self.peer is not None and 2 * (len(self.pending) + self._order.waiting) < self.peer.max_requests
        )

    def submit(
        self,
        envelope: bytes,
        buffers: Sequence[Buffer],
        call: PendingCall,
        timeout: float,
        ids: Sequence[str] = (),
    ) -> None:
        """Queue a request, behind earlier ones on the entries `ids`. `call` gets the reply or the error.

        Raises PeerLost, Busy, LimitExceeded.
        """
        assert self.peer is not None
        if len(self.pending) + self._order.waiting >= self.peer.max_requests:
            self._make_room(self.peer.max_requests, time.monotonic() + timeout)
        large = needs_credit(envelope, buffers) if buffers else len(envelope) > MAX_INLINE
        if large or self._order.last:
            self._order.submit(ids, call, partial(self._submit, envelope, buffers, timeout), large=large)
        else:
            self._submit(envelope, buffers, timeout, call)

    def _submit(self, envelope: bytes, buffers: Sequence[Buffer], timeout: float, call: PendingCall) -> None:
        with self.lock:
            if self.state is not _OPEN or self.session.said_goodbye:
                raise PeerLost(f"{self.where()} is not connected; {call.what} was not sent", executed="no")
            alone = not self.pending
            request_id = self.session.request(envelope, buffers)
            self.pending[request_id] = (call, time.monotonic() + timeout)
            self.requests_out += 1
            self.send_locked(alone or self.session.out_bytes >= _COALESCE)

    def _make_room(self, most: int, deadline: float) -> None:
        """Wait until fewer than `most` calls have no answer. Calls that wait for others count too: the reading thread
        sends these, and it cannot wait until the peer takes more.
        """
        if self._reactor.inside:
            raise Busy(f"{self.where()} has {most} requests in flight already; try again later")
        while len(self.pending) + self._order.waiting >= most and self.state is LinkState.OPEN:
            oldest = next(iter(list(self.pending.values())), None)
            if oldest is not None and isinstance(oldest[0], Future):
                self.drive(oldest[0], deadline)
            else:
                time.sleep(0.001)  # the oldest calls are relayed ones, which the I/O thread completes
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"{self.where()} had {most} requests in flight all the time")

    def reply(
        self,
        request_id: int,
        answer: bytes | BaseException,
        buffers: Sequence[Buffer] = (),
        *,
        flush: bool = False,
    ) -> None:
        """Answer a request with an envelope and its buffers, or with an error. `flush` is needed when the caller is not
        handling events of this link.
        """
        if self._served and (size := self._served.pop(request_id, 0)):
            self._budget.give(size)
        with self.lock:
            self.serving -= 1
            if self.state is not _OPEN:
                return
            if isinstance(answer, bytes):
                try:
                    self.session.reply(request_id, answer, buffers)
                except LimitExceeded as error:
                    self.session.error(request_id, pack_error(error))
            else:
                self.errors += 1
                self.session.error(request_id, pack_error(answer))
            if flush:
                self.flush_locked()

    # ---- what the channel reads ----

    def proved(self, certificate: bytes | None) -> None:
        self.peer_id = peer_identity(certificate)
        self.state = LinkState.HELLO
        self._owner.authenticated(self)

    def handle(self, event: wire.Event) -> None:
        if type(event) is wire.Reply or type(event) is wire.Failure:
            self._answering = self.pending.get(event.request_id)  # for `interrupted`
            entry = self.pending.pop(event.request_id, None)
            if entry is None:
                pass  # its time was up
            elif type(event) is wire.Reply:
                entry[0].answered(event.envelope, event.buffers)
            else:
                self.errors += 1
                entry[0].failed(unpack_error(event.envelope))
            self._answering = None
        elif type(event) is wire.Request:
            self.requests_in += 1
            self.serving += 1
            if self.serving > 2 * self._limits.max_requests:
                busy = Busy(
                    f"more than max_requests={self._limits.max_requests} requests of yours are being served"
                )
                self.reply(event.request_id, busy)
            else:
                self._owner.requested(self, event)
        elif type(event) is wire.BodyOffered:
            self._on_offered(event)
        elif type(event) is wire.BodyReceived:
            self._accepted -= event.size
            if event.request_id:
                self._served[event.request_id] = event.size
            else:
                self._budget.give(event.size)
        elif type(event) is wire.Pong:
            with contextlib.suppress(ValueError):
                self.rtt = max(0.0, time.monotonic() - float(event.token))
        elif type(event) is wire.Goodbye:
            self._on_goodbye(event)
        elif type(event) is Hello:
            self._on_hello(event)

    def broke(self, error: Exception | None) -> None:
        if isinstance(error, Unreachable):
            self.fail(Unreachable(f"{self.address} cannot be reached: {error.message}"), "unreachable")
        elif isinstance(error, LailaError):
            self.refuse(error)
        elif isinstance(error, ssl.SSLError) and not isinstance(error, _ENDS):
            reason, text = explain(error, self.address)
            self.fail(AuthenticationFailed(text), reason)
        elif isinstance(error, OSError) and not isinstance(error, _ENDS):
            self.fail(self._end_error(error.strerror or str(error)), "broken")
        else:
            self.fail(self._end_error("it closed the connection"), "goodbye" if self.retired_as else "closed")

    def interrupted(self, error: BaseException) -> None:
        lost = PeerLost(
            f"the thread that read the link to {self.where()} was interrupted ({type(error).__name__})"
        )
        entry, self._answering = self._answering, None
        self.fail(lost, "interrupted")
        if entry is not None and not getattr(entry[0], "done", False):
            entry[0].failed(lost)

    def refuse(self, error: LailaError) -> None:
        """Send a goodbye with the reason, then close the link. For a side that broke a rule or is no longer
        accepted.
        """
        with self.lock:
            if self.state is not LinkState.CLOSED and self.established:
                self.session.goodbye(type(error).__name__, error.message)
                self.flush_locked()
        self.fail(error, type(error).__name__)

    # ---- events ----

    def _on_offered(self, event: wire.BodyOffered) -> None:
        if event.size > self._limits.max_body:
            error = LimitExceeded(
                f"a body of {event.size} bytes is larger than max_body={self._limits.max_body} allows",
                limit="max_body",
                allowed=self._limits.max_body,
                got=event.size,
            )
            self._turn_down(event, error)
        else:
            self._budget.ask(event.size, lambda: self._accept(event))

    def _accept(self, event: wire.BodyOffered) -> bool:
        """Grant the credit for a body; whether its memory is in use now."""
        try:
            with self.lock:
                if self.state is LinkState.CLOSED:
                    return False
                events = self.session.accept_body(event.kind, event.request_id)
                if events is None:
                    return False
                self._accepted += event.size
                self.flush_locked()
        except ProtocolError as error:
            self.refuse(error)
            return False
        except (MemoryError, OSError) as error:
            self._turn_down(event, Busy(f"this node has no memory for {event.size} bytes now ({error})"))
            return False
        try:
            for one in events:
                self.handle(one)
        except LailaError as error:  # an error of this link; the calling thread may be reading another one
            self.refuse(error)
        return True

    def _turn_down(self, event: wire.BodyOffered, error: LailaError) -> None:
        with self.lock:
            self.session.refuse_body(event.kind, event.request_id, pack_error(error))
            self.flush_locked()
        if event.kind is FrameKind.REPLY_BODY:
            entry = self.pending.pop(event.request_id, None)
            if entry is not None:
                entry[0].failed(error)

    def _on_goodbye(self, event: wire.Goodbye) -> None:
        error = goodbye_error(event, self.where())
        if self.state is not LinkState.HELLO and event.code in {"closing", "duplicate", Closed.__name__}:
            self.retired_as, self.retired_at = event.code, time.monotonic()
            self.error = error
            self.part_when_idle()
        else:
            self.fail(error, event.code)

    def _on_hello(self, hello: Hello) -> None:
        self._owner.greeted(self, hello)
        with self.lock:
            if self.state is not LinkState.HELLO:
                return
            # The answers must not be more bodies than this node takes at once.
            most = min(hello.max_requests, self._limits.max_requests)
            self.peer = hello._replace(max_requests=most)
            self.state = LinkState.OPEN
            if not self.dialed:
                self.session.send_hello()
        self._owner.opened(self)

    # ---- time ----

    def tick(self, now: float) -> None:
        """Check timeouts. The owner calls it about four times per ping interval."""
        if self.state is LinkState.CLOSED:
            return
        if self.state is not LinkState.OPEN:
            if now - self.since > self._limits.connect_timeout:
                self.fail(
                    Unreachable(
                        f"{self.address} did not finish the handshake in {self._limits.connect_timeout} s"
                    ),
                    "silent",
                )
            return
        if self.session.out_bytes > self._limits.outbox:
            self.fail(PeerLost(f"{self.where()} does not read the answers to its requests"), "not-reading")
            return
        self._check_life(now)
        self._expire(now)
        if self.retired_as:
            self.part_when_idle()

    def _check_life(self, now: float) -> None:
        """Ask a silent peer; take it for dead when it does not answer.

        Ticks are counted as well as seconds. After a process was stopped for a while, it must first read the bytes that
        came in the meantime; seconds alone would make all its peers look dead.
        """
        limits, silence = self._limits, now - self.last_contact
        if silence < limits.ping_interval:
            self._asked_at = None
        elif self._asked_at is None or self.last_contact > self._asked_at:
            self._asked_at, self._ticks = now, 0
            with self.lock:
                self.session.ping(repr(now).encode())
                self.flush_locked()
        else:
            self._ticks += 1
            waited = now - self._asked_at >= limits.dead_after - limits.ping_interval
            if waited and self._ticks >= _LEAST_TICKS:
                text = f"{self.where()} has been silent for {silence:.1f} s and is taken for dead"
                self.fail(PeerLost(text), "silent")

    def _expire(self, now: float) -> None:
        if now - self._looked >= self._limits.request_timeout / _LOOKS:
            with self.lock:
                self._moving, stalled = self.session.progress(_LOOKS)
            self._looked = now
            if stalled:  # it occupies receive memory that other bodies wait for
                seconds = f"{self._limits.request_timeout:g} s"
                text = f"{self.where()} sent nothing of a body of {stalled} bytes for {seconds}"
                self.refuse(PeerLost(text))
                return
        moving = self._moving
        for request_id, (call, deadline) in list(self.pending.items())[:256]:
            if deadline > now:
                return
            if request_id in moving:
                continue  # its body still makes progress
            if self.pending.pop(request_id, None) is None:
                continue
            with self.lock:
                self.session.cancel(request_id)
                self.flush_locked()
            call.failed(
                DeadlineExceeded(f"{call.what}: {self.where()} gave no answer in time; it may have run")
            )

    # ---- the end ----

    def retire(self, code: str, text: str) -> None:
        """Say goodbye: send no new requests, and close the link when nothing is in flight."""
        with self.lock:
            if self.state is not LinkState.OPEN:
                return
            self.retired_as, self.retired_at = code, time.monotonic()
            self.session.goodbye(code, text)
            self.flush_locked()

    def step_aside(self) -> bool:
        """Say goodbye because the two nodes have another link, but not before all calls have their answers. Return
        whether this link takes no more calls.
        """
        with self.lock:
            if self.state is not LinkState.OPEN or self.session.said_goodbye:
                return True
            if not self.retired_as:
                self.retired_as, self.retired_at = "duplicate", time.monotonic()
            if self.calling:
                return False
            self.session.goodbye("duplicate", "the two nodes have another link")
            self.flush_locked()
            return True

    def part_when_idle(self) -> None:
        """Close the link if both sides said goodbye and nothing is in flight."""
        if not self._owner.may_part(self):
            return
        with self.lock:
            if self.state is not LinkState.OPEN or not self._idle_locked():
                return
            self.session.goodbye(self.retired_as)
            self.flush_locked()
            both = self.session.phase is Phase.DRAINING
        if both:
            self.fail(
                self.error or PeerLost(f"the link to {self.where()} was closed", executed="no"), "goodbye"
            )

    def fail(self, error: LailaError, reason: str) -> None:
        """Close the link now. Every call in flight fails."""
        with self.lock:
            if self.state is LinkState.CLOSED:
                return
            self.state = LinkState.CLOSED
            self.error, self.reason = error, reason
            sent_up_to = self.session.sent_up_to
            pending, self.pending = self.pending, {}
            accepted, self._accepted = self._accepted, 0
            self.close_locked()
            self.session.drop_bodies()
        if accepted:
            self._budget.give(accepted)
        try:
            self._owner.lost(self, error)
        finally:
            for request_id, (call, _) in pending.items():
                executed = "maybe" if request_id <= sent_up_to else "no"
                tail = "it may have run" if executed == "maybe" else "it was not sent"
                call.failed(PeerLost(f"{call.what}: {error.message}; {tail}", executed=executed))

    def _end_error(self, text: str) -> LailaError:
        if self.state in {LinkState.OPEN, LinkState.CLOSED}:
            return self.error or PeerLost(f"the link to {self.where()} ended: {text}")
        if self.state is LinkState.HELLO:  # a refusal would have come as a TLS alert or a goodbye
            return Unreachable(f"{self.address} ended the link before its hello: {text}; try again")
        return Unreachable(
            f"{self.address} ended the connection during the handshake: {text}; is it a laila node?"
        )

    def abandon(self) -> None:
        super().abandon()
        self.state = LinkState.CLOSED
        self._order.abandon()
        pending, self.pending = self.pending, {}
        for call, _ in pending.values():
            call.failed(PeerLost(f"{call.what}: this process was forked; the answer goes to the parent"))

    def where(self) -> str:
        """The name and address of the other node for messages."""
        if self.peer is not None and self.peer.name:
            return f"{self.peer.name} ({self.address})"
        return self.address


def goodbye_error(event: wire.Goodbye, where: str) -> LailaError:
    """The error that a goodbye gives to the calls in flight, or to the dialer."""
    kind = getattr(errors, event.code, None)
    if isinstance(kind, type) and issubclass(kind, LinkError | AuthenticationFailed) and kind is not PeerLost:
        return kind(event.text or f"{where} refused the link")
    if event.code == "duplicate":
        return PeerLost(f"{where} goes on over another link")
    return PeerLost(f"{where} said goodbye: {event.text or event.code}")
