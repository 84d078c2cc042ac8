"""Nodes as services of a compose project: of laila's own compose files, of the user's file, or of a project that runs
already.

The nodes are containers like those of the docker driver. Services that are not nodes are started as soon as their
dependencies are ready, and are not touched afterwards.

A project that runs already (`attach`) is left as it was found: the lab starts and resumes what this run stopped or
paused, and removes nothing.

A topology's `[client]` names the client of a system that is not laila (docs/lab/clients.md). It runs in the node's
container or on this machine, and gets the node in its arguments and in LAB_NODE, LAB_NUMBER and LAB_ADDRESS.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import ClassVar

import laila.lab.drivers.compose.file as compose_file
import laila.lab.drivers.docker.containers as containers
import laila.lab.drivers.docker.engine as engine
import laila.lab.drivers.linux.disks as disks
from laila.common.line_channel import LineChannel, LocalProgram
from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import (
    LOOPBACK,
    DriverCapabilities,
    FaultCapability,
    Inside,
    NodeAddress,
    NodeState,
)
from laila.lab.drivers.compose.lifecycle import ComposeLifecycle
from laila.lab.drivers.compose.project import compose_files, ports_of, read_services, services_running
from laila.lab.drivers.docker.driver import CLOCKS_DIR, SECRET_FILE, STATE_DIR
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import HERE, ClientSpec, Topology

FILES_DIR = "/tmp/laila-lab"  # noqa: S108  inside a container
LET_THE_LAB_START = "let the lab start them from a compose file instead (docs/lab/drivers.md)"
_NOT_FOR_GUESTS = {
    FaultCapability.DISK: f"containers that the lab did not start have none of its disks; {LET_THE_LAB_START}",
    FaultCapability.CLOCK: f"containers that the lab did not start lack its clock library; {LET_THE_LAB_START}",
}


class ComposeDriver(ComposeLifecycle):
    """See the top of this file."""

    name: ClassVar[str] = "compose"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities()
    _state_advice: ClassVar[str] = "set `state` in its [[nodes]]"

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self.guest = bool(topology.attach)
        self.local = LocalPrograms(run.run_id)
        self._modes: dict[str, str] = {}
        self._subnets: dict[str, frozenset[IPv4Network]] = {}

    # -- the run

    @classmethod
    def check(cls, topology: Topology) -> None:
        if topology.attach:
            services_running(topology.attach)
        elif why := compose_file.hindrance():
            raise LabError(f"the compose driver cannot work here: {why}")
        else:
            read_services(compose_files(topology), topology)
        images = () if topology.compose or topology.attach else topology.images
        if hindrance := engine.hindrance(*images):
            raise LabError(f"the compose driver cannot work here: {hindrance}")

    def prepare(self) -> None:
        if self.topology.attach:
            self._adopt()
            return
        self._make()
        self._begin()

    def remove(self) -> list[str]:
        self.local.end_all()
        supervisor.end_agents(self.run.run_id)
        # Compose may still run after its controller was killed. All that it made has the run's labels.
        supervisor.end(lambda: supervisor.marked((supervisor.RUN, self.run.run_id)))
        left = self._leave() if self.guest else []
        return left + super().remove()

    # -- one node

    def _launch(self, name: str, start: Callable[[], None]) -> None:
        super()._launch(name, start)
        self.local.end(name)

    def open_client(self, name: str, number: int = 0) -> LineChannel:
        """See Driver.open_client. The client runs beside the node, or on this machine."""
        if (spec := self.topology.client) is None:
            return super().open_client(name, number)
        self.need(name, NodeState.RUNNING, "start a client of")
        files = read_files(spec)
        if spec.where == HERE:
            argv, environment = client_call(spec, name, number, self.reach(name, spec.port), spec.directory)
            return self.local.open(name, argv, environment, spec.directory)
        self.carry(name, FILES_DIR, files)
        argv, environment = client_call(spec, name, number, f"{LOOPBACK}:{spec.port}", FILES_DIR)
        return LineChannel(self._started(name, argv, stdin=True, environment=environment))

    def stop(self, name: str, grace: float = 10.0) -> int:
        code = super().stop(name, grace)
        self.local.end(name)
        return code

    def kill(self, name: str) -> None:
        super().kill(name)
        self.local.end(name)

    def address(self, name: str) -> NodeAddress:
        """See Driver.address. A node that is not laila's has the port of the topology's client, and no status page."""
        return NodeAddress(super().address(name).host, *self._ports(name))

    def inside(self, name: str) -> Inside:
        self.node(name)
        if self.topology.foreign:
            raise BadConfig(f"{name} is not a laila node: only the topology's [client] works on it")
        peer, status = self._ports(name)
        secret = self._settings(name).get("LAILA_SECRET_FILE", SECRET_FILE)
        return Inside(f"{LOOPBACK}:{peer}", f"{LOOPBACK}:{status}", secret)

    def door(self, name: str, seen_from: str = "") -> str:
        return self._settings(name).get("LAILA_ADVERTISE") or f"{self._service(name)}:{self._ports(name)[0]}"

    def state_path(self, name: str) -> str:
        node = self.node(name)
        if node.state or not self.topology.foreign:
            return node.state or self._settings(name).get("LAILA_STATE_DIR", STATE_DIR)
        if on_disk := self.run.facts.get(disks.FACT, {}).get("states", {}).get(name):
            return str(on_disk)
        mounts = [
            one["Destination"]
            for one in self._container(name).attrs["Mounts"]
            if one.get("RW") and one.get("Type") in ("volume", "bind") and one["Destination"] != CLOCKS_DIR
        ]
        if len(mounts) != 1:
            has = f"mounts {', '.join(sorted(mounts))}" if mounts else "mounts no volume"
            raise BadConfig(f"the state directory of {name} is unknown: it {has}; {self._state_advice}")
        return str(mounts[0])

    def describe(self) -> dict[str, str]:
        origin = (
            f"attached to {self.topology.attach}"
            if self.topology.attach
            else ", ".join(compose_files(self.topology))
        )
        images = {str(one.attrs["Config"]["Image"]) for kind, one in self._made() if kind == "container"}
        return {
            "nodes are": "services of a compose project",
            "project": self.project,
            "file": origin,
            **self._engine_facts(sorted(images) or (() if self.topology.foreign else self.topology.images)),
        }

    # -- for faults

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        return {**super()._levers, **(_NOT_FOR_GUESTS if self.guest else {})}

    def subnets(self, name: str) -> frozenset[IPv4Network]:
        if not self._subnets.get(name) and (container := self._find(name)) is not None:
            places = container.attrs["NetworkSettings"]["Networks"].values()
            found = [(one["IPAddress"], one["IPPrefixLen"]) for one in places if one.get("IPAddress")]
            self._subnets[name] = frozenset(IPv4Network(one, strict=False) for one in found)
        return self._subnets.get(name, frozenset())

    def lacks(self, feature: str) -> str:
        """See Driver.lacks. Rules in a network that a node shares would also cut off others, or this machine."""
        for name in self.topology.names:
            if (mode := self._network_mode(name)).startswith(compose_file.NO_OWN_NETWORK):
                return (
                    f"{name} has no network of its own (network_mode: {mode.partition(':')[0]}); give it one, or "
                    "name only the other services in [[nodes]]"
                )
        return super().lacks(feature)

    def main_pid(self, name: str) -> int:
        """See Driver.main_pid. It is 0, unknown, for a node that shares the processes of another container."""
        facts = self._container(name).attrs
        kind = str(facts["HostConfig"].get("PidMode")).partition(":")[0]
        return {"host": int(facts["State"]["Pid"]), "container": 0}.get(kind, 1)

    # -- beside a node

    def carry(self, name: str, directory: str, files: Mapping[str, bytes]) -> None:
        """Put files into a directory of a running node, readable by all users, also when the node's root is
        read-only.
        """
        container = self._container(name)
        self._asking(
            f"copy files into {name}",
            lambda: containers.carry(self._engine, container, directory, files),
        )

    # -- a project that runs already

    def _adopt(self) -> None:
        services = services_running(self.topology.attach)
        if missing := [name for name in self.topology.names if self._service(name) not in services]:
            has = ", ".join(services)
            raise BadConfig(f"the project {self.project!r} has no service {', '.join(missing)}; it has {has}")
        self.note(found={name: self.state(name).value for name in self.topology.names})
        if self.topology.clocks:
            self.note(clocks=self.lever(FaultCapability.CLOCK))
        if self.topology.state_mib:
            self.note(disks={"kind": disks.DIRECTORY, "why": self.lever(FaultCapability.DISK)})

    def _leave(self) -> list[str]:
        """Restore every node to the state in which it was found. Returns the failures; it is none when a container's
        owner has removed it.
        """
        left = []
        for name, was in self.run.facts.get("found", {}).items():
            try:
                state = self.state(name)
                if state is NodeState.PAUSED and was != state.value:
                    self.resume(name)
                elif state is NodeState.EXITED and was != state.value:
                    self.start(name)
                elif state is NodeState.RUNNING and was == NodeState.EXITED.value:
                    self.stop(name)
            except LabError as error:
                left.append(f"{name}: {error}")
        return left

    # -- inside

    def _network_mode(self, name: str) -> str:
        """The engine's network mode of a node, such as `host` or `container:ID`; empty before its container exists."""
        if name not in self._modes and (container := self._find(name)) is not None:
            self._modes[name] = str(container.attrs["HostConfig"]["NetworkMode"])
        return self._modes.get(name, "")

    def _ports(self, name: str) -> tuple[int, int]:
        """The port for clients or peers, and the port of the status page."""
        if self.topology.foreign:
            return (0 if self.topology.client is None else self.topology.client.port), 0
        return ports_of(self._settings(name))


