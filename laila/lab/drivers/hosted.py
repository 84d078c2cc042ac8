"""The common part of the process and ssh drivers, whose nodes are ordinary processes on one or more machines.

A run has one directory on each machine, and each node has its own ports.
"""

from __future__ import annotations

import abc
import base64
import contextlib
import math
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers import launch
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    Driver,
    ExitStatus,
    Files,
    NodeChange,
    NodeState,
    announce,
    require_state,
    starting_node,
)
from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, Clients, Clocks, Pausing, SdkOutput
from laila.lab.drivers.clients import LocalPrograms, ProgramClients, read_files
from laila.lab.drivers.linux import clock_shift
from laila.lab.drivers.node_cache import NodeCache
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.supervised import HELLO_TIMEOUT, SupervisorGone
from laila.lab.remote.supervisor import NODE, RUN, SIGNAL_TIMEOUT, TOKEN
from laila.lab.topology import BESIDE, Topology, VolumeSpec
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output, Program, run_to_end
from laila.system.runtime.concurrency import wait_until

_CHUNK = 1 << 19
"""Bytes of a file per message. A line of a channel holds at most 1 MiB."""


class HostedDriver(Driver):
    """Runs nodes through the supervisor of their machine. Subclasses create the run's directories and reach them."""

    _local = False
    """Whether the nodes run on this machine."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._addresses = NodeCache[str]()
        self._local_clients = LocalPrograms(run.run_id)
        self._capabilities = {
            Clients: HostedClients(self, self._local_clients),
            Pausing: HostedPausing(self),
            SdkOutput: HostedSdkOutput(self, local=self._local),
            Clocks: HostedClocks(self),
        }

    # -- for subclasses to implement

    @abc.abstractmethod
    def request(self, name: str, op: str, **fields: Any) -> dict[str, Any]:
        """Send a request to the supervisor of a node. Raises LabError with the supervisor's message."""

    @abc.abstractmethod
    def _spawn(self, name: str, marks: Mapping[str, str], argv: Sequence[str]) -> Program:
        """Start a program on a node, with the marks in its environment."""

    @abc.abstractmethod
    def root(self, name: str) -> str:
        """The run's directory on a node's machine. Raises BadConfig for an unknown node."""

    @abc.abstractmethod
    def volume_path(self, name: str, volume: VolumeSpec) -> str:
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
        with starting_node(self, name):
            self.request(name, "start", argv=argv, environment=self._environment(name))

    def stop(self, name: str, grace: float = 10.0) -> int:
        if self.state(name) is NodeState.PAUSED:
            self.request(name, "resume")
        require_state(self, name, NodeState.RUNNING, "stop")
        self.request(name, "terminate")
        wait_until(lambda: self.state(name) is NodeState.EXITED, grace)
        self._kill(name)
        announce(self, name, NodeChange.STOPPED)
        if (code := self.exit_status(name).code) is None:
            raise LabError(f"the exit code of {name} is unknown: its keeper process is gone")
        return code

    def kill(self, name: str) -> None:
        require_state(self, name, ALIVE, "kill")
        self._kill(name)
        announce(self, name, NodeChange.KILLED)

    def _kill(self, name: str) -> None:
        what = f"{name} to exit after SIGKILL"
        if survivors := self.request(name, "kill")["left"]:
            pids = ", ".join(map(str, survivors))
            raise DeadlineExceeded(f"waited {SIGNAL_TIMEOUT:g} s for {what}; still alive: {pids}")
        wait_until(lambda: self.state(name) is NodeState.EXITED, SIGNAL_TIMEOUT, interval=0.02, what=what)
        self._addresses.drop(name)
        self._local_clients.kill(name)

    def state(self, name: str) -> NodeState:
        self.topology.node(name)
        if "ports" not in self.run.facts:
            return NodeState.ABSENT
        return NodeState(self.request(name, "state")["state"])

    def exit_status(self, name: str) -> ExitStatus:
        require_state(self, name, NodeState.EXITED, "read the exit code of")
        with contextlib.suppress(SupervisorGone):
            return ExitStatus(self.request(name, "exit_code")["code"])
        return ExitStatus()

    def main_pid(self, name: str) -> int:
        if (pid := self.request(name, "state")["pid"]) is None:
            raise LabError(f"{name} is not running")
        return int(pid)

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        """Return a node's output. It never has timestamps, because the supervisor does not record them."""
        self.topology.node(name)
        return self.read_chunks(name, "log") if "ports" in self.run.facts else b""

    def read_chunks(self, name: str, op: str, *, stop_after: float = math.inf, **fields: Any) -> bytes:
        """Read a file or log from a node's supervisor in chunks, to its end or until it exceeds `stop_after` bytes."""
        chunks: list[bytes] = []
        while not chunks or (len(chunks[-1]) == _CHUNK and len(chunks) * _CHUNK <= stop_after):
            result = self.request(name, op, offset=len(chunks) * _CHUNK, limit=_CHUNK, **fields)
            chunks.append(base64.b64decode(result["data"]))
        return b"".join(chunks)

    def reach(self, name: str, port: int) -> str:
        return self._addresses.get(name, port, lambda: (self.local_pid(name), self._resolve(name, port)))

    def _resolve(self, name: str, port: int) -> str:
        require_state(self, name, ALIVE, "reach")
        return format_address(self.address(name).host, self.actual_port(name, port))

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        argv = self._argv(name, argv)
        return run_to_end(self._start_program(name, argv), timeout, f"`{' '.join(argv)}` on {name}")

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return LineChannel(self._start_program(name, self._argv(name, argv)))

    def _start_program(self, name: str, argv: Sequence[str]) -> Program:
        require_state(self, name, NodeState.RUNNING, "run a program on")
        marks = {RUN: self.run.run_id, NODE: name, TOKEN: secrets.token_hex(8)}
        try:
            return self._spawn(name, marks, argv)
        except LabError as error:
            raise LabError(f"cannot run {argv[0]!r} on {name}: {error}") from error

    @property
    def files(self) -> Files:
        return HostedFiles(self)

    def _ports(self, name: str) -> dict[str, int]:
        """The ports that were assigned to a node, by their names."""
        self.root(name)
        return dict(zip(self.topology.node(name).ports, self.run.facts["ports"][name], strict=False))

    def actual_port(self, name: str, port: int) -> int:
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
            files=f"{self.root(name)}/nodes/{name}/files",
            peer_address=partial(self.peer_address, seen_from=name),
            state=self.files.state_path(name),
            volumes={spec.name: self.volume_path(name, spec) for spec in self.topology.volumes_of(name)},
            ports=self._ports(name),
            host=self._interface(name),
            address=self.peer_address(name),
            python=self._python(name),
        )

    def _environment(self, name: str) -> dict[str, str]:
        root = self.root(name)
        environment = launch.environment(self.topology, name, self._layout(name))
        environment |= launch.sdk_environment(environment, f"{root}/nodes/{name}/assertions")
        if clock_shift.enabled(self.run):
            environment |= clock_shift.environment(
                f"{root}/{clock_shift.LIBRARY}", f"{root}/nodes/{name}/clock"
            )
        return environment


