"""Frames (a fixed header and a payload), bodies (the large part of a message), and the events of a session.

    0      4     5      6         8          12
    | u32  | u8  | u8   | u16     | u32      | payload ...
    length kind  flags  zero      request id

`length` counts the payload. Numbers are big-endian. Frames other than BODY frames are small (MAX_FRAME) and are parsed
whole; the payload of a BODY frame is up to MAX_CHUNK.

A body is sent in chunks and never copied in between: chunks are views of the sender's buffers, and are received into
the buffers where the value will stay. A body that is in a file moves in blocks instead, through a `Source` or a `Sink`.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable, Sequence, Sized
from enum import IntEnum, IntFlag
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Protocol

from laila.codec import Buffer, nbytes_of
from laila.errors import ProtocolError
from laila.net.wire.messages import Hello, Opcode
from laila.system.files.extents import BLOCK, Extent
from laila.system.memory.buffers import MemoryReservation, allocate, allocate_each, uncounted
from laila.system.runtime.activity import Activity

HEADER = struct.Struct(">IBBHI")
HEADER_SIZE = HEADER.size
BODY_HEAD = struct.Struct(">HI")
"""Starts the payload of a REQUEST or REPLY that has the BODY flag: number of buffers, envelope bytes."""
TABLE_FRAME = struct.Struct(">QQ")
"""Starts the payload of a REQUEST or REPLY that has the TABLE flag: bytes of the table, bytes of all buffers."""
CREDIT = struct.Struct(">Q")
"""The payload of a credit for a part of a body: the further bytes that may be sent."""
PREVIEW = 4096
"""Bytes of a request's envelope after `TABLE_FRAME`, so that the receiver knows the pool before it grants memory."""

MAX_FRAME = 64 * 1024
MAX_CHUNK = 256 * 1024
CHUNK = 64 * 1024
"""Bytes of the chunks that this side sends. Small frames wait for at most one chunk."""
LARGE_BODY = 4 * 1024 * 1024
"""While a body has more bytes left, its chunks have `MAX_CHUNK`. That made a put of 256 MiB a sixth faster."""
MAX_INLINE = 32 * 1024
"""Largest size of envelope and buffers that are sent in one frame; larger ones need credit first."""
MAX_BUFFERS = 0xFFFF
MAX_TABLE = 512 * 1024 * 1024
"""Largest table of one message (envelope and sizes). A million entries of 300 bytes need about 400 MB."""
_ITEM_COST = 16
"""Bytes of the references to each value of a body."""
MAX_HELLO = 4096
MAX_REQUEST_ID = 0xFFFF_FFFF


class FrameKind(IntEnum):
    HELLO = 1
    REQUEST = 2
    REPLY = 3
    ERROR = 4
    REQUEST_BODY = 5
    REPLY_BODY = 6
    REQUEST_CREDIT = 7
    REPLY_CREDIT = 8
    CANCEL = 9
    PING = 10
    PONG = 11
    GOODBYE = 12
    BATCH = 13
    BATCH_REPLY = 14


class Flag(IntFlag):
    BODY = 1
    """The message has buffers; the payload starts with BODY_HEAD and their sizes (u64 each)."""
    INLINE = 2
    """The buffers follow in the same frame."""
    TABLE = 4
    """Sizes and envelope are too large for a frame: they are sent as the first buffer of the body."""
    PROGRESS = 8
    """Marks a PONG that answers no PING, but reports progress."""
    PROOFS = 16
    """Marks a PONG that answers no PING, but proves secrets."""


def frame(kind: int, request_id: int, payload: bytes = b"", flags: int = 0) -> bytes:
    """Build a complete small frame."""
    return HEADER.pack(len(payload), kind, flags, 0, request_id) + payload


# ---- bodies ----


def table_start(envelope: Sized, sizes: Sequence[int]) -> bytes:
    """Build the part of a message's table that precedes the envelope: the number of buffers, and all sizes."""
    return BODY_HEAD.pack(len(sizes), len(envelope)) + struct.pack(f">{len(sizes)}Q", *sizes)


def needs_credit(envelope: Sized, buffers: Sequence[Buffer]) -> bool:
    """Whether a message is too large for one frame: then it is sent as a body, and small messages overtake it."""
    size = len(envelope)
    if buffers:
        size += BODY_HEAD.size + sum(8 + nbytes_of(buffer) for buffer in buffers)
    return size > MAX_INLINE


