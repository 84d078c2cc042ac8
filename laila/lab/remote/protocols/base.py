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
import typing
import zlib
from dataclasses import dataclass
from fnmatch import fnmatchcase

from ..calls import Control, Outcome, Protocol, Write

REQUEST = "request"
"""The direction away from the side that has dialed."""
REPLY = "reply"
"""The direction towards the side that has dialed."""
MAX_MESSAGE = 16 << 20
"""The most bytes that a reader holds back while it waits for the end of a message."""
MAX_BODY = 256 << 10
MAX_COPY = 4 << 20
_MAX_NAME = 100
_GENERATED = re.compile(r"(?i)(?<![^\W_])(?=[a-f]*\d)[\da-f]{6,}(?![^\W_])|\d{3,}")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_EMAIL = re.compile(r"(?<![\w.+-])[\w.+-]+(?:@|%40)[\w-]+(?:\.[\w-]+)+")
_BASE64URL = re.compile(r"[\w-]{20,}")
_IDENTIFIER = re.compile(r"(?<![^\W_])(?!v\d{1,2}(?![^\W_]))(?:[^\W_]*\d[^\W_]*|[^\W_]{32,})")


class UnreadableError(Exception):
    """The bytes are malformed, or have left the part of the protocol that the reader knows."""


@dataclass(eq=False)
class OpenCall:
    """A call while a reader fills it in. Handshakes, logins and heartbeats are not calls.

    `calls.Call` describes the attributes that are recorded.

    Attributes:
        text: What a pattern may match besides the bytes of the request, such as decompressed headers.
        fails_at: The side at which it is answered with an error. Only `Observer.began` may set it.
        error_status: The status of that error, where the protocol has a choice.
        may_write_elsewhere: Whether it may write to other tables than its subject.
        is_inspected: If `Observer.began` sets it, the reader may alter the request in order to understand the call:
            it asks for a compression that it can read, or for the flags of a command.
        copy: If `Observer.began` sets it, the reader adds the bytes that send it again on a new connection.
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
    number: int = 0
    protocol: Protocol = Protocol.UNKNOWN
    verb: str = ""
    subject: str = ""
    tables: tuple[str, ...] = ()
    has_subquery: bool = False
    write: Write = Write.NONE
    may_write_elsewhere: bool = False
    control: Control = Control.NONE
    outcome: Outcome = Outcome.NO_REPLY
    error_in_body: bool = False
    uncommitted: bool = False
    rows: int | None = None
    operation: int = 0
    copyable: bool = False
    copy: bytearray | None = None
    is_sent: bool = False
    leaves_it_idle: bool = False
    body: bytearray | None = None
    is_compressed: bool = False
    is_inspected: bool = False
    done: bool = False

    def add_to_copy(self, data: bytes) -> None:
        if self.copy is not None:
            self.copy += data
            if len(self.copy) > MAX_COPY:
                self.copy = None

    def add_to_body(self, data: bytes) -> None:
        if self.body is not None:
            self.body += data[: MAX_BODY - len(self.body)]


class Observer(typing.Protocol):
    """Receives the output of a reader."""

    def began(self, call: OpenCall) -> None:
        """Note a call, before any of its bytes."""

    def forward(self, side: str, data: bytes, call: OpenCall | None) -> None:
        """Send bytes on in this direction. No bytes at all end it."""

    def ended(self, call: OpenCall) -> None:
        """Note that a call is done, after all of its bytes."""


class Reader(abc.ABC):
    """Forwards every byte unchanged and in order, unless a call is to fail or is inspected.

    Bytes leave `unread` only when they are forwarded or replaced, so another reader can take over after any error.
    """

    protocol: Protocol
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
            raise UnreadableError(f"{self.protocol}: {error!r}") from error
        if len(unread) > MAX_MESSAGE:
            raise UnreadableError(f"{self.protocol}: a message is larger than {MAX_MESSAGE} bytes")

    def server_closed(self) -> None:  # noqa: B027  only in HTTP can that end a reply
        """Note that the server sends nothing more."""

    def plain_part(self, data: bytes) -> int:
        """Return how many of the client's next bytes come before a TLS handshake that may follow without a pause."""
        return len(data)

    @abc.abstractmethod
    def _read_request(self, unread: bytearray) -> bool:
        """Handle the first message from the client. Return False if it is incomplete."""

    @abc.abstractmethod
    def _read_reply(self, unread: bytearray) -> bool:
        """Handle the first message from the server. Return False if it is incomplete."""

    def _pass(self, side: str, length: int, call: OpenCall | None = None) -> None:
        self._replace(side, length, bytes(self.unread[side][:length]), call)

    def _replace(self, side: str, length: int, data: bytes = b"", call: OpenCall | None = None) -> None:
        del self.unread[side][:length]
        if data:
            self._observer.forward(side, data, call)

    def _announce(self, call: OpenCall) -> None:
        call.protocol = call.protocol or self.protocol
        self._observer.began(call)

    def _end(self, call: OpenCall | None, status: str = "") -> None:
        if call is not None and not call.done:
            call.status = status or call.status
            call.done = True
            self._observer.ended(call)


def template(text: str) -> str:
    """Replace what looks like an id or a token with `*`.

    Example:
        >>> template("/v1/orders/4711/items/a-7")
        '/v1/orders/*/items/a-*'
        >>> template("/rooms/GeDFlEOVn-cTQxwPaLmB_dk/state")
        '/rooms/*/state'
        >>> template("/users/ann@example.com")
        '/users/*'
    """
    masked = _IDENTIFIER.sub(
        "*", _BASE64URL.sub(_masked, _UUID.sub("*", _EMAIL.sub("*", text[: 4 * _MAX_NAME])))
    )
    return re.sub(r"[^ -~]+", "?", re.sub(r"\*(?:[-_.]?\*)+", "*", masked))[:_MAX_NAME]


def _masked(match: re.Match[str]) -> str:
    """Return `*` if a word looks like a random token, and otherwise the word.

    A random token has many letters of either case, and its parts between - and _ may lack a digit.
    """
    word = match[0]
    rarer_case = min(sum(map(str.isupper, word)), sum(map(str.islower, word))) / len(word)
    return "*" if rarer_case >= (1 / 3 if word.isalpha() else 1 / 6) else word


def fingerprint(text: str) -> str:
    """Return four hex digits that tell long texts apart. They never spell a word, such as the table `feed`."""
    digits = f"{zlib.crc32(text.encode()) & 0xFFFF:04x}"
    return f"0{digits[1:]}" if digits.isalpha() else digits


def table_template(table: str) -> str:
    """Replace the generated part of a table's name with `*`, so that a call has the same name in each run.

    Example:
        >>> table_template("oauth2_token"), table_template("test_9f3a61c0.events_2031")
        ('oauth2_token', 'test_*.events_*')
    """
    return re.sub(r"[^ -~]+", "?", _GENERATED.sub("*", _UUID.sub("*", table[:_MAX_NAME])))


def as_pattern(name: str) -> str:
    """Write a name as an option of a fault, in which spaces and most punctuation are not allowed."""
    return re.sub(r"[^A-Za-z0-9*/.-]", "_", name)


@functools.lru_cache(4096)
def is_named(name: str, pattern: str) -> bool:
    """Whether a whole name matches a pattern, in any case. In a pattern with a slash, `*` is within one segment."""
    parts = as_pattern(pattern).lower().split("/")
    segments = as_pattern(name).lower().split("/") if len(parts) > 1 else [as_pattern(name).lower()]
    return len(parts) == len(segments) and all(map(fnmatchcase, segments, parts))
