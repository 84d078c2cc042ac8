"""A proxy that stands for a distant or a narrow link. It buffers without limit, as the worst tunnel does."""

from __future__ import annotations

import contextlib
import math
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterable

HOST = "127.0.0.2"
"""The proxy listens here, on the ports that the servers have at 127.0.0.1."""
_READ = 256 << 10


class SlowLink:
    """Forwards connections until this process exits. Its attributes apply to each, and may change at any time.

    Attributes:
        round_trip: In seconds.
        rate: The bytes per second in each direction.
    """

    def __init__(self, ports: Iterable[int]) -> None:
        self.round_trip = 0.0
        self.rate = math.inf
        for port in ports:
            _in_background(self._accept, socket.create_server((HOST, port)), port)

    def _accept(self, listener: socket.socket, port: int) -> None:
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", port))
            except OSError:  # the server is down
                near.close()
                continue
            _in_background(self._forward, near, far)
            _in_background(self._forward, far, near)

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        def deliver() -> None:
            with contextlib.suppress(OSError):
                for due, data in iter(travelling.get, None):
                    time.sleep(max(0.0, due - time.monotonic()))
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

        travelling = queue.SimpleQueue[tuple[float, bytes] | None]()
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _in_background(deliver)
        free_at = 0.0
        with contextlib.suppress(OSError):
            while data := source.recv(int(min(_READ, self.rate / 100))):
                free_at = max(free_at, time.monotonic()) + len(data) / self.rate
                travelling.put((free_at + self.round_trip / 2, data))
        travelling.put(None)


def _in_background(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()