def parse_table(payload: bytes | memoryview) -> tuple[list[int], bytes, int]:
    """Parse a table: the sizes, the envelope, and the offset where the table ends. Raises ProtocolError."""
    if len(payload) < BODY_HEAD.size:
        raise ProtocolError("a message with a body is too short to describe it")
    count, length = BODY_HEAD.unpack_from(payload)
    end = BODY_HEAD.size + 8 * count + length
    if end > len(payload):
        raise ProtocolError("a message with a body is shorter than its declared size")
    sizes = list(struct.unpack_from(f">{count}Q", payload, BODY_HEAD.size))
    return sizes, bytes(payload[end - length : end]), end


class Source(Protocol):
    """Loads the bytes of an outgoing body in the background. Its methods do not block."""

    def refill(self) -> None:
        """Begin to load more, unless enough is loaded."""

    def close(self) -> None:
        """Free everything, because the body was sent or dropped."""


class Sink(Protocol):
    """Stores the buffers of an incoming body in the background. Its methods do not block."""

    @property
    def allowed(self) -> int:
        """The bytes from the body's beginning that may have arrived by now."""

    @property
    def content(self) -> Extent:
        """All buffers, one after the other."""

    def write(self, block: memoryview) -> None: ...
    def close(self) -> None:
        """Free everything, because the body will not be used."""


class OutgoingBody:
    """Buffers that are being sent in chunks."""

    __slots__ = (
        "__weakref__",
        "_pieces",
        "_rest",
        "buffers",
        "credit",
        "has_moved",
        "items",
        "kind",
        "left",
        "loaded",
        "request_id",
        "reservation",
        "source",
    )

    def __init__(self, kind: int, request_id: int, buffers: Iterable[Buffer], size: int, items: int) -> None:
        self.kind = kind
        self.request_id = request_id
        self.buffers = iter(buffers)
        self._rest = memoryview(b"")
        self.left = size
        """The bytes that are still to be sent."""
        self.items = items
        """The number of values that the body refers to."""
        self.reservation: MemoryReservation | None = None
        self.credit: int | None = None
        """The bytes that may be sent now; None before the first credit."""
        self.has_moved = False
        self.source: Source | None = None
        """If set, it reads `buffers`, and passes their content to `load`."""
        self.loaded = 0
        """The unsent bytes that the source has loaded."""
        self._pieces: deque[memoryview] = deque()

    @property
    def is_ready(self) -> bool:
        """Whether a chunk can be sent now."""
        return bool(self.credit and (self.source is None or self.loaded))

    def load(self, pieces: Sequence[memoryview]) -> None:
        self._pieces.extend(pieces)
        self.loaded += sum(map(len, pieces))

    def close(self) -> None:
        if self.source is not None:
            self.source.close()

    @property
    def unclaimed(self) -> int:
        """The bytes that this body keeps alive outside of any budget or pool."""
        return _ITEM_COST * self.items + (self.reservation.unclaimed if self.reservation else 0)

    def take(self, limit: int) -> memoryview:
        """Return up to `limit` bytes from a single buffer. Call this only while the body `is_ready`."""
        assert self.credit
        limit = min(limit, self.credit)
        while not self._rest.nbytes:
            self._rest = self._pieces.popleft() if self.source else memoryview(next(self.buffers)).cast("B")
        piece = self._rest[:limit]
        self._rest = self._rest[limit:]
        self.left -= piece.nbytes
        self.credit -= piece.nbytes
        self.has_moved = True
        if self.source is not None:
            self.loaded -= piece.nbytes
            self.source.refill()
        return piece


