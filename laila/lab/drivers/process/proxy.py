"""The proxy that carries every directed link of a run whose nodes are processes.

Nodes do not dial each other: the proxy listens on its own port for every directed pair and forwards the data (`relay`).
So two nodes can be disconnected although they share one machine's network. Each run has one proxy
(`python -m laila.lab.drivers.process.proxy NAME…`). It keeps the run's ports and lives as long as the run, also when
its controller ends. It listens on the unix socket `control` in its working directory, and ends when that file is
removed.

Control clients send JSON lines, `{"id", "op", …}` → `{"id", "ok", "result" | "error"}`. A rule ends with the connection
that made it, unless it has its own time limit (`seconds`).
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import json
import os
import random
import resource
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from laila.lab.drivers.process.proxy_control import CONTROL, HOST, Pair
from laila.lab.drivers.process.relay import Connection, End, Way

ANYBODY = ""
"""The source name of unknown clients. Such a client can be any node, so every rule about another node applies to it."""
LOOK = 0.05
"""Seconds between two checks whether a node listens, while it does not."""
_ALIVE = 1.0
"""Seconds between two checks whether the run still exists."""
_MAX_LINE = 1 << 20
_QUEUE = 512
_ACCEPTS = 64
_REST = 0.1
_PORTS = range(20_000, 30_000)
"""Ports for nodes. Kubernetes publishes at those from 30000."""


def _candidates() -> Iterator[int]:
    """Ports for nodes in random order, as far as Linux does not give them to programs that want any; then 0."""
    given = Path("/proc/sys/net/ipv4/ip_local_port_range")
    end = min(_PORTS.stop, int(given.read_text().split()[0])) if given.exists() else _PORTS.stop
    ours = range(_PORTS.start, end)
    yield from random.sample(ours, len(ours))
    yield from itertools.repeat(0)


_untried = _candidates()


def reserve() -> socket.socket:
    """Reserve a free port of this machine. No other program gets it while the socket is open, but a program that knows
    the number can still listen there.

    Container engines publish at ports that Linux gives to programs that want any, and take those that are only reserved
    (Docker 28.5). Then a node could not listen any more. So these ports come last.
    """
    while True:
        port, held = next(_untried), socket.socket()
        try:
            held.bind((HOST, port))  # fails when any program has it, listening or not
        except OSError:
            held.close()
            if port:
                continue
            raise
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # from now on a node may bind it too
        return held


def port_of(sock: socket.socket) -> int:
    return int(sock.getsockname()[1])


class Place:
    """A node, and whether it listens. The check needs no connection: the port of a listening node cannot be bound."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.listens = False
        self.doors: list[Forwarder] = []
        self._held = (reserve(), reserve())
        self.ports = port_of(self._held[0]), port_of(self._held[1])
        """The port for its peers, and the port for its status page."""

    def look(self) -> None:
        """Check whether the node listens, and repeat the check until it does."""
        before, self.listens = self.listens, self._listening()
        if before != self.listens:
            for door in self.doors:
                door.settle()
        if not self.listens:
            asyncio.get_running_loop().call_later(LOOK, self.look)

    def left(self) -> None:
        """Check the node after a connection to it has ended, because the node may have ended."""
        if self.listens and not self._listening():
            self.look()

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
    """The treatment of new connections at a listener, which is what the network would do with them."""

    OPEN = "open"
    SHUT = "shut"
    """They are refused: the node does not listen, or a rule refuses them."""
    HOLE = "hole"
    """Bytes between the two nodes are dropped, so requests for a connection get no answer. A client that keeps waiting
    is connected when the rule ends, by the system's own repetitions. It is a listener with a full queue: the queue has
    room for one connection, which the proxy makes itself. Linux does not answer further requests then.
    """


