"""The state that a system keeps while the lab works on its nodes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Clients
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.faults.probes import connect_from, own_sources
from laila.lab.report.result import Summary
from laila.lab.run.client import Client
from laila.lab.run.client_programs import ProgramKey, Programs
from laila.lab.workloads.base import ClientId, Workload
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import wait_until


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The timeouts and minimum counts of a run.

    Args:
        ready_within: Seconds that a node may take to become ready.
        heal_within: Seconds that the system may take to recover from a fault.
        op_timeout: Seconds that one operation may take.
        min_operations: Operations of each workload that must begin in each fault-free phase of a trial.
    """

    ready_within: float = 60.0
    heal_within: float = 30.0
    op_timeout: float = 10.0
    min_operations: int = 10


class SystemSession:
    """A system's connection to its nodes during one run. `System.session` creates it, and the lab closes it.

    The lab tells the session when nodes start and stop. Subclass it to wait for readiness in your own way, or to keep
    connections to the nodes.

    Args:
        driver: The driver that runs the nodes.
        thresholds: The timeouts of the run.

    Example:
        ```python
        class MySession(SystemSession):
            def wait_ready(self, node):
                super().wait_ready(node)
                self.driver.exec(node, ["myctl", "wait-until-synced"])
        ```
    """

    def __init__(self, driver: Driver, thresholds: Thresholds) -> None:
        self.driver = driver
        self.thresholds = thresholds
        self.programs = Programs(self.open_program, thresholds.ready_within)
        """The client programs that are running."""
        self.skip_faults = False
        """Whether a step has ruled out faults. The trial then runs without any."""

    def wait_started(self, node: str) -> None:
        """Wait until a node is ready after its first start. Raises LabError if it does not become ready."""
        self.wait_ready(node)

    def wait_ready(self, node: str) -> None:
        """Wait until a node that was started is ready. Raises LabError if it does not become ready.

        A service is ready when its health check passes, and a command when its first port accepts connections.
        """
        spec = self.driver.topology.node(node)
        if spec.command and spec.ports:
            what = (
                f"{node} to listen on its port {next(iter(spec.ports))!r}; if it is only slow, raise `ready_within` in "
                "`System.thresholds`"
            )
            wait_until(lambda: self._listens(node, spec.port), self.thresholds.ready_within, what=what)
        self.driver.wait_ready(node, self.thresholds.ready_within)

    def _listens(self, node: str, port: int) -> bool:
        if self.driver.state(node) is NodeState.EXITED:
            last = self.driver.logs(node).decode("utf-8", "replace").strip().rpartition("\n")[2]
            raise LabError(f"{node} exited before it was ready; its last output: {last or 'nothing'}")
        try:
            host, port = split_address(self.driver.reach(node, port))
        except LabError:  # it has just exited, or this machine has no route to it and cannot tell
            return self.driver.state(node) is NodeState.RUNNING
        try:
            connect_from(own_sources(host), host, port, 1.0).close()
        except OSError:
            return False
        return True

    def survey(self) -> None:
        """Learn what only running nodes can tell, once all of them have started. It may replace `driver.topology`."""

    def attach(self, nodes: Sequence[str], *, healthy: bool) -> None:
        """Connect to nodes that were running before this session began. `healthy` is true if no fault is active."""

    def detach(self, node: str) -> None:
        """Close everything that is connected to a node, because the node is going down."""
        if not self.driver.topology.clients_outlive_nodes:
            self.programs.leave(node)

    def wait_settled(self) -> None:
        """Wait until the whole system has recovered after all faults were healed. Raises CheckFailed if it does not."""

    def client(self, kind: str, workload: Workload, client_id: ClientId) -> Client:
        """Return the client that runs a workload's operations. `kind` comes from `System.workloads`."""
        return self.programs.for_workload(client_id.node, kind, client_id.number, workload.name)

    def open_program(self, key: ProgramKey) -> RemoteClient:
        """Start a client program; by default the topology's `[client]`. Raises LabError if it cannot be started."""
        return RemoteClient(self.driver.require(Clients).open(key.node, key.number), key.node)

    def skip_reason(self, kind: str) -> str:
        """Return why a step has ruled out this kind of client, or ''. The trial leaves out its workloads."""
        return ""

    def causes(self) -> list[str]:
        """Return what the nodes and their driver know about a failure. The lab adds it to the first step that fails."""
        return [cause] if (cause := self.lack_of_memory()) else []

    def lack_of_memory(self) -> str:
        """Say which node is down because the kernel has killed it for lack of memory; empty if none is."""
        for node in self.driver.topology.names:
            with suppress(LabError):  # it has just been restarted
                if self.driver.state(node) is NodeState.EXITED and self.driver.exit_status(node).oom:
                    return f"{node} was killed for lack of memory; raise its memory limit"
        return ""

    def summary(self) -> Summary:
        """Return what the system's steps add to the report."""
        return Summary()

    def close(self) -> None:
        """End all client programs. The nodes keep running."""
        self.programs.close()
