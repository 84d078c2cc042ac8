"""TCP: the address on which a node listens, and the addresses that it dials."""

from __future__ import annotations

import errno
import os
import select
import socket
import ssl
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Self

from laila.errors import BadConfig, Unreachable
from laila.net.transport.pollers import READ
from laila.net.transport.reactor import Patrol, Reactor
from laila.net.transport.tls import make_context
from laila.system.host_port import format_address
from laila.system.runtime.interrupts import ignoring
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring, Role, Secret, keyring_of, role_of
from laila.trust.secret import new_secret

UNRESOLVED = "the name does not resolve"
_ACCEPTS_PER_EVENT = 32
_RENEW_AFTER = 24 * 3600.0
_NO_DESCRIPTORS_PAUSE = 0.1
_BACKPRESSURE_PAUSE = 0.01
"""Seconds without accepting connections when too many have not proved the secret yet."""


@dataclass(slots=True, repr=False, eq=False)
class ContextCache:
    """A TLS context that is renewed when the secrets change, and daily because leaf certificates are short-lived."""

    identity: Identity
    keyring: Keyring
    server: bool
    _created_at: float = 0.0
    _secrets: tuple[str, ...] = ()
    _context: ssl.SSLContext | None = None

    def __call__(self) -> ssl.SSLContext:
        now = time.time()  # the leaf's validity is wall time
        secrets = self.keyring.secrets
        if (
            self._context is None
            or secrets != self._secrets
            or not 0 <= now - self._created_at < _RENEW_AFTER
        ):
            self._context = make_context(self.identity, secrets[0], secrets[1:], server=self.server)
            self._created_at = now
            self._secrets = secrets
        return self._context


class Listener:
    """An address on which a node accepts peers, and the secret that they must prove.

    `laila.listen` returns one that is already listening. It listens until you close it, leave its `with` block, or
    close its policy. A listener that you construct yourself starts with `communication.add_connection(listener)`.

    Example:
        >>> import laila
        >>> with laila.Policy() as server, laila.Policy() as client:
        ...     listener = server.listen("127.0.0.1:0")
        ...     client.add_peer(listener.address, listener.secret) == server.global_id
        True

    Args:
        host: The host name or IP address to bind.
        port: The port to bind. With 0 the system picks a free one, which `port` reports once listening has started.
        peer_secret_key: The shared secret, or the `Path` of its file. By default a random one is generated.
        also_accept: Additional secrets to accept while the secret is being rotated.
        allow: The ids of the only nodes that may connect. By default, any node that knows the secret may.
        advertise: The "host:port" that other nodes should dial, if it differs from the bound address.

    Raises:
        BadConfig: The host or the port is invalid, or `also_accept` or `allow` is a string instead of a list.
        WeakSecret: A secret is too easy to guess.
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        port: int = 0,
        peer_secret_key: Secret | None = None,
        *,
        also_accept: Sequence[str] = (),
        allow: Collection[str] | None = None,
        advertise: str | None = None,
    ) -> None:
        check_address(host, port, min_port=0)
        for name, value in (("also_accept", also_accept), ("allow", () if allow is None else allow)):
            if isinstance(value, str | bytes) or not isinstance(value, Collection):
                raise BadConfig(f"{name} must be a list, not {type(value).__name__}; write {name}=[...]")
        self.host = host
        self.port = port
        self._keyring = keyring_of(new_secret() if peer_secret_key is None else peer_secret_key, also_accept)
        self.allow = None if allow is None else frozenset(allow)
        self._advertise = advertise
        self._stop: Callable[[], None] | None = None
        """Set by `Communication` while it listens here."""

    @property
    def address(self) -> str:
        """The bound address as "host:port", in the form that `add_peer` takes."""
        return format_address(self.host, self.port)

    @property
    def secret(self) -> str:
        """The secret that peers must prove."""
        return self._keyring.own

    @property
    def peer_secret_key(self) -> str:
        """The `secret`, under its name in the public library."""
        return self.secret

    @peer_secret_key.setter
    def peer_secret_key(self, secret: str) -> None:
        self._keyring = keyring_of(secret, self.also_accept)

    @property
    def also_accept(self) -> tuple[str, ...]:
        """The other secrets that peers may prove."""
        return self._keyring.secrets[1:]

    @property
    def bound_port(self) -> int:
        """The `port`, under its other name in the public library."""
        return self.port

    @property
    def advertise(self) -> str:
        """The address that other nodes should dial."""
        return self._advertise or self.address

    def close(self) -> None:
        """Stop listening, and close the links that were accepted here. Does nothing if it is not listening."""
        if self._stop is not None:
            self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __getstate__(self) -> dict[str, Any]:
        # A copy has only the settings, with which a task in another process can dial this address.
        return {**vars(self), "_stop": None}

    def __repr__(self) -> str:
        return f"Listener({self.address})"


class ServerSocket:
    """A listening port. It passes connections to `accepted` while `has_capacity` allows it; others wait in the
    system's queue.
    """

    low_priority = True

    def __init__(
        self,
        protocol: Listener,
        identity: Identity,
        reactor: Reactor,
        accepted: Callable[[socket.socket, str, ServerSocket], None],
        has_capacity: Callable[[], bool],
    ) -> None:
        if role_of(protocol.secret) is not Role.NODE:
            raise BadConfig("a credential can only dial; to listen, give the cluster's secret")
        self.protocol = protocol
        self.context = ContextCache(identity, protocol._keyring, server=True)
        self.context()  # a wrong secret or clock must fail here, not at the first connection
        self._reactor = reactor
        self._accepted = accepted
        self._has_capacity = has_capacity
        self._socket = bind(protocol.host, protocol.port)
        protocol.port = self._socket.getsockname()[1]
        self._fd = self._socket.fileno()
        self._queue = select.poll()
        self._queue.register(self._fd, select.POLLIN)
        self._open = True
        reactor.add(self._fd, self, READ)

    def ready(self, mask: int) -> None:
        for _ in range(_ACCEPTS_PER_EVENT):
            if not self._queue.poll(0):  # no connection must be closed to make room for nobody
                return
            if not self._has_capacity():
                self._pause(_BACKPRESSURE_PAUSE)
                return
            try:
                sock, address = self._socket.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}:
                    self._pause(_NO_DESCRIPTORS_PAUSE)
                    return
                continue  # that client has disconnected already
            if not address:  # macOS gives none for a connection that was reset while it waited
                sock.close()
                continue
            with ignoring(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._accepted(sock, format_address(address[0], address[1]), self)

    def patrol(self) -> Patrol:
        return Patrol.DONE  # callers leave no work to a listener

    def _pause(self, seconds: float) -> None:
        # Without free descriptors accept fails at once and the port stays ready, so pause instead of spinning.
        self._reactor.modify(self._fd, 0)
        self._reactor.call_later(seconds, self._resume)

    def _resume(self) -> None:
        if self._open:
            self._reactor.modify(self._fd, READ)

    def abandon(self) -> None:
        """Close the listening socket in a forked child; the port belongs to the parent."""
        self._open = False
        self._socket.close()

    def close(self) -> None:
        """Stop listening and free the port."""
        if self._open:
            self._open = False
            self._reactor.remove(self._fd)
            self._socket.close()


def bind(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises Unreachable if the name does not resolve, and BadConfig if binding fails."""
    where = format_address(host, port)
    family, address = resolve(host, port, flags=socket.AI_PASSIVE, doing="cannot listen on ")[0]
    dual_stack = family == socket.AF_INET6 and socket.has_dualstack_ipv6()  # `::` takes IPv4 connections too
    try:
        # The backlog is at most what net.core.somaxconn allows.
        sock = socket.create_server(address, family=family, backlog=4096, dualstack_ipv6=dual_stack)
    except OSError as error:
        advice = {
            errno.EADDRINUSE: "another program has this port; stop it or choose another port (0 takes a free one)",
            errno.EACCES: "this user may not bind that port; choose one above 1023",
            errno.EADDRNOTAVAIL: "this machine has no such address; 127.0.0.1, 0.0.0.0 and :: always work",
        }.get(error.errno or 0, os.strerror(error.errno or 0))
        raise BadConfig(f"cannot listen on {where}: {advice}") from error
    sock.setblocking(False)
    return sock


