"""The common part of the process and ssh drivers, whose nodes are ordinary processes on one or more machines.

A run has one directory on each machine, and each node has its own ports.
"""

from __future__ import annotations

import abc
import base64
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers import launch
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    Driver,
    ExitStatus,
    Files,
    NodeState,
    require_state,
    starting_node,
)
from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, Clients, Clocks, Pausing, SdkOutput
from laila.lab.drivers.clients import ClientLauncher, LocalPrograms, ProgramClients, read_files
from laila.lab.drivers.linux import clock_shift
from laila.lab.drivers.node_cache import NodeCache
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.supervised import Request, SupervisedFiles, SupervisedNodes, read_chunks, with_marks
from laila.lab.topology import BESIDE, Topology, VolumeSpec
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output, Program


class HostedDriver(Driver):
    """Runs nodes through the supervisor of their machine. Subclasses create the run's directories and reach them."""

    _local = False
    """Whether the nodes run on this machine."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._nodes = SupervisedNodes(self, self._request, self._spawn)
        self._addresses = NodeCache[str]()
        self._local_clients = LocalPrograms(run.run_id)
        self._capabilities = {
            Clients: ProgramClients(
                self, self._local_clients, HostedClientLauncher(self, self._root, self._actual_port)
            ),
            Pausing: self._nodes,
            SdkOutput: HostedSdkOutput(self.topology.all_names, self._request, local=self._local),
            Clocks: HostedClocks(self, self._request),
        }

    # -- for subclasses to implement

    @abc.abstractmethod
    def _request(self, name: str, op: str, **fields: Any) -> dict[str, Any]:
        """Send a request to the supervisor of a node. Raises LabError with the supervisor's message."""

    @abc.abstractmethod
    def _spawn(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        """Start a program on a node, with the marks in its environment. Without `stdin`, it needs no input."""

    @abc.abstractmethod
    def _root(self, name: str) -> str:
        """The run's directory on a node's machine. Raises BadConfig for an unknown node."""

    @abc.abstractmethod
    def _volume_path(self, name: str, volume: VolumeSpec) -> str:
        """The directory of a volume on a node's machine."""

    @abc.abstractmethod
    def _interface(self, name: str) -> str:
        """The address on which a node listens."""

    @abc.abstractmethod
    def _python(self, name: str) -> str:
        """The Python interpreter on a node's machine."""

    # -- nodes

    def start(self, name: str) -> None:
        require_state(self, name, DOWN, "start")
        argv = self._argv(name, launch.command(self.topology, name, self._layout(name)))
        with starting_node(self):
            self._request(name, "start", argv=argv, environment=self._environment(name))

    def stop(self, name: str, grace: float = 10.0) -> int:
        code = self._nodes.stop(name, grace)
        self._addresses.drop(name)
        self._local_clients.kill(name)
        return code

    def kill(self, name: str) -> None:
        self._nodes.kill(name)
        self._addresses.drop(name)
        self._local_clients.kill(name)

    def state(self, name: str) -> NodeState:
        self.topology.node(name)
        if "ports" not in self.run.facts:
            return NodeState.ABSENT
        return NodeState(self._request(name, "state")["state"])

    def exit_status(self, name: str) -> ExitStatus:
        return self._nodes.exit_status(name)

    def main_pid(self, name: str) -> int:
        return self._nodes.main_pid(name)

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        """Return a node's output. It never has timestamps, because the supervisor does not record them."""
        self.topology.node(name)
        return read_chunks(self._request, name, "log") if "ports" in self.run.facts else b""

    def reach(self, name: str, port: int) -> str:
        return self._addresses.get(name, port, lambda: (self.local_pid(name), self._resolve(name, port)))

    def _resolve(self, name: str, port: int) -> str:
        require_state(self, name, ALIVE, "reach")
        return format_address(self.address(name).host, self._actual_port(name, port))

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        return self._nodes.exec(name, self._argv(name, argv), timeout)

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return self._nodes.open(name, self._argv(name, argv))

    @property
    def files(self) -> Files:
        return SupervisedFiles(self, self._request, self._state_path, self._volume_path)

    def _state_path(self, name: str) -> str:
        return f"{self._root(name)}/nodes/{name}/state"

    def _ports(self, name: str) -> dict[str, int]:
        """The ports that were assigned to a node, by their names."""
        self._root(name)
        return dict(zip(self.topology.node(name).ports, self.run.facts["ports"][name], strict=False))

    def _actual_port(self, name: str, port: int) -> int:
        """The number that was assigned to a declared port. Other numbers are returned as they are."""
        declared = self.topology.node(name).ports
        assigned = self._ports(name)
        return next((assigned[key] for key, number in declared.items() if number == port), port)

    def _node_files(self) -> dict[str, dict[str, tuple[str, int]]]:
        """The files of each node and of its client, as `Supervisor.make` takes them."""
        contents = launch.RunFiles()
        client = self.topology.client
        by_path = {}
        of_client = read_files(client) if client is not None and client.where == BESIDE else {}
        for node in self.topology.all_nodes:
            files = {f"files/{name}": file for name, file in contents.of(node).items()}
            files |= {f"client/{name}": launch.NodeFile(data, True) for name, data in of_client.items()}
            by_path[node.name] = {
                path: (base64.b64encode(file.data).decode(), 0o700 if file.executable else 0o600)
                for path, file in files.items()
            }
        return by_path

    def _argv(self, name: str, argv: Sequence[str]) -> list[str]:
        """Run the command of the topology's package as a module, because a host need not have it on its PATH."""
        package = self.topology.package
        if package is None or argv[0] != package.command:
            return list(argv)
        return [self._python(name), "-m", package.module, *argv[1:]]

    def _layout(self, name: str) -> launch.Layout:
        return launch.Layout(
            files=f"{self._root(name)}/nodes/{name}/files",
            peer_address=partial(self.peer_address, seen_from=name),
            state=self._state_path(name),
            volumes={spec.name: self._volume_path(name, spec) for spec in self.topology.volumes_of(name)},
            ports=self._ports(name),
            host=self._interface(name),
            address=self.peer_address(name),
            python=self._python(name),
        )

    def _environment(self, name: str) -> dict[str, str]:
        root = self._root(name)
        environment = launch.environment(self.topology, name, self._layout(name))
        environment |= launch.sdk_environment(environment, f"{root}/nodes/{name}/assertions")
        if clock_shift.enabled(self.run):
            environment |= clock_shift.environment(
                f"{root}/{clock_shift.LIBRARY}", f"{root}/nodes/{name}/clock"
            )
        return environment


class HostedClientLauncher(ClientLauncher):
    def __init__(
        self, driver: Driver, root: Callable[[str], str], actual_port: Callable[[str, int], int]
    ) -> None:
        self._driver = driver
        self._root = root
        self._port = actual_port

    def actual_port(self, name: str, port: int) -> int:
        return self._port(name, port)

    def place_files(self, name: str, files: Mapping[str, bytes]) -> str:
        return f"{self._root(name)}/nodes/{name}/client"  # `prepare` has put them there

    def open_on_node(self, name: str, argv: Sequence[str], environment: Mapping[str, str]) -> LineChannel:
        return self._driver.open(name, with_marks(environment, argv))


class HostedSdkOutput(SdkOutput):
    """Reads the output of the Antithesis SDK from hosted nodes.

    A node's file is next to its log, and so outside its state directory and its disk.
    """

    def __init__(self, names: Sequence[str], request: Request, *, local: bool) -> None:
        self.local = local
        self._names = names
        self._request = request

    def read(self) -> Mapping[str, bytes | LabError]:
        outputs: dict[str, bytes | LabError] = {}
        for name in self._names:
            try:
                outputs[name] = read_chunks(self._request, name, "assertions", stop_after=MAX_SDK_OUTPUT)
            except LabError as error:
                outputs[name] = error
        return outputs


class HostedClocks(Clocks):
    def __init__(self, driver: Driver, request: Request) -> None:
        self._driver = driver
        self._request = request

    def why_unusable(self) -> str:
        return clock_shift.no_shift_reason(self._driver.run, self._driver.topology)

    def shift(self, name: str, shift: bytes) -> None:
        self._request(name, "shift_clock", data=base64.b64encode(shift).decode())
