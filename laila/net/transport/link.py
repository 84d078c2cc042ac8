"""A link: one connection to another node, from the first packet to the last.

It has three layers. `Channel` moves bytes, `Multiplexer` handles requests and their answers, and `Link` the hello,
keepalive and the end.

`Link` inherits from `Multiplexer` and `Channel`, and `Session` from `Outbox`. Elsewhere a large class owns its parts.
These layers share one lock and their state on the path of every request, where each further object adds attribute
lookups and calls.
"""

from __future__ import annotations

import contextlib
import math
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

from laila import errors
from laila.errors import (
    AccessDenied,
    AuthenticationFailed,
    Closed,
    LailaError,
    LinkError,
    PeerLost,
    Unreachable,
)
from laila.net.limits import Limits
from laila.net.transport.body_offer import BodyOffer
from laila.net.transport.credentials import LinkCredentials
from laila.net.transport.multiplexer import Budgets, LinkState, Multiplexer, RequestServer
from laila.net.transport.progress_watch import ProgressWatch
from laila.net.transport.reactor import Reactor
from laila.net.transport.tls import explain, peer_identity
from laila.net.wire import frames as wire
from laila.net.wire.messages import Hello
from laila.net.wire.session import Phase
from laila.trust.keyring import Role, role_of

_MIN_TICKS = 4
_IDLE_BYTES = 128
"""Pings and pongs alone amount to fewer bytes than this between two ticks."""
_EOF_ERRORS = (ssl.SSLEOFError, ssl.SSLZeroReturnError)


class LinkListener(Protocol):
    """The node that owns a link. Its methods are called in the reading thread and must not block."""

    def authenticated(self, link: Link) -> None:
        """The other side proved the secret and `link.peer_id`. Raise AuthenticationFailed to refuse it."""

    def vet(self, link: Link, proceed: Callable[[], None]) -> None:
        """Call `proceed` once the link's named credential is known to be valid, or else refuse the link."""

    def hello_received(self, link: Link, hello: Hello) -> None:
        """The other side said hello. Raise LinkError to refuse it."""

    def opened(self, link: Link) -> None: ...
    def may_close(self, link: Link) -> bool:
        """Whether a retired link may be closed: not before the link that replaces it is up."""

    def denied(self, link: Link, error: AccessDenied) -> None: ...
    def lost(self, link: Link, error: LailaError) -> None: ...


