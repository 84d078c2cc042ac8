"""Process faults: nodes are killed, paused or restarted.

They are proven through the driver, and the nodes' ports and main processes. While a node is down or paused, a port that
answered before must not answer. After healing, it must answer again. After a restart, the main process must be a
different one.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, ClassVar

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, NodeState, require_state
from laila.lab.drivers.capabilities import AddressChanges, Capability, Killing, Pausing
from laila.lab.faults import fault_journal
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    Miss,
    NodeFault,
    Option,
    start_exited,
)
from laila.lab.faults.probes import KILLED, PeerProbe, exit_message, incarnation, process_tree
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote import proc
from laila.system.runtime.concurrency import in_parallel

IGNORED = "did not exit within"
_FULL_SPEED_SECONDS = 0.05
"""Seconds for which clients work without pauses before a node dies. It is longer than their usual pauses."""
_INITS = ("docker-init", "podman-init", "tini", "tini-static", "dumb-init", "catatonit", "init")


def main_program(driver: Driver, name: str) -> str:
    """Name a node's main process, without its arguments. An init only passes signals on, so its child is named too."""
    try:
        main, *descendants = _local_processes(driver.local_pid(name)) or process_tree(driver, name)
    except LabError:  # the node has no shell
        return "an unknown program"
    if main.program in _INITS and descendants:
        return f"{main.program} with its child {descendants[0].program}"
    return main.program


def _local_processes(pid: int) -> list[proc.ProcessInfo]:
    """Return a process of this machine and its children, oldest first; nothing if it is not visible."""
    if (main := proc.process_info(pid)) is None:
        return []
    everyone = (proc.process_info(int(entry.name)) for entry in proc.PROC.glob("[0-9]*"))
    children = [process for process in everyone if process and process.parent == pid]
    return [main, *sorted(children, key=lambda child: child.started)]


