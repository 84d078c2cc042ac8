"""The sending half of a session: calls become frames, which wait here until the transport takes them.

Suppose that a program calls `memorize` with an array of 100 MB, and then `remember` for three small entries:

    queued                         sent
    the array                      an offer with its size; the body waits in `waiting`
    three small requests           one batch frame, which does not wait for the array
    (the receiver grants credit)   the array in chunks; a small frame that is queued meanwhile goes before the next one

The rule is that small frames always go first, so a heartbeat never waits behind a large value. Large bodies take turns
chunk by chunk, and only as far as the receiver has granted credit. It does that when it has the memory, or in parts if
it writes the body to its disk.

Small requests of one kind that wait together become one frame, a *batch*. The open batch takes further requests until
another frame is queued, or until the transport takes the output.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import chain
from typing import Any

import msgpack

from laila.codec import Buffer, nbytes_of
from laila.errors import LimitExceeded, ProtocolError
from laila.net.wire.envelopes import Envelope, Streamed, preview
from laila.net.wire.frames import (
    CHUNK,
    CREDIT,
    HEADER,
    HEADER_SIZE,
    LARGE_BODY,
    MAX_BUFFERS,
    MAX_CHUNK,
    MAX_FRAME,
    MAX_INLINE,
    MAX_REQUEST_ID,
    MAX_TABLE,
    TABLE_FRAME,
    Flag,
    FrameKind,
    OutgoingBody,
    frame,
    table_start,
)
from laila.net.wire.messages import (
    MAX_BATCH_ITEMS,
    MAX_BATCH_POOL,
    REMEMBER,
    Hello,
    Opcode,
    pack_goodbye,
    pack_hello,
)
from laila.system.files.extents import has_extents

# These are needed for every message, and looking up members of an enum is slow.
_REQUEST = int(FrameKind.REQUEST)
_REPLY = int(FrameKind.REPLY)
_BATCH = int(FrameKind.BATCH)
_BATCH_REPLY = int(FrameKind.BATCH_REPLY)
_LAST_BATCH = MAX_REQUEST_ID - MAX_BATCH_ITEMS
_ITEM = MAX_INLINE // MAX_BATCH_ITEMS
"""Bytes that count for each item besides its id and head: more than msgpack needs, so that no batch has too many."""
_BODY_OF = {FrameKind.REQUEST: FrameKind.REQUEST_BODY, FrameKind.REPLY: FrameKind.REPLY_BODY}


class Outbox:
    """The frames and bodies that one end of a link has to send."""

    def __init__(self, hello: Hello) -> None:
        self.hello = hello
        self.said_goodbye = False
        self.sent_up_to = 0
        """The last request id of this side of which a byte may have been passed to the transport."""
        self.out_bytes = 0
        self._out: deque[bytes] = deque()
        self.newest = 0
        """The id of this side's last request."""
        self._items: list[Any] = []
        """The items of the open batch; empty when there is none."""
        self._packer = msgpack.Packer(buf_size=256)
        self._op = REMEMBER
        self._pool: str | None = None
        self._first = 0
        self.waiting: dict[tuple[int, int], OutgoingBody] = {}
        """The large bodies that wait for credit, or for their source."""
        self.sending: deque[OutgoingBody] = deque()
        """The large bodies of which a chunk can be sent."""
        self.chunks_sent = 0

    def send_hello(self) -> None:
        self._queue(frame(FrameKind.HELLO, 0, pack_hello(self.hello)))

    def request(self, envelope: Envelope, buffers: Sequence[Buffer] = ()) -> int:
        """Queue a request; returns its id."""
        if self.newest >= MAX_REQUEST_ID:
            raise ProtocolError("this link has used up its request ids; open another")
        if self._items:
            self._close_batch()
        self.newest += 1
        self._message(_REQUEST, self.newest, envelope, buffers)
        return self.newest

    def collect(self, op: Opcode, pool: str | None, item: Any, size: int) -> int:
        """Queue a request as an item of a batch; return its id, or 0 if it must be queued by `request`.

        `size`: the bytes of the item's id and head, at most 16 KiB. The id must be ASCII, so that packing cannot fail.
        """
        items = self._items
        if not items or op is not self._op or pool != self._pool or self.out_bytes >= MAX_INLINE:
            if self.newest > _LAST_BATCH or not (
                pool is None or (len(pool) <= MAX_BATCH_POOL and pool.isascii())
            ):
                return 0
            if items:
                self._close_batch()
                items = self._items
            self._op = op
            self._pool = pool
            self._first = self.newest + 1
        self.out_bytes += size + _ITEM
        # The id follows from the position, so a signal between two lines cannot give a call the answer of another.
        request_id = self._first + len(items)
        self.newest = request_id
        items.append(item)
        return request_id

    def reply_batch(self, request_id: int, values: list[Any]) -> None:
        """Answer the requests from `request_id` on, one for each value. The values have at most MAX_INLINE bytes."""
        payload = self._packer.pack(values)
        self._out.append(HEADER.pack(len(payload), _BATCH_REPLY, 0, 0, request_id) + payload)
        self.out_bytes += HEADER_SIZE + len(payload)

    def reply(self, request_id: int, envelope: Envelope, buffers: Sequence[Buffer] = ()) -> None:
        self._message(_REPLY, request_id, envelope, buffers)

    def error(self, request_id: int, envelope: bytes) -> None:
        self._queue(frame(FrameKind.ERROR, request_id, envelope[:MAX_FRAME]))

    def ping(self, token: bytes) -> None:
        self._queue(frame(FrameKind.PING, 0, token))

    def report_progress(self, request_id: int = 0) -> None:
        """Report progress on a request to the other side. Without an id, report that its bytes are arriving."""
        self._queue(frame(FrameKind.PONG, request_id, flags=Flag.PROGRESS))

    def prove_secrets(self, proofs: bytes) -> None:
        self._queue(frame(FrameKind.PONG, 0, proofs, flags=Flag.PROOFS))

    def goodbye(self, code: str, text: str = "") -> None:
        """Say goodbye: this side sends no more requests."""
        if not self.said_goodbye:
            self.said_goodbye = True
            self._queue(frame(FrameKind.GOODBYE, 0, pack_goodbye(code, text)))

    @property
    def unsent(self) -> int:
        """Bytes of bodies that are still to be sent."""
        return sum(body.left for body in (*self.waiting.values(), *self.sending))

    @property
    def unsent_answers(self) -> list[OutgoingBody]:
        reply_body = FrameKind.REPLY_BODY
        return [body for body in (*self.waiting.values(), *self.sending) if body.kind == reply_body]

    def drop_answers(self, error: bytes) -> None:
        """Send this error in place of what is left of each large answer."""
        for body in self.unsent_answers:
            self.drop_answer(body.request_id, error)

    def drop_answer(self, request_id: int, error: bytes) -> bool:
        """Send this error in place of what is left of a large answer. Return whether anything was left."""
        if self._drop_outgoing(FrameKind.REPLY_BODY, request_id) is None:
            return False
        self.error(request_id, error)
        return True

    def resume(self, body: OutgoingBody) -> bool:
        """Let a waiting body take its turn if it is ready. Return whether it has stopped waiting."""
        key = body.kind, body.request_id
        if not body.is_ready or self.waiting.get(key) is not body:
            return False
        self.sending.append(self.waiting.pop(key))
        return True

    @property
    def has_output(self) -> bool:
        return bool(self.out_bytes or self.sending)

    def drop_bodies(self) -> None:
        """Free the bodies and frames that will never be sent: the connection is closed, and their memory is needed."""
        for body in (*self.waiting.values(), *self.sending):
            body.close()
        self.waiting.clear()
        self.sending.clear()
        self._out.clear()

    def output(self) -> list[Buffer]:
        """The next bytes to send: the small frames together, else a chunk of the next body."""
        if self.out_bytes:
            if self._items:
                self._close_batch()
            self.sent_up_to = self.newest
            if self.out_bytes > MAX_CHUNK:
                return [self._first_frames()]
            data = b"".join(self._out)
            self._out.clear()
            self.out_bytes = 0
            return [data]
        if not self.sending:
            return []
        body = self.sending.popleft()
        self.chunks_sent += 1
        piece = body.take(MAX_CHUNK if body.left > LARGE_BODY else CHUNK)
        if not body.left:
            body.close()
        elif body.is_ready:
            self.sending.append(body)
        else:
            self._hold(body)
        return [HEADER.pack(piece.nbytes, body.kind, 0, 0, body.request_id), piece]

    def _first_frames(self) -> bytes:
        """Take about one chunk of the small frames. TLS keeps a buffer as large as the most that it was ever given."""
        frames = []
        size = 0
        while self._out and size < MAX_CHUNK:
            frames.append(self._out.popleft())
            size += len(frames[-1])
        self.out_bytes = max(1, self.out_bytes - size) if self._out else 0  # a batch's size is an estimate
        return b"".join(frames)

    def _close_batch(self) -> None:
        payload = self._packer.pack((self._op, self._pool, self._items))
        data = HEADER.pack(len(payload), _BATCH, 0, 0, self._first) + payload
        self._items = []  # Python handles no signal between this line and the end of the next
        self._out.append(data)

    def _queue(self, data: bytes) -> None:
        if self._items:  # a cancel or a goodbye must not overtake requests
            self._close_batch()
        self._out.append(data)
        self.out_bytes += len(data)

    def _message(self, kind: int, request_id: int, envelope: Envelope, buffers: Sequence[Buffer]) -> None:
        size = len(envelope)
        if not buffers and size <= MAX_INLINE:
            if not isinstance(envelope, bytes):
                envelope = b"".join(envelope.pieces)
            self._out.append(HEADER.pack(size, kind, 0, 0, request_id) + envelope)
            self.out_bytes += HEADER_SIZE + size
            return
        if len(buffers) > MAX_BUFFERS:
            raise LimitExceeded(
                f"{len(buffers)} large values in one call; at most {MAX_BUFFERS} fit: use several calls",
                limit="max_buffers",
                allowed=MAX_BUFFERS,
                got=len(buffers),
            )
        sizes = list(map(nbytes_of, buffers))
        start = table_start(envelope, sizes)
        total = sum(sizes)
        pieces, items = (
            (envelope.pieces, envelope.items) if isinstance(envelope, Streamed) else ([envelope], 0)
        )
        table = chain([start], pieces)
        table_size = len(start) + size
        if table_size + total <= MAX_INLINE and not has_extents(buffers):
            self._queue(frame(kind, request_id, b"".join([*table, *buffers]), Flag.BODY | Flag.INLINE))
            return
        if table_size > MAX_TABLE:  # the other side would close the link, and fail all its calls
            raise LimitExceeded(
                f"the ids and small values of one call take {table_size} bytes; at most {MAX_TABLE} fit: use several "
                "calls",
                limit="max_table",
                allowed=MAX_TABLE,
                got=table_size,
            )
        limit = 2 * self.hello.max_requests
        if kind == _REPLY and len(self.waiting) + len(self.sending) >= limit:
            raise LimitExceeded(
                f"{limit} large answers or calls are already waiting for you; receive them first",
                limit="max_requests",
                allowed=limit,
                got=limit + 1,
            )
        body_kind = _BODY_OF[FrameKind(kind)]
        if table_size <= MAX_INLINE:
            self._queue(frame(kind, request_id, b"".join(table), Flag.BODY))
            body = OutgoingBody(body_kind, request_id, tuple(buffers), total, items)
        else:
            offer = TABLE_FRAME.pack(table_size, total) + (preview(envelope) if kind == _REQUEST else b"")
            self._queue(frame(kind, request_id, offer, Flag.BODY | Flag.TABLE))
            body = OutgoingBody(
                body_kind, request_id, chain(table, tuple(buffers)), table_size + total, items
            )
        self._hold(body)

    def _hold(self, body: OutgoingBody) -> None:
        key = body.kind, body.request_id
        if replaced := self.waiting.get(key):  # the other side has used a request id twice
            replaced.close()
        self.waiting[key] = body

    def _outgoing(self, kind: FrameKind, request_id: int) -> OutgoingBody | None:
        sending = (body for body in self.sending if body.kind == kind and body.request_id == request_id)
        return self.waiting.get((kind, request_id)) or next(sending, None)

    def _on_credit(self, kind: FrameKind, request_id: int, payload: bytes) -> None:
        if len(payload) not in (0, CREDIT.size):
            raise ProtocolError("the other side sent a credit that cannot be read")
        # A credit and this side's cancel may cross in transit: a credit for a dropped body is ignored.
        if (body := self._outgoing(kind, request_id)) is None:
            return
        if not body.left:
            self._drop_outgoing(kind, request_id)
            return
        body.credit = (body.credit or 0) + (CREDIT.unpack(payload)[0] if payload else body.left)
        if body.source is not None:
            body.source.refill()
        self.resume(body)

    def _drop_outgoing(self, kind: FrameKind, request_id: int) -> OutgoingBody | None:
        body = self._outgoing(kind, request_id)
        if body is not None:
            if self.waiting.pop((kind, request_id), None) is None:
                self.sending.remove(body)
            body.close()
        return body
