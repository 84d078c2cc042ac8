"""Change and measure the links between nodes, at the level of packets or of connections.

Faults use both controls in the same way, and proofs open their own connections.

`PacketControl` needs an agent in each node's network. Packets are dropped, refused or reset at both ends: a restarted
node has a new network without rules, and until it gets them again, the rules at the other end keep it cut off. Loss and
delay are applied where packets arrive, and bandwidth limits where they leave. `packet_rules` builds the rules,
including those for paths through published ports. On a link with the test's own process, the node has the rules for
both directions, and the test's agent only measures.

`ProxyControl` works with drivers that route links through a proxy.

The test's links are broken by rules in the container, not by a proxy in front of it. The application keeps its
addresses and its open connections, and the host needs no root. The price is that `test` means all addresses of its
machine. They are listed one by one, because "everything outside the subnet" would cut the node off the internet too.

Faults on the test's links are refused where the test reaches only published ports, as on Docker Desktop. A running
container cannot publish another port for the proof, and a proof from a stand-in container would measure a different
path.
"""

from __future__ import annotations

import secrets
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Any, ClassVar

from laila.errors import LabError
from laila.lab.drivers import interception
from laila.lab.drivers.base import LOOPBACK, Driver, unsupported_reason
from laila.lab.drivers.capabilities import (
    CONNECTED,
    REFUSED,
    RESET,
    TIMED_OUT,
    Agents,
    Dial,
    Links,
    Packets,
    Pipe,
)
from laila.lab.drivers.client_connection import AgentClient
from laila.lab.drivers.linux import local_addresses
from laila.lab.faults import packet_rules
from laila.lab.faults.base import FaultContext
from laila.lab.faults.link_selection import Route
from laila.lab.faults.packet_rules import IN, OUT, Addresses, Match
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import in_parallel

ANSWERED = "answered"
_MARGIN = 10.0
"""Seconds that are added to the time limit of an operation."""


@dataclass(frozen=True, slots=True)
class Impairment:
    """The effect of a fault on the traffic of a route, for both controls."""

    links: Mapping[str, Any]
    """The arguments of the proxy's `rule`."""
    rule: str = "-j DROP"
    """The action of iptables on packets."""
    tcp_flags: str = ""
    """Only TCP packets that match these arguments of iptables are affected."""
    hold: Mapping[str, float] = field(default_factory=dict)
    """How the agent holds packets, if that is the action: `ms` and `jitter_ms`, or `kbit`."""
    ends: tuple[str, ...] = (IN, OUT)
    """Where the effect applies: to packets that arrive, to those that leave, or to both."""
    once: bool = False
    """Only connections that are open now are affected."""

    def rules(self, matches: Iterable[Match]) -> list[str]:
        """Return the iptables rules that apply the effect to these packets."""
        return [rule for match in matches for rule in match.rules(self.rule, self.tcp_flags)]


def by_packets(driver: Driver) -> bool:
    return unsupported_reason(driver, Packets) == ""


