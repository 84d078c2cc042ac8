"""TLS in the relay: skipping the handshake of a connection, or reading one whose server's key the lab has."""

from __future__ import annotations

import contextlib
import functools
import ssl
import tempfile
from collections.abc import Callable

from .protocols.base import REPLY, REQUEST

_SERVER_NAME = 0
_ALPN = 16
_BLOCK = 1 << 20


class TlsHandshake:
    """Finds the end of the client's side of a TLS handshake from the record headers (RFC 5246, 6.2; RFC 8446, 5)."""

    CHANGE_CIPHER_SPEC = 20
    HANDSHAKE = 22
    ENCRYPTED = 23
    FINISHED_SIZES = (53, 69)
    """The sizes of a TLS 1.3 record that holds only a Finished message, with SHA-256 and with SHA-384."""

    def __init__(self) -> None:
        self.done = False
        self.expects_tickets = False
        self._previous = 0
        self._left = 0
        self._header = b""
        self._in_last_record = False

    @classmethod
    def begins(cls, data: bytes) -> bool:
        """Whether the data starts with a ClientHello."""
        return data[:2] == b"\x16\x03" and data[5:7] == b"\x01\x00"

    def consume(self, data: bytes) -> int:
        """Return how many of these bytes belong to the handshake."""
        at = 0
        while at < len(data) and not self.done:
            if self._left:
                taken = min(self._left, len(data) - at)
                self._left -= taken
                at += taken
                # A client with a certificate sends several encrypted records, all at once.
                ends_flight = self.expects_tickets and at == len(data)
                self.done = not self._left and (self._in_last_record or ends_flight)
            else:
                self._header = self._header + data[at : at + 1]
                at += 1
                if len(self._header) == 5:
                    self._begin_record()
        return at

    def _begin_record(self) -> None:
        kind = self._header[0]
        self._left = int.from_bytes(self._header[3:], "big")
        self._header = b""
        if kind == self.ENCRYPTED:
            self.expects_tickets = True
            self._in_last_record = self._left in self.FINISHED_SIZES
        elif (self._previous, kind) == (self.CHANGE_CIPHER_SPEC, self.HANDSHAKE):
            self._in_last_record = self._left <= 96  # TLS 1.2's Finished, not a second ClientHello
        self._previous = kind


def _extensions(hello: bytes) -> dict[int, bytes]:
    """Return the extensions of a ClientHello by their numbers (RFC 8446, 4.1.2)."""
    at = 5 + 4 + 2 + 32
    for width in (1, 2, 1):  # the session, the cipher suites, the compression methods
        at += width + int.from_bytes(hello[at : at + width], "big")
    extensions = {}
    at += 2
    while at + 4 <= len(hello):
        end = at + 4 + int.from_bytes(hello[at + 2 : at + 4], "big")
        extensions[int.from_bytes(hello[at : at + 2], "big")] = hello[at + 4 : end]
        at = end
    return extensions


def _protocols(extension: bytes) -> tuple[str, ...]:
    names = []
    at = 2
    while at < len(extension):
        names.append(extension[at + 1 : at + 1 + extension[at]].decode("ascii", "replace"))
        at += 1 + extension[at]
    return tuple(names)


@functools.lru_cache(32)
def context_for(identity: str, protocols: tuple[str, ...] = (), *, serves: bool = True) -> ssl.SSLContext:
    """Return a context that presents a certificate and its key, both in PEM. Raises ssl.SSLError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if serves else ssl.PROTOCOL_TLS_CLIENT)
    # The relay dials the very address that the client has dialed, and the client checks this certificate.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(identity.replace("\0", "\n"))  # the files that MySQL generates end with a NUL
        file.flush()
        context.load_cert_chain(file.name, password="")
    if protocols:
        context.set_alpn_protocols(protocols)
    return context


class TlsBridge:
    """Ends the client's TLS, and opens its own to the server. It offers the client the protocol that the server chose.

    Data is bytes, empty for the end of the stream, or None for a reset. A side is the direction in which data travels.

    Args:
        identity: The server's certificate and key.
        decrypted: Gets what either end has sent.
        transmit: Sends records on.
    """

    def __init__(
        self,
        identity: str,
        decrypted: Callable[[str, bytes | None], None],
        transmit: Callable[[str, bytes | None], None],
    ) -> None:
        self._identity = identity
        self._decrypted = decrypted
        self._transmit = transmit
        self._incoming = {REQUEST: ssl.MemoryBIO(), REPLY: ssl.MemoryBIO()}
        self._outgoing = {REQUEST: ssl.MemoryBIO(), REPLY: ssl.MemoryBIO()}
        self._writers: dict[str, ssl.SSLObject] = {}
        """By side, the session that encrypts it. It decrypts the other side."""
        self._hello = b""
        self._established = False
        self._notified: set[str] = set()
        """The sides that have ended with a close_notify."""

    def receive(self, side: str, data: bytes | None) -> None:
        if not data:
            if data is None or side not in self._notified:
                self._decrypted(side, data)
            return
        self._incoming[side].write(data)
        try:
            if not self._established:
                if side == REQUEST:
                    self._hello += data
                self._handshake()
            self._read(REQUEST, self._writers[REPLY])
            self._read(REPLY, self._writers[REQUEST])
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLError, ValueError):
            self._flush()  # the alert
            self._transmit(side, None)
        self._flush()

    def send(self, side: str, data: bytes | None) -> None:
        with contextlib.suppress(ssl.SSLError):  # `unwrap` does not get its answer yet
            if data:
                self._writers[side].write(data)
            elif side in self._notified:
                self._writers[side].unwrap()
        self._flush()
        if not data:
            self._transmit(side, data)

    def _handshake(self) -> None:
        """Continue both handshakes. Raises ssl.SSLWantReadError until they are complete."""
        if len(self._hello) < 5 + int.from_bytes(self._hello[3:5], "big"):
            raise ssl.SSLWantReadError
        if REQUEST not in self._writers:
            extensions = _extensions(self._hello)
            context = context_for(self._identity, _protocols(extensions.get(_ALPN, b"")), serves=False)
            name = extensions.get(_SERVER_NAME, b"")[5:].decode("ascii") or None
            self._writers[REQUEST] = context.wrap_bio(
                self._incoming[REPLY], self._outgoing[REQUEST], False, name
            )
        if REPLY not in self._writers:
            self._writers[REQUEST].do_handshake()
            chosen = self._writers[REQUEST].selected_alpn_protocol()
            context = context_for(self._identity, (chosen,) if chosen else ())
            self._writers[REPLY] = context.wrap_bio(self._incoming[REQUEST], self._outgoing[REPLY], True)
        self._writers[REPLY].do_handshake()
        self._established = True

    def _read(self, side: str, session: ssl.SSLObject) -> None:
        parts = []
        ended = False
        try:
            while part := session.read(_BLOCK):
                parts.append(part)
            ended = True
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLWantReadError:
            pass
        if parts:
            self._decrypted(side, b"".join(parts))
        if ended and side not in self._notified:
            self._notified.add(side)
            self._decrypted(side, b"")

    def _flush(self) -> None:
        for side, records in self._outgoing.items():
            if records.pending:
                self._transmit(side, records.read())