class NodeProcesses:
    """Records the main processes and ports of a fault's nodes before the fault, and proves what has changed."""

    def __init__(self, fault: Fault) -> None:
        self._fault = fault
        self._driver = fault.driver
        self.ports: dict[str, PeerProbe] = {}
        """The probe of each port that answered before the fault."""
        self.previous: dict[str, str] = {}
        """The `incarnation` of each node before the fault."""

    def record(self, name: str, states: tuple[NodeState, ...] = (NodeState.RUNNING,)) -> None:
        """Record a node's process and port. Raises LabError unless it is in one of these states."""
        require_state(self._driver, name, states, self._fault.kind)
        self.previous[name] = incarnation(self._driver, name)
        if (port := PeerProbe.of(self._driver, name)) is not None:
            self.ports[name] = port

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Keep the clients at full load during a block that kills the nodes and their client programs.

        A system loses only its most recent writes: for PostgreSQL without `synchronous_commit`, up to the last 200 ms.
        """
        self._fault.context.set_full_speed(True)
        try:
            time.sleep(_FULL_SPEED_SECONDS)
            for name in self._fault.nodes:
                self._fault.context.before_kill(name)
            yield
        finally:
            self._fault.context.set_full_speed(False)

    def kill(self, name: str) -> None:
        self._driver.kill(name)
        self._fault.context.close_clients(name)

    def prove_state(self, state: NodeState, name: str) -> None:
        if (now := self._driver.state(name)) is not state:
            raise FaultHadNoEffect(f"{self._fault.spec}: {name} is {now.value}")

    def prove_still_down(self) -> str:
        """Check that nothing has restarted the nodes. Raises FaultHadNoEffect.

        Their ports prove nothing at this point, because other nodes may have taken over their addresses.
        """
        if started := [name for name in self._fault.nodes if self._driver.state(name) in ALIVE]:
            raise FaultHadNoEffect(
                f"{self._fault.spec}: something started {', '.join(started)} before the fault was over; end the fault "
                "instead, with for= or at the end of its block"
            )
        return f"{', '.join(self._fault.nodes)} still down"

    def prove_port_silent(self, name: str) -> str:
        """Check that the port does not answer any more. Raises FaultHadNoEffect."""
        if (port := self.ports.get(name)) is None:
            return "its port cannot be probed from here"
        now = self._fault.wait_for(port.silence, FaultHadNoEffect, f"the port of {name} to stop answering")
        return f"{port} answered in {port.before * 1000:.0f} ms before, {now}"

    def prove_running(self, name: str) -> str:
        """Check that the node runs and answers. Raises LabError."""
        self._fault.wait_until_running(name)
        return self._prove_answering(name, incarnation(self._driver, name))

    def _prove_answering(self, name: str, process: str) -> str:
        text = f"{name} runs" + (f" as {process}" if process else "")
        if name not in self.ports and not self._driver.topology.node(name).probe:
            return text
        problem = ""

        def probe() -> PeerProbe | None:
            nonlocal problem
            try:
                return PeerProbe.require(self._driver, name)
            except LabError as error:
                problem = str(error)
                return None

        port = self._fault.wait_for(probe, LabError, lambda: f"the port of {name} to answer ({problem})")
        return f"{text}, {port} answers in {port.before * 1000:.0f} ms"

    def prove_replaced(self, name: str) -> str:
        """Check that a new process is running and answers."""
        self._fault.wait_until_running(name)
        process = incarnation(self._driver, name)
        was = self.previous.get(name, "")
        text = self._prove_answering(name, process)
        if was and process == was:
            raise LabError(f"{self._fault.spec}: {name} still runs as {was}, as before")
        return f"{text} (before: {was})" if was else text


def restart_exited(driver: Driver, facts: Mapping[str, Any], kind: str) -> None:
    """Start the exited nodes of a fault of this kind, except those that another fault keeps down."""
    kinds = () if kind in fault_journal.KEEP_DOWN else fault_journal.KEEP_DOWN
    kept_down = fault_journal.affected(driver.run, kinds)
    start_exited(driver, [name for name in facts.get("nodes", ()) if name not in kept_down])


class Kill(NodeFault, kind="kill"):
    """Nodes are killed with SIGKILL; healing restarts them."""

    capability: ClassVar[type[Capability]] = Killing
    kills_clients = True
    abrupt = True
    may_stop_nodes = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._processes = NodeProcesses(self)

    def _snapshot(self, name: str) -> None:
        self._processes.record(name, ALIVE)

    def _inject_all(self) -> None:
        with self._processes.under_load():
            for name in self.nodes:
                self._processes.kill(name)

    def prove(self) -> str:
        """Check all nodes at once, because only a timeout shows that the port of a killed container is silent."""
        return "; ".join(in_parallel(self._prove_node, self.nodes).values())

    def _prove_node(self, name: str) -> str:
        """Check that the node has exited, and that its port does not answer."""
        self._processes.prove_state(NodeState.EXITED, name)
        was = f" (was {self._processes.previous[name]})" if self._processes.previous.get(name) else ""
        return f"{exit_message(self.driver, name)}{was}; {self._processes.prove_port_silent(name)}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self._processes.prove_still_down()

    def _prove_node_healed(self, name: str) -> str:
        return self._processes.prove_replaced(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        restart_exited(driver, facts, cls.kind)


class NewAddress(Kill, kind="new-address"):
    """Nodes are killed, and something else takes their IP addresses; healing restarts them with new ones."""

    capability = AddressChanges

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._before: dict[str, Mapping[str, str]] = {}

    def _snapshot(self, name: str) -> None:
        super()._snapshot(name)
        changes = self.driver.require(AddressChanges)
        if reason := changes.obstacle(name):
            raise FaultHadNoEffect(f"{self.spec}: {name} cannot move: {reason}")
        self._before[name] = changes.addresses(name)

    def _inject_all(self) -> None:
        super()._inject_all()
        for name in self.nodes:
            self.driver.require(AddressChanges).occupy(self._before[name])

    def _prove_node_healed(self, name: str) -> str:
        proof = super()._prove_node_healed(name)
        before = set(self._before[name].values())
        now = set(self.driver.require(AddressChanges).addresses(name).values())
        if before & now:
            raise FaultHadNoEffect(f"{self.spec}: {name} still has the address {min(before & now)}")
        return f"{proof}; it has moved from {', '.join(sorted(before))} to {', '.join(sorted(now))}"


class Pause(NodeFault, kind="pause"):
    """Nodes are frozen; healing resumes them."""

    freezes_clients = True
    may_stop_nodes = True
    capability = Pausing

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._processes = NodeProcesses(self)

    def _snapshot(self, name: str) -> None:
        self._processes.record(name)

    def _inject_into(self, name: str) -> None:
        self.driver.require(Pausing).pause(name)

    def _prove_node(self, name: str) -> str:
        """Check that the driver reports the node as paused, and that its port does not answer."""
        self._processes.prove_state(NodeState.PAUSED, name)
        return f"{name} is paused; {self._processes.prove_port_silent(name)}"

    def _reinject(self, name: str) -> bool:
        if self.driver.state(name) is NodeState.RUNNING:
            self._inject_into(name)
        return True

    def prove_again(self, masked: Mapping[str, str]) -> str:
        states = {name: self.driver.state(name) for name in self.nodes}
        if resumed := [name for name, state in states.items() if state is NodeState.RUNNING]:
            raise FaultHadNoEffect(
                f"{self.spec}: something resumed {', '.join(resumed)} before the fault was over"
            )
        return ", ".join(f"{name} is {state.value}" for name, state in states.items())

    def _prove_node_healed(self, name: str) -> str:
        return self._processes.prove_running(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Resume the paused nodes, and restart those that have exited.

        A failed resume is attempted up to three times.
        """
        for attempt in (1, 2, 3):
            for name in facts.get("nodes", ()):
                driver.refresh(name)  # another controller may have paused it
                if driver.state(name) is NodeState.PAUSED:
                    try:
                        driver.require(Pausing).resume(name)
                    except LabError:
                        if attempt == 3:
                            raise
        restart_exited(driver, facts, cls.kind)


