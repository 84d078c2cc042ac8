"""The compose driver: nodes are services of a compose project, or containers that someone else has started.

A `ContainerSource` decides where the containers come from and how they start. Services that are not nodes are started
as soon as their dependencies are ready, and are left alone afterwards.

The docker and compose drivers share objects, not a base class. Each has a `RunEngine` and `NodeContainers`. The process
and ssh drivers do share `HostedDriver`, because they differ only in how they reach a machine.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, ExitStatus, Files, NodeAddress, NodeState
from laila.lab.drivers.capabilities import Clients, Clocks, Disks, DiskThrottling, SdkOutput, StateDisks
from laila.lab.drivers.clients import LocalPrograms, ProgramClients
from laila.lab.drivers.compose import attached
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.drivers.compose.deployment import ComposeDeployment
from laila.lab.drivers.compose.health import READY_TIMEOUT
from laila.lab.drivers.compose.inspection import Inspection
from laila.lab.drivers.compose.lifecycle import OwnedServices
from laila.lab.drivers.compose.nodes import compose_files, peer_address
from laila.lab.drivers.compose.project import ComposeProject, read_services
from laila.lab.drivers.compose.services import project_of, running_services, service_of
from laila.lab.drivers.compose.source import ContainerSource
from laila.lab.drivers.deployment import Deployment
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.capabilities import container_capabilities
from laila.lab.drivers.docker.clients import ContainerClientLauncher
from laila.lab.drivers.docker.containers import output_of
from laila.lab.drivers.docker.nodes import ContainerFiles, NodeContainers
from laila.lab.drivers.docker.run_engine import LAB_MOUNTS, RunEngine
from laila.lab.drivers.docker.sdk_output import AttachedSdkOutput
from laila.lab.drivers.linux import disks
from laila.lab.drivers.run_registry import Run
from laila.lab.remote import supervisor
from laila.lab.topology import Topology
from laila.system.line_channel import LineChannel, Output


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


class ComposeDriver(Driver):
    """Runs each node as a service of a compose project, or attaches to containers that are already running."""

    name = "compose"

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._engine = RunEngine(self)
        self._local_clients = LocalPrograms(run.run_id)
        self._nodes = NodeContainers(
            self, self._engine, lambda name: self._source.find(name), on_start=self._local_clients.kill
        )
        self._project = ComposeProject(self, self._engine)
        self._source: ContainerSource
        if run.driver == attached.ADOPTED:
            self.name = attached.ADOPTED
            self._source = attached.AdoptedContainers(self._nodes)
        elif topology.source.borrowed:
            self._source = attached.RunningProject(self._nodes)
        else:
            self._source = OwnedServices(self._project, self._nodes)
        self.borrowed = isinstance(self._source, attached.AttachedContainers)
        self.needs_watchdog = self.borrowed
        self._capabilities = container_capabilities(
            self._nodes, self._project.storage, self._source.restart_by_policy
        )
        self._capabilities[Clients] = ProgramClients(
            self, self._local_clients, ContainerClientLauncher(self._nodes)
        )
        self._capabilities[Deployment] = ComposeDeployment(self._project, self._nodes, self._source)
        if isinstance(self._source, attached.AttachedContainers):
            for capability in (Disks, StateDisks, DiskThrottling):
                self._capabilities[capability] = attached.NO_DISKS
            self._capabilities[Clocks] = attached.NO_CLOCKS
            self._capabilities[SdkOutput] = AttachedSdkOutput(self._engine, self._source.containers)
        else:
            self._capabilities[SdkOutput] = self._project.sdk_volume
            self._capabilities[CommandAccess] = CommandAccess(self._project, self._engine)
            self._capabilities[Inspection] = Inspection(self._nodes)

    # -- the run

    def prepare(self) -> None:
        self._source.prepare()

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        supervisor.end_agents(self.run.run_id)
        # Compose may still be running if its controller was killed. Everything it created has the run's labels.
        supervisor.end(lambda: supervisor.marked((supervisor.RUN, self.run.run_id)))
        return self._source.release() + self._engine.remove()

    def leftovers(self) -> list[str]:
        return self._engine.leftovers()

    def describe(self) -> dict[str, str]:
        return self._source.describe()

    def close(self) -> None:
        self._source.close()
        self._engine.client.close()

    # -- nodes

    def start(self, name: str) -> None:
        self._source.start(name)

    def wait_ready(self, name: str, timeout: float = READY_TIMEOUT) -> None:
        """Wait until a node is ready. Its health check may allow more than `timeout` seconds."""
        self._source.wait_ready(name, timeout)

    def stop(self, name: str, grace: float = 10.0) -> int:
        code = self._source.stop(name, grace)
        self._local_clients.kill(name)
        return code

    def kill(self, name: str) -> None:
        self._source.kill(name)
        self._local_clients.kill(name)

    def state(self, name: str) -> NodeState:
        return self._nodes.state(name)

    def exit_status(self, name: str) -> ExitStatus:
        return self._nodes.exit_status(name)

    def has_finished(self, name: str) -> bool:
        return isinstance(self._source, OwnedServices) and self._source.has_finished(name)

    def main_pid(self, name: str) -> int:
        """Return the pid of a node's main process; 0 if it shares the pid namespace of another container."""
        attrs = self._nodes.get(name).attrs
        mode = str(attrs["HostConfig"].get("PidMode")).partition(":")[0]
        return {"host": int(attrs["State"]["Pid"]), "container": 0}.get(mode, 1)

    def refresh(self, name: str) -> None:
        self._nodes.refresh(name)

    def local_pid(self, name: str) -> int:
        return self._nodes.local_pid(name)

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        return self._nodes.logs(name, timestamps=timestamps)

    def other_logs(self) -> dict[str, bytes]:
        nodes = {service_of(self.topology, name) for name in self.topology.all_names}
        others = () if self.borrowed else self._project.services.keys() - nodes
        return {service: output_of(self._project.find(service), timestamps=True) for service in others}

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(self._nodes.host(name), self._ports(name))

    def peer_address(self, name: str, seen_from: str = "") -> str:
        port = next(iter(self._ports(name).values()), 0)
        if isinstance(self._source, attached.AdoptedContainers):
            return f"{self._nodes.host(name)}:{port}"
        return peer_address(self.topology, name, port)

    def reach(self, name: str, port: int) -> str:
        return self._nodes.reach(name, port)

    def declared_ports(self, name: str) -> Collection[int]:
        service = {} if self.borrowed else self._project.services.get(service_of(self.topology, name), {})
        return {*super().declared_ports(name), *(int(port["target"]) for port in service.get("ports") or ())}

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        return self._nodes.exec(name, argv, timeout)

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return LineChannel(self._nodes.spawn(name, argv, stdin=True))

    @property
    def files(self) -> Files:
        return ContainerFiles(self._nodes, self._state_path)

    def _state_path(self, name: str) -> str:
        node = self.topology.node(name)
        if node.state:
            return node.state
        if on_disk := self.run.facts.get(disks.FACT, {}).get("states", {}).get(name):
            return str(on_disk)
        writable = [
            mount["Destination"]
            for mount in self._nodes.get(name).attrs["Mounts"]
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
