"""The optional interfaces for nodes that are containers, shared by the docker and compose drivers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property, partial
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Capabilities, NodeState, require_state, unsupported_reason
from laila.lab.drivers.capabilities import (
    AddressChanges,
    Agents,
    Clocks,
    DataDirectory,
    Disks,
    DiskThrottling,
    Interface,
    Mounts,
    Packets,
    Pausing,
    PublishedPort,
    Relays,
    ResourceLimits,
    Restarts,
    StateDisks,
    Unsupported,
)
from laila.lab.drivers.docker import containers, podman
from laila.lab.drivers.docker.engine import (
    NO_OWN_NETWORK,
    NODE_LABEL,
    ONE_OFF_LABEL,
    RUN_LABEL,
    is_rootless,
    tar_of,
)
from laila.lab.drivers.docker.fault_agents import IMAGE, AgentLauncher, start_for_test
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.docker.run_engine import CLOCKS_DIR
from laila.lab.drivers.docker.services import ContainerServices
from laila.lab.drivers.linux import cgroups, clock_shift, disks, local_addresses
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.drivers.services import Services
from laila.system.line_channel import LineChannel


def container_capabilities(
    driver: ContainerDriver,
    storage: Callable[[Collection[str]], list[DataDirectory]],
    restart_by_policy: Callable[[str], bool] = lambda name: False,
) -> Capabilities:
    """Return all capabilities of these containers. The two functions implement the methods of the same names."""
    agents = ContainerAgents(driver)
    state_disks = ContainerStateDisks(driver)
    return {
        Pausing: ContainerPausing(driver),
        Restarts: ContainerRestarts(driver, restart_by_policy),
        Agents: agents,
        Packets: ContainerPackets(driver, agents),
        Relays: ContainerRelays(driver),
        AddressChanges: ContainerAddressChanges(driver, agents),
        Mounts: ContainerMounts(agents),
        Disks: ContainerDisks(driver, storage),
        StateDisks: state_disks,
        DiskThrottling: ContainerDiskThrottling(driver, state_disks),
        Clocks: ContainerClocks(driver),
        ResourceLimits: ContainerLimits(driver),
        Services: ContainerServices(driver),
    }


class ContainerPausing(Pausing):
    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    def why_unusable(self) -> str:
        return self._driver.engine.no_cgroups_reason

    def pause(self, name: str) -> None:
        self._driver.pause(name)

    def resume(self, name: str) -> None:
        self._driver.resume(name)


class ContainerRestarts(Restarts):
    def __init__(self, driver: ContainerDriver, restart_by_policy: Callable[[str], bool]) -> None:
        self._driver = driver
        self._restart_by_policy = restart_by_policy

    def started_at(self, name: str) -> str:
        container = self._driver.recent(name)
        return "" if container is None else str(container.attrs["State"]["StartedAt"])

    def restart_by_policy(self, name: str) -> bool:
        return self._restart_by_policy(name)


class ContainerAgents(Agents):
    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    @cached_property
    def launcher(self) -> AgentLauncher:
        """The launcher of fault agents.

        It is created on first use, so that an invalid LAILA_LAB_AGENTS affects only the faults that need agents.
        """
        return AgentLauncher(self._driver.engine)

    def open(self, name: str) -> LineChannel:
        driver = self._driver
        if name == driver.topology.test_name:
            return start_for_test(driver.engine.run_id)
        require_state(driver, name, ALIVE, "start a fault agent for")
        container = driver.container(name)
        if driver.engine.job is not None and containers.interfaces(container):
            # Later, the job could get the address of a stopped node, and the rules of a fault would block it.
            driver.connect_job(name)
        start = partial(self.launcher.open, name, container)
        return driver.engine.request(f"start a fault agent for {name}", start)

    def can_reach(self, name: str) -> bool:
        return self._driver.state(name) in ALIVE


class ContainerPackets(Packets):
    def __init__(self, driver: ContainerDriver, agents: ContainerAgents) -> None:
        self._driver = driver
        self._agents = agents
        self._network_modes: dict[str, str] = {}
        self._subnets: dict[str, frozenset[IPv4Network]] = {}

    def why_unusable(self) -> str:
        """Say why packet rules cannot be used; empty if they can.

        Rules in a network namespace that a node shares would also cut off other services, or this machine.
        """
        for name in self._driver.topology.names:
            if (mode := self._network_mode(name)).startswith(NO_OWN_NETWORK):
                return (
                    f"{name} has no network of its own (network_mode: {mode.partition(':')[0]}); give it one, or "
                    "list only the other services in [[nodes]]"
                )
        return self._agents.launcher.missing_feature("drop")

    def require_feature(self, feature: str) -> None:
        if reason := self._agents.launcher.missing_feature(feature):
            raise Unsupported(reason)

    def require_test_links(self) -> None:
        engine = self._driver.engine
        if engine.job is None and engine.remote_reason:
            raise Unsupported(
                f"the lab cannot measure the test's own links, because {engine.remote_reason}; run the tests in a "
                "container of that engine with its socket mounted (docs/test/drivers.md), or make the client a node"
            )

    def test_ips(self, name: str) -> tuple[str, ...]:
        """Return the source addresses that the test's packets may have.

        The engine's proxy and masquerading use a gateway's address. Plain DNAT keeps any address of the sender.
        """
        self.require_test_links()
        if self._driver.engine.job is not None:
            self._driver.connect_job(name)  # this may give it another address
        gateways = {str(interface.gateway) for interface in self.interfaces(name)}
        return tuple(sorted(gateways | local_addresses.assigned()))

    def ips(self, name: str) -> tuple[str, ...]:
        container = self._driver.recent(name) or self._driver.container(name)
        networks = container.attrs["NetworkSettings"]["Networks"].values()
        addresses = [network.get(key) for network in networks for key in ("IPAddress", "GlobalIPv6Address")]
        if not any(addresses):
            raise LabError(f"{name} has no address: it is not running, or not on any network")
        return tuple(filter(None, addresses))

    def interfaces(self, name: str) -> tuple[Interface, ...]:
        return containers.interfaces(self._driver.container(name))

    def published_ports(self, name: str) -> tuple[PublishedPort, ...]:
        loopback = bool(self._driver.engine.remote_reason)
        return containers.published_ports(self._driver.container(name), loopback=loopback)

    def subnets(self, name: str) -> frozenset[IPv4Network]:
        if not self._subnets.get(name) and (container := self._driver.find(name)) is not None:
            networks = container.attrs["NetworkSettings"]["Networks"].values()
            addresses = [
                (network["IPAddress"], network["IPPrefixLen"])
                for network in networks
                if network.get("IPAddress")
            ]
            self._subnets[name] = frozenset(IPv4Network(address, strict=False) for address in addresses)
        return self._subnets.get(name, frozenset())

    def _network_mode(self, name: str) -> str:
        """The node's network mode, such as `host` or `container:ID`; empty before its container exists."""
        if name not in self._network_modes and (container := self._driver.find(name)) is not None:
            self._network_modes[name] = str(container.attrs["HostConfig"]["NetworkMode"])
        return self._network_modes.get(name, "")


