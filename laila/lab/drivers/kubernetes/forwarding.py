"""Forwards local ports to nodes through the API server, like `kubectl port-forward`.

Each connection goes to the pod that the node has at that moment, so an address stays valid when the pod is replaced.

Faults on forwarded ports are packet rules on the pod's loopback interface. The lab's forwarder could spare sidecars,
but it cannot lose packets, and a fault that names both the test and a node would need two mechanisms.

When a server closes its connection, containerd waits a second before it ends the stream, and the protocol has no other
way to tell. An HTTP reply that ends only with its connection therefore takes a second longer. The lab cannot know that
such a reply is complete, so it notes when a client gives up on one, and the failure says so.
"""

from __future__ import annotations

import contextlib
import math
import re
import socket
import struct
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from laila.lab.drivers.base import LOOPBACK
from laila.lab.drivers.kubernetes.cluster import CLOSE_OPCODE, open_stream
from laila.lab.drivers.kubernetes.pods import NodePods

_DATA = b"\0"
"""The first byte of a message with data. The only other stream carries errors."""
_BLOCK = 32768
_POLL_INTERVAL = 0.2
_LINGER = 0.5
"""Seconds for which replies still pass after a client has stopped sending. The protocol cannot close one direction."""
_NOTICEABLE_WAIT = 0.1
"""Seconds for which a client must have waited for the end of a reply. One that needs only its head closes at once."""
_HAS_LENGTH = re.compile(rb"^(content-length|transfer-encoding):", re.IGNORECASE | re.MULTILINE)
_MAY_HAVE_BODY = re.compile(rb"HTTP/1\.[01] (?!1|204|304)")


class PortForwards:
    """One local port for each node and port that was asked for. Thread-safe."""

    def __init__(self, pods: NodePods) -> None:
        self._pods = pods
        self._addresses: dict[tuple[str, int], str] = {}
        self._clients: set[socket.socket] = set()
        self._abandoned: set[tuple[str, int]] = set()
        """The nodes and ports at which a client has given up waiting for the end of a reply without a length."""
        self._lock = threading.Lock()
        self._closed = False

    def address(self, name: str, port: int) -> str:
        with self._lock:
            if (name, port) not in self._addresses:
                listener = socket.create_server((LOOPBACK, 0))
                self._addresses[name, port] = f"{LOOPBACK}:{listener.getsockname()[1]}"
                self._pods.cluster.in_background(self._accept, listener, name, port)
            return self._addresses[name, port]

    def ports(self, name: str) -> set[int]:
        """Return the ports of a node that have been asked for."""
        with self._lock:
            return {port for node, port in self._addresses if node == name}

    def take_hint(self) -> str:
        """Implement `Driver.take_client_hint`."""
        with self._lock:
            places = [f"port {port} of {name}" for name, port in sorted(self._abandoned)]
            self._abandoned.clear()
        if not places:
            return ""
        return (
            f"a client gave up on a reply without Content-Length from {', '.join(places)}. Through a forwarded port, "
            "such a reply takes over a second: send that header, or give the client a timeout of 3 s or more"
        )

    def _note_abandoned(self, name: str, port: int) -> None:
        with self._lock:
            self._abandoned.add((name, port))

    def close(self) -> None:
        self._closed = True
        for client in self._clients.copy():
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket, name: str, port: int) -> None:
        with listener:
            listener.settimeout(_POLL_INTERVAL)
            while not self._closed:
                with contextlib.suppress(OSError):
                    client, _ = listener.accept()
                    self._pods.cluster.in_background(self._serve, client, name, port)

    def _serve(self, client: socket.socket, name: str, port: int) -> None:
        self._clients.add(client)
        with client, contextlib.suppress(OSError):
            try:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                namespace, pod, _ = self._pods.location(name)
                resource = f"{pod}/portforward?ports={port}"
                stream = open_stream(self._pods.cluster, namespace, resource, "forward a port")
                _forward(client, stream, partial(self._note_abandoned, name, port))
            except Exception:  # errors of the library, of ssl and of sockets: the client gets a reset
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._clients.discard(client)


def _forward(client: socket.socket, stream: Any, on_abandoned: Callable[[], None]) -> None:
    """Copy bytes in both directions until one end closes. Raises an error if the connection breaks.

    Calls `on_abandoned` if the client closes while it waits for the end of an HTTP reply without a length.
    """
    ended = threading.Event()
    open_ended_since = math.inf

    def send() -> None:
        with contextlib.suppress(Exception):  # the other direction notices it too
            while data := client.recv(_BLOCK):
                stream.send_binary(_DATA + data)
            if not ended.is_set() and time.monotonic() > open_ended_since + _NOTICEABLE_WAIT:
                on_abandoned()
            ended.wait(_LINGER)
        with contextlib.suppress(Exception):
            stream.abort()

    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        for _ in range(2):  # each stream begins with the number of the port
            stream.recv_data()
        while (message := stream.recv_data())[0] != CLOSE_OPCODE:
            if not message[1].startswith(_DATA):
                raise ConnectionResetError(message[1][1:])
            if _begins_open_ended_reply(message[1][1:]):
                open_ended_since = time.monotonic()
            client.sendall(message[1][1:])
    finally:
        ended.set()
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RD)
        sender.join(_LINGER)
        stream.shutdown()


def _begins_open_ended_reply(data: bytes) -> bool:
    if not _MAY_HAVE_BODY.match(data):
        return False
    head, separator, _ = data.partition(b"\r\n\r\n")
    return bool(separator) and not _HAS_LENGTH.search(head)
