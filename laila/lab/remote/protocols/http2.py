"""HTTP/2 (RFC 9113), and gRPC on it. A call is a stream.

Leaving out a header block would put the two ends' compression tables out of step. From then on, the blocks of that
direction are written anew, without a table. The flow-control credit of data that is left out goes back to its sender.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

import hpack

from .base import (
    CANCELLED,
    MAX_MESSAGE,
    REPLY,
    REQUEST,
    Call,
    Observer,
    Reader,
    UnreadableError,
    http_write,
    route,
)
from .operations import is_read, operation_of

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEADER = struct.Struct(">BHBBI")
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PUSH_PROMISE, _WINDOW_UPDATE, _CONTINUATION = 0, 1, 3, 4, 5, 8, 9
_END_STREAM, _END_HEADERS, _PADDED, _PRIORITY = 1, 4, 8, 32
_NO_ERROR, _CANCEL = 0, 8
_MAX_PAYLOAD, _INITIAL_WINDOW = 16384, 65535
_EMPTY_TABLE = b"\x20"
_HEALTH_CHECKS = (b"/grpc.health.", b"/grpc.reflection.")
_GRPC_STATUS = {b"0": "OK", b"1": "CANCELLED", b"4": "DEADLINE_EXCEEDED", b"14": "UNAVAILABLE"}
_OPPOSITE = {REQUEST: REPLY, REPLY: REQUEST}
Headers = list[tuple[bytes, bytes]]


class _Frame(NamedTuple):
    """A frame. HEADERS includes its CONTINUATION frames, and its payload is the header block."""

    kind: int
    flags: int
    stream: int
    payload: bytes
    length: int
    """Its bytes on the wire."""


def _frame_at(unread: bytearray, at: int) -> _Frame | None:
    if len(unread) < at + _HEADER.size:
        return None
    high, low, kind, flags, stream = _HEADER.unpack_from(unread, at)
    length = _HEADER.size + (high << 16 | low)
    if len(unread) < at + length:
        return None
    return _Frame(kind, flags, stream & 0x7FFFFFFF, bytes(unread[at + _HEADER.size : at + length]), length)


def _next_frame(unread: bytearray) -> _Frame | None:
    first = last = _frame_at(unread, 0)
    if first is None or last is None or first.kind != _HEADERS:
        return first
    block, length = first.payload, first.length
    if first.flags & _PADDED:
        block = block[1 : len(block) - block[0]]
    if first.flags & _PRIORITY:
        block = block[5:]
    while not last.flags & _END_HEADERS:
        if (last := _frame_at(unread, length)) is None:
            return None
        block, length = block + last.payload, length + last.length
    return first._replace(payload=block, length=length)


def _pack(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _HEADER.pack(0, len(payload), kind, flags, stream) + payload


def _pack_headers(stream: int, headers: Iterable[tuple[bytes, bytes]], flags: int) -> bytes:
    block = _EMPTY_TABLE + hpack.Encoder().encode(
        [hpack.NeverIndexedHeaderTuple(*header) for header in headers]
    )
    frames, kind = [], _HEADERS
    for at in range(0, len(block), _MAX_PAYLOAD):
        if at + _MAX_PAYLOAD >= len(block):
            flags |= _END_HEADERS
        frames.append(_pack(kind, flags, stream, block[at : at + _MAX_PAYLOAD]))
        kind, flags = _CONTINUATION, 0
    return b"".join(frames)


def _opening() -> bytes:
    """Return the beginning of a connection that refuses pushes, and takes a reply of any size without an update."""
    window = 1 << 30
    settings = _pack(_SETTINGS, 0, 0, struct.pack(">HIHI", 2, 0, 4, window))
    return _PREFACE + settings + _pack(_WINDOW_UPDATE, 0, 0, window.to_bytes(4, "big"))


def _add_to_copy(call: Call, frame: _Frame, headers: Headers) -> None:
    """The copy is sent before its server's settings are known, so it keeps to the default sizes."""
    if call.copy is None:
        return
    ends = frame.flags & _END_STREAM
    if frame.kind == _HEADERS:
        call.copy += (b"" if call.copy else _opening()) + _pack_headers(1, headers, ends)
        return
    data = (
        frame.payload[1 : len(frame.payload) - frame.payload[0]] if frame.flags & _PADDED else frame.payload
    )
    for at in range(0, max(1, len(data)), _MAX_PAYLOAD):
        call.copy += _pack(
            _DATA, ends if at + _MAX_PAYLOAD >= len(data) else 0, 1, data[at : at + _MAX_PAYLOAD]
        )
    if len(call.copy) > _INITIAL_WINDOW:
        call.copy = None


