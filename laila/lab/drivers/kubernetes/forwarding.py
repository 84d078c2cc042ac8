"""Forwards local ports to nodes through the API server, like `kubectl port-forward`.

Each connection goes to the pod that the node has at that moment, so an address stays valid when the pod is replaced.

Faults on forwarded ports are packet rules on the pod's loopback interface. The lab's forwarder could spare sidecars,
but it cannot lose packets, and a fault that names both the test and a node would need two mechanisms.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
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


class PortForwards:
    """One local port for each node and port that was asked for. Thread-safe."""

    def __init__(self, pods: NodePods) -> None:
        self._pods = pods
        self._addresses: dict[tuple[str, int], str] = {}
        self._clients: set[socket.socket] = set()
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
                _forward(client, open_stream(self._pods.cluster, namespace, resource, "forward a port"))
            except Exception:  # errors of the library, of ssl and of sockets: the client gets a reset
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._clients.discard(client)


def _forward(client: socket.socket, stream: Any) -> None:
    """Copy bytes in both directions until one end closes. Raises an error if the connection breaks."""
    ended = threading.Event()

    def send() -> None:
        with contextlib.suppress(Exception):  # the other direction notices it too
            while data := client.recv(_BLOCK):
                stream.send_binary(_DATA + data)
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
            client.sendall(message[1][1:])
    finally:
        ended.set()
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RD)
        sender.join(_LINGER)
        stream.shutdown()
