"""The link proxy, which forwards every directed link of a run whose nodes are processes.

Nodes do not dial each other directly: the proxy listens on a separate port for every ordered pair of nodes, and
forwards the data (see `relay`). Two nodes can therefore be disconnected even though they share a machine's network.
Each run has one proxy (`python -m laila.lab.drivers.process.proxy PORTS NAME…`). It reserves the run's ports, and
lives as long as the run, even if its controller exits. It listens on the Unix socket `control` in its working
directory, and exits when that file is removed.

Control clients send JSON lines, `{"id", "op", …}` → `{"id", "ok", "result" | "error"}`. A rule ends with the connection
that set it, unless it has its own duration (`seconds`).

A network namespace and a fault agent for each node could replace the proxy, but would need root and iptables.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import itertools
import os
import resource
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from laila.lab.remote.exchanges import Exchanges, RequestRules
from laila.lab.remote.relay import Direction, End, RelayedConnection
from laila.system.json_lines import LineServer
from laila.system.runtime.jitter import jitter

CONTROL = "control"
"""The control socket in the proxy's directory."""
HOST = "127.0.0.1"
Pair = tuple[str, str]
ANY_CLIENT = ""
"""The source name of unknown clients. Such a client can be any node, so every rule about another node applies to it."""
POLL_INTERVAL = 0.05
"""Seconds between two checks of a node that is not listening."""
_LIVENESS_INTERVAL = 1.0
"""Seconds between two checks that the run still exists."""
_READ_SIZE = 1 << 16
_BACKLOG = 512
_ACCEPT_BATCH = 64
_ACCEPT_RETRY_DELAY = 0.1
_PORTS = range(20_000, 30_000)
"""Ports for nodes. Kubernetes uses 30000 and above for its node ports."""


def _candidates() -> Iterator[int]:
    """Yield ports for nodes in random order, skipping the ephemeral range, and then 0 forever."""
    ephemeral_range = Path("/proc/sys/net/ipv4/ip_local_port_range")
    end = (
        min(_PORTS.stop, int(ephemeral_range.read_text().split()[0]))
        if ephemeral_range.exists()
        else _PORTS.stop
    )
    ports = range(_PORTS.start, end)
    yield from jitter.sample(ports, len(ports))
    yield from itertools.repeat(0)


_untried = _candidates()


def reserve() -> socket.socket:
    """Reserve a free port. While the socket is open, only a program that knows the number can listen on it.

    Container engines publish on ephemeral ports, and take even those that are reserved like this (Docker 28.5), after
    which the node could no longer listen. Ephemeral ports are therefore the last resort.
    """
    while True:
        port = next(_untried)
        sock = socket.socket()
        try:
            sock.bind((HOST, port))  # fails when any program has it, listening or not
        except OSError:
            sock.close()
            if port:
                continue
            raise
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # from now on a node may bind it too
        return sock


def port_of(sock: socket.socket) -> int:
    return int(sock.getsockname()[1])


class NodePorts:
    """A node's ports, and whether it is listening. That is tested without connecting, by trying to bind the port."""

    def __init__(self, name: str, ports: int) -> None:
        self.name = name
        self.listens = False
        self.forwarders: list[Forwarder] = []
        self._reserved = [reserve() for _ in range(ports)]
        self.ports = [port_of(sock) for sock in self._reserved]
        """The ports that are reserved for the node. Other nodes are forwarded to the first."""

    def poll(self) -> None:
        """Check whether the node listens, and repeat the check until it does."""
        before, self.listens = self.listens, self._listening()
        if before != self.listens:
            for forwarder in self.forwarders:
                forwarder.apply_rules()
        if not self.listens:
            asyncio.get_running_loop().call_later(POLL_INTERVAL, self.poll)

    def on_disconnect(self) -> None:
        """Check the node after a connection to it has closed, because it may have exited."""
        if self.listens and not self._listening():
            self.poll()

    def _listening(self) -> bool:
        try:
            attempt = socket.socket()
        except OSError:  # no descriptor is left
            return self.listens
        with attempt:
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                attempt.bind((HOST, self.ports[0]))
            except OSError:
                return True
        return False


