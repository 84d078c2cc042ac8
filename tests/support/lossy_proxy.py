"""A TCP proxy that loses one reply, delivers one request late, falls silent or refuses, whatever the protocol."""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading
from dataclasses import dataclass, field

_TIMEOUT = 60.0


@dataclass
class Mishap:
    """What happens to the next request that contains `marker`, after `skip` of them have passed."""

    marker: bytes
    skip: int
    late: bool
    hit: threading.Event = field(default_factory=threading.Event)
    may_continue: threading.Event = field(default_factory=threading.Event)
    answered: threading.Event = field(default_factory=threading.Event)

    def deliver(self) -> None:
        """Let a late request reach the server, and wait for its answer."""
        self.may_continue.set()
        assert self.answered.wait(_TIMEOUT)


class LossyProxy(socketserver.ThreadingTCPServer):
    """Forwards `port` to the port `target` on loopback."""

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.target, self.port = target, self.server_address[1]
        self._mutex = threading.Lock()
        self._next: Mishap | None = None
        self._closing = False
        self._is_cut = False
        self._outages = 0
        self._refusals_left = 0
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()

    def lose_reply(self, marker: bytes = b"", *, skip: int = 0, pause: bool = False) -> Mishap:
        """Close a connection in place of its reply; with `pause`, only once `may_continue` is set."""
        self._next = mishap = Mishap(marker, skip, late=False)
        if not pause:
            mishap.may_continue.set()
        return mishap

    def delay_request(self, marker: bytes = b"", *, skip: int = 0) -> Mishap:
        """Close a client's connection, and keep its request until `deliver` is called."""
        self._next = mishap = Mishap(marker, skip, late=True)
        return mishap

    def cut(self) -> None:
        """Drop all data until `heal`, and leave the connections open, as a partition does."""
        self._is_cut = True

    def refuse(self, requests: int) -> None:
        """Close all connections, and then those of the next requests, as a server does while it restarts."""
        with self._mutex:
            self._outages += 1
            self._refusals_left = requests

    def heal(self) -> None:
        with self._mutex:
            self._is_cut = False
            self._refusals_left = 0
            self._next = None

    def finish_request(self, client: socket.socket, client_address: object) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as server:
            other = {client: server, server: client}
            for each in other:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            outages = self._outages
            while not self._closing and outages == self._outages:
                for source in select.select(list(other), [], [], 0.05)[0]:
                    if not (data := source.recv(1 << 20)) or (source is client and self._refuses()):
                        return
                    if self._is_cut:
                        continue
                    if source is client and (mishap := self._mishap_for(data)):
                        self._break(client, server, data, mishap)
                        return
                    other[source].sendall(data)

    def _refuses(self) -> bool:
        with self._mutex:
            if not self._refusals_left:
                return False
            self._refusals_left -= 1
            return True

    def _mishap_for(self, data: bytes) -> Mishap | None:
        with self._mutex:
            mishap = self._next
            if mishap is None or mishap.marker not in data:
                return None
            if mishap.skip:
                mishap.skip -= 1
                return None
            self._next = None
            mishap.hit.set()
            return mishap

    def _break(self, client: socket.socket, server: socket.socket, data: bytes, mishap: Mishap) -> None:
        try:
            if mishap.late:
                while select.select([client], [], [], 0.1)[0] and (rest := client.recv(1 << 20)):
                    data += rest
                client.shutdown(socket.SHUT_RDWR)
                mishap.may_continue.wait(_TIMEOUT)
                server.sendall(data)
                select.select([server], [], [], 5)  # a request that is incomplete gets no answer
            else:
                server.sendall(data)
                while select.select([client, server], [], [], _TIMEOUT)[0] == [client]:
                    if not (rest := client.recv(1 << 20)):
                        break
                    server.sendall(rest)
        finally:
            mishap.answered.set()
        mishap.may_continue.wait(_TIMEOUT)

    def server_close(self) -> None:
        self._closing = True
        self.shutdown()
        super().server_close()
