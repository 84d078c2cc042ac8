"""The iptables rules that apply a fault to the routes between nodes, and that count the system's packets on them.

Packets go from one node to another directly, or through a port that one of the two publishes on its host. On the second
path NAT or the engine's proxy replaces the address of the node that dialed, so the other node cannot tell it from other
clients. The rules for such a path, in both directions, are therefore at the end that dials.

With a Kubernetes Service it is the other way round: the node that dials sees only the Service's address, whichever
pod answers. The rules for the ports behind a Service, in both directions, are therefore at the end that accepts.

The lab changes nothing in the test's own network, so the rules for a link with the test are all at the node.
A forwarded connection reaches a pod from the pod's own loopback address, so only the port tells its directions apart.

The system's packets are distinguished from probes by port. All sinks listen in one small range, so the rules of one
agent also know the probes of another. A mark would not leave the node, and networks may clear a DSCP value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address

from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Interface, Packets, PublishedPort
from laila.lab.faults.link_selection import Route
from laila.lab.faults.probes import SOURCE_PORTS
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.remote.fault_agent.tables import EXEMPT

IN = "in"
OUT = "out"
TEST_LOOPBACK = "127.76.65.1"
"""The loopback address to which a node sends its probes for the test, if the test only has forwarded ports."""
_PROBES = f"{PROBE_PORTS[0]}:{PROBE_PORTS[-1]}"
_NOT_A_PROBE = f"-m multiport ! --ports {_PROBES}"
_FROM_OUTSIDE = "! -i lo"
"""Matches the packets that did not arrive over loopback.

A relay in the node's network passes packets on over loopback with their sender's address. They were already hit.
"""
_PROTOCOLS = ("tcp", "udp")
_NOT_THE_TESTS_PORTS = f"53,{SOURCE_PORTS[0]}:{SOURCE_PORTS[-1]}"
"""DNS, which podman serves on the gateway, and the ports from which the lab checks that a node is up."""


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses by which a node sends and receives packets."""

    ips: Sequence[str]
    interfaces: Sequence[Interface] = ()
    published: Sequence[PublishedPort] = ()
    service_ports: Sequence[tuple[str, int]] = ()

    @classmethod
    def of(cls, driver: Driver, name: str) -> Addresses:
        """Return the current addresses of a running node. Raises LabError."""
        packets = driver.require(Packets)
        return cls(
            packets.ips(name),
            packets.interfaces(name),
            packets.published_ports(name),
            packets.service_ports(name),
        )


@dataclass(frozen=True, slots=True)
class Match:
    """A subset of a route's packets, expressed as iptables arguments for the network of one of its ends."""

    route: Route
    addresses: str
    protocol: str = ""
    """`tcp` or `udp`; empty for all protocols."""
    ports: str = ""

    def rules(self, action: str, tcp_flags: str = "") -> list[str]:
        """Rules that count the system's packets under the `label` of the route, then the rule with the action.

        Only TCP and UDP are counted, because the lab's probes also cause ICMP: neighbor discovery, and errors.
        """
        if tcp_flags and self.protocol == "udp":
            return []
        protocol = "tcp" if tcp_flags else self.protocol
        count = f"{_NOT_A_PROBE} -m comment --comment {label(self.route)}"
        parts = [(matched, count) for matched in ([protocol] if protocol else _PROTOCOLS)] + [
            (protocol, action)
        ]
        return [
            " ".join(filter(None, (self.addresses, matched and f"-p {matched}", self.ports, tcp_flags, last)))
            for matched, last in parts
        ]

    def exemption(self) -> str:
        """The rule that hides these packets from the fault's later rules. The match must have a protocol."""
        return f"{self.addresses} -p {self.protocol} {self.ports} {EXEMPT}"


def label(route: Route) -> str:
    """The name under which agents count the system's packets on a route."""
    return "_".join(route)


def at_node(
    node: str, routes: Sequence[Route], ends: Collection[str], addresses: Mapping[str, Addresses]
) -> list[Match]:
    """Return the packets of these routes that a node's rules must match.

    `ends` says where direct packets are matched: where they arrive (IN), where they leave (OUT), or both.
    """
    matches = []
    for route in (route for route in routes if node in route):
        end, peer = (OUT, route[1]) if node == route[0] else (IN, route[0])
        if end in ends:
            matches += [Match(route, _remote(end, ip)) for ip in addresses[peer].ips]
        else:
            option = "--dport" if end == IN else "--sport"
            matches += _on_ports(route, end, addresses[peer].ips, option, addresses[node].service_ports)
        matches += _through_host(route, end, addresses[node], addresses[peer])
    return matches


