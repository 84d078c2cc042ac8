"""The common part of the process and ssh drivers, whose nodes are ordinary processes on one or more machines.

A run has one directory on each machine, and each node has its own ports.
"""

from __future__ import annotations

import abc
import base64
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from laila.common.host_port import format_address
from laila.common.line_channel import LineChannel, Output, Program
from laila.lab.drivers.address_cache import AddressCache
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    PEER_PORT,
    STATUS_PORT,
    Driver,
    ExitStatus,
    Files,
    Inside,
    NodeState,
    node_environment,
    require_state,
    starting_node,
)
from laila.lab.drivers.capabilities import Clocks, Pausing
from laila.lab.drivers.linux import clock_shift
from laila.lab.drivers.supervised import Request, SupervisedFiles, SupervisedNodes, read_chunks
from laila.lab.run_registry import Run
from laila.lab.topology import Topology, VolumeSpec


class HostedDriver(Driver):
    """Runs nodes through the supervisor of their machine. Subclasses create the run's directories and reach them."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._nodes = SupervisedNodes(self, self._request, self._spawn)
        self._addresses = AddressCache()
        self._capabilities = {Pausing: self._nodes, Clocks: HostedClocks(self, self._request)}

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

    def _local_pid(self, name: str) -> int:
        """The pid of a node's main process if it runs on this machine, else 0."""
        return 0

    # -- nodes

    def start(self, name: str) -> None:
        require_state(self, name, DOWN, "start")
        with starting_node(self):
            self._request(name, "start", environment=self._environment(name))

    def stop(self, name: str, grace: float = 10.0) -> int:
        code = self._nodes.stop(name, grace)
        self._addresses.drop(name)
        return code

    def kill(self, name: str) -> None:
        self._nodes.kill(name)
        self._addresses.drop(name)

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
        """The supervisor does not record when a line was written, so there are never timestamps."""
        self.topology.node(name)
        return read_chunks(self._request, name, "log") if "ports" in self.run.facts else b""

    def reach(self, name: str, port: int) -> str:
        return self._addresses.get(name, port, self._resolve, self._local_pid)

    def _resolve(self, name: str, port: int) -> str:
        require_state(self, name, ALIVE, "reach")
        address = self.address(name)
        assigned = {PEER_PORT: address.port, STATUS_PORT: address.status_port}
        return format_address(address.host, assigned.get(port, port))

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        return self._nodes.exec(name, argv, timeout)

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return self._nodes.open(name, argv)

    @property
    def files(self) -> Files:
        return SupervisedFiles(self, self._request, self._state_path, self._volume_path)

    def inside(self, name: str) -> Inside:
        peer, status = self._ports(name)
        return Inside(f"127.0.0.1:{peer}", f"127.0.0.1:{status}", self._places(name)["secret"])

    def _state_path(self, name: str) -> str:
        return f"{self._root(name)}/nodes/{name}/state"

    def _ports(self, name: str) -> tuple[int, int]:
        """The ports for peers and for the status page."""
        self._root(name)
        peer, status = self.run.facts["ports"][name]
        return peer, status

    def _places(self, name: str) -> dict[str, str]:
        root, node = self._root(name), self.topology.node(name)
        volumes = {spec.name: self._volume_path(name, spec) for spec in self.topology.volumes_of(name)}
        return {**volumes, "state": self._state_path(name), "secret": f"{root}/secrets/{node.secret}"}

    def _environment(self, name: str) -> dict[str, str]:
        root = self._root(name)
        environment = node_environment(
            self.topology,
            name,
            partial(self.peer_address, seen_from=name),
            self._places(name),
            advertise=self.peer_address(name),
            interface=self._interface(name),
            ports=self._ports(name),
        )
        if clock_shift.enabled(self.run):
            environment |= clock_shift.environment(
                f"{root}/{clock_shift.LIBRARY}", f"{root}/nodes/{name}/clock"
            )
        return environment


class HostedClocks(Clocks):
    def __init__(self, driver: Driver, request: Request) -> None:
        self._driver = driver
        self._request = request

    def why_unusable(self) -> str:
        return clock_shift.no_shift_reason(self._driver.run, self._driver.topology)

    def shift(self, name: str, shift: bytes) -> None:
        self._request(name, "put", path="clock", data=base64.b64encode(shift).decode())