def read_files(spec: ClientSpec) -> dict[str, bytes]:
    """The contents of the client's files, by plain name. Raises BadConfig when a file cannot be read, and when two have
    the same name.
    """
    found: dict[str, bytes] = {}
    for file in spec.files:
        path = Path(spec.directory) / file
        if path.name in found:
            raise BadConfig(f"two of the client's files are named {path.name}")
        try:
            found[path.name] = path.read_bytes()
        except OSError as error:
            raise BadConfig(f"the client's file {path} cannot be read: {error.strerror}") from error
    return found


def client_call(
    spec: ClientSpec, node: str, number: int, address: str, files: str
) -> tuple[list[str], dict[str, str]]:
    """The client's arguments, with their placeholders replaced (other braces stay as they are), and its environment."""
    known = {"node": node, "number": str(number), "address": address, "files": files}
    words = list(spec.argv)
    for name, value in known.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words, {f"LAB_{name.upper()}": known[name] for name in ("node", "number", "address")}


class LocalPrograms:
    """Clients on this machine. One ends when its node is killed or stopped, like a client beside the node, because a
    restarted node may have another address. The run's id is in their environment, where `laila lab gc` finds it.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._open: dict[str, list[LocalProgram]] = {}

    def open(
        self, node: str, argv: Sequence[str], environment: Mapping[str, str], directory: str = ""
    ) -> LineChannel:
        more = {supervisor.RUN: self._run_id, "PYTHONUNBUFFERED": "1"}
        program = LocalProgram(argv, {**os.environ, **environment, **more}, directory)
        alive = [one for one in self._open.get(node, []) if one.process.poll() is None]
        self._open[node] = [*alive, program]
        return LineChannel(program)

    def end(self, node: str) -> None:
        """SIGKILL all that work on this node."""
        for program in self._open.pop(node, []):
            program.end()

    def end_all(self) -> None:
        for node in list(self._open):
            self.end(node)