@dataclass(slots=True, eq=False)
class Forwarder:
    """Forwards connections from `source` to `place`. An empty `source` means unknown clients."""

    source: str
    place: Place
    forth: Way
    back: Way
    came: Callable[[Forwarder, Connection], None]
    """Called for every accepted connection."""
    measured: Mapping[int, tuple[object, int]]
    """The ports from which the lab itself dials to measure. Each has its control client, and the port to which its
    connection is forwarded.
    """
    refuse: bool = False
    reset: bool = False
    connections: set[Connection] = field(default_factory=set)
    _held: socket.socket = field(default_factory=reserve)
    _passing: Forwarding = Forwarding.SHUT
    _listener: socket.socket | None = None
    _stopper: socket.socket | None = None

    @property
    def port(self) -> int:
        return port_of(self._held)

    def settle(self) -> None:
        """Change to the state that follows from the rules and the node."""
        if self.forth.drop or self.back.drop:
            wanted = Forwarding.HOLE
        else:
            wanted = Forwarding.OPEN if self.place.listens and not self.refuse else Forwarding.SHUT
        if wanted is self._passing:
            return
        self._passing = wanted
        loop = asyncio.get_running_loop()
        if wanted is Forwarding.SHUT:
            self._fill()
            if self._listener is not None:
                loop.remove_reader(self._listener)
                self._listener.close()
                self._listener = None
        elif wanted is Forwarding.OPEN:
            listener = self._listening(_QUEUE)
            self._accept()
            self._fill()
            loop.add_reader(listener, self._accept)
            listener.listen(_QUEUE)
        else:  # accept the waiting connections, and make the queue so short that one connection of the proxy fills it
            loop.remove_reader(self._listening(0))
            self._accept()
            self._stopper = socket.socket()
            self._stopper.setblocking(False)
            self._stopper.connect_ex((HOST, self.port))

    def _fill(self) -> None:
        """Close the connection that fills the queue; the queue stays short."""
        if self._stopper is not None:
            self._stopper.close()
            self._stopper = None

    def _listening(self, queue: int) -> socket.socket:
        if self._listener is None:
            self._listener = socket.create_server((HOST, self.port), backlog=queue)
            self._listener.setblocking(False)
        self._listener.listen(queue)
        return self._listener

    def _accept(self) -> None:
        stopper = 0 if self._stopper is None else port_of(self._stopper)
        for _ in range(_ACCEPTS):
            if self._listener is None:
                return
            try:
                client, (_, port) = self._listener.accept()
            except BlockingIOError:
                return
            except OSError:  # no descriptor is left: pause instead of a busy loop
                asyncio.get_running_loop().remove_reader(self._listener)
                asyncio.get_running_loop().call_later(_REST, self._rested)
                return
            if port == stopper:
                client.close()
            else:
                self._let_in(client, port)

    def _rested(self) -> None:
        if self._listener is not None and self._passing is Forwarding.OPEN:
            asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def _let_in(self, client: socket.socket, port: int) -> None:
        owner, onward = self.measured.get(port, (None, self.place.ports[0]))
        ways, ours = (self.forth, self.back), owner is not None
        connection = Connection(client, (HOST, onward), ways, self._ended, ours=ours)
        self.connections.add(connection)
        self.came(self, connection)
        if self.reset:
            connection.close(reset=True)
        else:
            connection.pump()

    def _ended(self, connection: Connection) -> None:
        self.connections.discard(connection)
        if not connection.ours:
            self.place.left()


@dataclass(slots=True, eq=False)
class ProxyRule:
    """A change to the bytes that travel from one node to another, for some such pairs."""

    name: str
    pairs: frozenset[tuple[str, str]]
    owner: object
    """The control client with which it ends."""
    drop: bool = False
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    kbit: int = 0
    reset: bool = False
    refuse: bool = False
    connections: int = 0
    """The number of connections that it has affected."""
    _watched: list[tuple[Pair, End, int]] = field(default_factory=list)
    """The ends of the nodes' own connections whose bytes it affects, and the bytes that had arrived there before."""

    def watch(self, door: Forwarder, connection: Connection) -> None:
        """Count a connection at a listener that the rule touches."""
        self.connections += 1
        forth = (door.source, door.place.name)
        for pair, end in zip((forth, forth[::-1]), connection.ends, strict=True):
            if pair in self.pairs and not connection.ours:
                self._watched.append((pair, end, end.arrived()))

    def traffic(self) -> list[Pair]:
        """The pair of each of the nodes' own connections that has met the rule. A reset counts once, for the node that
        dialed, and a refusal does nothing to open connections.
        """
        if self.reset:
            return [pair for pair, end, _ in self._watched if end is end.connection.ends[0]]
        return [pair for pair, end, before in self._watched if not self.refuse and end.arrived() > before]

    def concerns(self, source: str, target: str) -> bool:
        if ANYBODY in (source, target):
            return any(source in (a, ANYBODY) and target in (b, ANYBODY) for a, b in self.pairs)
        return (source, target) in self.pairs

    def touches(self, door: Forwarder) -> bool:
        """Whether the rule affects connections at this listener, in either direction."""
        ends = (door.source, door.place.name)
        return self.concerns(*ends) or self.concerns(*reversed(ends))


