"""HTTP/1.0 and HTTP/1.1 (RFC 9112). A call is a request with its final response."""

from __future__ import annotations

import re
from collections import deque
from http import HTTPStatus

import h11

from ..calls import Outcome, Protocol
from . import web
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
)

_MAX_HEAD = 1 << 20
_ACCEPT_ENCODING = re.compile(rb"(?im)^(accept-encoding:[ \t]*)([^\r\n]*)")
_SMALL_DOCUMENT = re.compile(
    rb"""(?isx) POST\  (?=.*\ncontent-type:[^\n]*(?:json|graphql|urlencoded))
    (?!.*\n(?:expect|transfer-encoding):) .*\ncontent-length:\s*(\d{1,5})\r"""
)
"""The head of a request whose body is waited for, because it may name an operation."""


class _Message:
    """One request or response. h11 has no passive mode, so each gets a connection of its own."""

    def __init__(self, role: type[h11.CLIENT | h11.SERVER]) -> None:
        self.parser = h11.Connection(role, _MAX_HEAD)
        self.head: h11.Request | h11.Response | None = None
        self.complete = False
        self.content = bytearray()
        """The part of the message's body that the last `read` has found."""
        self._fed = 0

    def read(self, unread: bytearray) -> int:
        """Return how many of the bytes are parsed. The caller must remove those. A part of a head does not count."""
        self.content.clear()
        if new := bytes(unread[self._fed :]):
            self.parser.receive_data(new)
        while not self.complete and (event := self.parser.next_event()) is not h11.NEED_DATA:
            self.complete = isinstance(event, h11.EndOfMessage)
            if isinstance(event, h11.Request | h11.Response):
                self.head = event
            elif isinstance(event, h11.Data):
                self.content += event.data
            elif isinstance(event, h11.InformationalResponse):
                break
        self._fed = len(self.parser.trailing_data[0])
        return len(unread) - self._fed

    def header(self, name: bytes) -> bytes:
        return b",".join(
            value for key, value in (self.head.headers if self.head else ()) if key == name
        ).lower()

    @property
    def closes(self) -> bool:
        assert self.head is not None
        options = self.header(b"connection")
        return b"close" in options or self.head.http_version < b"1.1"


def _lacks_document(unread: bytearray) -> bool:
    if (end := unread.find(b"\r\n\r\n")) < 0:
        return False
    head = _SMALL_DOCUMENT.match(unread, 0, end + 2)
    return head is not None and len(unread) < end + 4 + int(head[1])


def _with_readable_codings(request: bytes) -> bytes:
    head, gap, body = request.partition(b"\r\n\r\n")
    return _ACCEPT_ENCODING.sub(lambda header: header[1] + web.readable_codings(header[2]), head) + gap + body


class Http1Reader(Reader):
    protocol = Protocol.HTTP

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._request = _Message(h11.SERVER)
        self._call: OpenCall | None = None
        self._awaited: deque[tuple[OpenCall, _Message]] = deque()

    def _read_request(self, unread: bytearray) -> bool:
        request = self._request
        if self._call is None and _lacks_document(unread):
            return False
        if not (length := request.read(unread)) or not isinstance(request.head, h11.Request):
            return False
        data = bytes(unread[:length])
        if (call := self._call) is None:
            call = self._begin(request.head, data)
            self._call = call
            if call.is_inspected:
                data = _with_readable_codings(data)
        call.add_to_copy(data)
        call.is_sent = request.complete
        if call.fails_at == REQUEST:
            self._replace(REQUEST, length)
        else:
            self._replace(REQUEST, length, data, call)
        if request.complete:
            self._request = _Message(h11.SERVER)
            self._call = None
        if request.complete and call.fails_at == REQUEST:
            self._fail(call, closes=request.closes)
        return True

    def _begin(self, head: h11.Request, text: bytes) -> OpenCall:
        if head.method == b"CONNECT":
            raise UnreadableError("a tunnel")
        # An answer must neither overtake another one, nor wait for a body that the client holds back.
        waits = self._awaited or self._request.header(b"expect")
        call = web.call_of(head.method, head.target, dict(head.headers), bytes(self._request.content))
        call.text = text
        call.copyable = not self._awaited
        call.failable = (REPLY,) if waits else (REQUEST, REPLY)
        call.leaves_it_idle = not self._request.closes
        self._announce(call)
        if call.fails_at != REQUEST:
            response = _Message(h11.CLIENT)
            response.parser.send(h11.Request(method=head.method, target="/", headers=[("Host", "")]))
            self._awaited.append((call, response))
        return call

    def _read_reply(self, unread: bytearray) -> bool:
        call, response = self._awaited[0]
        if not (length := response.read(unread)):
            return False
        if not isinstance(response.head, h11.Response):  # 100 Continue
            self._pass(REPLY, length)
            return True
        if call.fails_at == REPLY:
            self._replace(REPLY, length)
            if not call.done:
                delimited = response.header(b"content-length") or response.header(b"transfer-encoding")
                self._fail(call, closes=response.closes or not (delimited or response.complete))
        else:
            web.note_status(call, response.head.status_code)
            call.is_compressed = response.header(b"content-encoding") not in (b"", b"identity")
            call.add_to_body(bytes(response.content))
            self._pass(REPLY, length, call)
        if response.complete:
            call.leaves_it_idle &= not (response.closes or self._call or len(self._awaited) > 1)
            web.note_body(call)
            self._end(self._awaited.popleft()[0])
        return True

    def server_closed(self) -> None:
        if not self._awaited or self._awaited[0][1].head is None:
            return
        call, response = self._awaited.popleft()
        call.leaves_it_idle = False
        web.note_body(call)
        if response.header(b"content-length"):  # the client sees that a part is missing
            call.outcome = Outcome.NO_REPLY
        self._end(call)

    def _fail(self, call: OpenCall, *, closes: bool) -> None:
        status = HTTPStatus(call.error_status)
        lines = [f"HTTP/1.1 {status.value} {status.phrase}", "Content-Type: text/plain"]
        lines.append(f"Content-Length: {len(status.phrase)}")
        if closes:
            lines.append("Connection: close")
        body = "" if call.verb == "HEAD" else status.phrase
        web.note_status(call, status.value)
        self._observer.forward(REPLY, "\r\n".join([*lines, "", body]).encode(), call)
        self._end(call)
        for side in (REPLY, REQUEST) if closes else ():
            self._observer.forward(side, b"", None)
