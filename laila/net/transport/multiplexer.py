"""The requests in flight on one link, in both directions: their answers, and the memory for their bodies.

Many threads share one connection, and answers may come in any order. `Channel` below this class moves bytes, and
wire/session.py turns them into events. This class knows which call each event belongs to. Suppose that Ann's process
calls `remember` for an array of 100 MB at Bob's node:

1. At Ann, `submit` gives the request an id, notes the call in `pending`, and sends a small frame.
2. At Bob, `handle` passes the request to the `RequestServer`, which reads the pool and then calls `reply`.
3. The answer is too large for a frame. So Bob only *offers* it as a *body*, by sending its size.
4. At Ann, a `BodyOffer` asks the node's `Budgets` for that much memory. When that is free, it grants *credit*, and
   only then does Bob send the bytes. So no peer can make another run out of memory. A node may receive a very large
   body into a file instead (spooling.py).
5. At Ann, `handle` takes the call out of `pending`, and completes it with the answer.

A timeout, a cancellation or the loss of the link may race with step 5. The rule is that whoever removes a call from
`pending` completes it, so that happens exactly once. progress_watch.py decides when a call has timed out.

**Batches.** Small calls that wait at the same time share one frame (`collect`), but each stays a request with its own
id. One `remember` of many ids would be simpler, but then a missing entry would fail the others, and a slow one would
delay them. The peer answers in one frame only what is small and in memory, and serves the rest as single requests.

After a burst of calls, more are likely to follow. So the next read is held back until further calls fill the batch, its
caller waits, or the reactor's patrol finds it. Sent alone, the first of 32 calls would double their round trips. A
write with no call in flight is always sent at once, because its caller may never wait.
"""

from __future__ import annotations

import socket
import ssl
import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterable, Sequence
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from laila.codec import Buffer
from laila.errors import (
    AccessDenied,
    Busy,
    Closed,
    DeadlineExceeded,
    InvalidRequest,
    LailaError,
    LimitExceeded,
    PeerLost,
    ProtocolError,
    StorageError,
)
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.transport.backlogs import Backlogs
from laila.net.transport.call_order import CallOrder, OrderedCall, PendingCall
from laila.net.transport.channel import Channel
from laila.net.transport.dispatch_order import DispatchOrder
from laila.net.transport.memory_budget import MemoryBudget, MemoryClaim
from laila.net.transport.reactor import Reactor
from laila.net.transport.round_trips import RoundTrips
from laila.net.transport.spooling import BodyReader
from laila.net.wire import frames as wire
from laila.net.wire.envelopes import Envelope
from laila.net.wire.frames import MAX_INLINE, FrameKind, needs_credit
from laila.net.wire.messages import (
    MEMORIZE,
    REMEMBER,
    Call,
    Hello,
    Opcode,
    pack_error,
    pack_item,
    unpack_error,
)
from laila.system.files.extents import has_extents
from laila.system.memory.buffers import MemoryReservation
from laila.system.runtime.activity import Activity
from laila.trust.keyring import Role

if TYPE_CHECKING:
    from laila.system.memory.spool import Spool
    from laila.trust.grants import NamedCredential

_COALESCE = 700
"""While answers are pending, small requests are collected up to this many bytes (about twelve requests) before they are
sent. Measured: with less there are more system calls; with much more the other side is idle while this one writes.
"""
_COALESCE_BATCH = 4096
"""Bytes of batched requests that are collected before they are sent: about ninety gets, each quick to answer."""
_ITEM_ID = 256
"""The length of the longest id in a request that joins a batch."""
_ITEM_HEAD = 8192
"""The length of the longest head in a request that joins a batch."""
_BACKLOG_STEP = 256 << 10
"""The growth of a backlog after which it is checked. A few bytes can ask for 32 KiB, so the next tick is too late."""
_CAPACITY_INTERVAL = 0.05
"""Seconds between two checks for capacity. A call that fails over leaves its link without completing its future."""


class LinkState(Enum):
    HANDSHAKE = "handshake"
    """The TCP and TLS handshakes are in progress."""
    HELLO = "hello"
    OPEN = "open"
    CLOSED = "closed"