class Forwarding(enum.Enum):
    """What a listener does with new connections, imitating what the network would do."""

    OPEN = "open"
    CLOSED = "shut"
    """New connections are refused, because the node does not listen or a rule says so."""
    BLACKHOLE = "hole"
    """Packets between the two nodes are dropped, so connection attempts get no response. A client that keeps waiting
    is connected by the kernel's retransmissions once the rule ends. This is a listener whose backlog is full: it has
    capacity for one connection, which the proxy opens itself, and Linux then ignores further attempts.
    """


@dataclass(slots=True, eq=False)
class Forwarder:
    """Forwards connections from `source` to `node`. An empty `source` stands for unknown clients."""

    source: str
    node: NodePorts
    forward: Direction
    reverse: Direction
    on_accept: Callable[[Forwarder, RelayedConnection], None]
    """Called for every accepted connection."""
    probes: Mapping[int, tuple[object, int]]
    """The source ports of the lab's own test connections. Each has its control client, and the port to which its
    connection is forwarded.
    """
    always_open: bool = False
    """Whether it listens even while the node does not, as a published port does. The test dials as soon as a node is
    ready, which can be before the next poll.
    """
    refuse: bool = False
    reset: bool = False
    connections: set[RelayedConnection] = field(default_factory=set)
    _reserved: socket.socket = field(default_factory=reserve)
    _state: Forwarding = Forwarding.CLOSED
    _listener: socket.socket | None = None
    _filler: socket.socket | None = None

    @property
    def port(self) -> int:
        return port_of(self._reserved)

    def apply_rules(self) -> None:
        """Switch to the state that the rules and the node's own state call for."""
        if self.always_open:
            state = Forwarding.OPEN
        elif self.forward.drop or self.reverse.drop:
            state = Forwarding.BLACKHOLE
        else:
            state = Forwarding.OPEN if self.node.listens and not self.refuse else Forwarding.CLOSED
        if state is self._state:
            return
        self._state = state
        loop = asyncio.get_running_loop()
        if state is Forwarding.CLOSED:
            self._close_filler()
            if self._listener is not None:
                loop.remove_reader(self._listener)
                self._listener.close()
                self._listener = None
        elif state is Forwarding.OPEN:
            listener = self._listening(_BACKLOG)
            self._accept()
            self._close_filler()
            loop.add_reader(listener, self._accept)
            listener.listen(_BACKLOG)
        else:  # accept the waiting connections, and make the queue so short that one connection of the proxy fills it
            loop.remove_reader(self._listening(0))
            self._accept()
            self._filler = socket.socket()
            self._filler.setblocking(False)
            self._filler.connect_ex((HOST, self.port))

    def _close_filler(self) -> None:
        """Close the connection that fills the queue; the queue stays short."""
        if self._filler is not None:
            self._filler.close()
            self._filler = None

    def _listening(self, queue: int) -> socket.socket:
        if self._listener is None:
            self._listener = socket.create_server((HOST, self.port), backlog=queue)
            self._listener.setblocking(False)
        self._listener.listen(queue)
        return self._listener

    def _accept(self) -> None:
        filler_port = 0 if self._filler is None else port_of(self._filler)
        for _ in range(_ACCEPT_BATCH):
            if self._listener is None:
                return
            try:
                client, (_, port) = self._listener.accept()
            except BlockingIOError:
                return
            except OSError:  # no descriptor is left: pause instead of a busy loop
                asyncio.get_running_loop().remove_reader(self._listener)
                asyncio.get_running_loop().call_later(_ACCEPT_RETRY_DELAY, self._resume_accepting)
                return
            if port == filler_port:
                client.close()
            else:
                self._forward(client, port)

    def _resume_accepting(self) -> None:
        if self._listener is not None and self._state is Forwarding.OPEN:
            asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def _forward(self, client: socket.socket, port: int) -> None:
        owner, target = self.probes.get(port, (None, self.node.ports[0]))
        directions = (self.forward, self.reverse)
        is_probe = owner is not None
        connection = RelayedConnection(client, (HOST, target), directions, self._ended, is_probe=is_probe)
        self.connections.add(connection)
        self.on_accept(self, connection)
        if self.reset:
            connection.close(reset=True)
        else:
            connection.pump()

    def _ended(self, connection: RelayedConnection) -> None:
        self.connections.discard(connection)
        if not connection.is_probe:
            self.node.on_disconnect()


