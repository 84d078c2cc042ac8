"""The interface of all readers, and the names of calls.

The relay parses protocols. Guessing from the direction of bytes merged all COMMITs into one point, and took a PING for
a gRPC reply. A reader gives up on anything it does not know, and the bytes then pass as before.

An injected error is backed by the real server. PostgreSQL gets a statement that raises, Redis a DISCARD, and a broker a
message that leads nowhere, so their state agrees with what the client is told.
"""

from __future__ import annotations

import abc
import functools
import re
import zlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Protocol

REQUEST, REPLY = "request", "reply"
"""The two directions of a connection: from the side that has dialed, and towards it."""
CANCELLED = "cancelled"
"""The status of a call that its client has given up."""
WRITES = "additive", "submission", "idempotent", "removal", "script", "expiring", "touch"
ADDITIVE, SUBMISSION, IDEMPOTENT, REMOVAL, SCRIPT, EXPIRING, TOUCH = WRITES
"""The kinds of write, by what a second one would do. An additive one certainly adds something again, like an INSERT.
A submission may be recognized as a copy by its receiver, like a POST. A script may not write at all. A touch only
notes when something was last used.
"""
SAVEPOINT, RELEASE, ROLLBACK_TO = "SAVEPOINT", "RELEASE", "ROLLBACK TO"
"""The names of the calls that concern a savepoint."""
MAIL = "MAIL"
"""The name of the call that hands a mail to a server."""
MAX_MESSAGE = 16 << 20
"""The most bytes that a reader holds back while it waits for the end of a message."""
MAX_BODY = 256 << 10
_MAX_NAME = 100
_LAST_USE = re.compile(r"(?i)last_?(login|seen|sign_?in|access|activ|used|visit|request)")
_BESIDE_LAST_USE = re.compile(r"(?i)last.*|.*(_at|_count|_ip)|_?(updated|modified).*")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_BASE64URL = re.compile(r"[\w-]{20,}")
_IDENTIFIER = re.compile(r"(?<![^\W_])(?!v\d{1,2}(?![^\W_]))(?:[^\W_]*\d[^\W_]*|[^\W_]{32,})")


class UnreadableError(Exception):
    """The bytes are malformed, or have left the part of the protocol that the reader knows."""


@dataclass(eq=False)
class Call:
    """A request that carries work, and its reply. Handshakes, logins and heartbeats are not calls.

    Attributes:
        name: The route, method, statement or script, without its arguments. Empty if the protocol is unknown.
        text: What a pattern may match besides the bytes of the request, such as decompressed headers.
        context: What came before it on its connection, if that decides what it does, as for a COMMIT.
        failable: The sides at which the protocol can answer with an error: instead of the request, or of the reply.
        fails_at: The side at which it does. Only `Observer.began` may set it.
        error_status: The status of that error, where the protocol has a choice.
        status: The outcome, as the client sees it.
        pushed: Whether the server sends it without a request.
        empty: Whether the reply has no data, as when a queue is polled in vain.
        write: One of WRITES, or empty for a read.
        refused: Whether the reply is an error.
        uncommitted: Whether a transaction is still open after the reply.
        rows: The rows that it has written, as its server has counted them; None in a protocol without rows.
        savepoint: A checksum of the savepoint that it names.
        operation: A checksum that the attempts of one write share, or the calls of one transaction, if the server
            recognizes them on any connection.
        copyable: Whether it can be sent again on a new connection.
        copy: If `Observer.began` sets it, the reader adds the bytes that do so.
        is_sent: Whether its request is complete.
        leaves_it_idle: Whether its connection stays open after it, with no state and no other call.
        body: If `Observer.began` sets it, the reader adds the beginning of the reply's content.
    """

    name: str
    text: bytes = b""
    context: str = ""
    failable: tuple[str, ...] = ()
    fails_at: str = ""
    error_status: int = 503
    status: str = ""
    pushed: bool = False
    empty: bool = False
    write: str = ""
    refused: bool = False
    uncommitted: bool = False
    rows: int | None = None
    savepoint: int = 0
    operation: int = 0
    copyable: bool = False
    copy: bytearray | None = None
    is_sent: bool = False
    leaves_it_idle: bool = False
    body: bytearray | None = None
    done: bool = False

    def add_to_body(self, data: bytes) -> None:
        if self.body is not None:
            self.body += data[: MAX_BODY - len(self.body)]


class Observer(Protocol):
    """Receives the output of a reader."""

    def began(self, call: Call) -> None:
        """Note a call, before any of its bytes."""

    def forward(self, side: str, data: bytes, call: Call | None) -> None:
        """Send bytes on in this direction. No bytes at all end it."""

    def ended(self, call: Call) -> None:
        """Note that a call is done, after all of its bytes."""