class Http2(Reader):
    name = "HTTP/2"

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._decoders = {side: hpack.Decoder(MAX_MESSAGE) for side in _OPPOSITE}
        for decoder in self._decoders.values():
            decoder.max_allowed_table_size = MAX_MESSAGE
        self._has_preface = False
        self._before_settings: list[bytes] | None = []
        """Frames for the client that wait for the server's first one, which must be SETTINGS."""
        self._rewritten: set[str] = set()
        self._calls: dict[int, Call] = {}
        self._grpc: set[int] = set()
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
            _add_to_copy(call, frame, headers)
        self._handle(REQUEST, frame, headers, call)
        if frame.kind == _RST_STREAM:
            self._close(frame.stream, CANCELLED)
        return True

    def _begin(self, frame: _Frame, headers: Headers) -> None:
        self._last_stream, fields = frame.stream, dict(headers)
        path, is_grpc = (
            fields.get(b":path", b""),
            fields.get(b"content-type", b"").startswith(b"application/grpc"),
        )
        if path.startswith(_HEALTH_CHECKS):
            return
        name = path[1:].decode("ascii") if is_grpc else route(fields[b":method"], path)
        text = b"\r\n".join(map(b": ".join, headers))
        operation, reads = ("", is_read(name)) if is_grpc else operation_of(fields, b"")
        call = Call(f"{name} {operation}".rstrip(), text, failable=(REQUEST, REPLY), copyable=True)
        self._calls[frame.stream], call.write = call, "" if reads else http_write(fields[b":method"], headers)
        if is_grpc:
            self._grpc.add(frame.stream)
        self._observer.began(call)
        if call.fails_at == REQUEST:
            self._fail(frame.stream, call)

    def _read_reply(self, unread: bytearray) -> bool:
        if (frame := _next_frame(unread)) is None:
            return False
        headers, call = self._decode(REPLY, frame), self._calls.get(frame.stream)
        fields, ends = dict(headers), frame.kind in (_DATA, _HEADERS) and frame.flags & _END_STREAM
        # A gRPC server may send its first headers before it has handled the call.
        is_early = frame.stream in self._grpc or fields.get(b":status", b"").startswith(b"1")
        is_answer = frame.kind == _DATA or ends or (frame.kind == _HEADERS and not is_early)
        if call is not None and call.fails_at == REPLY and is_answer:
            self._observer.forward(
                REQUEST, _pack(_RST_STREAM, 0, frame.stream, _CANCEL.to_bytes(4, "big")), None
            )
            self._fail(frame.stream, call)
        elif call is not None and (code := fields.get(b"grpc-status")):
            call.status, call.refused = _GRPC_STATUS.get(code, f"status {code.decode()}"), code != b"0"
        elif call is not None and (code := fields.get(b":status")):
            call.status, call.refused = code.decode(), code >= b"400"
        if call is not None and frame.kind == _DATA:
            call.add_to_body(frame.payload)
        if call is not None and call.fails_at == REPLY and frame.kind == _HEADERS:
            self._leave_out(REPLY, frame)
        else:
            self._handle(REPLY, frame, headers, call if is_answer else None)
        if ends or frame.kind == _RST_STREAM:
            self._close(frame.stream, "" if ends else "reset")
        waiting, self._before_settings = self._before_settings, None
        for data in waiting or ():
            self._observer.forward(REPLY, data, None)
        return True

    def _decode(self, side: str, frame: _Frame) -> Headers:
        if frame.kind == _PUSH_PROMISE:
            raise UnreadableError("server push")
        decoded = self._decoders[side].decode(frame.payload, raw=True) if frame.kind == _HEADERS else ()
        return [(bytes(name), bytes(value)) for name, value in decoded]

    def _handle(self, side: str, frame: _Frame, headers: Headers, call: Call | None) -> None:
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

    def _fail(self, stream: int, call: Call) -> None:
        headers, status = [(b":status", b"%d" % call.error_status)], str(call.error_status)
        if stream in self._grpc:
            code, status = (
                (b"8", "RESOURCE_EXHAUSTED") if call.error_status == 429 else (b"14", "UNAVAILABLE")
            )
            headers = [(b":status", b"200"), (b"content-type", b"application/grpc"), (b"grpc-status", code)]
        self._rewritten.add(REPLY)
        self._failed.add(stream)
        # The reset tells a client that is still sending to stop (RFC 9113, 8.1).
        stop = _pack(_RST_STREAM, 0, stream, _NO_ERROR.to_bytes(4, "big"))
        self._inject(REPLY, _pack_headers(stream, headers, _END_STREAM) + stop)
        self._close(stream, status)

    def _inject(self, side: str, data: bytes) -> None:
        if side == REPLY and self._before_settings is not None:
            self._before_settings.append(data)
        else:
            self._observer.forward(side, data, None)

    def _close(self, stream: int, status: str) -> None:
        self._grpc.discard(stream)
        self._end(self._calls.pop(stream, None), status)


READER = Http2