class PacketControl:
    """Controls one fault's routes through the agents at both ends, with rules, queues and measurements.

    Measuring raises LabError only if a node cannot be reached.
    """

    unit: ClassVar[str] = "packets"
    """The unit of `hits`."""

    def __init__(self, context: FaultContext, fault: str) -> None:
        self._context = context
        self._packets = context.driver.require(Packets)
        self._fault = fault
        self._test = context.driver.topology.test_name
        self._touched: set[str] = set()
        self._kept: dict[Route, tuple[AgentClient, int]] = {}
        self._sinks: dict[tuple[str, str], tuple[AgentClient, int]] = {}
        """The agent and the port of each sink, by its end and the address that it listens on."""
        self._ips: dict[str, list[str]] = {}
        self._working_address: dict[Route, str] = {}
        self._routes: set[Route] = set()
        self._last_addresses: dict[str, Addresses] = {}
        self._seen_ips: set[str] = set()
        self._rules: dict[str, tuple[AgentClient, list[str]]] = {}
        """The rules of each node, and the agent that has installed them."""
        self._counters: dict[str, Counter[str]] = defaultdict(Counter)
        """The last counters of each node's current rules. They are kept because a node's rules disappear with it."""
        self._replaced: list[Counter[str]] = []
        """The counters of earlier rules."""

    def apply(self, routes: Sequence[Route], effect: Impairment) -> None:
        """Apply an effect to these routes, under the fault's name. Raises LabError.

        Call it again after a restart, to replace the rules that are out of date.
        """
        nodes = self._alive(name for route in routes for name in route if name != self._test)
        self._touched = self._touched | nodes  # a new set, because another thread may be counting
        agents = in_parallel(self._context.agent, nodes)  # before anything is changed
        addresses = self._expected_addresses(nodes)
        self._ips |= {name: list(addresses[name].ips) for name in nodes}
        self._routes.update(routes)

        def change(node: str) -> None:
            rules = self._rules_behind_relay(node, routes, effect, addresses)
            rules += self._rules_with_nodes(node, routes, effect, addresses)
            rules += self._rules_with_test(node, routes, effect, addresses)  # last, for their exemptions
            agent, installed = self._rules.get(node, (None, []))
            if rules == (installed if agent is agents[node] else []):
                return
            if agent is agents[node]:  # new rules count from zero
                self._read_counters(node)
            if rules:
                self._call_agent(node, "hold" if effect.hold else "filter", rules=rules, **effect.hold)
            else:
                self._call_agent(node, "clear")
            self._rules[node] = agents[node], rules
            self._replaced.append(self._counters.pop(node, Counter()))

        in_parallel(change, nodes)

    def _rules_behind_relay(
        self, node: str, routes: Sequence[Route], effect: Impairment, addresses: Mapping[str, Addresses]
    ) -> list[str]:
        drops_all = effect.rule == Impairment({}).rule and not (effect.tcp_flags or effect.once)
        if not drops_all or node not in self._context.driver.run.facts.get(interception.FACT, ()):
            return []
        ips = {name: address.ips for name, address in addresses.items()}
        if any({node, self._test} == set(route) for route in routes):
            ips[self._test] = self._packets.test_ips(node)
        return packet_rules.behind_relay(node, routes, ips)

    def _rules_with_nodes(
        self, node: str, routes: Sequence[Route], effect: Impairment, addresses: Mapping[str, Addresses]
    ) -> list[str]:
        """Return a node's rules for its routes to and from other nodes."""
        routes = [route for route in routes if self._test not in route]
        if effect.once:
            return effect.rules(self._open_connections(node, routes, addresses))
        exemptions = packet_rules.service_exemptions(node, routes, effect.ends, addresses)
        return exemptions + effect.rules(packet_rules.at_node(node, routes, effect.ends, addresses))

    def _rules_with_test(
        self, node: str, routes: Sequence[Route], effect: Impairment, addresses: Mapping[str, Addresses]
    ) -> list[str]:
        """Return a node's rules for its routes to and from the test."""
        link = node, self._test
        routes = [route for route in routes if route in (link, link[::-1])]
        if not routes:
            return []
        ips = self._packets.test_ips(node)
        if effect.once:
            matches = self._open_connections(node, routes, {**addresses, self._test: Addresses(ips)})
        else:
            matches = packet_rules.with_test(node, routes, ips)
        if self._packets.forwards_ports:
            matches += self._forwarded(node, routes, effect)
        return packet_rules.test_exemptions(link, ips, addresses) + effect.rules(matches)

    def _forwarded(self, node: str, routes: Sequence[Route], effect: Impairment) -> list[Match]:
        """Match the test's connections through the node's forwarded ports."""
        agent = self._context.agent(node)
        ports = self._packets.forwarded_ports(node)
        if effect.once:
            return [
                match
                for _, port, ip, peer_port in agent.must("connections")["connections"]
                if ip_address(ip).is_loopback and port in (*ports, *PROBE_PORTS)
                for match in packet_rules.of_connection((node, self._test), port, ip, peer_port)
            ]
        # A container runtime tries IPv6 when IPv4 fails, but not every kernel has it.
        has_ipv6 = agent.must("probe", host="::1", port=1)["outcome"] in (CONNECTED, REFUSED)
        return packet_rules.forwarded(node, routes, [LOOPBACK, "::1"] if has_ipv6 else [LOOPBACK], ports)

    def _expected_addresses(self, ends: Iterable[str]) -> dict[str, Addresses]:
        """Return the addresses of all nodes.

        A node that is down gets all previously used addresses that are now free, because an engine reuses them. So the
        rules usually match its very first packet after a restart.
        """
        names = self._context.names
        driver = self._context.driver
        running = {name: Addresses.of(driver, name) for name in {*ends, *self._alive(names)}}
        taken = {ip for addresses in running.values() for ip in addresses.ips}
        self._last_addresses |= running
        self._seen_ips |= taken
        free = sorted(self._seen_ips - taken)
        return {
            name: replace(self._last_addresses.get(name, Addresses(())), ips=free) for name in names
        } | running

    def require_rules(self, but: Sequence[str] = ()) -> None:
        """Raise LabError if a node that currently has a network, and is not in `but`, has lost the fault's rules."""
        with_rules = [node for node, (_, rules) in self._rules.copy().items() if rules and node not in but]
        nodes = sorted(self._alive(with_rules))
        left = in_parallel(lambda node: self._context.agent(node).must("left", timeout=30)["faults"], nodes)
        if lost := [node for node in nodes if self._fault not in left[node]]:
            raise LabError(f"its rules are gone from the network of {', '.join(lost)}")

    def clear(self) -> None:
        """Undo the whole fault. Does nothing if there is nothing to undo."""
        self._call_all("clear")

    def hits(self) -> int:
        """How many packets or connections the fault has affected so far."""
        return sum(int(answer["packets"]) for answer in self._call_all("counters").values())

    def traffic(self) -> Counter[Route]:
        """Count the system's own packets or connections that the fault has affected so far, by route."""
        in_parallel(self._read_counters, self._alive(self._touched))
        total = sum((*self._replaced, *self._counters.values()), Counter[str]())
        return Counter({route: total[packet_rules.label(route)] for route in self._routes})

    # -- measuring

    def dial(self, route: Route, timeout: float, trips: int = 1, nbytes: int = 0) -> Dial:
        """Open a connection and measure the mean of `trips` round trips, each sending `nbytes` extra bytes.

        The far end need not be running, in which case the packets just exercise the fault. Each of its addresses is
        tried until one answers.
        """
        result = Dial("it has no address")
        for host in self._addresses(route):
            answer = self._probe_sink(
                route, "probe", timeout, trips + 1, host=host, trips=trips, bytes=nbytes
            )
            if answer["outcome"] == CONNECTED:
                self._working_address[route] = host
                return Dial(CONNECTED, statistics.fmean(answer["trips"]))
            result = Dial(answer["outcome"])
        return result

    def arrived(self, route: Route, count: int) -> float:
        """Send `count` messages in one direction. Returns the fraction that arrived, 0 to 1."""
        tag = secrets.token_hex(4)
        host = self._sink_host(route)
        self._probe_sink(route, "burst", count / 1000, tag=tag, count=count)
        far = self._agent_at(route[1], route)
        seen = -1
        changed = time.monotonic()
        while time.monotonic() - changed < 0.3:  # until nothing has arrived for 0.3 s
            now = int(far.must("sink", tag=tag, host=host)["arrived"])
            if now != seen:
                seen = now
                changed = time.monotonic()
            if seen >= count:
                break
            time.sleep(0.02)
        return seen / count

    def ping(self, route: Route, timeout: float) -> str:
        """Echo one byte over a connection that stays open until it is reset, or over a new one.

        Returns `answered`, or the failure.
        """
        if route not in self._kept:
            self._kept[route] = self._agent_at(route[0], route), 1 + secrets.randbits(48)
        agent, connection = self._kept[route]
        args = {"within": timeout, "trips": 1, "connection": connection, **self._target(route)}
        answer = agent.call("probe", timeout=2 * timeout + _MARGIN, **args)
        gone = f"{CONNECTED}, then {RESET}"  # without an outcome the agent has ended, and its connections too
        message, _, then = str(answer.result.get("outcome", gone)).partition(", then ")
        if message != CONNECTED or then == RESET:
            del self._kept[route]
        return (then or ANSWERED) if message == CONNECTED else "not connected"

    def end(self) -> None:
        """Close the connections that `ping` has kept open."""
        while self._kept:
            agent, connection = self._kept.popitem()[1]
            agent.call("hang_up", connection=connection)

    # -- inside

    def _agent_at(self, end: str, route: Route) -> AgentClient:
        """Return the agent that measures at one end of a route. A forwarded connection has both ends at the node."""
        node = route[1] if route[0] == self._test else route[0]
        only_forwarded = (
            end == self._test and self._packets.forwards_ports and not self._packets.test_ips(node)
        )
        return self._context.agent(node if only_forwarded else end)

    def _call_agent(self, node: str, op: str, **args: Any) -> dict[str, Any]:
        return self._context.agent(node).must(op, fault=self._fault, timeout=30, **args)

    def _call_all(self, op: str) -> dict[str, dict[str, Any]]:
        """Run an agent's operation on each node that the fault affects, and that has a network now."""
        return in_parallel(lambda node: self._call_agent(node, op), self._alive(self._touched))

    def _read_counters(self, node: str) -> None:
        try:
            self._counters[node] |= Counter(self._call_agent(node, "counters")["counted"])
        except LabError:
            if self._alive([node]):  # otherwise it has just exited, and its last counters stay
                raise

    def _alive(self, names: Iterable[str]) -> set[str]:
        """The ends that have a network now."""
        agents = self._context.driver.require(Agents)
        return {name for name in names if name == self._test or agents.can_reach(name)}

    def _addresses(self, route: Route) -> list[str]:
        """Return the addresses of the far end, or its last known ones if it is not running.

        The one that answered before comes first, followed by those in a subnet of the near end.
        """
        if self._test in route:
            return [self._address_on_test_link(route)]
        if self._alive(route[1:]):
            self._ips[route[1]] = list(self._packets.ips(route[1]))
        near = self._packets.subnets(route[0])
        return sorted(
            self._ips.get(route[1], ()),
            key=lambda pair: (
                pair != self._working_address.get(route),
                not any(ip_address(pair) in net for net in near),
            ),
        )

    def _address_on_test_link(self, route: Route) -> str:
        """Return the address of the far end, on the network by which the test reaches the node."""
        node = route[1] if route[0] == self._test else route[0]
        if self._alive([node]) or route not in self._working_address:
            if self._packets.forwards_ports:
                if clients := self._packets.test_ips(node):
                    return self._packets.ips(node)[0] if node == route[1] else clients[0]
                return LOOPBACK if node == route[1] else packet_rules.TEST_LOOPBACK
            ip, _ = split_address(self._context.driver.reach(node, PROBE_PORTS[0]))
            try:
                return ip if node == route[1] else local_addresses.source_for(ip)
            except OSError as error:
                raise LabError(
                    f"the test has no route to {node} at {ip}; put it on a bridge network"
                ) from error
        return self._working_address[route]

    def _sink_host(self, route: Route) -> str:
        """The address on which the far end's sink listens: all at a node, but only one on the user's own machine."""
        here = route[1] == self._test and not self._packets.forwards_ports
        return self._address_on_test_link(route) if here else ""

    def _target(self, route: Route) -> dict[str, Any]:
        host = self._sink_host(route)
        agent, port = self._sinks.get((route[1], host), (None, PROBE_PORTS[0]))
        if self._alive(route[1:]) and agent is not (now := self._agent_at(route[1], route)):
            port = int(now.must("sink", host=host)["port"])
            self._sinks[route[1], host] = now, port
        return {"host": next(iter(self._addresses(route))), "port": port}

    def _probe_sink(
        self, route: Route, op: str, timeout: float, times: int = 2, **args: Any
    ) -> dict[str, Any]:
        """Run an operation of the near end's agent against the sink of the far end."""
        fields = {**self._target(route), **args}
        return self._agent_at(route[0], route).must(
            op, timeout=times * timeout + _MARGIN, within=timeout, **fields
        )

    def _open_connections(
        self, node: str, routes: Sequence[Route], addresses: Mapping[str, Addresses]
    ) -> list[Match]:
        """Match each TCP connection of these routes that is open at the node now, and no later one, by both ports."""
        connections = self._context.agent(node).must("connections")["connections"]
        return [
            match
            for peer in [source for source, target in routes if target == node]
            for _, port, ip, peer_port in connections
            if packet_rules.leads_to(addresses[node], addresses[peer], ip, peer_port)
            for match in packet_rules.of_connection((node, peer), port, ip, peer_port)
        ]