class ProxyProgram:
    """All nodes, listeners and rules. The methods named `op_…` are the operations of control clients."""

    def __init__(self, names: Sequence[str]) -> None:
        self.rules: dict[str, ProxyRule] = {}
        self.measured: dict[int, tuple[object, int]] = {}
        self.places = {name: Place(name) for name in names}
        who = (ANYBODY, *names)
        self.ways = {(a, b): Way() for a in who for b in who if a != b}
        self.doors = {
            (a, b): Forwarder(a, self.places[b], self.ways[a, b], self.ways[b, a], self._came, self.measured)
            for a, b in self.ways
            if b != ANYBODY
        }
        for (_, target), door in self.doors.items():
            self.places[target].doors.append(door)
        for place in self.places.values():
            place.look()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a control client. Its rules and measurements end with its connection."""
        try:
            with contextlib.suppress(OSError, ValueError):  # it is gone, or its line is too long
                while line := await reader.readline():
                    writer.write(self._answer(writer, line))
                    await writer.drain()
        finally:
            for port in [port for port, (owner, _) in self.measured.items() if owner is writer]:
                del self.measured[port]
            self._drop(rule for rule in list(self.rules.values()) if rule.owner is writer)
            writer.close()

    def _answer(self, client: object, line: bytes) -> bytes:
        number = None
        try:
            request = json.loads(line)
            number, op = request.pop("id", None), request.pop("op")
            answer = {"id": number, "ok": True, "result": getattr(self, f"op_{op}")(client, **request)}
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            code, message = type(error).__name__, f"the request cannot be understood: {error!r}"
            answer = {"id": number, "ok": False, "error": {"code": code, "message": message}}
        return json.dumps(answer, separators=(",", ":")).encode() + b"\n"

    def op_hello(self, client: object) -> dict[str, Any]:
        doors: dict[str, dict[str, int]] = {name: {} for name in self.places}
        for (source, target), door in self.doors.items():
            doors[target][source] = door.port
        ports = {name: place.ports for name, place in self.places.items()}
        return {"pid": os.getpid(), "ports": ports, "doors": doors}

    def op_rule(
        self, client: object, rule: str, pairs: Sequence[Pair], seconds: float = 0.0, **effect: Any
    ) -> None:
        """Add a rule, with the fields of `ProxyRule`. It replaces the rule with the same name."""
        made = ProxyRule(rule, frozenset((a, b) for a, b in pairs), None if seconds else client, **effect)
        self.rules[rule] = made
        touched = [door for door in self.doors.values() if made.touches(door)]
        for door in touched:
            for connection in door.connections:
                made.watch(door, connection)
        self._settle()
        if made.reset:
            for connection in [one for door in touched for one in door.connections]:
                connection.close(reset=True)
        if seconds:
            asyncio.get_running_loop().call_later(seconds, self._drop, [made])

    def op_clear(self, client: object, rule: str) -> None:
        self._drop([self.rules[rule]] if rule in self.rules else [])

    def op_connections(self, client: object, rule: str) -> int | None:
        return self.rules[rule].connections if rule in self.rules else None

    def op_traffic(self, client: object, rule: str) -> list[Pair] | None:
        return self.rules[rule].traffic() if rule in self.rules else None

    def op_measure(self, client: object, port: int, to: int) -> None:
        """Forward connections from `port` to the port `to` instead of to a node; 0 ends that."""
        self.measured.pop(port, None)
        if to:
            self.measured[port] = (client, to)

    def _drop(self, rules: Iterable[ProxyRule]) -> None:
        """Remove those of the rules that are still in effect."""
        for rule in rules:
            if self.rules.get(rule.name) is rule:
                del self.rules[rule.name]
        self._settle()

    def _settle(self) -> None:
        """Apply the current rules to every way and listener."""
        for (a, b), way in self.ways.items():
            found = [rule for rule in self.rules.values() if rule.concerns(a, b)]
            way.drop = any(rule.drop for rule in found)
            way.delay = sum(rule.delay_ms for rule in found) / 1000
            way.jitter = sum(rule.jitter_ms for rule in found) / 1000
            slowest = min((rule.kbit for rule in found if rule.kbit), default=0)
            way.kbit, way.free = slowest, way.free if slowest == way.kbit else 0.0
        for (a, b), door in self.doors.items():
            door.refuse = any(rule.refuse and rule.concerns(a, b) for rule in self.rules.values())
            door.reset = any(rule.reset and rule.touches(door) for rule in self.rules.values())
            door.settle()
            for connection in list(door.connections):
                connection.pump()

    def _came(self, door: Forwarder, connection: Connection) -> None:
        for rule in self.rules.values():
            if rule.touches(door):
                rule.watch(door, connection)


async def carry(names: Sequence[str]) -> None:
    """Carry the links of these nodes as long as the run exists. The working directory is the proxy's directory."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    await asyncio.start_unix_server(ProxyProgram(names).serve, CONTROL, limit=_MAX_LINE)
    while Path(CONTROL).exists():
        await asyncio.sleep(_ALIVE)


if __name__ == "__main__":
    asyncio.run(carry(sys.argv[1:]))