class Link(Multiplexer):
    """One connection to another node."""

    __slots__ = (
        "__weakref__",
        "_answered_at",
        "_counted",
        "_owner",
        "_pinged_at",
        "_thawed_at", "_ticked_at", "_ticks",
        "credentials",
        "error",
        "progress",
        "reason",
        "retired_as",
        "retired_at",
        "since",
    )  # fmt: skip

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        *,
        context: Callable[[], ssl.SSLContext],
        dialed: bool,
        hello: Hello,
        owner: LinkListener,
        server: RequestServer,
        reactor: Reactor,
        limits: Limits,
        budgets: Budgets,
    ) -> None:
        self.error: LailaError | None = None
        self.reason = ""
        """A short word for the reason of the end, for counters."""
        self.since = time.monotonic()
        self.retired_as = ""
        """The code of the goodbye that was sent or received."""
        self.retired_at = 0.0
        self.credentials = LinkCredentials(dialed)
        self.progress = ProgressWatch(self)
        self._owner = owner
        self._answered_at = 0.0
        """When a tick last saw that the handshake is not held up by the dialed node."""
        self._pinged_at: float | None = None
        """When the silent peer was pinged."""
        self._ticked_at = time.monotonic()
        self._thawed_at = -math.inf
        """When this process went on after a freeze, until a later ping is answered."""
        self._ticks = 0
        self._counted = 0, 0, 0
        """At the last tick: the bytes that were received, those of bodies among them, and the bytes that were sent."""
        super().__init__(sock, address, context, dialed, hello, server, reactor, limits, budgets)

    def __repr__(self) -> str:
        direction = "to" if self.dialed else "from"
        return f"<Link {direction} {self.address} {self.state.value} peer={self.peer_id or '?'}>"

    # ---- what the channel reads ----

    def on_authenticated(self, certificate: bytes | None, binding: bytes) -> None:
        self.peer_id = peer_identity(certificate)
        self.principal = self.peer_id
        self.credentials.certificate = certificate or b""
        self.credentials.binding = binding
        self.state = LinkState.HELLO
        self._owner.authenticated(self)

    def on_offered(self, event: wire.BodyOffered) -> None:
        self.require_open()
        BodyOffer(self, event).consider()

    def on_progress(self, request_id: int) -> None:
        self.progress.reported(request_id)

    def on_denied(self, error: AccessDenied) -> None:
        self._owner.denied(self, error)

    def on_control(self, event: wire.Event) -> None:
        if type(event) is wire.Pong:
            with contextlib.suppress(ValueError):
                self.round_trips.answered(float(event.token), time.monotonic())
                if float(event.token) >= self._thawed_at:
                    self._thawed_at = -math.inf
        elif type(event) is wire.SecretProofs:
            self.credentials.received = event.proofs
        elif type(event) is wire.Goodbye:
            self._on_goodbye(event)
        elif type(event) is Hello and self.named is not None:
            self._owner.vet(self, partial(self._on_hello, event))
        elif type(event) is Hello:
            self._on_hello(event)

    def on_error(self, error: Exception | None) -> None:
        if isinstance(error, Unreachable):
            self.fail(Unreachable(f"{self.address} cannot be reached: {error.message}"), "unreachable")
        elif isinstance(error, LailaError):
            self.refuse(error)
        elif isinstance(error, ssl.SSLError) and not isinstance(error, _EOF_ERRORS):
            reason, text = explain(error, self.address, next(iter(self.credentials.secrets), ""))
            self.fail(AuthenticationFailed(text), reason)
        elif isinstance(error, OSError) and not isinstance(error, _EOF_ERRORS):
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

    def refuse(self, error: LailaError, reason: str = "") -> None:
        """Send a goodbye with the reason and close the link.

        Used when the peer violates the protocol, is no longer allowed, or finds no capacity.
        """
        with self.lock:
            if self.state is not LinkState.CLOSED and self.established:
                self.session.goodbye(type(error).__name__, error.message)
                self.flush_locked()
        self.fail(error, reason or type(error).__name__)

    # ---- secrets ----

    def identify(self, secrets: tuple[str, ...]) -> None:
        """Find the other side's role. This side's secrets may have changed since the connection was made."""
        self.credentials.identify((*self.credentials.secrets, *secrets))
        self.role = self.credentials.role
        self.named = self.credentials.named

    def require_secret(self, secrets: tuple[str, ...]) -> None:
        """Raise AuthenticationFailed if this side's secrets have changed, and the other side has proved none."""
        if secrets == self.credentials.secrets or any(map(self.credentials.knows, secrets)):
            return
        if self.role is Role.NODE and role_of(secrets[0]) is Role.NODE:
            raise AuthenticationFailed(
                "the secret of this link is no longer accepted; give both nodes the current secret file"
            )
        raise AuthenticationFailed(
            "the credential of this link is no longer accepted, because the secret was rotated; ask whoever runs the "
            "cluster for a current one"
        )

    def prove_secrets(self, secrets: tuple[str, ...]) -> None:
        """Prove this side's secrets on an open link, or close it if the other side has proved none of them."""
        try:
            self.require_secret(secrets)
        except AuthenticationFailed as error:
            self.refuse(error)
            return
        with self.lock:
            if self.state is LinkState.OPEN:
                self.credentials.secrets = secrets
                self.session.prove_secrets(self.credentials.proofs(secrets))
                self.flush_locked()

    # ---- events ----

    def _on_goodbye(self, event: wire.Goodbye) -> None:
        error = goodbye_error(event, self.where())
        if self.state is not LinkState.HELLO and event.code in {"closing", "duplicate", Closed.__name__}:
            self.retired_at = time.monotonic()
            self.retired_as = event.code
            self.error = error
            self.close_when_idle()
        else:
            self.fail(error, event.code)

    def _on_hello(self, hello: Hello) -> None:
        self._owner.hello_received(self, hello)
        with self.lock:
            if self.state is not LinkState.HELLO:
                return
            # The answers must not include more bodies than this node accepts at once.
            max_requests = min(hello.max_requests, self.limits.max_requests)
            listen = hello.listen if self.role is Role.NODE else ""  # or it could claim a node's address
            self.peer = hello._replace(max_requests=max_requests, listen=listen)
            self._batch_limit = max_requests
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
            self._ticked_at = now
            # A dialer may have waited in the queue of a busy port, or for its own busy process. To give up just after
            # its turn has come would waste the work of both sides.
            if self.dialed and ((self.bytes_in and not self._answered_at) or self.is_own_turn):
                self._answered_at = now
            if now - (self._answered_at or self.since) > self.limits.connect_timeout:
                self.fail(
                    Unreachable(
                        f"{self.address} did not finish the handshake in {self.limits.connect_timeout} s"
                    ),
                    "silent",
                )
            return
        self.check_outbox()
        if self.closed:
            return
        if self._was_frozen(now):
            self._thawed_at = now
            self.ping(now)
        self._ticked_at = now
        self._check_liveness(now)
        self.progress.check(now)
        self._confirm_receipt()
        if self.retired_as:
            self.close_when_idle()

    @property
    def may_be_dead(self) -> bool:
        """Whether this process was frozen for so long that the peer may have given up, and has not answered since."""
        return self._thawed_at > -math.inf or self._was_frozen(time.monotonic())

    def _was_frozen(self, now: float) -> bool:
        return now - self._ticked_at > self.limits.dead_after - self.limits.ping_interval

    def _check_liveness(self, now: float) -> None:
        """Ping a silent peer, and consider it dead if it does not answer.

        Ticks are counted as well as seconds. After a process was stopped for a while, it must first read the bytes that
        came in the meantime; seconds alone would make all its peers look dead.
        """
        limits = self.limits
        silence = now - self.last_contact
        if silence < limits.ping_interval:
            self._pinged_at = None
        elif self._pinged_at is None or self.last_contact > self._pinged_at:
            self._pinged_at = now
            self._ticks = 0
            self.ping(now)
        else:
            self._ticks += 1
            waited = now - self._pinged_at >= limits.dead_after - limits.ping_interval
            if waited and self._ticks >= _MIN_TICKS:
                text = f"{self.where()} has been silent for {silence:.1f} s and is considered dead"
                self.fail(PeerLost(text), "silent")

    def _confirm_receipt(self) -> None:
        """Tell the other side that its bytes are arriving.

        Its own pings queue behind them, for minutes on a slow link.
        """
        with self.lock:
            bytes_in, body_bytes_in, bytes_out = self._counted
            unanswered = self.bytes_in - bytes_in > _IDLE_BYTES and self.bytes_out == bytes_out
            if unanswered or self.session.body_bytes_in != body_bytes_in:
                self.session.report_progress()
                self.flush_locked()
            self._counted = self.bytes_in, self.session.body_bytes_in, self.bytes_out

    # ---- the end ----

    @property
    def expects_requests(self) -> bool:
        """Whether the link is open, and the other side has not said goodbye."""
        return self.state is LinkState.OPEN and self.session.phase is Phase.OPEN

    def retire(self, code: str, text: str) -> None:
        """Say goodbye: send no new requests, and close the link when nothing is in flight."""
        with self.lock:
            if self.state is not LinkState.OPEN:
                return
            self.retired_at = time.monotonic()
            self.retired_as = code
            self.session.goodbye(code, text)
            self.flush_locked()

    def retire_duplicate(self) -> bool:
        """Retire this link because the two nodes have another one, and return whether it accepts no more calls.

        The goodbye is sent only once all calls have been answered.
        """
        with self.lock:
            if self.state is not LinkState.OPEN or self.session.said_goodbye:
                return True
            if not self.retired_as:
                self.retired_at = time.monotonic()
                self.retired_as = "duplicate"
            if self.calling:
                return False
            self.session.goodbye("duplicate", "the two nodes have another link")
            self.flush_locked()
            return True

    def close_when_idle(self) -> None:
        """Close the link if both sides said goodbye and nothing is in flight."""
        if not self._owner.may_close(self):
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
            self.error = error
            self.reason = reason
            sent_up_to = self.session.sent_up_to
            pending, self.pending = self.pending, {}
            self.close_locked()
            self.session.drop_bodies()
        for activity in reversed(list(self.activities.values())):  # a worker that stops takes the next one
            activity.abandon()
        self.release_bodies()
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
            f"{self.address} ended the connection during the handshake: {text}; is it a laila node? One that has "
            "reached its limit of open files does that too"
        )

    def abandon(self) -> None:
        super().abandon()
        self.state = LinkState.CLOSED
        self._order.abandon()
        pending, self.pending = self.pending, {}
        for call, _ in pending.values():
            call.failed(PeerLost(f"{call.what}: this process was forked; the answer goes to the parent"))


def goodbye_error(event: wire.Goodbye, where: str) -> LailaError:
    """Return the error that pending calls, or the dialer, receive after a goodbye."""
    kind = getattr(errors, event.code, None)
    if isinstance(kind, type) and issubclass(kind, LinkError | AuthenticationFailed) and kind is not PeerLost:
        return kind(event.text or f"{where} refused the link")
    if event.code == "duplicate":
        return PeerLost(f"{where} continues on another link")
    return PeerLost(f"{where} said goodbye: {event.text or event.code}")