class Restart(NodeFault, kind="restart"):
    """Nodes are shut down gracefully and restarted immediately."""

    grace = Option(30.0, "the time a node may take to shut down", " s", 0.1, 600)
    capability = Killing
    kills_clients = True
    may_stop_nodes = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._codes: dict[str, int] = {}
        self._processes = NodeProcesses(self)

    def _snapshot(self, name: str) -> None:
        self._processes.record(name, ALIVE)

    def _facts(self) -> dict[str, Any]:
        return {"previous": self._processes.previous}

    def inject(self) -> None:
        """Stop all nodes, then start all nodes."""
        super().inject()
        start_exited(self.driver, self.nodes)

    def _inject_into(self, name: str) -> None:
        self._codes[name] = self.driver.stop(name, self.grace)

    def _prove_node(self, name: str) -> str:
        """Check that the node exited by itself, and that another process runs in its place."""
        if name not in self._codes:
            raise FaultHadNoEffect(f"{self.spec}: {name} was not restarted")
        if (code := self._codes[name]) in KILLED:
            raise FaultHadNoEffect(
                f"{self.spec}: {name} {IGNORED} {self.grace:g} s and was killed; give it more "
                f"time with restart:grace=SECONDS, or use kill",
                Miss.IGNORED_SIGTERM,
            )
        was = self._processes.previous[name]
        now = incarnation(self.driver, name)
        if was and was == now:
            raise FaultHadNoEffect(f"{self.spec}: {name} still runs as {was}")
        new = f"it ran as {was} and runs as {now}" if was and now else "it was restarted"
        return f"{name} exited with code {code}; {new}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def _prove_node_healed(self, name: str) -> str:
        return self._processes.prove_replaced(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Complete the restart, because a node may still be shutting down."""
        for name, was in facts.get("previous", {}).items():
            if was and driver.state(name) is NodeState.RUNNING and incarnation(driver, name) == was:
                with suppress(LabError):  # it ended meanwhile
                    driver.stop(name)
        restart_exited(driver, facts, cls.kind)
