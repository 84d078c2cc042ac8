"""A slow connection, as through `ssh -L`: it takes any number of bytes at once, and forwards them slowly."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Iterator

_PIECE = 10_000


class SlowLine:
    """A TCP proxy at `port`. `up` (to the target) and `down` are bytes per second, or None; set them at any time."""

    def __init__(self, target: int) -> None:
        self.up: float | None = None
        self.down: float | None = None
        self.forwarded = {"up": 0, "down": 0}
        self.target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._sockets = [self._listener]
        threading.Thread(target=self._accept, daemon=True).start()

    def next_target(self) -> int:
        return self.target

    def close(self) -> None:
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                self._sockets.append(near)
                try:
                    far = socket.create_connection(("127.0.0.1", self.next_target()))
                except ConnectionError:
                    near.close()
                    continue
                self._sockets.append(far)
                for direction, source, sink in (("up", near, far), ("down", far, near)):
                    buffer = queue.SimpleQueue[bytes]()
                    threading.Thread(target=self._read, args=(source, buffer), daemon=True).start()
                    threading.Thread(target=self._write, args=(direction, buffer, sink), daemon=True).start()

    def _read(self, source: socket.socket, buffer: queue.SimpleQueue[bytes]) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(_PIECE):
                buffer.put(data)
        buffer.put(b"")

    def _write(self, direction: str, buffer: queue.SimpleQueue[bytes], sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := buffer.get():
                sink.sendall(data)
                self.forwarded[direction] += len(data)
                if rate := getattr(self, direction):
                    time.sleep(len(data) / rate)
            sink.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def slow_line(target: int) -> Iterator[SlowLine]:
    """A line to this port of loopback. It is fast until the test sets a rate."""
    with contextlib.closing(SlowLine(target)) as line:
        yield line
