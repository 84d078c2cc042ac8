"""Routes the incoming TCP connections of a container through `relay`, inside its fault agent.

The kernel redirects each connection to a listener of the agent, which dials the original address. Source NAT gives that
second connection the client's address, because servers authenticate clients and find their replicas by it. So neither
side needs any configuration, and connections through published ports are included. The kernel redirects only
what a socket listens for, so a closed port still refuses connections.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import itertools
import os
import resource
import socket
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .calls import Pin
from .exchanges import Exchanges, RequestRules
from .relay import Direction, Onward, RelayedConnection

CHAINS = "relayin", "relaylo", "relayout", "relayold", "relaynew"
"""The names of the interceptor's chains, by which any agent can remove them."""
REDIRECT, REDIRECT_LOOPBACK, SOURCE_NAT, REJECT, POSTPONE = CHAINS
_LOOPBACK = "127.0.0.1"
_NOWHERE = "255.255.255.255"
"""Stands for the address of a node that is down. A connection to it fails at once."""
_FIRST_MARK = 0x4C410000
_SO_ORIGINAL_DST = 80
_NETLINK_HEADER = struct.Struct("=IHHII")
_NETLINK_SOCK_DIAG = 4
_REQUEST_AND_ACK = 5
_NLMSG_ERROR = 2
_SOCK_DIAG_BY_FAMILY = 20
_SOCK_DESTROY = 21
_TCP_LISTEN = 10
_ACCEPT_RETRY_DELAY = 0.1