_OPEN = LinkState.OPEN  # needed for every message, and looking up members of an enum is slow
_REQUESTS = wire.Request, wire.Batch


class Budgets(NamedTuple):
    """The memory for the bodies that a node receives, and for the small answers that it has yet to send.

    A call keeps its body until it is answered, which may take messages between the nodes, as for a replicated pool. So
    those have a budget of their own, and `max_body` does not apply to them.
    """

    calls: MemoryBudget
    internal: MemoryBudget
    backlogs: Backlogs
    read_ahead: MemoryBudget
    """The memory for the blocks of the answers that are sent from files."""


class BatchableCall(PendingCall, Protocol):
    """A call that may share a frame with others."""

    op: Opcode
    ids: Sequence[str]

    def answered_in_batch(self, value: Any) -> None: ...


class RequestServer(Protocol):
    """Answers the requests of the other side. Its methods are called in the reading thread and must not block."""

    def requested(self, link: Multiplexer, request: wire.Request) -> None: ...
    def is_inline(self, service: str | None) -> bool:
        """Whether this node offers a service of this name that is answered without a worker."""

    def destination(self, call: Call) -> Hashable | None:
        """Identify the pool or the service of a call for the budgets, or return None if the call does not tell."""

    def body_refusal(self, link: Multiplexer) -> LailaError | None:
        """Return an error if the other side can make no call, and so gets no memory for a request's body."""

    def stop_refusal(self, call: Call) -> LailaError | None:
        """Return the error that a call would get because this node is stopping, if any."""

    def spool_for(self, link: Multiplexer, call: Call) -> Spool | None:
        """Return the spool for a large request's buffers, if any. Raises if the caller may not write there."""

    def answer_inline(self, link: Multiplexer, op: Opcode, name: str | None, items: list[Any]) -> list[Any]:
        """Return the values for the first items of a batch. The rest are passed to `requested` one by one."""


