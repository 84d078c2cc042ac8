"""The compose driver: nodes are services of a compose project, or containers that someone else has started.

A `ContainerSource` decides where the containers come from and how they start. Services that are not nodes are started
as soon as their dependencies are ready, and are left alone afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import NodeAddress
from laila.lab.drivers.capabilities import Clients, Clocks, Disks, DiskThrottling, SdkOutput, StateDisks
from laila.lab.drivers.compose import attached
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.drivers.compose.deployment import ComposeDeployment
from laila.lab.drivers.compose.health import READY_TIMEOUT
from laila.lab.drivers.compose.inspection import Inspection
from laila.lab.drivers.compose.life import ComposeLife
from laila.lab.drivers.compose.lifecycle import OwnedServices
from laila.lab.drivers.compose.nodes import compose_files, peer_address
from laila.lab.drivers.compose.other_services import ProjectServices
from laila.lab.drivers.compose.project import ComposeProject, read_services
from laila.lab.drivers.compose.services import project_of, running_services, service_of
from laila.lab.drivers.compose.source import ContainerSource
from laila.lab.drivers.confinement import Confinement
from laila.lab.drivers.deployment import Deployment
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.capabilities import container_capabilities
from laila.lab.drivers.docker.clients import ContainerClients
from laila.lab.drivers.docker.containers import output_of
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.docker.run_engine import LAB_MOUNTS
from laila.lab.drivers.docker.sdk_output import AttachedSdkOutput
from laila.lab.drivers.life import HostLife, Life
from laila.lab.drivers.linux import disks
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.services import Services
from laila.lab.remote import supervisor
from laila.lab.topology import Topology


def check(topology: Topology) -> None:
    """Raise BadConfig or LabError if compose, the engine, an image or a service is missing."""
    if topology.source.borrowed:
        if any(node.command or node.environment or node.files for node in topology.completed().nodes):
            raise BadConfig(
                "the nodes of a running project cannot have a `command`, an `environment` or `files`"
            )
        running_services(project_of(topology).attach)
    else:
        read_services(compose_files(topology), topology)
    images = () if topology.source.defines_nodes else topology.images
    if reason := engine.unavailable_reason(*images, buildable=topology.image_recipes):
        raise LabError(reason)


class ComposeDriver(ContainerDriver):
    """Runs each node as a service of a compose project, or attaches to containers that are already running."""

    name = "compose"

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._project = ComposeProject(self, self.engine)
        self._source: ContainerSource
        if run.driver == attached.ADOPTED:
            self.name = attached.ADOPTED
            self._source = attached.AdoptedContainers(self)
        elif topology.source.borrowed:
            self._source = attached.RunningProject(self)
        else:
            self._source = OwnedServices(self._project, self)
        self.borrowed = isinstance(self._source, attached.AttachedContainers)
        self.needs_watchdog = self.borrowed
        self._capabilities = container_capabilities(
            self, self._project.storage, self._source.restart_by_policy
        )
        self._capabilities[Clients] = ContainerClients(self, self._local_clients)
        self._deployment = ComposeDeployment(self._project, self, self._source)
        self._capabilities[Deployment] = self._deployment
        if isinstance(self._source, attached.AttachedContainers):
            for capability in (Disks, StateDisks, DiskThrottling):
                self._capabilities[capability] = attached.NO_DISKS
            self._capabilities[Clocks] = attached.NO_CLOCKS
            self._capabilities[SdkOutput] = AttachedSdkOutput(self.engine, self._source.containers)
        else:
            self._capabilities[SdkOutput] = self._project.sdk_volume
            self._capabilities[CommandAccess] = CommandAccess(self._project, self.engine)
            self._capabilities[Confinement] = self._project.firewall
            self._capabilities[Inspection] = Inspection(self)
            assert isinstance(self._source, OwnedServices)
            life = ComposeLife(self._project, self, self._source, self._deployment.twins)
            self._capabilities |= {Life: life, HostLife: life}
            self._capabilities[Services] = ProjectServices(self._project, self, self._source)

    # -- the run

    def prepare(self) -> None:
        self._source.prepare()

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        supervisor.end_agents(self.run.run_id)
        # Compose may still be running if its controller was killed. Everything it created has the run's labels.
        supervisor.end(lambda: supervisor.marked((supervisor.RUN, self.run.run_id)))
        return self._source.release() + self.engine.remove()

    def describe(self) -> dict[str, str]:
        return self._source.describe()

    def hand_over(self) -> None:
        self._source.hand_over()

    def close(self) -> None:
        self._deployment.close()
        self._source.close()
        super().close()

    # -- nodes

    def find(self, name: str) -> Any | None:
        return self._source.find(name)

    def start(self, name: str) -> None:
        self._source.start(name)

    def wait_ready(self, name: str, timeout: float = READY_TIMEOUT) -> None:
        """Wait until a node is ready. Its health check may allow more than `timeout` seconds."""
        self._source.wait_ready(name, timeout)

    def stop(self, name: str, grace: float = 10.0) -> int:
        return self._source.stop(name, grace)

    def kill(self, name: str) -> None:
        self._source.kill(name)

    def has_finished(self, name: str) -> bool:
        return isinstance(self._source, OwnedServices) and self._source.has_finished(name)

    def main_pid(self, name: str) -> int:
        """Return the pid of a node's main process; 0 if it shares the pid namespace of another container."""
        attrs = self.container(name).attrs
        mode = str(attrs["HostConfig"].get("PidMode")).partition(":")[0]
        return {"host": int(attrs["State"]["Pid"]), "container": 0}.get(mode, 1)

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        earlier = self._project.earlier_logs.get((service_of(self.topology, name), timestamps), b"")
        return earlier + super().logs(name, timestamps=timestamps)

    def other_logs(self) -> dict[str, bytes]:
        nodes = {service_of(self.topology, name) for name in self.topology.all_names}
        others = () if self.borrowed else self._project.services.keys() - nodes
        return {
            service: self._project.earlier_logs.get((service, True), b"")
            + output_of(self._project.find(service), timestamps=True)
            for service in others
        }

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(self.host(name), self._ports(name))

    def peer_address(self, name: str, seen_from: str = "") -> str:
        port = next(iter(self._ports(name).values()), 0)
        if isinstance(self._source, attached.AdoptedContainers):
            return f"{self.host(name)}:{port}"
        return peer_address(self.topology, name, port)

    def declared_ports(self, name: str) -> Collection[int]:
        service = {} if self.borrowed else self._project.services.get(service_of(self.topology, name), {})
        return {*super().declared_ports(name), *(int(port["target"]) for port in service.get("ports") or ())}

    def state_path(self, name: str) -> str:
        node = self.topology.node(name)
        if node.state:
            return node.state
        if on_disk := self.run.facts.get(disks.FACT, {}).get("states", {}).get(name):
            return str(on_disk)
        writable = [
            mount["Destination"]
            for mount in self.container(name).attrs["Mounts"]
            if mount.get("RW")
            and mount.get("Type") in ("volume", "bind")
            and mount["Destination"] not in LAB_MOUNTS
        ]
        if len(writable) != 1:
            mounts = ", ".join(sorted(writable)) or "no volume"
            raise BadConfig(
                f"the state directory of {name} is unknown: it mounts {mounts}; {self._source.state_advice}"
            )
        return str(writable[0])

    def _ports(self, name: str) -> Mapping[str, int]:
        """The ports that the node declares, or else the one port that the lab knows of."""
        if ports := self.topology.node(name).ports:
            return ports
        if isinstance(self._source, attached.AdoptedContainers):
            return {"exposed": self._source.probe_port(name)}
        return {} if self.topology.client is None else {"client": self.topology.client.port}
