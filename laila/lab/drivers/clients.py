"""Starts the client program of a topology's `[client]` table, on the node or on this machine.

The program learns about its node from placeholders in its arguments, and from LAB_NODE, LAB_NUMBER and LAB_ADDRESS.
"""

from __future__ import annotations

import abc
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.drivers.base import LOOPBACK, Driver, NodeState, require_state
from laila.lab.drivers.capabilities import Clients
from laila.lab.remote import supervisor
from laila.lab.topology import HERE, ClientSpec
from laila.system.line_channel import LineChannel, LocalProgram


class ProgramClients(Clients):
    """Starts a client through `local` if it runs on this machine. Subclasses say how it gets onto a node."""

    def __init__(self, driver: Driver, local: LocalPrograms) -> None:
        self._driver = driver
        self._local = local

    def actual_port(self, name: str, port: int) -> int:
        """Return the number that a declared port has on the node."""
        return port

    @abc.abstractmethod
    def place_files(self, name: str, files: Mapping[str, bytes]) -> str:
        """Make the client's files available on a node, and return their directory."""

    def open_on_node(self, name: str, argv: Sequence[str], environment: Mapping[str, str]) -> LineChannel:
        """Start a program on a node, with additional environment variables."""
        return self._driver.open(name, with_marks(environment, argv))

    def open(self, name: str, number: int = 0) -> LineChannel:
        driver = self._driver
        if (spec := driver.topology.client) is None:
            raise BadConfig(
                f"the topology {driver.topology.name!r} has no [client], which says how to talk to its nodes"
            )
        require_state(driver, name, NodeState.RUNNING, "start a client of")
        port = spec.port or driver.topology.node(name).port
        files = read_files(spec)
        if spec.where == HERE:
            address = driver.client_address(name, port)
            argv, environment = client_command(spec, name, number, address, spec.directory)
            return self._local.open(name, argv, environment, spec.directory)
        address = f"{LOOPBACK}:{self.actual_port(name, port)}"
        directory = self.place_files(name, files)
        argv, environment = client_command(spec, name, number, address, directory)
        return self.open_on_node(name, argv, environment)


def with_marks(marks: Mapping[str, str], argv: Sequence[str]) -> list[str]:
    """Return a command that runs a program with these variables in its initial environment."""
    return ["env", *(f"{name}={value}" for name, value in marks.items()), *argv]


def read_files(spec: ClientSpec) -> dict[str, bytes]:
    """Read the client's files, by base name. Raises BadConfig if one is unreadable, or if two have the same name."""
    files: dict[str, bytes] = {}
    for file in spec.files:
        path = Path(spec.directory) / file
        if path.name in files:
            raise BadConfig(f"two of the client's files are named {path.name}")
        try:
            files[path.name] = path.read_bytes()
        except OSError as error:
            raise BadConfig(f"the client's file {path} cannot be read: {error.strerror}") from error
    return files


def client_command(
    spec: ClientSpec, node: str, number: int, address: str, files: str
) -> tuple[list[str], dict[str, str]]:
    """Return the client's arguments and environment. Braces that are not a known placeholder are left alone."""
    values = {"node": node, "number": str(number), "address": address, "files": files}
    argv = list(spec.argv)
    for name, value in values.items():
        argv = [argument.replace(f"{{{name}}}", value) for argument in argv]
    return argv, {f"LAB_{name.upper()}": values[name] for name in ("node", "number", "address")}


class LocalPrograms:
    """Clients that run on this machine. The run's id is in their environment, where `laila lab gc` finds it.

    Like a client on the node itself, one is killed when its node goes down, because a restart may change the address.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._programs: dict[str, list[LocalProgram]] = {}

    def open(
        self, node: str, argv: Sequence[str], environment: Mapping[str, str], directory: str = ""
    ) -> LineChannel:
        """Start a client of a node."""
        extra = {supervisor.RUN: self._run_id, "PYTHONUNBUFFERED": "1"}
        program = LocalProgram(argv, {**os.environ, **environment, **extra}, directory)
        alive = [other for other in self._programs.get(node, []) if other.process.poll() is None]
        self._programs[node] = [*alive, program]
        return LineChannel(program)

    def kill(self, node: str) -> None:
        """Kill all clients of a node."""
        for program in self._programs.pop(node, []):
            program.end()

    def kill_all(self) -> None:
        """Kill the clients of all nodes."""
        for node in list(self._programs):
            self.kill(node)
