"""HTTP/1.0 and HTTP/1.1 (RFC 9112). A call is a request with its final response."""

from __future__ import annotations

import re
from collections import deque
from http import HTTPStatus

import h11

from .base import REPLY, REQUEST, Call, Observer, Reader, UnreadableError, http_write, route
from .operations import operation_of

_MAX_HEAD = 1 << 20
_NO_DATA = (204, 304, 404)
_ERROR_IN_BODY = re.compile(
    rb"""(?x) "errors?"\s*:\s*(?:\[\s*[{"]|\{\s*"|"[^"]|true) | "(?:ok|success)"\s*:\s*false
    | "status"\s*:\s*"(?:error|fail)"""
)
"""How GraphQL, JSON-RPC and their like report an error with the status 200."""
_CONFLICT_IN_BODY = re.compile(
    rb"""(?ix) "\w*(?:code|status|type|reason|classification)" \s*:\s*
    "? (?: 409\b | \w*(?:conflict|aborted|stale|concurren) )"""
)
_CONDITIONS = (b"if-match", b"if-unmodified-since")
_SEARCHED = 2048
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
        """The part of its body that the last `read` has found."""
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


class Http1(Reader):
    name = "HTTP"

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._request = _Message(h11.SERVER)
        self._call: Call | None = None
        self._awaited: deque[tuple[Call, _Message]] = deque()

    def _read_request(self, unread: bytearray) -> bool:
        request = self._request
        if self._call is None and _lacks_document(unread):
            return False
        if not (length := request.read(unread)) or not isinstance(request.head, h11.Request):
            return False
        call = self._call = self._call or self._begin(request.head, bytes(unread[:length]))
        if call.copy is not None:
            call.copy += unread[:length]
        call.is_sent = request.complete
        if call.fails_at == REQUEST:
            self._replace(REQUEST, length)
        else:
            self._pass(REQUEST, length, call)
        if request.complete:
            self._request, self._call = _Message(h11.SERVER), None
        if request.complete and call.fails_at == REQUEST:
            self._fail(call, closes=request.closes)
        return True

    def _begin(self, head: h11.Request, text: bytes) -> Call:
        if head.method == b"CONNECT":
            raise UnreadableError("a tunnel")
        # An answer must neither overtake another one, nor wait for a body that the client holds back.
        waits = self._awaited or self._request.header(b"expect")
        call = Call(route(head.method, head.target), text, failable=(REPLY,) if waits else (REQUEST, REPLY))
        call.write, call.copyable = http_write(head.method, head.headers), not self._awaited
        if head.method == b"POST":
            operation, reads = operation_of(dict(head.headers), bytes(self._request.content))
            call.name, call.write = f"{call.name} {operation}".rstrip(), "" if reads else call.write
        if call.write and any(name in _CONDITIONS for name, _ in head.headers):
            call.name += " if unchanged"  # it promises more than the same request without a condition
        call.leaves_it_idle = not self._request.closes
        self._observer.began(call)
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
            code = response.head.status_code
            call.status = call.status or str(code)
            call.empty, call.refused = code in _NO_DATA, code >= HTTPStatus.BAD_REQUEST
            call.add_to_body(bytes(response.content))
            if code == HTTPStatus.OK and _ERROR_IN_BODY.search(unread, 0, min(length, _SEARCHED)):
                is_conflict = _CONFLICT_IN_BODY.search(unread, 0, min(length, _SEARCHED))
                call.status = f"{code} with {'error 409' if is_conflict else 'an error'}"
            self._pass(REPLY, length, call)
        if response.complete:
            call.leaves_it_idle &= not (response.closes or self._call or len(self._awaited) > 1)
            self._end(self._awaited.popleft()[0])
        return True

    def _fail(self, call: Call, *, closes: bool) -> None:
        status = HTTPStatus(call.error_status)
        lines = [f"HTTP/1.1 {status.value} {status.phrase}", "Content-Type: text/plain"]
        lines.append(f"Content-Length: {len(status.phrase)}")
        if closes:
            lines.append("Connection: close")
        body = "" if call.name.startswith("HEAD ") else status.phrase
        self._observer.forward(REPLY, "\r\n".join([*lines, "", body]).encode(), call)
        self._end(call, str(status.value))
        for side in (REPLY, REQUEST) if closes else ():
            self._observer.forward(side, b"", None)


READER = Http1