class IncomingBody:
    """A body that is being received. No bytes may arrive before `accept` has allocated its memory.

    If `tabled` is true, `sizes` holds only the size of the table, which arrives first and contains the envelope and the
    other sizes. Until then, `envelope` is only its preview.
    """

    def __init__(
        self, request_id: int, envelope: bytes, sizes: Sequence[int], *, size: int, tabled: bool = False
    ) -> None:
        self.request_id = request_id
        self.envelope = envelope
        self.sizes = sizes
        self.size = size
        self.left = size
        self.tabled = tabled
        self.accepted = False
        self.discard = False
        """Whether this body was given up: more of it may still come, and is dropped."""
        self.table_size = sizes[0] if tabled else 0
        self.granted = 0
        """The bytes for which credit has been given."""
        self.sink: Sink | None = None
        """If set, it gets the buffers. The table is always received into memory."""
        self.waits_for: Activity | None = None
        """The transfers that may have the memory which this body needs before it is accepted."""
        self.review: Callable[[], object] | None = None
        """Called regularly while it arrives. It gives the body up if its call could not be served."""
        self.buffers: tuple[Buffer, ...] = ()
        self._unfilled = memoryview(b"")

    @property
    def due(self) -> int:
        """The bytes that have credit and have not arrived."""
        return self.granted - (self.size - self.left)

    @property
    def is_awaited(self) -> bool:
        """Whether it is the sender's turn: to send what has credit, or to end a body that was given up."""
        return self.due > 0 or self.discard

    def accept(self) -> None:
        self.accepted = True
        if self.sink is not None and not self.tabled:
            bounds = pairwise(accumulate(self.sizes, initial=0))
            self.buffers = tuple(self.sink.content[start:end].as_buffer() for start, end in bounds)
            self._begin_block()
            return
        with uncounted():  # the receive budget counts it, whichever thread gets here
            self._memory = allocate_each(self.sizes)
        self._views: list[memoryview] = []
        self._begin_buffer()

    def close(self) -> None:
        if self.sink is not None:
            self.sink.close()

    def _begin_buffer(self) -> None:
        """Continue with the next buffer that is not empty."""
        for view in self._memory:
            self._unfilled = view
            self._views.append(view)
            if view.nbytes:
                return
        self.buffers = tuple(self._views)

    def _begin_block(self) -> None:
        self._block = allocate(min(BLOCK, self.left))
        self._unfilled = self._block

    def view(self, limit: int) -> memoryview:
        """Return a view of up to `limit` bytes to receive into. It is never empty while `left` is positive."""
        return self._unfilled[:limit]

    def advance(self, count: int) -> None:
        """Record that `count` bytes were written to the memory returned by `view`."""
        self.left -= count
        if count < self._unfilled.nbytes:
            self._unfilled = self._unfilled[count:]
        elif self.tabled:
            self._read_table(self._views.pop())
        elif self.sink is not None:
            self.sink.write(self._block)
            self._begin_block()
        else:
            self._begin_buffer()

    def fill(self, data: memoryview) -> None:
        """Copy in bytes that arrived together with others."""
        while data.nbytes:
            view = self.view(data.nbytes)
            count = view.nbytes
            view[:] = data[:count]
            self.advance(count)
            data = data[count:]

    def _read_table(self, data: memoryview) -> None:
        sizes, envelope, end = parse_table(data)
        if end != data.nbytes or sum(sizes) != self.left:
            raise ProtocolError("a message's table does not agree with its announced size")
        # The sink was granted for the preview, so the envelope must match that.
        if self.sink is not None and not envelope.startswith(self.envelope):
            raise ProtocolError("a message's envelope does not agree with its preview")
        self.sizes = sizes
        self.envelope = envelope
        self.tabled = False
        self.accept()


# ---- events ----


class Request(NamedTuple):
    request_id: int
    envelope: bytes
    buffers: tuple[Buffer, ...] = ()


class Reply(NamedTuple):
    request_id: int
    envelope: bytes
    buffers: tuple[Buffer, ...] = ()


class Batch(NamedTuple):
    """Requests with consecutive ids, each on one entry. An item is an id, or for MEMORIZE an id and a head."""

    request_id: int
    op: Opcode
    pool: str | None
    items: list[Any]


BatchAnswer = tuple[int, Any]
"""A request id and its value in a BATCH_REPLY. It is a plain tuple, because `enumerate` creates those fastest."""


class Failure(NamedTuple):
    request_id: int
    envelope: bytes


class BodyOffered(NamedTuple):
    """The other side offers a body. Answer with `accept_body` or `refuse_body`."""

    kind: FrameKind
    request_id: int
    size: int


class BodyReceived(NamedTuple):
    """An accepted body is complete, or was cancelled. The Request or Reply follows as its own event."""

    kind: FrameKind
    request_id: int
    is_request: bool = False
    """Whether a Request follows."""
    sink: Sink | None = None


class Pong(NamedTuple):
    token: bytes


class SecretProofs(NamedTuple):
    """The other side proves the secrets that it has now (transport/credentials.py)."""

    proofs: bytes


class ProgressReport(NamedTuple):
    """The other side is making progress on this request. Id 0 means that it is receiving this side's bytes."""

    request_id: int


class Cancelled(NamedTuple):
    """The other side no longer waits for the answer to a request that it has sent completely."""

    request_id: int


class Goodbye(NamedTuple):
    code: str
    text: str


Event = (
    Hello | Request | Reply | Batch | BatchAnswer | Failure | BodyOffered | BodyReceived | Pong | ProgressReport
    | SecretProofs | Cancelled | Goodbye
)  # fmt: skip