class Reader(abc.ABC):
    """Forwards every byte unchanged and in order, unless a call is to fail.

    Bytes leave `unread` only when they are forwarded or replaced, so another reader can take over after any error.
    """

    name: str
    expects_tls = False
    """Whether the two ends have just agreed to continue with TLS."""

    def __init__(self, observer: Observer) -> None:
        self.unread = {REQUEST: bytearray(), REPLY: bytearray()}
        self._observer = observer

    def feed(self, side: str, data: bytes) -> None:
        """Take the next bytes of one direction. Raises UnreadableError."""
        unread = self.unread[side]
        unread += data
        read = self._read_request if side == REQUEST else self._read_reply
        try:
            while unread and read(unread):
                pass
        except Exception as error:  # the libraries raise many kinds, and no input may end a connection
            raise UnreadableError(f"{self.name}: {error!r}") from error
        if len(unread) > MAX_MESSAGE:
            raise UnreadableError(f"{self.name}: a message is larger than {MAX_MESSAGE} bytes")

    def plain_part(self, data: bytes) -> int:
        """Return how many of the client's next bytes come before a TLS handshake that may follow without a pause."""
        return len(data)

    @abc.abstractmethod
    def _read_request(self, unread: bytearray) -> bool:
        """Handle the first message from the client. Return False if it is incomplete."""

    @abc.abstractmethod
    def _read_reply(self, unread: bytearray) -> bool:
        """Handle the first message from the server. Return False if it is incomplete."""

    def _pass(self, side: str, length: int, call: Call | None = None) -> None:
        self._replace(side, length, bytes(self.unread[side][:length]), call)

    def _replace(self, side: str, length: int, data: bytes = b"", call: Call | None = None) -> None:
        del self.unread[side][:length]
        if data:
            self._observer.forward(side, data, call)

    def _end(self, call: Call | None, status: str = "") -> None:
        if call is not None and not call.done:
            call.status, call.done = status or call.status, True
            self._observer.ended(call)


def template(text: str) -> str:
    """Replace what looks like an id or a token with `*`.

    Example:
        >>> template("/v1/orders/4711/items/a-7")
        '/v1/orders/*/items/a-*'
        >>> template("/rooms/GeDFlEOVn-cTQxwPaLmB_dk/state")
        '/rooms/*/state'
    """
    masked = _IDENTIFIER.sub("*", _BASE64URL.sub(_masked, _UUID.sub("*", text[: 4 * _MAX_NAME])))
    return re.sub(r"[^ -~]+", "?", re.sub(r"\*(?:[-_.]?\*)+", "*", masked))[:_MAX_NAME]


def _masked(match: re.Match[str]) -> str:
    """A random token has many letters of either case, and its parts between - and _ may lack a digit."""
    word = match[0]
    is_mixed = 6 * min(sum(map(str.isupper, word)), sum(map(str.islower, word))) >= len(word)
    return "*" if is_mixed and not word.isalpha() else word


def fingerprint(text: str) -> str:
    """Return four hex digits that tell long texts apart. They never spell a word, such as the table `feed`."""
    digits = f"{zlib.crc32(text.encode()) & 0xFFFF:04x}"
    return f"0{digits[1:]}" if digits.isalpha() else digits


def route(method: bytes, target: bytes) -> str:
    """Name an HTTP request. Its query and its host are left out, because either may hold a credential."""
    path = re.sub(rb"^\w+://[^/]*|[?#;].*", b"", target)
    return f"{method.decode('latin-1')} {template(path.decode('latin-1'))}"


def http_write(method: bytes, headers: Iterable[tuple[bytes, bytes]]) -> str:
    """Return the kind of write of an HTTP request (RFC 9110, 9.2). The names of its headers are in lower case."""
    if method in (b"POST", b"PATCH"):
        return IDEMPOTENT if any(b"idempoten" in name for name, _ in headers) else SUBMISSION
    return IDEMPOTENT if method in (b"PUT", b"DELETE") else ""


def is_last_use(columns: Collection[str]) -> bool:
    """Whether an update of these columns only notes when something was last used."""
    return any(map(_LAST_USE.match, columns)) and all(map(_BESIDE_LAST_USE.fullmatch, columns))


def as_pattern(name: str) -> str:
    """Write a name as an option of a fault, in which spaces and most punctuation are not allowed."""
    return re.sub(r"[^A-Za-z0-9*/.-]", "_", name)


@functools.lru_cache(4096)
def is_named(name: str, pattern: str) -> bool:
    """Whether a whole name matches a pattern, in any case. In a pattern with a slash, `*` is within one segment."""
    parts = as_pattern(pattern).lower().split("/")
    segments = as_pattern(name).lower().split("/") if len(parts) > 1 else [as_pattern(name).lower()]
    return len(parts) == len(segments) and all(map(fnmatchcase, segments, parts))