def resolve(
    host: str, port: int, *, flags: int = 0, doing: str = ""
) -> list[tuple[socket.AddressFamily, tuple[Any, ...]]]:
    """All addresses of a host, in the system's order. May block. Raises Unreachable."""
    try:
        infos = socket.getaddrinfo(_encoded(host), port, type=socket.SOCK_STREAM, flags=flags)
    except (socket.gaierror, UnicodeError) as error:
        raise Unreachable(f"{doing}{format_address(host, port)}: {UNRESOLVED} ({error})") from error
    return list(dict.fromkeys((info[0], info[4]) for info in infos))


def is_literal(host: str) -> bool:
    """Whether resolving this host needs no name server."""
    try:
        socket.getaddrinfo(_encoded(host), 0, flags=socket.AI_NUMERICHOST)
    except socket.gaierror, UnicodeError:
        return host == "localhost"
    return True


def _encoded(host: str) -> str | bytes:
    """Pass an ASCII host as bytes: Python encodes a string with IDNA, whose import takes 2 ms."""
    return host.encode() if host.isascii() else host


def start_connect(family: socket.AddressFamily, address: tuple[object, ...]) -> socket.socket:
    """Start connecting, and return the socket. Raises OSError."""
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        code = sock.connect_ex(address)
        if code not in {0, errno.EINPROGRESS}:
            raise OSError(code, os.strerror(code))
    except BaseException:
        sock.close()
        raise
    return sock


def check_address(host: object, port: object, *, min_port: int = 1) -> None:
    """Validate a host and a port. Raises BadConfig."""
    if not isinstance(host, str) or not host:
        raise BadConfig(f"the host must be a name or an IP address, not {_redacted(host)}")
    if isinstance(port, bool) or not isinstance(port, int) or not min_port <= port <= 65535:
        raise BadConfig(f"the port must be a number from {min_port} to 65535, not {_redacted(port)}")


def _redacted(value: object) -> str:
    # When arguments are in the wrong order, this value may be the secret: show only its type.
    return str(value) if isinstance(value, int) else f"a {type(value).__name__}"