def behind_relay(node: str, routes: Sequence[Route], addresses: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the rules that cut these routes between a node and its own relay too.

    Otherwise the relay would acknowledge the node's data and its keepalive probes for a client that is cut off.
    """
    return [
        f"-d {own} -i lo -p tcp -m conntrack --ctrepldst {ip} --ctdir {direction} -j DROP"
        for source, target in routes
        for peer, direction in ((source, "ORIGINAL"), (target, "REPLY"))
        if node in (source, target) and peer != node
        for own in addresses[node]
        for ip in addresses[peer]
        if (":" in own) == (":" in ip)
    ]


def service_exemptions(
    node: str, routes: Sequence[Route], ends: Collection[str], addresses: Mapping[str, Addresses]
) -> list[str]:
    """Return the rules that spare a node's direct connections to the ports that its peers have behind a Service.

    The peer cannot tell them from those through the Service, so an effect for one end would hit them twice.
    """
    matches = []
    for route in (route for route in routes if node in route):
        end, peer = (OUT, addresses[route[1]]) if node == route[0] else (IN, addresses[route[0]])
        if set(ends) == {end}:
            matches += _on_ports(
                route, end, peer.ips, "--sport" if end == IN else "--dport", peer.service_ports
            )
    return [match.exemption() for match in matches]


def _on_ports(
    route: Route, end: str, ips: Sequence[str], option: str, ports: Sequence[tuple[str, int]]
) -> list[Match]:
    return [
        Match(route, _remote(end, ip), protocol, f"{option} {port}") for ip in ips for protocol, port in ports
    ]


def with_test(node: str, routes: Sequence[Route], test_ips: Sequence[str]) -> list[Match]:
    """Return the packets of these routes between a node and the test.

    ICMP passes, because the test's machine is also the node's router, which IPv6 finds by neighbor discovery.
    """
    return [
        Match(route, _remote(OUT if node == route[0] else IN, ip), protocol)
        for route in routes
        for ip in test_ips
        for protocol in _PROTOCOLS
    ]


def forwarded(
    node: str, routes: Sequence[Route], loopbacks: Sequence[str], ports: Sequence[int]
) -> list[Match]:
    """Return the packets of these routes between a node and the test that use forwarded ports, and their probes."""
    matches = with_test(node, routes, [TEST_LOOPBACK])
    targets = [*(("tcp", str(port)) for port in ports), *((protocol, _PROBES) for protocol in _PROTOCOLS)]
    for route in routes:
        end, own, option = (OUT, "-s", "--sport") if node == route[0] else (IN, "-d", "--dport")
        matches += [
            Match(route, f"{_remote(end, ip)} {own} {ip}", protocol, f"{option} {port}")
            for ip in loopbacks
            for protocol, port in targets
        ]
    return matches


def test_exemptions(link: Route, test_ips: Sequence[str], addresses: Mapping[str, Addresses]) -> list[str]:
    """Return the rules that spare packets with an address of the test that are not the test's. `link` is (node, test).

    These are the node's connections to the published ports of nodes, and those with `_NOT_THE_TESTS_PORTS`.
    """
    matches = []
    for route, end, option in ((link, OUT, "--dports"), (link[::-1], IN, "--sports")):
        ports = f"-m multiport {option} {_NOT_THE_TESTS_PORTS}"
        matches += [replace(match, ports=ports) for match in with_test(link[0], [route], test_ips)]
        for peer in addresses.values():
            matches += _through_host(route, end, addresses[link[0]], peer)
    return [match.exemption() for match in matches]


def _remote(end: str, ip: str) -> str:
    """The packets that arrive from an address (IN), or leave for it (OUT)."""
    if ip_address(ip).is_loopback:  # these leave and then arrive, and must match only once
        return f"-s {ip} -i lo" if end == IN else f"-d {ip} -o lo"
    return f"-s {ip} {_FROM_OUTSIDE}" if end == IN else f"-d {ip}"


def _through_host(route: Route, end: str, node: Addresses, peer: Addresses) -> list[Match]:
    """The packets of a route on connections that `node` opens to the published ports of `peer`, where they arrive at
    `node` (IN) or leave it (OUT).
    """
    own, remote, port_option = ("-d", "-s", "--sport") if end == IN else ("-s", "-d", "--dport")

    def hosts(port: PublishedPort) -> Iterator[str]:
        if port.address:
            yield f"{remote} {port.address}"
            return
        # The host has addresses that the lab cannot list: those of Docker Desktop, of slirp4netns, of a cloud's NAT.
        # So every address counts as the host's, except those of the other containers in the node's subnet.
        for interface in node.interfaces:
            yield f"{remote} {interface.gateway}"
            yield f"{own} {interface.address.ip} ! {remote} {interface.address.network}"

    return [
        Match(
            route,
            f"{host} {_FROM_OUTSIDE}" if end == IN else host,
            port.protocol,
            f"{port_option} {port.number}",
        )
        for port in peer.published
        for host in hosts(port)
    ]


def of_connection(ends: Route, port: int, remote_ip: str, remote_port: int) -> list[Match]:
    """The packets of one TCP connection in both directions, in the network of the first of its `ends`."""
    return [
        Match(ends[::-1], _remote(IN, remote_ip), "tcp", f"--sport {remote_port} --dport {port}"),
        Match(ends, _remote(OUT, remote_ip), "tcp", f"--dport {remote_port} --sport {port}"),
    ]


def leads_to(node: Addresses, peer: Addresses, remote_ip: str, remote_port: int) -> bool:
    """Whether a TCP connection of `node` leads to `peer`: directly, or by a published port (see `_through_host`)."""
    remote = ip_address(remote_ip)
    nearby = any(
        remote in interface.address.network and remote != interface.gateway for interface in node.interfaces
    )
    return remote_ip in peer.ips or any(
        remote_ip == port.address if port.address else not (nearby or remote.is_loopback)
        for port in peer.published
        if (port.protocol, port.number) == ("tcp", remote_port)
    )
