"""A peer whose bytes the test moves by hand."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from laila.net.limits import Limits
from laila.net.transport.link import Link
from laila.net.transport.tls import make_context
from laila.net.wire import frames as wire
from laila.net.wire.messages import Hello
from laila.trust.identity import Identity
from tests.peering.support import SECRET
from tests.support.sessions import FedSession

QUIET = Limits(ping_interval=1000.0, dead_after=2000.0)
"""No ping wakes a link that stands still, and no call runs out of time but by `let_time_pass`."""


def let_time_pass(link: Link) -> None:
    """Let the link find that the time of every call until now is up."""
    link.tick(time.monotonic() + QUIET.request_timeout + 1)


class HandMovedPeer:
    """A peer that reads and sends only when the test says so."""

    def __init__(self, sock: socket.socket, node_id: str, **hello: Any) -> None:
        self.socket = sock
        self.node_id = node_id
        self.session = FedSession(Hello(node_id, "by hand", "x", max_body=1 << 40, **hello))

    def send_piece(self) -> bool:
        """Send all small frames, or else one chunk of a body; whether there was anything."""
        pieces = self.session.output()
        self.socket.sendall(b"".join(pieces))
        return bool(pieces)

    def send(self) -> None:
        while self.send_piece():
            pass

    def read_until(self, kind: type, count: int = 1) -> Any:
        """Read until so many events of this kind have come; the last one."""
        while True:
            data = self.socket.recv(65536)
            assert data, "the node closed the link"
            for event in self.session.feed(data):
                count -= type(event) is kind
                if not count:
                    return event

    def meet(self) -> None:
        """Wait until the node has handled all that was sent, and read what it answered."""
        self.session.ping(b"")
        self.send_piece()
        self.read_until(wire.Pong)


@contextmanager
def hand_moved(port: int, secret: str = SECRET, **hello: Any) -> Iterator[HandMovedPeer]:
    """Such a peer of the node at this port, with these fields in its hello."""
    identity = Identity.ephemeral()
    context = make_context(identity, secret, server=False)
    with socket.create_connection(("127.0.0.1", port), timeout=30) as raw, context.wrap_socket(raw) as sock:
        peer = HandMovedPeer(sock, identity.node_id, **hello)
        peer.session.send_hello()
        peer.send()
        peer.read_until(Hello)
        yield peer