class ContainerRelays(Relays):
    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    def why_unusable(self) -> str:
        return unsupported_reason(self._driver, Packets)

    def bystanders(self) -> Collection[str]:
        engine = self._driver.engine
        running = partial(engine.client.api.containers, filters={"label": f"{RUN_LABEL}={engine.run_id}"})
        return [
            address
            for container in engine.request("list its containers", running)
            if NODE_LABEL not in container["Labels"] and container["Labels"].get(ONE_OFF_LABEL) != "True"
            for network in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values()
            if (address := network.get("IPAddress"))
        ]

    def forwards_from_inside(self, name: str) -> bool:
        """Whether connections to a published port come from the node's own address, as in rootless podman 6.1.1."""
        return self._is_rootless_podman and bool(
            self._driver.container(name).attrs["HostConfig"].get("PortBindings")
        )

    @cached_property
    def _is_rootless_podman(self) -> bool:
        client = self._driver.engine.client
        return bool(podman.version(client)) and is_rootless(client.info())

    def addresses_in_use(self) -> Mapping[str, Sequence[str]]:
        engine = self._driver.engine
        known = filter(None, map(self._driver.recent, self._driver.topology.names))
        names = {name for container in known for name in container.attrs["NetworkSettings"]["Networks"] or ()}
        subnets = {}
        for name in names:
            network = engine.request(f"inspect {name}", partial(engine.client.api.inspect_network, name))
            if network["Driver"] != "bridge" or not network.get("Containers"):
                continue  # the engine may not know all of its hosts
            for pool in network["IPAM"]["Config"] or ():
                subnet = ip_network(pool["Subnet"])
                key = f"IPv{subnet.version}Address"
                addresses = [endpoint.get(key) for endpoint in network["Containers"].values()]
                if in_use := [address.partition("/")[0] for address in addresses if address]:
                    subnets[str(subnet)] = [pool.get("Gateway") or str(subnet[1]), *in_use]
        return subnets