class Interceptor:
    """Relays connections in a thread of its own.

    Args:
        install: Creates or replaces a chain, given its name, table, hooks and rules.
        sockets: Lists the listening or the established TCP sockets, each as local address and port, then the peer's.
    """

    def __init__(
        self,
        install: Callable[[str, str, list[str], list[str]], None],
        sockets: Callable[[bool], list[list[Any]]],
    ) -> None:
        self._install = install
        self._sockets = sockets
        self._rules = RequestRules(
            lambda port: any(listener[1] == port for listener in sockets(True)), self._detour
        )
        self._probe_ports = range(0)
        self._detours = itertools.count()
        self._pin: Pin | None = None
        self._target = ""
        self._outside = ""
        self._names: Mapping[str, str] = {}
        self._subnets: list[Any] = []
        self._addresses: set[str] = set()
        self._loopback_ports: set[int] = set()
        self._has_own = False
        self._marks: dict[str, int] = {}
        self._rejected: list[str] = []
        self._connections: dict[RelayedConnection, str] = {}
        """The address of each connection's client."""
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual else socket.AF_INET
        self._listener = socket.create_server(("", 0), family=family, dualstack_ipv6=dual, backlog=1024)
        self._listener.setblocking(False)
        self._loop = asyncio.new_event_loop()
        self._loop.add_reader(self._listener, self._accept)
        threading.Thread(target=self._loop.run_forever, name="relay", daemon=True).start()

    def execute(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Run `postpone`, `ports`, `intercept`, `pin` or a command of `RequestRules`, and return its result."""
        if command == "postpone":  # here, because the relay's thread would stand still meanwhile
            self._postpone(arguments["subnets"])
            return {}
        if command == "ports":
            return {"ports": sorted(self._listening_ports())}

        async def call() -> dict[str, Any]:
            if command == "intercept":
                return self._intercept(**arguments)
            if command == "pin":
                self._set_pin(Pin(*arguments["pin"]) if arguments["pin"] else None)
                return {}
            return await self._rules.serve(command, **arguments)

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def _postpone(self, subnets: Mapping[str, Sequence[str]]) -> None:
        """Let the node's new connections wait, unless they go to an address that `subnets` lists as in use."""
        rules = [f"-d {address} -j RETURN" for in_use in subnets.values() for address in in_use]
        rules += [f"-d {subnet} -p tcp --syn -j DROP" for subnet in subnets]
        self._install(POSTPONE, "filter", ["OUTPUT"], rules)

    def _intercept(
        self,
        target: str,
        names: Mapping[str, str],
        subnets: Sequence[str],
        outside: str,
        probe_ports: Sequence[int],
        loopback: bool = False,
        own_addresses: bool = False,
    ) -> dict[str, Any]:
        """Redirect all connections to the node's addresses. Returns how many connections that has reset.

        `names` maps addresses to nodes. Any other address beyond `subnets` has the name `outside`. Connections
        from and to the range `probe_ports` are the lab's own, and are left alone. With `loopback`, local
        connections to the ports that listen now are redirected too: that is how forwarded ports arrive in a pod.
        With `own_addresses`, so are those that the node makes to its own addresses, and they count as from `outside`:
        that is how published ports arrive with rootless podman.
        """
        self._target = target
        self._names = names
        self._outside = outside
        self._subnets = [ipaddress.ip_network(subnet) for subnet in subnets]
        own_port = self._listener.getsockname()[1]
        low, high = probe_ports
        self._probe_ports = range(low, high + 1)
        addresses = {address for address, name in names.items() if name == target} - self._addresses
        if not (addresses or loopback or own_addresses):
            return {"reset": 0}
        ports = {port for port in self._listening_ports() if not low <= port <= high}
        loopback_ports = ports - self._loopback_ports if loopback else set()
        self._addresses = self._addresses | addresses
        self._loopback_ports = self._loopback_ports | loopback_ports
        adds_own = own_addresses and not self._has_own
        self._has_own = self._has_own or own_addresses
        not_a_probe = f"-m multiport ! --ports {low}:{high}"
        redirect = f"-j REDIRECT --to-ports {own_port}"
        if addresses:
            self._add_sources(list(names))
            rules = [
                f"-d {address} -p tcp --syn {not_a_probe} -m socket --nowildcard {redirect}"
                for address in sorted(self._addresses)
            ]
            self._install(REDIRECT, "nat", ["PREROUTING"], rules)
        if loopback_ports or adds_own:  # the relay's own connections have a mark
            local = [f"-d {_LOOPBACK} -p tcp --dport {port}" for port in sorted(self._loopback_ports)]
            local += [f"-d {address} -p tcp" for address in sorted(self._addresses) if self._has_own]
            rules = [f"{match} --syn {not_a_probe} -m mark --mark 0 {redirect}" for match in local]
            self._install(REDIRECT_LOOPBACK, "nat", ["OUTPUT"], rules)
        added = {*itertools.product(addresses, ports), *itertools.product([_LOOPBACK], loopback_ports)}
        older = [
            endpoints
            for endpoints in self._sockets(False)
            if tuple(endpoints[:2]) in added and names.get(endpoints[2]) != target
        ]
        self._reset(older)
        return {"reset": len(older)}

    def _listening_ports(self) -> set[int]:
        return {endpoints[1] for endpoints in self._sockets(True)} - {self._listener.getsockname()[1]}

    def _reset(self, connections: Sequence[Sequence[Any]]) -> None:
        """Reset connections that bypass the relay. Otherwise a pooled connection could never be hit."""
        survivors = [connection for connection in connections if not _destroy(*connection)]
        for _, port, peer, peer_port in survivors:  # these are reset when their client uses them next
            interface = "-i lo" if peer == _LOOPBACK else "! -i lo"
            match = f"-s {peer} {interface} -p tcp --sport {peer_port} --dport {port}"
            self._rejected.append(f"{match} -j REJECT --reject-with tcp-reset")
        if survivors:
            self._install(REJECT, "filter", ["INPUT"], self._rejected)

    def _add_sources(self, addresses: Sequence[str]) -> None:
        """Give each client address a mark, with which the relay's connections appear to come from it."""
        if set(addresses) <= self._marks.keys():
            return
        for address in addresses:
            self._marks.setdefault(address, _FIRST_MARK + len(self._marks))
        rules = [
            f"-d {'::/0' if ':' in address else '0.0.0.0/0'} -m mark --mark {mark} -j SNAT --to-source {address}"
            for address, mark in self._marks.items()
        ]
        self._install(SOURCE_NAT, "nat", ["POSTROUTING"], rules)

    def _name_of(self, address: str) -> str:
        if self._has_own and address in self._addresses:
            return self._outside
        if address in self._names:
            return self._names[address]
        nearby = any(ipaddress.ip_address(address) in subnet for subnet in self._subnets)
        return address if nearby else self._outside

    def _address_of(self, node: str, near: str) -> str:
        """Return the address of a node that is on the same network as one of this node."""
        own = int(ipaddress.ip_address(near))
        addresses = [address for address, name in self._names.items() if name == node]
        return min(addresses, key=lambda address: int(ipaddress.ip_address(address)) ^ own, default=_NOWHERE)

    def _detour(self, onward: Onward, node: str) -> Onward:
        """The other node's relay leaves connections from a probe's port alone, so a copy is recorded only here."""
        if node in ("", self._target):
            return onward
        address, port = onward.target
        source_port = self._probe_ports[next(self._detours) % len(self._probe_ports)]
        return Onward((self._address_of(node, address), port), 0, source_port)

    def _set_pin(self, pin: Pin | None) -> None:
        """Close the connections that would go on to the wrong replica, as a server closes idle ones."""
        before = {
            connection: self._pinned_node(peer, connection.onward.target[1])
            for connection, peer in self._connections.items()
        }
        self._pin = pin
        for connection, peer in self._connections.copy().items():
            if self._pinned_node(peer, connection.onward.target[1]) != before[connection]:
                connection.close()

    def _pinned_node(self, peer: str, port: int) -> str:
        """Return the other replica to which a client's connections are passed on; empty if they stay here."""
        pin = self._pin
        if pin and self._target in pin.others and (self._name_of(peer), port) == (pin.client, pin.port):
            return pin.node
        return ""

    def _client_at(self, peer: str, port: int) -> str:
        """Return the name of a client, whose connection another replica may have passed on."""
        name = self._name_of(peer)
        pin = self._pin
        return pin.client if pin and port == pin.port and name in pin.others else name

    def _forget(self, connection: RelayedConnection) -> None:
        del self._connections[connection]

    def _accept(self) -> None:
        try:
            client, (peer, *_) = self._listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError:  # no descriptor is left: pause instead of a busy loop
            self._loop.remove_reader(self._listener)
            self._loop.call_later(_ACCEPT_RETRY_DELAY, self._loop.add_reader, self._listener, self._accept)
            return
        peer = peer.removeprefix("::ffff:")
        destination = _original_destination(client, ipv6=":" in peer)
        if destination[1] in (0, self._listener.getsockname()[1]):  # somebody has dialed the relay itself
            client.close()
            return
        self._add_sources([peer])
        address, port = destination
        directions = Direction(), Direction()
        if node := self._pinned_node(peer, port):
            connection = RelayedConnection(
                client, (self._address_of(node, address), port), directions, self._forget
            )
        else:
            connection = RelayedConnection(
                client, destination, directions, self._forget, mark=self._marks[peer]
            )
            Exchanges(self._rules, connection, lambda: self._client_at(peer, port), self._target, port)
        self._connections[connection] = peer
        connection.pump()


def _original_destination(client: socket.socket, *, ipv6: bool) -> tuple[str, int]:
    """Return the address that a client dialed before it was redirected; an empty one if it is unknown."""
    try:
        packed = client.getsockopt(socket.IPPROTO_IPV6 if ipv6 else socket.IPPROTO_IP, _SO_ORIGINAL_DST, 28)
    except OSError:
        return "", 0
    return str(ipaddress.ip_address(packed[8:24] if ipv6 else packed[4:8])), int.from_bytes(
        packed[2:4], "big"
    )


def _destroy(address: str, port: int, peer: str, peer_port: int) -> bool:
    """Abort a connection, as `ss --kill` does; see sock_diag(7). Returns False without CONFIG_INET_DIAG_DESTROY."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    ends = struct.pack(
        ">HH16s16s", port, peer_port, *(socket.inet_pton(family, ip) for ip in (address, peer))
    )
    any_state = 0xFFFFFFFF
    any_interface = bytes(4)
    no_cookie = b"\xff" * 8
    query = struct.pack("=BBxxI", family, socket.IPPROTO_TCP, any_state) + ends + any_interface
    try:
        # If the connection has just ended, the kernel finds the server's listener instead. A cookie names one socket.
        state, cookie = struct.unpack_from("=xB42x8s", _sock_diag(_SOCK_DIAG_BY_FAMILY, query + no_cookie))
    except OSError:
        return False
    if state == _TCP_LISTEN:
        return True
    try:
        _sock_diag(_SOCK_DESTROY, query + cookie)
    except OSError as error:
        return error.errno in (errno.ENOENT, errno.ESTALE)
    return True


def _sock_diag(kind: int, body: bytes) -> bytes:
    """Send a request to the kernel, and return the body of its first answer. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as link:
        link.send(_NETLINK_HEADER.pack(_NETLINK_HEADER.size + len(body), kind, _REQUEST_AND_ACK, 0, 0) + body)
        message = link.recv(4096)
    answer = message[_NETLINK_HEADER.size :]
    is_status = _NETLINK_HEADER.unpack_from(message)[1] == _NLMSG_ERROR
    if is_status and (code := -struct.unpack_from("=i", answer)[0]):
        raise OSError(code, os.strerror(code))
    return answer
