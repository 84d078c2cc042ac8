"""What a persistent lab looks like at one moment. The driver knows what runs, and a system's `Probe` how well."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, NodeState
from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.services import Service, Services
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext
from laila.lab.faults.restarts import restarted, start_ids
from laila.lab.faults.roles import Roles
from laila.system.runtime.concurrency import in_parallel


@dataclass(frozen=True, slots=True)
class NodeView:
    """One node. `state` is a `NodeState`, and None stands for what is not known."""

    name: str
    state: str
    started: str = ""
    """Changes with each start."""
    address: str = ""
    ports: Mapping[str, str] = field(default_factory=dict)
    """The address on the host of each published port."""
    page: str = ""
    """The URL of its status page."""
    ready: bool | None = None
    problem: str = ""
    """Why it is not ready, how it has exited, or how often it has crashed."""
    roles: tuple[str, ...] = ()
    lag: int | None = None
    """The number of log entries by which it is behind its leader."""
    peers: tuple[str, ...] = ()
    """The nodes to which it has a link, by its own account."""
    lists_peers: bool = False
    """Whether it has given that account."""
    is_peer: bool = False
    """Whether it is meant to have links to the others."""


@dataclass(frozen=True, slots=True)
class ActiveFault:
    id: str
    fault: str
    nodes: tuple[str, ...]
    seconds_left: float | None
    restarted: Sequence[str]
    """The nodes that have restarted since the fault was last applied, and may be free of it."""
    is_proven: bool = True
    """False while a command is still injecting it."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """How well the system works. `level` is good, warn or bad."""

    level: str
    text: str


@dataclass(frozen=True, slots=True)
class LabView:
    run_id: str
    driver: str
    topology: str
    seconds: float
    """The age of the lab."""
    nodes: Sequence[NodeView]
    services: Sequence[Service] = ()
    faults: Sequence[ActiveFault] = ()
    verdicts: Sequence[Verdict] = ()


@dataclass(frozen=True, slots=True)
class HeldLock:
    application: str
    name: str
    holder: str
    seconds: float
    waiters: int


class Probe:
    """Asks the nodes of a system how they are. This one serves any system, with the roles of its topology."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver

    def judges(self, name: str) -> bool:
        """Whether the verdicts of `examine` cover this node."""
        return False

    def examine(self, nodes: Sequence[NodeView]) -> tuple[Sequence[NodeView], Sequence[Verdict]]:
        """Return the nodes with what they say about themselves, and the verdicts on the system. Raises LabError."""
        driver = self.driver
        rng = random.Random(0)  # noqa: S311  a query draws nothing
        roles = Roles(FaultContext(driver, driver.topology.names, rng, wait_ready=driver.wait_ready))

        def roles_of(name: str) -> tuple[str, ...]:
            return tuple(role for role in driver.topology.roles if not roles.query(role, name))

        held = in_parallel(roles_of, [node.name for node in nodes])
        return [replace(node, roles=held[node.name]) for node in nodes], ()

    def entrances(self) -> Mapping[str, str]:
        """Return the address at which a program on this machine reaches each running node, while the driver is open."""
        return {}

    def locks(self) -> Sequence[HeldLock]:
        """Return the locks that are held. Raises a LailaError with the reason if they cannot be listed."""
        raise LabError("the lab can list only the locks of laila's nodes")

    def close(self) -> None:
        """Close the probe's own connections."""


def look(probe: Probe) -> LabView:
    """Look at the lab now. Raises LabError if its engine, cluster or machines do not answer."""
    driver = probe.driver
    run = driver.run
    described = in_parallel(lambda name: _describe(driver, name), driver.topology.names)
    nodes, verdicts = probe.examine(list(described.values()))
    services: Sequence[Service] = ()
    with suppress(Unsupported):
        services = driver.require(Services).others()
    others = [node for node in nodes if not probe.judges(node.name)]
    verdicts = [*verdicts, *_troubles(others, services)]
    faults = active_faults(driver, {node.name: node.started for node in nodes})
    age = time.time() - run.created
    return LabView(run.run_id, run.driver, driver.topology.name, age, nodes, services, faults, verdicts)


def _troubles(nodes: Sequence[NodeView], services: Sequence[Service]) -> Iterator[Verdict]:
    """Name what is wrong with the user's own nodes and services, so that a healthy store is not the only headline."""
    everything: list[NodeView | Service] = [*nodes, *services]
    if broken := [one.name for one in everything if one.ready is False]:
        yield Verdict("warn", f"not ready: {', '.join(broken)}")
    if crashed := [one.name for one in everything if one.ready is not False and one.problem]:
        yield Verdict("warn", f"has crashed: {', '.join(crashed)}")


def active_faults(driver: Driver, starts: Mapping[str, str]) -> list[ActiveFault]:
    """Return the faults that are not healed. `starts` are the nodes' current `start_ids`."""
    return [
        ActiveFault(
            entry.id,
            entry.spec,
            entry.nodes,
            round(entry.until - time.time(), 1) if entry.until else None,
            restarted(entry.starts, starts),
            is_proven=not entry.by,
        )
        for entry in fault_journal.open_entries(driver.run)
    ]


def _describe(driver: Driver, name: str) -> NodeView:
    driver.refresh(name)
    state = driver.state(name)
    node = NodeView(name, state.value, start_ids(driver, [name])[name])
    if state is NodeState.EXITED:
        with suppress(LabError):  # it has just been restarted
            node = replace(node, problem=_exit_of(driver, name))
    if state not in ALIVE:
        return replace(node, ready=False)
    with suppress(LabError):  # it is on no network
        address = driver.address(name)
        node = replace(node, address=str(address) if address.port else address.host)
    with suppress(LabError):  # the driver has no services, or the node has just been removed
        service = driver.require(Services).of_node(name)
        node = replace(node, ports=service.ports, ready=service.ready, problem=service.problem)
    return replace(node, ready=False) if state is NodeState.PAUSED else node


def _exit_of(driver: Driver, name: str) -> str:
    status = driver.exit_status(name)
    if status.oom:
        return "it ran out of memory"
    return "" if status.code is None else f"it exited with code {status.code}"
