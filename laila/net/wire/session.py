"""One end of a link, without I/O: received bytes become events, calls become bytes to send.

To receive, read into `want()` and call `received(n)`, which returns events; to send, take bytes from `output()`.
Requests are multiplexed in both directions, each direction with its own request ids. `Outbox` is the half that sends.
When the other side violates the protocol, ProtocolError is raised here, and a GOODBYE tells it the reason.

A message over 32 KiB is announced first. The receiver grants it when its budget has capacity, and allocates the final
buffers. So an array is copied once on each side, and a peer cannot make a node allocate without bound.

The receiver reports progress; the sender cannot see it. A tunnel takes megabytes at once, and a ping waits behind them.
So a side that receives bytes says so twice a second, and a request may take two round trips longer than
`request_timeout`. Any traffic on the link would be a simpler sign, but then a request on a dead disk would never time
out.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from laila.errors import DeadlineExceeded, ProtocolError
from laila.net.wire.frames import (
    CREDIT,
    HEADER,
    HEADER_SIZE,
    MAX_CHUNK,
    MAX_FRAME,
    MAX_HELLO,
    MAX_REQUEST_ID,
    MAX_TABLE,
    PREVIEW,
    TABLE_FRAME,
    Batch,
    BodyOffered,
    BodyReceived,
    Cancelled,
    Event,
    Failure,
    Flag,
    FrameKind,
    Goodbye,
    IncomingBody,
    Pong,
    ProgressReport,
    Reply,
    Request,
    SecretProofs,
    Sink,
    frame,
    parse_table,
)
from laila.net.wire.messages import (
    MAX_BATCH_ITEMS,
    Hello,
    new_tuple,
    pack_error,
    unpack,
    unpack_batch,
    unpack_goodbye,
    unpack_hello,
)
from laila.net.wire.outbox import Outbox

SCRATCH = 128 * 1024
_spare: deque[memoryview] = deque(maxlen=8)
"""Receive buffers of `SCRATCH` bytes. A session borrows one from `want` to `received`, so an idle link has none."""
_NO_BUFFER = memoryview(b"")
# These are needed for every message, and looking up members of an enum is slow.
_REQUEST = int(FrameKind.REQUEST)
_REPLY = int(FrameKind.REPLY)
_BATCH = int(FrameKind.BATCH)
_BATCH_REPLY = int(FrameKind.BATCH_REPLY)
_BODIES = (int(FrameKind.REQUEST_BODY), int(FrameKind.REPLY_BODY))
_CANCELLED = pack_error(DeadlineExceeded("the request was cancelled by its caller"))


class Phase(Enum):
    HELLO = "hello"
    """Only the other side's hello or goodbye may come."""
    OPEN = "open"
    DRAINING = "draining"
    """The other side said goodbye: it sends no new requests, but answers may still come."""
    CLOSED = "closed"


_ALWAYS = set(FrameKind) - {FrameKind.HELLO, FrameKind.REQUEST, FrameKind.BATCH, FrameKind.GOODBYE}
ALLOWED: dict[Phase, set[FrameKind]] = {
    Phase.HELLO: {FrameKind.HELLO, FrameKind.GOODBYE},
    Phase.OPEN: _ALWAYS | {FrameKind.REQUEST, FrameKind.BATCH, FrameKind.GOODBYE},
    Phase.DRAINING: _ALWAYS,
    Phase.CLOSED: set(),
}


