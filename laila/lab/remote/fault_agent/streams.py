"""The agent's end of a tunnel: connections to a node's own sockets, carried over the agent's input and output.

A frame is a JSON line with the number of a `stream` and its `data` in base64. A frame without data ends the stream.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from laila.lab.remote.fault_agent.system import AgentError

_CHUNK = 1 << 16
_MAX_LINKS = 40
_ACCEPTS_CONNECTIONS = "00010000"


class Streams:
    """The sockets at either end of a tunnel. `send` writes a line to the other end, from any thread."""

    def __init__(self, send: Callable[[bytes], object]) -> None:
        self._send = send
        self._sockets: dict[int, socket.socket] = {}

    def add(self, stream: int, connection: socket.socket) -> None:
        """Deliver the frames of a stream to this socket."""
        self._sockets[stream] = connection

    def remove(self, stream: int) -> None:
        """Forget a stream that was never started."""
        del self._sockets[stream]

    def start(self, stream: int) -> None:
        """Send what the stream's socket receives, and close the socket at its end."""
        threading.Thread(target=self._forward, args=(stream,), name="tunnel stream", daemon=True).start()

    def deliver(self, frame: dict[str, Any]) -> None:
        """Pass a frame from the other end to its socket, unless that is closed."""
        with contextlib.suppress(KeyError, OSError):
            connection = self._sockets[frame["stream"]]
            if frame["data"]:
                connection.sendall(base64.b64decode(frame["data"]))
            else:
                connection.shutdown(socket.SHUT_RDWR)

    def end(self) -> None:
        """End all streams."""
        for stream in list(self._sockets):
            self.deliver({"stream": stream, "data": ""})

    def _forward(self, stream: int) -> None:
        with self._sockets[stream] as connection, contextlib.suppress(OSError):
            while data := connection.recv(_CHUNK):
                self._send_frame(stream, data)
        self.remove(stream)
        self._send_frame(stream, b"")

    def _send_frame(self, stream: int, data: bytes) -> None:
        self._send(json.dumps({"stream": stream, "data": base64.b64encode(data).decode()}).encode())


def unix_listeners() -> list[str]:
    """Return the paths of the Unix sockets that listen in this network namespace."""
    lines = Path("/proc/thread-self/net/unix").read_text(errors="replace").splitlines()[1:]
    rows = [line.split(maxsplit=7) for line in lines]
    return [row[-1] for row in rows if row[3] == _ACCEPTS_CONNECTIONS and row[-1].startswith("/")]


def dial(pid: int, host: str, port: int) -> socket.socket:
    """Connect to a TCP port, or without a port to the Unix socket at the path `host` in the files of a process."""
    if port:
        connection = socket.create_connection((host, port), timeout=5)
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(resolve_below(f"/proc/{pid}/root", host))
        return connection.dup()


def resolve_below(root: str, path: str) -> str:
    """Follow a path's links inside `root`. The kernel would follow `/var/run -> /run` to a server of the host."""
    resolved = "/"
    parts = path.split("/")
    links = 0
    while parts:
        candidate = os.path.normpath(Path(resolved, parts.pop(0)))
        if candidate == "/" or not Path(root + candidate).is_symlink():
            resolved = candidate
        elif (links := links + 1) > _MAX_LINKS:
            raise AgentError(f"{path} has too many links")
        else:
            parts[:0] = Path(root + candidate).readlink().parts
    return root + resolved
