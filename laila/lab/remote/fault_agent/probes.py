"""Measurements between two fault agents, which show whether a network fault has taken effect."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import struct
import threading
import time
from pathlib import Path
from typing import Any

from laila.lab.remote.fault_agent.system import (
    AgentError,
    enlarge_buffer,
)

BURST_RATE = 4000.0
"""The datagrams per second that a burst sends."""
PROBE_PORTS = range(64900, 64964)
"""The ports of sinks, by which rules distinguish any agent's probes from the system's packets. They are above Linux's
ephemeral range (32768 to 60999 by default)."""


class Sink:
    """Receives the measurements of other agents on one port, over both TCP and UDP.

    A TCP message begins with its length in 8 bytes, and is acknowledged with one byte. `host` is the address to listen
    on; by default, all addresses.
    """

    def __init__(self, host: str = "") -> None:
        self.arrived: dict[bytes, int] = {}
        """Datagrams by tag, their first 8 bytes."""
        for port in PROBE_PORTS:
            try:
                self._listen(host, port)
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        else:
            raise AgentError(f"probes need a free port from {PROBE_PORTS[0]} to {PROBE_PORTS[-1]}")
        self.port = port
        for target in (self._accept, self._count):
            threading.Thread(target=target, daemon=True).start()

    def _listen(self, host: str, port: int) -> None:
        dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual or ":" in host else socket.AF_INET
        with contextlib.ExitStack() as on_error:
            self._udp = on_error.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            enlarge_buffer(self._udp, 8 << 20)  # avoids losses here
            if dual:
                self._udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            self._udp.bind((host, port))
            self._tcp = socket.create_server((host, port), family=family, dualstack_ipv6=dual, backlog=128)
            on_error.pop_all()

    def _accept(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # a connection that was reset before it was accepted
                connection, _ = self._tcp.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.settimeout(300)
            while head := connection.recv(8, socket.MSG_WAITALL):
                left = int.from_bytes(head, "big")
                while left and (data := connection.recv(min(left, 1 << 16))):
                    left -= len(data)
                connection.sendall(b"x")

    def _count(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                tag = self._udp.recv(2048)[:8]
                self.arrived[tag] = self.arrived.get(tag, 0) + 1


def outcome(error: OSError) -> str:
    """The outcome of a failed connection, in a word or two."""
    if isinstance(error, (socket.timeout, TimeoutError)):
        return "timed out"
    if isinstance(error, ConnectionError):
        return "refused" if isinstance(error, ConnectionRefusedError) else "reset"
    return "unreachable" if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH) else f"failed: {error}"


class Probes:
    """The measuring operations: this agent's sink, and connections to the sinks of other agents."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._sinks: dict[str, Sink] = {}
        self._kept: dict[int, socket.socket] = {}

    def sink(self, tag: str = "", host: str = "") -> dict[str, Any]:
        """The port of this agent's sink on `host`, and the number of datagrams with `tag` that have arrived there."""
        with self._lock:
            if host not in self._sinks:
                self._sinks[host] = Sink(host)
            sink = self._sinks[host]
            return {"port": sink.port, "arrived": sink.arrived.get(tag.encode(), 0)}

    def probe(
        self,
        host: str,
        port: int,
        within: float = 2.0,
        trips: int = 0,
        bytes: int = 0,
        connection: int = 0,
    ) -> dict[str, Any]:
        """Open a connection and measure `trips` round trips, each sending `bytes` bytes and receiving one.

        If `connection` is a positive number, chosen by the caller, the connection stays open. The next probe with that
        number reuses it, unless it was reset.
        """
        took = list[float]()
        sock = self._kept.pop(connection, None)
        try:
            sock = sock or socket.create_connection((host, port), within)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.settimeout(within)
            for _ in range(trips):
                sent = time.monotonic()
                sock.sendall(bytes.to_bytes(8, "big"))
                for at in range(0, bytes, 65536):
                    sock.sendall(b"x" * min(65536, bytes - at))
                if not sock.recv(1):
                    raise ConnectionResetError(errno.ECONNRESET, "closed")
                took.append(time.monotonic() - sent)
            message = "connected"
        except OSError as error:
            message = f"connected, then {outcome(error)}" if sock else outcome(error)
        if sock and connection and not message.endswith("reset"):
            self._kept[connection] = sock
        elif sock:
            sock.close()
        return {"outcome": message, "trips": took}

    def hang_up(self, connection: int) -> None:
        """Close a connection that `probe` has kept open."""
        if connection not in self._kept:
            raise AgentError(f"there is no connection {connection}")
        self._kept.pop(connection).close()

    def burst(self, host: str, port: int, tag: str, count: int = 100) -> None:
        """Send `count` evenly spaced datagrams with `tag`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        began = time.monotonic()
        with socket.socket(family, socket.SOCK_DGRAM) as sending:
            for number in range(1, count + 1):
                with contextlib.suppress(OSError):  # sendto fails when a local filter drops the packet
                    sending.sendto(tag.encode() + b"x" * 56, (host, port))
                if (ahead := began + number / BURST_RATE - time.monotonic()) > 0.002:
                    time.sleep(ahead)

    def connections(self) -> dict[str, Any]:
        """Established TCP connections: local address, local port, peer address, peer port."""
        return {"connections": tcp_sockets(listening=False)}


def tcp_sockets(listening: bool, process: int | str = "thread-self") -> list[list[Any]]:
    """Return the listening or the established TCP sockets of a process's network, as `Probes.connections` does."""
    sockets = []
    for file in (Path(f"/proc/{process}/net/tcp"), Path(f"/proc/{process}/net/tcp6")):
        with contextlib.suppress(OSError):  # a kernel without IPv6
            for line in file.read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, state, *_ = line.split()
                if state == ("0A" if listening else "01"):
                    sockets.append([*_socket(local), *_socket(remote)])
    return sockets


def _socket(written: str) -> tuple[str, int]:
    """Parse an address and a port of /proc/net: 32-bit words in the machine's byte order."""
    address, _, port = written.partition(":")
    packed = struct.pack(
        f"={len(address) // 8}I", *(int(address[n : n + 8], 16) for n in range(0, len(address), 8))
    )
    ip = ipaddress.ip_address(packed)
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return str(mapped or ip), int(port, 16)