class Multiplexer(Channel):
    """The layer of a link that matches answers to calls, and passes requests to a server."""

    __slots__ = (
        "_answering",
        "_batch_limit",
        "_burst",
        "_order",
        "_served",
        "_spooled",
        "_unmeasured",
        "activities",
        "address",
        "budgets",
        "decoded",
        "dispatch_order",
        "errors",
        "limits",
        "named",
        "peer",
        "peer_id",
        "pending",
        "principal",
        "progressed_at",
        "receipts",
        "requests_out",
        "reserved",
        "role",
        "round_trips",
        "server",
        "serving",
        "state",
    )  # fmt: skip

    def __init__(
        self,
        sock: socket.socket,
        address: str,
        context: Callable[[], ssl.SSLContext],
        dialed: bool,
        hello: Hello,
        server: RequestServer,
        reactor: Reactor,
        limits: Limits,
        budgets: Budgets,
    ) -> None:
        self.address = address
        self.state = LinkState.HANDSHAKE
        self.peer_id = ""
        self.principal = ""
        """The id to which access rules apply: that of the key for which the peer acts, or else its own."""
        self.role = Role.READ
        """The role that the other side has proved in the handshake."""
        self.named: NamedCredential | None = None
        """The named credential that it has proved there, if any."""
        self.peer: Hello | None = None
        self.server = server
        self._burst = False
        """Whether the last batched call began while others were pending, so that another burst is likely."""
        self._batch_limit = 0
        """Calls may join batches while fewer than this many are pending; 0 until the link is open."""
        self.requests_out = 0
        self.errors = 0
        self.serving = 0
        """Number of requests of the other side without an answer yet."""
        self.pending: dict[int, tuple[PendingCall, float]] = {}
        """The calls without an answer, and their deadlines, by request id."""
        self._answering: tuple[PendingCall, float] | None = None
        self._order = CallOrder()
        self.activities: dict[int, Activity] = {}
        """The requests of the other side that another thread or node works on, by request id."""
        self.dispatch_order = DispatchOrder(2 * limits.max_requests)
        self.decoded: dict[int, MemoryReservation] = {}
        """The memory for the decoded arguments of the other side's large requests, until they are answered."""
        self.round_trips = RoundTrips(limits.request_timeout)
        self.progressed_at = time.monotonic()
        """When any call last made progress."""
        self.receipts = 0
        """How many times the other side has reported that it receives this side's bytes, or works on a large call."""
        self.limits = limits
        self.budgets = budgets
        self._unmeasured = 0
        """An upper bound on the growth of the backlog since it was last measured."""
        self.reserved: dict[tuple[int, int], MemoryClaim] = {}
        """The memory of the bodies that are being received. Whoever removes an item gives it back."""
        self._served: dict[int, MemoryClaim] = {}
        """The memory of the large requests that are being served, which a pool may still have to write."""
        self._spooled: dict[int, wire.Sink] = {}
        """The files with the buffers of requests that are being served."""
        super().__init__(sock, context, dialed=dialed, hello=hello, reactor=reactor, spin=limits.spin)

    @abstractmethod
    def on_control(self, event: wire.Event) -> None:
        """Handle a hello, a pong or a goodbye."""

    @abstractmethod
    def on_offered(self, event: wire.BodyOffered) -> None:
        """Decide what becomes of a body that the other side offers; see body_offer.py."""

    @abstractmethod
    def on_progress(self, request_id: int) -> None:
        """Handle the other side's report that a call advances; see progress_watch.py."""

    @abstractmethod
    def refuse(self, error: LailaError) -> None:
        """Send a goodbye with the reason, then close the link."""

    @abstractmethod
    def fail(self, error: LailaError, reason: str) -> None:
        """Close the link now."""

    def where(self) -> str:
        """The name and address of the other node for messages."""
        if self.peer is not None and self.peer.name:
            return f"{self.peer.name} ({self.address})"
        return self.address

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
    def messages_in(self) -> int:
        return self.requests_in + self.requests_out - len(self.pending)

    @property
    def has_capacity(self) -> bool:
        """Whether `submit` would not have to wait."""
        return self.peer is not None and len(self.pending) + self._order.waiting < self.peer.max_requests

    @property
    def parked(self) -> bool:
        """Whether calls wait for an earlier one on the same entry, and are not sent yet."""
        return bool(self._order.last)

    def unfinished(self, newest: dict[Multiplexer, int]) -> tuple[int, int, int]:
        """Return the number of pending calls, and two counters that change while their bytes are sent and received.

        Calls that started after the first use of this `newest` are not counted, unless they were already queued.
        """
        with self.lock:
            parked = self.parked
            if parked:
                newest.pop(self, None)  # they get their ids later
            last = self.session.newest if parked else newest.setdefault(self, self.session.newest)
            return (
                parked + sum(request_id <= last for request_id in list(self.pending)),
                self.session.unsent,
                self.receipts,
            )

    def ping(self, now: float) -> None:
        """Send a ping to check that the other side is alive, and measure the round trip."""
        with self.lock:
            self.round_trips.sent(now)
            self.session.ping(repr(now).encode())
            self.flush_locked()

    # ---- requests ----

    def collect(self, call: BatchableCall, pool: str | None, arguments: Any) -> bool:
        """Queue a remember or a memorize of one small entry in a batch. Return False if the call needs `submit`."""
        op = call.op
        item: Any = call.ids[0]
        if type(item) is not str or (size := len(item)) > _ITEM_ID or not item.isascii():
            return False
        if op is not REMEMBER:
            if op is not MEMORIZE:
                return False
            head, buffers = arguments[1][0]
            # A batch does not add a version to its variable's index.
            if buffers or len(head) > _ITEM_HEAD or "@" in item:
                return False
            item = (item, head)
            size += len(head)
        with self.lock:
            pending = self.pending
            session = self.session
            if len(pending) >= self._batch_limit or self._order.last or session.said_goodbye or self.closed:
                return False
            request_id = session.collect(op, pool, item, size)
            if not request_id:
                return False
            if pending:
                send_now = session.out_bytes >= _COALESCE_BATCH
                self._burst = True
            else:  # the first read of a burst would cost a round trip of its own
                send_now = not (self._burst and op is REMEMBER)
                self._burst = False
            pending[request_id] = (call, time.monotonic() + self.limits.request_timeout)
            self.requests_out += 1
            self.send_locked(send_now)
        return True

    def submit(
        self,
        envelope: Envelope,
        buffers: Sequence[Buffer],
        call: PendingCall,
        timeout: float,
        ids: Sequence[Hashable] = (),
        *,
        send: bool = True,
        is_barrier: bool = False,
        check: Callable[[], None] | None = None,
    ) -> None:
        """Queue a request, behind earlier ones on the entries `ids`. `call` gets the reply or the error.

        Later requests on those wait for the answer to a barrier. `check` runs just before the request is sent, and an
        error that it raises fails the call.

        Without `send`, the caller must call `drive` or `share` next, which sends it. That saves a claim and a patrol.

        Raises PeerLost, Busy, LimitExceeded.
        """
        assert self.peer is not None
        if len(self.pending) + self._order.waiting >= self.peer.max_requests:
            self._await_capacity(self.peer.max_requests, timeout)
        large = needs_credit(envelope, buffers) if buffers else len(envelope) > MAX_INLINE
        if large or is_barrier or check is not None or self._order.last:

            def start(receiver: PendingCall) -> None:
                if check is not None:
                    check()
                self._submit(envelope, buffers, timeout, receiver)

            self._order.submit(ids, call, start, large=large or is_barrier)
        else:
            self._submit(envelope, buffers, timeout, call, send)

    def _submit(
        self,
        envelope: Envelope,
        buffers: Sequence[Buffer],
        timeout: float,
        call: PendingCall,
        send: bool = True,
    ) -> None:
        with self.lock:
            if self.state is not _OPEN or self.session.said_goodbye:
                raise PeerLost(f"{self.where()} is not connected; {call.what} was not sent", executed="no")
            alone = not self.pending
            request_id = self.session.request(envelope, buffers)
            self.pending[request_id] = (call, time.monotonic() + timeout)
            if self.session.waiting:
                track_progress(call, self.session.waiting.get((FrameKind.REQUEST_BODY, request_id)))
                self._read_ahead_locked(FrameKind.REQUEST_BODY, request_id, buffers)
            self.requests_out += 1
            if send:
                self.send_locked(alone or self.session.out_bytes >= _COALESCE)

    def _await_capacity(self, limit: int, timeout: float) -> None:
        """Wait until fewer than `limit` calls are unanswered.

        Calls that are queued behind others count too, because the reading thread sends those and cannot wait for the
        peer to accept more.
        """
        if threading.get_ident() in self._reactor.serving_threads:
            raise Busy(f"{self.where()} has {limit} requests in flight already; try again later")
        deadline = time.monotonic() + timeout
        while len(self.pending) + self._order.waiting >= limit and self.state is LinkState.OPEN:
            oldest = next((call for call in list(self.pending.values()) if not is_long_poll(call[0])), None)
            if oldest is not None and isinstance(oldest[0], Future):
                self.drive(oldest[0], min(deadline, time.monotonic() + _CAPACITY_INTERVAL))
            else:
                time.sleep(0.001)  # the oldest calls are relayed ones, which the I/O thread completes
            deadline = max(deadline, self.progressed_at + timeout)
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"{self.where()} still had {limit} requests in flight at the timeout")

    def cancel(self, future: Future | PendingCall) -> None:
        """Cancel a call that was sent, so that the other side stops working and sending. It may have run anyway."""
        for request_id in self._requests_of(future):
            self.give_up(request_id, "its caller no longer waits")

    def take_back(self, future: Future) -> bool:
        """Cancel a call without completing its future. Return False if this link has done that, or is about to."""
        for request_id in self._requests_of(future):
            call = self.withdraw(request_id)
            if isinstance(call, OrderedCall):
                self._order.release(call)
            return call is not None
        return False

    def _requests_of(self, future: Future | PendingCall) -> list[int]:
        # `CallOrder` wraps a large call. Unlike `list(items())`, a copy lets no other thread run halfway through.
        return [number for number, (call, _) in self.pending.copy().items() if unwrapped(call) is future]

    def end_long_polls(self) -> None:
        """Fail the calls that only wait for a write, so that they do not delay a shutdown."""
        for request_id, (call, _) in self.pending.copy().items():
            if is_long_poll(call) and self.withdraw(request_id) is not None:
                call.failed(Closed("the node was closed while this call waited for a write"))

    def give_up(self, request_id: int, reason: str) -> None:
        """Cancel a request, and fail its call with DeadlineExceeded, unless it has ended."""
        if (call := self.withdraw(request_id)) is not None:
            call.failed(DeadlineExceeded(f"{call.what}: {reason}; it may have run"))

    def pending_call(self, request_id: int) -> PendingCall | None:
        entry = self.pending.get(request_id)
        return None if entry is None else entry[0]

    def withdraw(self, request_id: int) -> PendingCall | None:
        """Cancel a request, and return its call for the caller to complete; None if it has ended."""
        entry = self.pending.pop(request_id, None)
        if entry is None:
            return None
        with self.lock:
            self.session.cancel(request_id)
            self.flush_locked()
        return entry[0]

    def reply(
        self,
        request_id: int,
        answer: Envelope | BaseException,
        buffers: Sequence[Buffer] = (),
        reservation: MemoryReservation | None = None,
        *,
        flush: bool = False,
    ) -> None:
        """Answer a request with an envelope and its buffers, or with an error. `flush` is needed when the caller is not
        handling events of this link. `reservation` is kept until the answer has been sent.
        """
        if self._served or self.decoded:
            self.release_request(request_id)
        if self.activities:
            self.activities.pop(request_id, None)
        with self.lock:
            self.serving -= 1
            if self.state is not _OPEN:
                return
            if type(answer) is bytes or not isinstance(answer, BaseException):
                try:
                    self.session.reply(request_id, answer, buffers)
                except LimitExceeded as error:
                    self.session.error(request_id, pack_error(error))
                else:
                    if buffers:
                        self._read_ahead_locked(FrameKind.REPLY_BODY, request_id, buffers)
                if reservation is not None and (
                    body := self.session.waiting.get((FrameKind.REPLY_BODY, request_id))
                ):
                    body.reservation = reservation
            else:
                self.errors += 1
                if isinstance(answer, InvalidRequest) and not answer.node:  # else this node only relays it
                    hello = self.session.hello
                    answer.node = hello.name or hello.node_id
                    answer.version = hello.software
                    answer.level = hello.level
                self.session.error(request_id, pack_error(answer))
            if flush:
                self.flush_locked()
            if self.session.out_bytes > MAX_INLINE or self.session.waiting:
                self._unmeasured += self._cost_of_answer(request_id)
        if self._unmeasured > _BACKLOG_STEP:
            self.check_outbox()
        if type(answer) is AccessDenied:
            self.on_denied(answer)

    def require_open(self) -> None:
        """Raise ProtocolError if the other side makes a request while its named credential is still being checked."""
        if self.peer is None:
            raise ProtocolError("the other side sent a request before this side's hello")

    def on_denied(self, error: AccessDenied) -> None:
        """A request of the other side was refused."""

    def _cost_of_answer(self, request_id: int) -> int:
        """Return at least the bytes that a queued answer has added to the backlog."""
        body = self.session.waiting.get((FrameKind.REPLY_BODY, request_id))
        return MAX_INLINE if body is None else body.unclaimed

    def release_request(self, request_id: int) -> None:
        """Give back the memory of a request of the other side. Idempotent."""
        give_back(self._served.pop(request_id, None))
        self.decoded.pop(request_id, None)
        if sink := self._spooled.pop(request_id, None):
            sink.close()

    def reservation_of(self, claim: MemoryClaim) -> MemoryReservation:
        """Return a reservation of memory that was taken from a budget."""
        # Giving it back grants credit on other links, which takes their locks.
        return MemoryReservation().until_freed(partial(self._reactor.call_soon, claim.release))

    def unsent_answers(self) -> list[wire.OutgoingBody]:
        with self.lock:
            return self.session.unsent_answers

    # ---- events ----

    def handle(self, event: Any, replayed: bool = False) -> None:
        kind = type(event)
        if (
            self.dispatch_order.held_back
            and kind in _REQUESTS
            and not replayed
            and self.dispatch_order.holds_back(event)
        ):
            return
        if kind is wire.Batch:
            self._on_batch(event, replayed)
        elif kind is tuple or kind is wire.Reply or kind is wire.Failure:  # a plain tuple is a `BatchAnswer`
            self._answering = self.pending.get(event[0])  # for `interrupted`
            entry = self.pending.pop(event[0], None)
            if entry is None:
                pass  # its time was up
            elif getattr(entry[0], "_callbacks", None) and self._may_be_interrupted_in(entry[0]):
                self.call_soon(partial(self._complete, entry[0], event))
            else:
                self._complete(entry[0], event)
            self._answering = None
        elif kind is wire.Request:
            self.requests_in += 1
            self.serving += 1
            if self.serving > 2 * self.limits.max_requests:
                busy = Busy(
                    f"more than max_requests={self.limits.max_requests} requests of yours are being served"
                )
                self.reply(event.request_id, busy)
                return
            try:
                self.server.requested(self, event)
            except BaseException:  # there will be no reply
                self.release_request(event.request_id)
                raise
        elif kind is wire.BodyOffered:
            self.on_offered(event)
        elif kind is wire.BodyReceived:
            self._on_body_received(event)
        elif kind is wire.ProgressReport:
            self.on_progress(event.request_id)
        elif kind is wire.Cancelled:
            withdrawn = self.dispatch_order.withdraw(event.request_id)
            if withdrawn or not self.dispatch_order.holds_back(event):
                self._on_cancelled(event.request_id, withdrawn)
        else:
            self.on_control(event)

    def _may_be_interrupted_in(self, call: PendingCall) -> bool:
        """Whether the main thread has read the answer to another call. A signal would end its callbacks halfway."""
        return self._driver == threading.main_thread().ident and call is not self._awaited

    def _complete(self, call: PendingCall, event: Any) -> None:
        kind = type(event)
        if kind is wire.Reply:
            call.answered(event.envelope, event.buffers)
        elif kind is wire.Failure:
            self.errors += 1
            call.failed(unpack_error(event.envelope))
        elif (answered_in_batch := getattr(call, "answered_in_batch", None)) is not None:
            answered_in_batch(event[1])
        else:
            call.failed(ProtocolError("the other side sent a batch reply to a request that was not batched"))

    def _on_cancelled(self, request_id: int, withdrawn: bool) -> None:
        if activity := self.activities.get(request_id):
            activity.abandon()
        if withdrawn:
            self.reply(request_id, Closed("the request was not run, because its caller stopped waiting"))

    def replay(self, event: wire.Event, withdrawn: bool) -> None:
        """Handle an event that `dispatch_order` has held back."""
        try:
            if isinstance(event, wire.Cancelled):
                self._on_cancelled(event.request_id, withdrawn)
            else:
                self.handle(event, replayed=True)
        except LailaError as error:
            self.refuse(error)

    def _on_body_received(self, event: wire.BodyReceived) -> None:
        memory = self.reserved.pop((event.kind, event.request_id), None)
        if memory is None:
            return
        if event.is_request:
            give_back(self._served.pop(event.request_id, None))  # the other side may use an id twice
            self._served[event.request_id] = memory
            if event.sink is not None:
                self._spooled[event.request_id] = event.sink
            return
        call = self.pending_call(event.request_id)
        keep = getattr(unwrapped(call), "keep_until_forwarded", None)
        if keep is not None and event.kind is FrameKind.REPLY_BODY:
            keep(self.reservation_of(memory))
        else:
            give_back(memory)

    def _on_batch(self, batch: wire.Batch, replayed: bool) -> None:
        first, op, pool, items = batch
        self.serving += 1  # the link is not idle meanwhile
        values = self.server.answer_inline(self, op, pool, items)
        self.requests_in += len(values)
        with self.lock:
            if values and self.state is _OPEN:
                self.session.reply_batch(first, values)
            self.serving -= 1
        if self.session.out_bytes > _BACKLOG_STEP:
            self.check_outbox()
        if len(values) < len(items):
            for at in range(len(values), len(items)):
                if self.closed:
                    return
                self.handle(wire.Request(first + at, pack_item(op, pool, items[at])), replayed)

    def check_outbox(self) -> None:
        """Close this link if its small frames exceed the limit, and any link if all backlogs together do."""
        self._unmeasured = 0
        if self.session.out_bytes > _BACKLOG_STEP:
            self.flush()
        if self.session.out_bytes > self.limits.outbox:
            self.evict()
        self.budgets.backlogs.check(self)

    def backlog(self) -> int:
        if self.closed:
            return 0
        return self.session.out_bytes + sum(body.unclaimed for body in self.unsent_answers())

    def evict(self) -> None:
        self.fail(PeerLost(f"{self.where()} does not read the answers to its requests"), "not-reading")

    def review_bodies(self) -> None:
        """Fail the arriving requests that cannot be served. Only this side can tell that they have not run."""
        with self.lock:
            reviews = [body.review for body in self.session.receiving.values() if not body.discard]
        for review in filter(None, reviews):
            review()

    def release_bodies(self) -> None:
        """Give back the memory of the bodies that will not arrive or not be decoded, because the link is closed."""
        self.budgets.backlogs.measure(self)
        for request_id in list(self.dispatch_order.waiting):
            self._on_cancelled(request_id, self.dispatch_order.withdraw(request_id))
        for key in list(self.reserved):
            give_back(self.reserved.pop(key, None))

    # ---- bodies in files ----

    def _read_ahead_locked(self, kind: FrameKind, request_id: int, buffers: Sequence[Buffer]) -> None:
        """Give the body that was just queued a source, if its buffers are in files."""
        if has_extents(buffers):
            body = self.session.waiting[kind, request_id]
            failed = partial(self._read_failed, kind, request_id)
            # A relayed request still has the memory through which it arrived.
            budget = self.budgets.read_ahead if kind is FrameKind.REPLY_BODY else None
            body.source = BodyReader(self, body, buffers, budget, failed)

    def _read_failed(self, kind: FrameKind, request_id: int, error: StorageError) -> None:
        if kind is FrameKind.REPLY_BODY:
            with self.lock:
                self.session.drop_answer(request_id, pack_error(error))
                self.flush_locked()
        elif call := self.withdraw(request_id):
            error.executed = "no"
            call.failed(error)


def give_back(memory: MemoryClaim | None) -> None:
    if memory is not None:
        memory.release()


def unwrapped(call: PendingCall | None) -> object:
    """Return the caller's own future. `CallOrder` wraps that of a large call."""
    return getattr(call, "answer", call)


def is_long_poll(call: PendingCall | Future) -> bool:
    return getattr(call, "long_poll", False)


def track_progress(call: PendingCall, body: wire.OutgoingBody | wire.IncomingBody | None) -> None:
    """Give the future of a call the body whose progress it reports."""
    future = unwrapped(call)
    if body is not None and isinstance(future, Future):
        future.follow(body)


def finish_calls(links: Iterable[Multiplexer], seconds: float) -> None:
    """Wait for the answers to this process's calls, so that no write is lost when it exits.

    It gives up after `seconds` in which no answer arrived and no body was sent. Calls that other threads start later
    are not waited for.
    """
    newest: dict[Multiplexer, int] = {}
    before: list[tuple[int, int, int]] = []
    end = 0.0
    while True:
        now = [link.unfinished(newest) for link in list(links)]
        if not any(calls for calls, *_ in now):
            return
        if now != before:
            before = now
            end = time.monotonic() + seconds
        elif time.monotonic() > end:
            return
        time.sleep(0.002)
