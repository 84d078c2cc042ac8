"""Fault agents on the hosts of the ssh driver. They need root or passwordless sudo, and affect the whole host."""

from __future__ import annotations

import ipaddress

from laila.errors import LabError
from laila.lab.drivers.base import NodeState, record, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Mounts, Packets, Unsupported
from laila.lab.drivers.hosted import HostedDriver
from laila.lab.drivers.ssh.host import SshHost, SshHosts
from laila.lab.topology import Topology
from laila.system.line_channel import LineChannel


class SshAgents(Agents):
    """Agents with a lease of ten seconds."""

    def __init__(self, driver: HostedDriver, hosts: SshHosts) -> None:
        self._driver = driver
        self._hosts = hosts

    def open(self, name: str) -> LineChannel:
        root = self._driver.root(name)
        host = self._hosts.of(name)
        if reason := unsupported_reason(self._driver, Packets):
            raise LabError(f"no fault agent for {name}: {reason}")
        if host.privileges()["sudo"] and not self._driver.run.facts.get("sudo"):
            record(self._driver, sudo=True)  # `remove` then needs sudo to stop the agent
        connections = self._driver.run.facts["connections"]
        return LineChannel(host.agent(root, connections, mounts=host.privileges()["mounts"]))

    def can_reach(self, name: str) -> bool:
        """Whether the node was ever started: faults are applied to its machine, which outlives the node."""
        return self._driver.state(name) is not NodeState.ABSENT


class SshPackets(Packets):
    def __init__(self, topology: Topology, hosts: SshHosts) -> None:
        self._topology = topology
        self._hosts = hosts
        self._ips: dict[str, tuple[str, ...]] = {}

    def why_unusable(self) -> str:
        for host in self._hosts:
            names = [name for name in self._topology.names if self._hosts.of(name) is host]
            if len(names) > 1:
                both = " and ".join(names)
                return f"{both} are on one machine, {host.where}: packets between them cannot be told apart"
        return _missing_feature(self._topology, self._hosts, "drop")

    def require_feature(self, feature: str) -> None:
        if reason := _missing_feature(self._topology, self._hosts, feature):
            raise Unsupported(reason)

    def ips(self, name: str) -> tuple[str, ...]:
        """Return the addresses to which other nodes resolve a node's name, and those from which it dials them."""
        if name not in self._ips:
            others = [other for other in self._topology.names if other != name]
            targets = [ip for other in others for ip in self._resolve(other, seen_from=name)]
            ips = {
                *self._resolve(name, seen_from=others[0]),
                *self._hosts.of(name).request("sources", targets=targets)["ips"],
            }
            self._ips[name] = tuple(sorted(str(ipaddress.ip_address(ip.partition("%")[0])) for ip in ips))
        return self._ips[name]

    def _resolve(self, name: str, seen_from: str) -> list[str]:
        """Resolve a node's peer address on the host of another node."""
        return list(self._hosts.of(seen_from).request("resolve", host=self._hosts.peer_host(name))["ips"])


class SshMounts(Mounts):
    def __init__(self, topology: Topology, hosts: SshHosts) -> None:
        self._topology = topology
        self._hosts = hosts

    def why_unusable(self) -> str:
        return _missing_feature(self._topology, self._hosts, "mounts")


def _missing_feature(topology: Topology, hosts: SshHosts, feature: str) -> str:
    """Say why agents lack `mounts` or a packet feature, naming the first such host; empty if all have it."""
    node_hosts = dict.fromkeys(hosts.of(name) for name in topology.names)
    for host, privileges in hosts.try_each(lambda host: host.privileges(), node_hosts).items():
        if isinstance(privileges, LabError):
            return str(privileges)
        if not privileges["root"]:
            return _no_root_message(host, privileges["why"])
        missing = {
            **privileges["lacks"],
            "mounts": "" if privileges["mounts"] else "root may not mount there",
        }
        if reason := missing.get(feature):
            return f"{host.where}: {reason}"
    return ""


def _no_root_message(host: SshHost, sudo_error: str) -> str:
    user = host.spec.user
    needs_tty = "must have a tty" in sudo_error
    rule = f"Defaults:{user} !requiretty" if needs_tty else f"{user} ALL=(ALL) NOPASSWD: ALL"
    return (
        f"{host.where} is not root, and cannot use sudo ({sudo_error}): log in as root, or put `{rule}` into "
        f"/etc/sudoers.d/{user}"
    )