class Session(Outbox):
    """The protocol state of one end of a link. Not thread safe: the link that owns it holds a lock."""

    def __init__(self, hello: Hello) -> None:
        super().__init__(hello)
        self._enter(Phase.HELLO)
        self._view = _NO_BUFFER
        self._incomplete = b""
        """The start of a frame whose end has not arrived."""
        self._sink: IncomingBody | None = None
        self._sink_kind = 0
        self._chunk_left = 0
        self.receiving: dict[tuple[int, int], IncomingBody] = {}
        """The large bodies that were offered or are being received."""
        self.body_bytes_in = 0
        self._seen = 0, 0
        """`chunks_sent` and `body_bytes_in` at the last call of `moving`."""

    # ---- bodies in flight ----

    def cancel(self, request_id: int) -> None:
        """Cancel a request of this side: what is not sent yet is dropped, and the answer is discarded."""
        self._drop_outgoing(FrameKind.REQUEST_BODY, request_id)
        body = self.receiving.get((FrameKind.REPLY_BODY, request_id))
        if body is not None:
            body.discard = True
            body.close()
            if not body.accepted:
                del self.receiving[(FrameKind.REPLY_BODY, request_id)]
        self._queue(frame(FrameKind.CANCEL, request_id))

    def accept_body(self, kind: FrameKind, request_id: int, sink: Sink | None = None) -> list[Event] | None:
        """Allocate memory for an offered body and grant its credit; None if the body was cancelled in the meantime."""
        body = self.receiving.get((kind, request_id))
        if body is None or body.accepted:
            return None
        body.sink = sink
        body.accept()
        self._grant(kind, body, body.size if sink is None else sink.allowed)
        events: list[Event] = []
        if not body.left:
            self._finish(kind, body, events)
        return events

    def extend_credit(self, kind: FrameKind, request_id: int) -> None:
        """Grant the credit that a body's sink allows by now."""
        body = self.receiving.get((kind, request_id))
        if body is not None and body.sink is not None and (allowed := body.sink.allowed) > body.granted:
            self._grant(kind, body, allowed)

    def _grant(self, kind: FrameKind, body: IncomingBody, allowed: int) -> None:
        credit = FrameKind.REQUEST_CREDIT if kind is FrameKind.REQUEST_BODY else FrameKind.REPLY_CREDIT
        payload = b"" if allowed == body.size else CREDIT.pack(allowed - body.granted)
        body.granted = allowed
        self._queue(frame(credit, body.request_id, payload))

    def abort_request(self, request_id: int, error: bytes) -> None:
        """Fail a request whose body is arriving. Chunks may follow until the other side confirms with a CANCEL."""
        if body := self.receiving.get((FrameKind.REQUEST_BODY, request_id)):
            body.discard = True
            self.error(request_id, error)

    def drop_bodies(self) -> None:
        super().drop_bodies()
        for body in self.receiving.values():
            body.close()

    def refuse_body(self, kind: FrameKind, request_id: int, error: bytes = b"") -> None:
        """Refuse a body: with an ERROR for a request's body, with a CANCEL for a reply's."""
        if self.receiving.pop((kind, request_id), None) is None:
            return
        if kind is FrameKind.REQUEST_BODY:
            self.error(request_id, error)
        else:
            self._queue(frame(FrameKind.CANCEL, request_id))

    def moving(self) -> list[int]:
        """Return the ids of this side's requests whose body or answer made progress since the last call.

        Bodies are sent round-robin, and a round can take long. So when one makes progress, all that have credit count
        as progressing.
        """
        ids = []
        if self.chunks_sent != self._seen[0]:
            ids += [body.request_id for body in self.sending if body.kind == FrameKind.REQUEST_BODY]
            for body in self.waiting.values():  # it may be between two credits
                if body.has_moved and body.kind == FrameKind.REQUEST_BODY:
                    ids.append(body.request_id)
                body.has_moved = False
        if self.body_bytes_in != self._seen[1]:
            granted = (key for key, body in self.receiving.items() if body.accepted)
            ids += [request_id for kind, request_id in granted if kind == FrameKind.REPLY_BODY]
        self._seen = self.chunks_sent, self.body_bytes_in
        return ids

    @property
    def bodies(self) -> int:
        """Number of bodies in flight in both directions."""
        return len(self.receiving) + len(self.waiting) + len(self.sending)

    # ---- bytes in -> events out ----

    def want(self) -> memoryview:
        """The memory for the next bytes. Read at most its length into it, then call `received`, even with 0."""
        if self._sink is not None:
            return self._sink.view(self._chunk_left)
        try:
            view = _spare.pop()
        except IndexError:
            view = memoryview(bytearray(SCRATCH))
        self._view = view
        if not self._incomplete:
            return view
        count = len(self._incomplete)
        view[:count] = self._incomplete
        return view[count:]

    def received(self, count: int) -> list[Event]:
        """Handle `count` bytes that were read into `want()`. Raises ProtocolError when the other side broke the
        protocol.
        """
        events: list[Event] = []
        if self._sink is not None:
            self._sink.advance(count)
            self._chunk_received(count, events)
            return events
        view = self._view
        start = 0
        end = len(self._incomplete) + count
        try:
            while end - start >= HEADER_SIZE:
                length, kind, flags, zero, request_id = HEADER.unpack_from(view, start)
                if kind in _BODIES:
                    start = self._start_chunk(kind, request_id, length, start + HEADER_SIZE, end, events)
                    continue
                if zero or length > self._max_length or kind not in self._allowed:
                    self._refuse_header(length, kind, zero)
                stop = start + HEADER_SIZE + length
                if stop > end:
                    break
                payload = view[start + HEADER_SIZE : stop].tobytes()
                start = stop
                if kind == _BATCH:
                    if request_id > MAX_REQUEST_ID - MAX_BATCH_ITEMS + 1:
                        raise ProtocolError("the other side sent a batch beyond the last request id")
                    events.append(new_tuple(Batch, (request_id, *unpack_batch(payload))))
                elif kind == _BATCH_REPLY:
                    values = unpack(payload)
                    if type(values) is not list or not 0 < request_id <= self.newest + 1 - len(values):
                        raise ProtocolError("the other side answered a batch that was never sent")
                    events += enumerate(values, request_id)
                elif kind == _REQUEST and not flags:
                    events.append(new_tuple(Request, (request_id, payload, ())))
                elif kind == _REPLY and not flags:
                    self._check_ours(request_id)
                    events.append(new_tuple(Reply, (request_id, payload, ())))
                else:
                    self._handle(kind, flags, request_id, payload, events)
        finally:
            self._incomplete = view[start:end].tobytes() if start < end else b""
            self._view = _NO_BUFFER
            _spare.append(view)
        return events

    def _enter(self, phase: Phase) -> None:
        """Set the phase, and with it the kinds of frames that are allowed and the longest payload."""
        self.phase = phase
        self._allowed = ALLOWED[phase]
        self._max_length = MAX_HELLO if phase is Phase.HELLO else MAX_FRAME

    def _refuse_header(self, length: int, kind: int, zero: int) -> None:
        if kind not in set(FrameKind) or zero:
            raise ProtocolError(
                f"the other side sent a frame of unknown kind {kind}: it does not speak this protocol"
            )
        limit = self._max_length
        if length > limit:
            raise ProtocolError(
                f"the other side announced a {FrameKind(kind).name} frame of {length} bytes; the limit is {limit}"
            )
        raise ProtocolError(f"the other side sent {FrameKind(kind).name} in phase {self.phase.value}")

    def _start_chunk(
        self, kind: int, request_id: int, length: int, start: int, end: int, events: list[Event]
    ) -> int:
        body = self.receiving.get((kind, request_id))
        if body is None or not body.accepted:
            raise ProtocolError("the other side sent a body that was not granted")
        if not 0 < length <= min(MAX_CHUNK, body.due):
            raise ProtocolError(f"the other side sent a chunk of {length} bytes where {body.due} were due")
        self._sink = body
        self._sink_kind = kind
        self._chunk_left = length
        count = min(length, end - start)
        if count:
            body.fill(self._view[start : start + count])
            self._chunk_received(count, events)
        return start + count

    def _chunk_received(self, count: int, events: list[Event]) -> None:
        body = self._sink
        assert body is not None
        self._chunk_left -= count
        self.body_bytes_in += count
        if not self._chunk_left:
            self._sink = None
            if not body.left:
                self._finish(FrameKind(self._sink_kind), body, events)

    def _finish(self, kind: FrameKind, body: IncomingBody, events: list[Event]) -> None:
        del self.receiving[(kind, body.request_id)]
        make = Request if kind is FrameKind.REQUEST_BODY else Reply
        events.append(BodyReceived(kind, body.request_id, make is Request and not body.discard, body.sink))
        if not body.discard:
            events.append(make(body.request_id, body.envelope, body.buffers))

    # ---- frames ----

    def _handle(self, kind: int, flags: int, request_id: int, payload: bytes, events: list[Event]) -> None:
        """Handle a frame that is neither a chunk of a body nor a message without one."""
        match kind:
            case FrameKind.REPLY:
                self._check_ours(request_id)
                self._on_body(FrameKind.REPLY_BODY, flags, request_id, payload, events)
            case FrameKind.REQUEST:
                self._on_body(FrameKind.REQUEST_BODY, flags, request_id, payload, events)
            case FrameKind.REQUEST_CREDIT:
                self._on_credit(FrameKind.REQUEST_BODY, request_id, payload)
            case FrameKind.REPLY_CREDIT:
                self._on_credit(FrameKind.REPLY_BODY, request_id, payload)
            case FrameKind.ERROR:
                self._on_error(request_id, payload, events)
            case FrameKind.CANCEL:
                self._on_cancel(request_id, events)
            case FrameKind.PING:
                self._queue(frame(FrameKind.PONG, 0, payload[:64]))
            case FrameKind.PONG if flags == Flag.PROOFS:
                events.append(SecretProofs(payload))
            case FrameKind.PONG:
                events.append(ProgressReport(request_id) if flags == Flag.PROGRESS else Pong(payload))
            case FrameKind.HELLO:
                self._enter(Phase.OPEN)
                events.append(unpack_hello(payload))
            case FrameKind.GOODBYE:
                self._enter(Phase.DRAINING if self.phase is Phase.OPEN else Phase.CLOSED)
                events.append(Goodbye(*unpack_goodbye(payload)))

    def _on_body(
        self, kind: FrameKind, flags: int, request_id: int, payload: bytes, events: list[Event]
    ) -> None:
        if (kind, request_id) in self.receiving:
            raise ProtocolError("the other side used a request id twice")
        if flags == Flag.BODY | Flag.INLINE:
            sizes, envelope, end = parse_table(payload)
            if end + sum(sizes) != len(payload):
                raise ProtocolError("an inline body does not have its announced size")
            buffers = []
            for size in sizes:
                buffers.append(payload[end : end + size])
                end += size
            make = Request if kind is FrameKind.REQUEST_BODY else Reply
            events.append(make(request_id, envelope, tuple(buffers)))
            return
        if flags == Flag.BODY:
            sizes, envelope, end = parse_table(payload)
            if end != len(payload):
                raise ProtocolError("bytes follow a message that said its buffers come later")
            body = IncomingBody(request_id, envelope, sizes, size=sum(sizes))
        elif flags == Flag.BODY | Flag.TABLE and 0 <= len(payload) - TABLE_FRAME.size <= PREVIEW:
            table_size, rest = TABLE_FRAME.unpack_from(payload)
            if not 0 < table_size <= MAX_TABLE:
                raise ProtocolError(
                    f"an announced message table has {table_size} bytes; 1 to {MAX_TABLE} are allowed"
                )
            preview = payload[TABLE_FRAME.size :]
            body = IncomingBody(request_id, preview, [table_size], size=table_size + rest, tabled=True)
        else:
            raise ProtocolError(f"the other side sent the invalid flags {flags:#x}")
        if len(self.receiving) >= 2 * self.hello.max_requests:
            raise ProtocolError(
                f"the other side offers more than {2 * self.hello.max_requests} bodies at once"
            )
        self.receiving[(kind, request_id)] = body
        events.append(BodyOffered(kind, request_id, body.size))

    def _on_error(self, request_id: int, payload: bytes, events: list[Event]) -> None:
        self._check_ours(request_id)
        unsent = self._drop_outgoing(FrameKind.REQUEST_BODY, request_id)
        if unsent is not None and unsent.credit is not None:
            self._queue(frame(FrameKind.CANCEL, request_id))  # no further chunk follows
        body = self.receiving.pop((FrameKind.REPLY_BODY, request_id), None)
        if body is not None and body.accepted:
            body.close()
            events.append(BodyReceived(FrameKind.REPLY_BODY, request_id))
        events.append(Failure(request_id, payload))

    def _on_cancel(self, request_id: int, events: list[Event]) -> None:
        # A failure takes the place of the answer, so that the other side frees the memory that it had reserved.
        if self.drop_answer(request_id, _CANCELLED):
            return
        body = self.receiving.pop((FrameKind.REQUEST_BODY, request_id), None)
        if body is None:
            events.append(Cancelled(request_id))
        elif body.accepted:
            body.close()
            events.append(BodyReceived(FrameKind.REQUEST_BODY, request_id))

    def _check_ours(self, request_id: int) -> None:
        if not 0 < request_id <= self.newest:
            raise ProtocolError(f"the other side answered request {request_id}, which was never made")
