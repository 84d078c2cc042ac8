"""A node, as tests and their clients see it."""

from __future__ import annotations

import shlex
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Protocol

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.remote.fault_agent.probes import tcp_sockets
from laila.lab.run.client import address_lookup
from laila.lab.run.manual import ManualActions
from laila.lab.topology import ComposeSpec, KubernetesSpec
from laila.system.host_port import format_address
from laila.system.line_channel import Output

_FIRST_EPHEMERAL_PORT = 32768
"""Docker's resolver and the lab's own agents listen in a node's network too, on this port or a higher one."""


class LabOfNode(Protocol):
    """The part of a `Lab` that clients, roles and hooks use."""

    @property
    def nodes(self) -> dict[str, Node]: ...

    @property
    def driver(self) -> Driver: ...

    @property
    def manual(self) -> ManualActions: ...

    @property
    def ports(self) -> set[tuple[str, int]]: ...

    def fault(self, spec: str) -> AbstractContextManager[list[str]]: ...


class UnknownNode(KeyError):
    """A test has asked for a node that the lab does not have."""

    def __str__(self) -> str:
        return str(self.args[0])  # KeyError would quote it


class Nodes(dict[str, "Node"]):
    """The nodes of a lab by name. The KeyError for any other name says which nodes there are, and why."""

    def __init__(self, lab: LabOfNode) -> None:
        self._lab = lab
        self._topology = lab.driver.topology
        super().__init__({name: Node(name, lab) for name in self._topology.names})

    def __missing__(self, name: str) -> Node:
        message = f"there is no node {name!r}; the nodes are {', '.join(self)}"
        source = self._topology.source
        if renamed := [node.name for node in self._topology.nodes if node.service == name]:
            message += f". The service {name} is the node {renamed[0]!r}"
        elif isinstance(source, KubernetesSpec):
            message += (
                ". A pod is named after its Deployment or StatefulSet, with a number, and is a node unless "
                "`selector` or [[nodes]] leaves it out"
            )
        elif isinstance(source, ComposeSpec):
            message += (
                ". A service is not a node if its profile is inactive, if it has no network of its own, if it is a "
                "one-shot service, or if [[nodes]] in a topology file leaves it out (docs/test/drivers.md)"
            )
        raise UnknownNode(message)

    def doubt_about_address(self) -> str:
        """Say why a client cannot reach the applications, if none has asked for an address; otherwise empty."""
        topology = self._topology
        if self._lab.ports or topology.source.borrowed or topology.system_names == topology.names:
            return ""
        return "a service has an address of its own in each lab, so use self.nodes[NAME].address(PORT)"


@dataclass(frozen=True, slots=True)
class Node:
    """One node of a lab. All methods raise LabError when they fail.

    Example:
        def test_it_restarts(nodes):
            east = nodes["east"]
            east.kill()
            east.start()
            assert east.exec("myctl", "status").code == 0

    Attributes:
        name: The node's name in the topology.
        lab: The node's lab. Clients, roles and hooks reach the other nodes through `node.lab.nodes`.
    """

    name: str
    lab: LabOfNode

    def exec(self, *argv: str, timeout: float = 30.0) -> Output:
        """Run a program on the node.

        Args:
            *argv: The program and its arguments.
            timeout: How long to wait for it, in seconds.

        Returns:
            Its exit `code`, and its `stdout` and `stderr` as bytes.
        """
        self.lab.manual.note_command(self.name, f"exec {shlex.join(argv)}")
        return self.lab.driver.exec(self.name, argv, timeout=timeout)

    def address(self, port: int) -> str:
        """Return the `host:port` at which this machine reaches a port of the node.

        The address may change when the node restarts, so call this before each connection; the result is cached.

        Args:
            port: The port on which the node listens.

        Raises:
            LabError: The node is neither running nor paused. If a client's `invoke` raises this error before it can
                have sent anything, the operation counts as failed instead of unknown.
        """
        self.lab.ports.add((self.name, port))
        with address_lookup(self.name, partial(self._doubt_about, port)):
            return self.lab.driver.client_address(self.name, port)

    def _doubt_about(self, port: int) -> str:
        """Say why a connection to this port cannot succeed; empty if the node may just be starting."""
        declared = self.lab.driver.declared_ports(self.name)
        if declared and port not in declared:
            return f"{self.name} declares the port {', '.join(map(str, sorted(declared)))}, and not {port}"
        listeners = [(ip, own) for ip, own in self._listeners() if own == port or own < _FIRST_EPHEMERAL_PORT]
        if not listeners or any(own == port and not ip_address(ip).is_loopback for ip, own in listeners):
            return ""
        addresses = ", ".join(format_address(*listener) for listener in listeners)
        return f"{self.name} listens on {addresses}, and not on 0.0.0.0:{port}"

    def _listeners(self) -> list[tuple[str, int]]:
        """Return where an application listens, if this machine can tell. A database may open its ports one by one."""
        driver = self.lab.driver
        with suppress(LabError):
            if driver.topology.node(self.name).application and (pid := driver.local_pid(self.name)):
                sockets = tcp_sockets(listening=True, process=pid)
                return sorted({(ip, port) for ip, port, *_ in sockets})
        return []

    @property
    def state(self) -> str:
        """`running`, `paused`, `exited` or `absent`."""
        return self.lab.driver.state(self.name).value

    def logs(self) -> str:
        """Return everything that the node has written, across all its restarts."""
        return self.lab.driver.logs(self.name).decode("utf-8", "replace")

    def kill(self) -> None:
        """Kill the node with SIGKILL, along with every program that runs on it."""
        self.lab.manual.kill(self.name)

    def start(self) -> None:
        """Start the node again with the same state, reapply the active faults, and wait until it is ready.

        Under `pause`, `pids`, `nofile` or `oom` it cannot become ready, so the end of that fault waits for it instead.
        """
        self.lab.manual.start(self.name)

    def pause(self) -> None:
        """Freeze the node."""
        self.lab.manual.pause(self.name)

    def resume(self) -> None:
        """Resume the node after `pause`."""
        self.lab.manual.resume(self.name)

    def __str__(self) -> str:
        return self.name
