"""Network and request faults in pods. The fault agent runs in the helper on the pod's machine, in the pod's network."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.capabilities import Agents, Packets, Relays
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.clients import ClientPod
from laila.lab.drivers.kubernetes.forwarding import PortForwards
from laila.lab.drivers.kubernetes.machines import POLICY_PERMISSIONS, PROCESS_AGENT, MachineHelpers
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.remote.supervisor import LEASE
from laila.lab.topology import Topology
from laila.system.line_channel import LineChannel

_HOST_NETWORK = "{name} uses the network of its machine (hostNetwork), so a fault would affect others"


class PodPackets(Packets):
    forwards_ports = True

    def __init__(
        self,
        topology: Topology,
        pods: NodePods,
        machines: MachineHelpers,
        forwards: PortForwards,
        clients: ClientPod | None,
    ) -> None:
        self._topology = topology
        self._forwards = forwards
        self._clients = clients
        self._pods = pods
        self._machines = machines

    def why_unusable(self) -> str:
        for name in self._topology.names:
            if (pod := self._pods.find(name)) is not None and pod.spec.host_network:
                return _HOST_NETWORK.format(name=name)
        return self._machines.why_unusable() or self._pods.denied(
            [*POLICY_PERMISSIONS, ("list", "", "services")]
        )

    def ips(self, name: str) -> tuple[str, ...]:
        return self._pods.ips(name)

    def require_test_links(self) -> None:
        """Do nothing: faults on the test's links need no more than those between nodes."""

    def test_ips(self, name: str) -> tuple[str, ...]:
        return pod_status.ips(self._clients.get()) if self._clients else ()

    def forwarded_ports(self, name: str) -> tuple[int, ...]:
        """Return the ports at which the test's connections arrive.

        The declared ports count too, because the test may first ask for one during a fault.
        """
        ports = self._forwards.ports(name) | set(self._topology.node(name).ports.values())
        if (client := self._topology.client) and client.port:
            ports.add(client.port)
        return tuple(sorted(ports))

    def service_ports(self, name: str) -> tuple[tuple[str, int], ...]:
        pod = self._pods.get(name)
        ports = set()
        numbers = {
            port.name: port.container_port
            for container in pod.spec.containers
            for port in container.ports or ()
        }
        for service in self._services:
            if service.cluster_ip != "None" and service.selector.items() <= pod.metadata.labels.items():
                ports |= {
                    (port.protocol, numbers.get(port.target_port, port.target_port)) for port in service.ports
                }
        return tuple(
            sorted(
                (kind.lower(), port)
                for kind, port in ports
                if isinstance(port, int) and kind in ("TCP", "UDP")
            )
        )

    @cached_property
    def _services(self) -> list[Any]:
        listed = self._pods.list_objects("Services", self._pods.cluster.core.list_namespaced_service)
        return [item.spec for item in listed if item.spec.selector and item.spec.ports]


class PodRelays(Relays):
    loopback = True

    def __init__(self, packets: PodPackets) -> None:
        self._packets = packets

    def why_unusable(self) -> str:
        return self._packets.why_unusable()


class PodAgents(Agents):
    """Agents with a lease, so that faults end if the controller dies."""

    def __init__(
        self, test_name: str, pods: NodePods, machines: MachineHelpers, clients: ClientPod | None
    ) -> None:
        self._test_name = test_name
        self._clients = clients
        self._pods = pods
        self._machines = machines

    def open(self, name: str) -> LineChannel:
        if self._clients and name == self._test_name:
            pod = self._clients.get()
            helper = self._machines.on(pod.spec.node_name)
            ips = pod_status.ips(pod)
        else:
            helper = self._machines.of(name)
            pod = self._pods.get(name)
            ips = self._pods.ips(name)
        if pod.spec.host_network:
            raise LabError(_HOST_NETWORK.format(name=name))
        argv = [
            *PROCESS_AGENT,
            "network",
            pod.metadata.uid,
            ips[0],
            "--lease",
            f"{LEASE:g}",
        ]
        return LineChannel(self._machines.helpers.spawn(helper, argv))

    def can_reach(self, name: str) -> bool:
        """Whether the node's network exists.

        A pod keeps its network, and the rules in it, while its container is down.
        """
        pod = self._pods.find(name)
        if pod is None or not pod_status.ips(pod):
            return False
        return not pod_status.is_ending(pod) or bool(self._pods.container_id(name))