@dataclass(slots=True, eq=False)
class ProxyRule:
    """An effect on the bytes that travel from one node to another, for a set of such pairs."""

    name: str
    pairs: frozenset[tuple[str, str]]
    owner: object
    """The control client with which the rule ends."""
    drop: bool = False
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    kbit: int = 0
    reset: bool = False
    refuse: bool = False
    connections: int = 0
    """The number of connections that the rule has affected."""
    _watched: list[tuple[Pair, End, int]] = field(default_factory=list)
    """The affected ends of the nodes' own connections, and the bytes that had arrived there before the rule."""

    def watch(self, forwarder: Forwarder, connection: RelayedConnection) -> None:
        """Count a connection at a listener that the rule touches."""
        self.connections += 1
        forward = (forwarder.source, forwarder.node.name)
        for pair, end in zip((forward, forward[::-1]), connection.ends, strict=True):
            if pair in self.pairs and not connection.is_probe:
                self._watched.append((pair, end, end.arrived()))

    def traffic(self) -> list[Pair]:
        """Return the pair of each of the nodes' own connections that the rule has affected.

        A reset counts once, for the node that dialed. A refusal does not affect open connections.
        """
        if self.reset:
            return [pair for pair, end, _ in self._watched if end is end.connection.ends[0]]
        return [pair for pair, end, before in self._watched if not self.refuse and end.arrived() > before]

    def concerns(self, source: str, target: str) -> bool:
        if ANY_CLIENT in (source, target):
            return any(source in (a, ANY_CLIENT) and target in (b, ANY_CLIENT) for a, b in self.pairs)
        return (source, target) in self.pairs

    def touches(self, forwarder: Forwarder) -> bool:
        """Whether the rule affects connections at this listener, in either direction."""
        ends = (forwarder.source, forwarder.node.name)
        return self.concerns(*ends) or self.concerns(*reversed(ends))