class ContainerAddressChanges(AddressChanges):
    """Gives a container new addresses by occupying its old ones.

    An engine gives a container the lowest free address, and takes a chosen one only in a configured subnet.
    """

    def __init__(self, driver: ContainerDriver, agents: ContainerAgents) -> None:
        self._driver = driver
        self._agents = agents

    def why_unusable(self) -> str:
        if self._driver.borrowed:
            return "the lab does not move containers that it has not created"
        if reason := self._agents.launcher.no_image_reason:
            return f"the lab {reason}"
        return ""

    def obstacle(self, name: str) -> str:
        networks = self._networks(name)
        if any((network.get("IPAMConfig") or {}).get("IPv4Address") for network in networks.values()):
            return "its address is fixed"
        return "" if self.addresses(name) else "it has no network of its own"

    def addresses(self, name: str) -> Mapping[str, str]:
        return {
            network: endpoint["IPAddress"]
            for network, endpoint in self._networks(name).items()
            if endpoint.get("IPAddress")
        }

    def occupy(self, addresses: Mapping[str, str]) -> None:
        engine = self._driver.engine
        for network, address in addresses.items():
            for _ in self._driver.topology.all_names:  # other stopped nodes may have left lower ones
                start = partial(
                    engine.client.containers.run, IMAGE, detach=True, network=network, labels=engine.labels()
                )
                holder = engine.request(f"occupy the address {address}", start)
                engine.request("inspect a container", holder.reload)
                if holder.attrs["NetworkSettings"]["Networks"][network]["IPAddress"] == address:
                    break

    def _networks(self, name: str) -> dict[str, Any]:
        container = self._driver.container(name)
        self._driver.engine.request(f"inspect {name}", container.reload)
        return dict(container.attrs["NetworkSettings"]["Networks"] or {})


class ContainerMounts(Mounts):
    def __init__(self, agents: ContainerAgents) -> None:
        self._agents = agents

    def why_unusable(self) -> str:
        reason = self._agents.launcher.no_host_agents_reason()
        return (
            reason and f"{reason}: only root on the engine's machine can mount over a container's directory"
        )


class ContainerDisks(Disks):
    def __init__(
        self, driver: ContainerDriver, storage: Callable[[Collection[str]], list[DataDirectory]]
    ) -> None:
        self.devices = driver.engine.disks
        self._driver = driver
        self._storage = storage

    def why_unusable(self) -> str:
        driver = self._driver
        names = set(driver.run.facts.get(disks.FACT, {}).get("volumes", {}).values())
        # The disk of an extra node has its name. It does not count, because `power-loss` leaves such nodes alone.
        extra = {node.name for node in driver.topology.extra_nodes}
        return "" if names - extra else unsupported_reason(driver, StateDisks)

    def storage(self, names: Collection[str]) -> list[DataDirectory]:
        return self._storage(names)

    def host_path(self, name: str, path: str = "") -> Path:
        pid = self._driver.host_pid(name)
        return Path(f"/proc/{pid}/root{path or self._driver.files.state_path(name)}")


class ContainerStateDisks(StateDisks):
    def __init__(self, driver: ContainerDriver) -> None:
        self.devices = driver.engine.disks
        self._driver = driver

    def why_unusable(self) -> str:
        driver = self._driver
        if disks.pending(driver.run, driver.topology) and driver.engine.remote_reason:
            return driver.engine.remote_reason
        return disks.no_disks_reason(driver.run, driver.topology)


class ContainerDiskThrottling(DiskThrottling):
    def __init__(self, driver: ContainerDriver, state_disks: StateDisks) -> None:
        self._driver = driver
        self._disks = state_disks

    def why_unusable(self) -> str:
        return self._disks.why_unusable() or cgroups.unavailable_reason(cgroups.IO)

    def limit_writes(self, name: str, rate: int) -> None:
        if rate or self._driver.state(name) in ALIVE:  # otherwise its control group is gone
            cgroups.throttle(self._driver.host_pid(name), self._disks.devices.number(name), rate)


class ContainerClocks(Clocks):
    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    def why_unusable(self) -> str:
        return clock_shift.no_shift_reason(self._driver.run, self._driver.topology)

    def shift(self, name: str, shift: bytes) -> None:
        put = partial(self._driver.container(name).put_archive, CLOCKS_DIR, tar_of(name, shift, 0o644, 0))
        self._driver.engine.request(f"shift the clock of {name}", put)


class ContainerLimits(ResourceLimits):
    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver
        self._engine = driver.engine

    def why_unusable(self) -> str:
        return self._engine.no_cgroups_reason or self._no_updates_reason

    @cached_property
    def _no_updates_reason(self) -> str:
        return podman.no_updates_reason(self._engine.client)

    def usage(self, name: str) -> Usage:
        require_state(self._driver, name, NodeState.RUNNING, "read the usage of")
        read = partial(containers.usage_of, self._engine.client.api, self._driver.container(name).id)
        return self._engine.request(f"read the usage of {name}", read)

    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        container_id = self._driver.container(name).id
        update = partial(containers.set_limits, self._engine.client.api, container_id, memory, swap, pids)
        self._engine.request(f"limit {name}", update)