class HostedFiles(Files):
    """Files that the supervisor reads and writes."""

    _driver: HostedDriver

    def state_path(self, name: str) -> str:
        return f"{self._driver.root(name)}/nodes/{name}/state"

    def volume_path(self, name: str, volume: str) -> str:
        return self._driver.volume_path(name, self.volume(name, volume))

    def read(self, name: str, path: str) -> bytes:
        self._driver.topology.node(name)
        try:
            return self._driver.read_chunks(name, "read", path=path)
        except LabError as error:
            raise LabError(f"cannot read {path} of {name}: {error}") from error

    def write(self, name: str, path: str, data: bytes) -> None:
        for offset in range(0, len(data) or 1, _CHUNK):
            chunk = base64.b64encode(data[offset : offset + _CHUNK]).decode()
            self._driver.request(name, "write", path=path, data=chunk, first=offset == 0)

    def exec_offline(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        result = self._driver.request(
            name, "run", argv=list(argv), seconds=timeout, timeout=timeout + HELLO_TIMEOUT
        )
        return Output(result["code"], *(base64.b64decode(result[stream]) for stream in ("stdout", "stderr")))


class HostedPausing(Pausing):
    def __init__(self, driver: HostedDriver) -> None:
        self._driver = driver

    def pause(self, name: str) -> None:
        require_state(self._driver, name, NodeState.RUNNING, "pause")
        if not self._driver.request(name, "pause")["still"]:
            self._driver.request(name, "resume")
            raise DeadlineExceeded(f"waited {SIGNAL_TIMEOUT:g} s for {name} to pause")

    def resume(self, name: str) -> None:
        require_state(self._driver, name, NodeState.PAUSED, "resume")
        self._driver.request(name, "resume")


class HostedClients(ProgramClients):
    _driver: HostedDriver

    def actual_port(self, name: str, port: int) -> int:
        return self._driver.actual_port(name, port)

    def place_files(self, name: str, files: Mapping[str, bytes]) -> str:
        return f"{self._driver.root(name)}/nodes/{name}/client"  # `prepare` has put them there


class HostedSdkOutput(SdkOutput):
    """Reads the output of the Antithesis SDK from hosted nodes.

    A node's file is next to its log, and so outside its state directory and its disk.
    """

    def __init__(self, driver: HostedDriver, *, local: bool) -> None:
        self.local = local
        self._driver = driver

    def read(self) -> Mapping[str, bytes | LabError]:
        outputs: dict[str, bytes | LabError] = {}
        for name in self._driver.topology.all_names:
            try:
                outputs[name] = self._driver.read_chunks(name, "assertions", stop_after=MAX_SDK_OUTPUT)
            except LabError as error:
                outputs[name] = error
        return outputs


class HostedClocks(Clocks):
    def __init__(self, driver: HostedDriver) -> None:
        self._driver = driver

    def why_unusable(self) -> str:
        return clock_shift.no_shift_reason(self._driver.run, self._driver.topology)

    def shift(self, name: str, shift: bytes) -> None:
        self._driver.request(name, "shift_clock", data=base64.b64encode(shift).decode())