class ProxyProgram:
    """All nodes, listeners and rules. The methods named `op_…` are the operations of control clients."""

    def __init__(self, names: Sequence[str], ports: int = 1) -> None:
        self.rules: dict[str, ProxyRule] = {}
        self.requests = RequestRules()
        self._armed: dict[object, list[tuple[str, str]]] = {}
        """For each control client, the targets and names of the request rules that it has added."""
        self.probes: dict[int, tuple[object, int]] = {}
        self.nodes = {name: NodePorts(name, ports) for name in names}
        sources = (ANY_CLIENT, *names)
        self.directions = {(a, b): Direction() for a in sources for b in sources if a != b}
        self.forwarders = {
            (a, b): Forwarder(
                a, self.nodes[b], self.directions[a, b], self.directions[b, a], self._on_accept, self.probes
            )
            for a, b in self.directions
            if b != ANY_CLIENT
        }
        for (_, target), forwarder in self.forwarders.items():
            self.nodes[target].forwarders.append(forwarder)
        for node in self.nodes.values():
            node.poll()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a control client. Its rules and probes end with its connection."""
        server = LineServer(functools.partial(self._execute, writer), send=writer.write)
        try:
            with contextlib.suppress(OSError):  # it is gone
                while data := await reader.read(_READ_SIZE):
                    server.feed(data)
                    await writer.drain()
        finally:
            for port in [port for port, (owner, _) in self.probes.items() if owner is writer]:
                del self.probes[port]
            self._drop(rule for rule in list(self.rules.values()) if rule.owner is writer)
            for target, name in self._armed.pop(writer, ()):
                self.requests.op_disarm(target, name)
            writer.close()

    def _execute(self, client: object, request: dict[str, Any]) -> Any:
        return getattr(self, f"op_{request.pop('op')}")(client, **request)

    def op_hello(self, client: object) -> dict[str, Any]:
        link_ports: dict[str, dict[str, int]] = {name: {} for name in self.nodes}
        for (source, target), forwarder in self.forwarders.items():
            link_ports[target][source] = forwarder.port
        ports = {name: node.ports for name, node in self.nodes.items()}
        return {"pid": os.getpid(), "ports": ports, "link_ports": link_ports}

    def op_rule(
        self, client: object, rule: str, pairs: Sequence[Pair], seconds: float = 0.0, **effect: Any
    ) -> None:
        """Add a rule, with the fields of `ProxyRule`. It replaces the rule with the same name."""
        new_rule = ProxyRule(rule, frozenset((a, b) for a, b in pairs), None if seconds else client, **effect)
        self.rules[rule] = new_rule
        touched = [forwarder for forwarder in self.forwarders.values() if new_rule.touches(forwarder)]
        for forwarder in touched:
            for connection in forwarder.connections:
                new_rule.watch(forwarder, connection)
        self._apply_rules()
        if new_rule.reset:
            for connection in [forwarded for forwarder in touched for forwarded in forwarder.connections]:
                connection.close(reset=True)
        if seconds:
            asyncio.get_running_loop().call_later(seconds, self._drop, [new_rule])

    def op_clear(self, client: object, rule: str) -> None:
        self._drop([self.rules[rule]] if rule in self.rules else [])

    def op_connections(self, client: object, rule: str) -> int | None:
        return self.rules[rule].connections if rule in self.rules else None

    def op_traffic(self, client: object, rule: str) -> list[Pair] | None:
        return self.rules[rule].traffic() if rule in self.rules else None

    def op_route_test(self, client: object, test_name: str, target: str) -> int:
        """Return the port for the test's own connections to a node."""
        if (test_name, target) not in self.forwarders:
            node = self.nodes[target]
            forwarder = Forwarder(
                test_name, node, Direction(), Direction(), self._on_accept, {}, always_open=True
            )
            forwarder.apply_rules()
            self.forwarders[test_name, target] = forwarder
        return self.forwarders[test_name, target].port

    def op_requests(self, client: object, command: str, **arguments: Any) -> dict[str, Any]:
        if command == "arm":
            self._armed.setdefault(client, []).append((arguments["target"], arguments["rule"]))
        return self.requests.execute(command, **arguments)

    def op_measure(self, client: object, port: int, to: int) -> None:
        """Forward connections from `port` to the port `to` instead of to a node. With `to=0`, stop doing so."""
        self.probes.pop(port, None)
        if to:
            self.probes[port] = (client, to)

    def _drop(self, rules: Iterable[ProxyRule]) -> None:
        """Remove those of the rules that are still in effect."""
        for rule in rules:
            if self.rules.get(rule.name) is rule:
                del self.rules[rule.name]
        self._apply_rules()

    def _apply_rules(self) -> None:
        """Apply the current rules to every direction and listener."""
        for (a, b), direction in self.directions.items():
            rules = [rule for rule in self.rules.values() if rule.concerns(a, b)]
            direction.drop = any(rule.drop for rule in rules)
            direction.delay = sum(rule.delay_ms for rule in rules) / 1000
            direction.jitter = sum(rule.jitter_ms for rule in rules) / 1000
            slowest = min((rule.kbit for rule in rules if rule.kbit), default=0)
            if slowest != direction.kbit:
                direction.kbit = slowest
                direction.busy_until = 0.0
        for (a, b), forwarder in self.forwarders.items():
            forwarder.refuse = any(rule.refuse and rule.concerns(a, b) for rule in self.rules.values())
            forwarder.reset = any(rule.reset and rule.touches(forwarder) for rule in self.rules.values())
            forwarder.apply_rules()
            for connection in list(forwarder.connections):
                connection.pump()

    def _on_accept(self, forwarder: Forwarder, connection: RelayedConnection) -> None:
        if not connection.is_probe:
            source = forwarder.source or "a client"
            node = forwarder.node
            Exchanges(self.requests, connection, lambda: source, node.name, node.ports[0])
        for rule in self.rules.values():
            if rule.touches(forwarder):
                rule.watch(forwarder, connection)


async def serve_links(names: Sequence[str], ports: int) -> None:
    """Forward the links of these nodes for as long as the control socket exists in the working directory."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # noqa: TID251  # the proxy's process
    await asyncio.start_unix_server(ProxyProgram(names, ports).serve, CONTROL)
    while Path(CONTROL).exists():
        await asyncio.sleep(_LIVENESS_INTERVAL)


if __name__ == "__main__":
    asyncio.run(serve_links(sys.argv[2:], int(sys.argv[1])))
