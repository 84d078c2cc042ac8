"""HTTP/2 (RFC 9113), and gRPC on it. A call is a stream.

Leaving out a header block would put the two ends' compression tables out of step. From then on, the blocks of that
direction are written anew, without a table. The flow-control credit of data that is left out goes back to its sender.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

import hpack

from ..calls import Outcome, Protocol, Write
from . import web
from .base import (
    MAX_MESSAGE,
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
)
from .operations import is_read

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEADER = struct.Struct(">BHBBI")
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PUSH_PROMISE = 5
_WINDOW_UPDATE = 8
_CONTINUATION = 9
_END_STREAM = 1
_END_HEADERS = 4
_PADDED = 8
_PRIORITY = 32
_NO_ERROR = 0
_CANCEL = 8
_MAX_PAYLOAD = 16384
_INITIAL_WINDOW = 65535
_EMPTY_TABLE = b"\x20"
_HEALTH_CHECKS = (b"/grpc.health.", b"/grpc.reflection.")
_GRPC_STATUS = {
    b"0": ("OK", Outcome.OK),
    b"1": ("CANCELLED", Outcome.CANCELLED),
    b"2": ("UNKNOWN", Outcome.SERVER_ERROR),
    b"3": ("INVALID_ARGUMENT", Outcome.REJECTED),
    b"4": ("DEADLINE_EXCEEDED", Outcome.SERVER_ERROR),
    b"5": ("NOT_FOUND", Outcome.REJECTED),
    b"6": ("ALREADY_EXISTS", Outcome.CONFLICT),
    b"7": ("PERMISSION_DENIED", Outcome.REJECTED),
    b"8": ("RESOURCE_EXHAUSTED", Outcome.THROTTLED),
    b"9": ("FAILED_PRECONDITION", Outcome.PRECONDITION_FAILED),
    b"10": ("ABORTED", Outcome.CONFLICT),
    b"11": ("OUT_OF_RANGE", Outcome.REJECTED),
    b"12": ("UNIMPLEMENTED", Outcome.REJECTED),
    b"13": ("INTERNAL", Outcome.SERVER_ERROR),
    b"14": ("UNAVAILABLE", Outcome.UNAVAILABLE),
    b"15": ("DATA_LOSS", Outcome.SERVER_ERROR),
    b"16": ("UNAUTHENTICATED", Outcome.REJECTED),
}
_OPPOSITE = {REQUEST: REPLY, REPLY: REQUEST}
Headers = list[tuple[bytes, bytes]]


class _Frame(NamedTuple):
    """A frame. HEADERS includes its CONTINUATION frames, and its payload is the header block."""

    kind: int
    flags: int
    stream: int
    payload: bytes
    length: int
    """The number of bytes that the frame takes on the wire."""

    @property
    def data(self) -> bytes:
        """The payload without its padding."""
        return self.payload[1 : len(self.payload) - self.payload[0]] if self.flags & _PADDED else self.payload


def _frame_at(unread: bytearray, at: int) -> _Frame | None:
    if len(unread) < at + _HEADER.size:
        return None
    high, low, kind, flags, stream = _HEADER.unpack_from(unread, at)
    length = _HEADER.size + (high << 16 | low)
    if len(unread) < at + length:
        return None
    return _Frame(kind, flags, stream & 0x7FFFFFFF, bytes(unread[at + _HEADER.size : at + length]), length)


def _next_frame(unread: bytearray) -> _Frame | None:
    first = _frame_at(unread, 0)
    last = first
    if first is None or last is None or first.kind != _HEADERS:
        return first
    block = first.data
    length = first.length
    if first.flags & _PRIORITY:
        block = block[5:]
    while not last.flags & _END_HEADERS:
        if (last := _frame_at(unread, length)) is None:
            return None
        block = block + last.payload
        length += last.length
    return first._replace(payload=block, length=length)


def _pack(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _HEADER.pack(0, len(payload), kind, flags, stream) + payload


def _pack_headers(stream: int, headers: Iterable[tuple[bytes, bytes]], flags: int) -> bytes:
    block = _EMPTY_TABLE + hpack.Encoder().encode(
        [hpack.NeverIndexedHeaderTuple(*header) for header in headers]
    )
    frames = []
    kind = _HEADERS
    for at in range(0, len(block), _MAX_PAYLOAD):
        if at + _MAX_PAYLOAD >= len(block):
            flags |= _END_HEADERS
        frames.append(_pack(kind, flags, stream, block[at : at + _MAX_PAYLOAD]))
        kind = _CONTINUATION
        flags = 0
    return b"".join(frames)


def _opening() -> bytes:
    """Return the beginning of a connection that refuses pushes, and takes a reply of any size without an update."""
    window = 1 << 30
    settings = _pack(_SETTINGS, 0, 0, struct.pack(">HIHI", 2, 0, 4, window))
    return _PREFACE + settings + _pack(_WINDOW_UPDATE, 0, 0, window.to_bytes(4, "big"))


def _add_to_copy(call: OpenCall, frame: _Frame, headers: Headers) -> None:
    """Add a frame to the copy of a request.

    The copy is sent before its server's settings are known, so it keeps to the default sizes.
    """
    if call.copy is None:
        return
    ends = frame.flags & _END_STREAM
    if frame.kind == _HEADERS:
        call.copy += (b"" if call.copy else _opening()) + _pack_headers(1, headers, ends)
        return
    data = frame.data
    for at in range(0, max(1, len(data)), _MAX_PAYLOAD):
        call.copy += _pack(
            _DATA, ends if at + _MAX_PAYLOAD >= len(data) else 0, 1, data[at : at + _MAX_PAYLOAD]
        )
    if len(call.copy) > _INITIAL_WINDOW:
        call.copy = None


def _call_of(fields: dict[bytes, bytes]) -> OpenCall:
    path = fields.get(b":path", b"")
    if not fields.get(b"content-type", b"").startswith(b"application/grpc"):
        return web.call_of(fields[b":method"], path, fields, b"")
    method = path[1:].decode("ascii")
    write = Write.NONE if is_read(method) else web.kind_of_write("POST", fields)
    return OpenCall(method, subject=method, protocol=Protocol.GRPC, write=write)


def _note_headers(call: OpenCall, fields: dict[bytes, bytes]) -> None:
    if code := fields.get(b"grpc-status"):
        call.status, call.outcome = _GRPC_STATUS.get(code, _GRPC_STATUS[b"2"])
    elif code := fields.get(b":status"):
        is_early = code.startswith(b"1") or (call.protocol is Protocol.GRPC and code == b"200")
        if not is_early:
            web.note_status(call, int(code))
        call.is_compressed = fields.get(b"content-encoding", b"identity") != b"identity"


def _note_reply(call: OpenCall, frame: _Frame, fields: dict[bytes, bytes]) -> None:
    if frame.kind == _HEADERS:
        _note_headers(call, fields)
    elif frame.kind == _RST_STREAM:
        call.status = "reset"
        call.outcome = Outcome.NO_REPLY
    elif frame.kind == _DATA:
        call.add_to_body(frame.data)
        if not call.status:  # a stream of gRPC has its own status only at its end
            web.note_status(call, 200)


class Http2Reader(Reader):
    protocol = Protocol.HTTP

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._decoders = {side: hpack.Decoder(MAX_MESSAGE) for side in _OPPOSITE}
        for decoder in self._decoders.values():
            decoder.max_allowed_table_size = MAX_MESSAGE
        self._has_preface = False
        self._before_settings: list[bytes] | None = []
        """Frames for the client that wait for the server's first one, which must be SETTINGS."""
        self._rewritten: set[str] = set()
        self._calls: dict[int, OpenCall] = {}
        self._failed: set[int] = set()
        self._last_stream = 0

    def _read_request(self, unread: bytearray) -> bool:
        if not self._has_preface:
            self._has_preface = len(unread) >= len(_PREFACE)
            if self._has_preface:
                self._pass(REQUEST, len(_PREFACE))
            return self._has_preface
        if (frame := _next_frame(unread)) is None:
            return False
        headers = self._decode(REQUEST, frame)
        if frame.kind == _HEADERS and frame.stream > self._last_stream:
            self._begin(frame, headers)
        if (call := self._calls.get(frame.stream)) is not None and frame.kind in (_DATA, _HEADERS):
            call.is_sent = bool(frame.flags & _END_STREAM)
            if call.is_inspected:
                headers = self._with_readable_codings(headers)
            _add_to_copy(call, frame, headers)
        self._handle(REQUEST, frame, headers, call)
        if frame.kind == _RST_STREAM and call is not None:
            call.status = "cancelled"
            call.outcome = Outcome.CANCELLED
            self._close(frame.stream)
        return True

    def _with_readable_codings(self, headers: Headers) -> Headers:
        changed = [
            (name, web.readable_codings(value) if name == b"accept-encoding" else value)
            for name, value in headers
        ]
        if changed != headers:
            self._rewritten.add(REQUEST)
        return changed

    def _begin(self, frame: _Frame, headers: Headers) -> None:
        self._last_stream = frame.stream
        fields = dict(headers)
        if fields.get(b":path", b"").startswith(_HEALTH_CHECKS):
            return
        call = _call_of(fields)
        self._calls[frame.stream] = call
        call.text = b"\r\n".join(map(b": ".join, headers))
        call.failable = (REQUEST, REPLY)
        call.copyable = True
        self._announce(call)
        if call.fails_at == REQUEST:
            self._fail(frame.stream, call)

    def _read_reply(self, unread: bytearray) -> bool:
        if (frame := _next_frame(unread)) is None:
            return False
        headers = self._decode(REPLY, frame)
        call = self._calls.get(frame.stream)
        fields = dict(headers)
        ends = frame.kind in (_DATA, _HEADERS) and frame.flags & _END_STREAM
        # A gRPC server may send its first headers before it has handled the call.
        is_grpc = call is not None and call.protocol is Protocol.GRPC
        is_early = is_grpc or fields.get(b":status", b"").startswith(b"1")
        is_answer = frame.kind == _DATA or ends or (frame.kind == _HEADERS and not is_early)
        if call is not None and call.fails_at == REPLY and is_answer:
            self._observer.forward(
                REQUEST, _pack(_RST_STREAM, 0, frame.stream, _CANCEL.to_bytes(4, "big")), None
            )
            self._fail(frame.stream, call)
        elif call is not None:
            _note_reply(call, frame, fields)
        if call is not None and call.fails_at == REPLY and frame.kind == _HEADERS:
            self._leave_out(REPLY, frame)
        else:
            self._handle(REPLY, frame, headers, call if is_answer else None)
        if ends or frame.kind == _RST_STREAM:
            self._close(frame.stream)
        waiting, self._before_settings = self._before_settings, None
        for data in waiting or ():
            self._observer.forward(REPLY, data, None)
        return True

    def _decode(self, side: str, frame: _Frame) -> Headers:
        if frame.kind == _PUSH_PROMISE:
            raise UnreadableError("server push")
        decoded = self._decoders[side].decode(frame.payload, raw=True) if frame.kind == _HEADERS else ()
        return [(bytes(name), bytes(value)) for name, value in decoded]

    def _handle(self, side: str, frame: _Frame, headers: Headers, call: OpenCall | None) -> None:
        call = call if frame.kind in (_DATA, _HEADERS) else None
        if frame.stream in self._failed:
            self._leave_out(side, frame)
        elif frame.kind == _HEADERS and side in self._rewritten:
            self._replace(
                side, frame.length, _pack_headers(frame.stream, headers, frame.flags & _END_STREAM), call
            )
        else:
            self._pass(side, frame.length, call)

    def _leave_out(self, side: str, frame: _Frame) -> None:
        self._replace(side, frame.length)
        if frame.kind == _HEADERS:
            self._rewritten.add(side)
        elif frame.kind == _DATA and frame.payload:
            self._inject(_OPPOSITE[side], _pack(_WINDOW_UPDATE, 0, 0, len(frame.payload).to_bytes(4, "big")))

    def _fail(self, stream: int, call: OpenCall) -> None:
        headers = [(b":status", b"%d" % call.error_status)]
        if call.protocol is Protocol.GRPC:
            code = b"8" if call.error_status == 429 else b"14"
            headers = [(b":status", b"200"), (b"content-type", b"application/grpc"), (b"grpc-status", code)]
        self._rewritten.add(REPLY)
        self._failed.add(stream)
        # The reset tells a client that is still sending to stop (RFC 9113, 8.1).
        stop = _pack(_RST_STREAM, 0, stream, _NO_ERROR.to_bytes(4, "big"))
        self._inject(REPLY, _pack_headers(stream, headers, _END_STREAM) + stop)
        _note_headers(call, dict(headers))
        self._close(stream)

    def _inject(self, side: str, data: bytes) -> None:
        if side == REPLY and self._before_settings is not None:
            self._before_settings.append(data)
        else:
            self._observer.forward(side, data, None)

    def _close(self, stream: int) -> None:
        if (call := self._calls.pop(stream, None)) is not None:
            web.note_body(call)
            self._end(call)