class ProxyControl:
    """Controls one fault's routes through the link proxy, which acts on connections instead of packets."""

    unit: ClassVar[str] = "connections"

    def __init__(self, context: FaultContext, fault: str) -> None:
        self._links = context.driver.require(Links)
        self._until = context.until
        self._fault = fault
        self._hits: int | None = 0
        """The connections that were affected; None while the rule counts them."""
        self._traffic = Counter[Route]()
        """The system's connections that earlier rules have affected."""
        self._pipes: dict[Route, Pipe] = {}

    def apply(self, routes: Sequence[Route], effect: Impairment) -> None:
        self._traffic = self.traffic()
        self._links.rule(self._fault, routes, until=self._until, **effect.links)
        self._hits = None
        if effect.once:
            self._traffic = self.traffic()
            self._hits = self.hits()
            self.clear()

    def require_rules(self) -> None:
        self._links.connections(self._fault)

    def clear(self) -> None:
        self._links.clear(self._fault)

    def hits(self) -> int:
        return self._links.connections(self._fault) if self._hits is None else self._hits

    def traffic(self) -> Counter[Route]:
        return self._traffic + self._links.traffic(self._fault) if self._hits is None else self._traffic

    # -- measuring

    def dial(self, route: Route, timeout: float, trips: int = 1, nbytes: int = 0) -> Dial:
        """Measure the mean of `trips` round trips, each on a connection of its own."""
        seconds = []
        for _ in range(trips):
            dial = self._links.probe(*route, nbytes=nbytes, timeout=timeout)
            if not dial.ok:
                return dial
            seconds.append(dial.seconds)
        return Dial(CONNECTED, statistics.fmean(seconds))

    def arrived(self, route: Route, count: int) -> float:
        """Send a single message. A proxied connection never loses part of one, so it arrives entirely or not at all."""
        return float(self._links.flow(*route, timeout=1.0))

    def ping(self, route: Route, timeout: float) -> str:
        try:
            pipe = self._pipes.get(route) or self._links.pipe(*route, time.monotonic() + 2.0)
            self._pipes[route] = pipe
        except OSError:
            return "not connected"
        try:
            for sender in route:
                pipe.carry(sender, time.monotonic() + timeout)
        except TimeoutError:
            return TIMED_OUT
        except OSError:
            self._pipes.pop(route).close()
            return RESET
        return ANSWERED

    def end(self) -> None:
        while self._pipes:
            self._pipes.popitem()[1].close()
