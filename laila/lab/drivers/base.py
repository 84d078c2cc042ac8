"""The interface that every driver implements. `capabilities` has the optional parts.

A driver owns one run: everything that it creates carries the run's id, and `remove` removes exactly that. A node that
is killed and restarted keeps its state. Every wait has a timeout, and its error says what it was waiting for.
"""

from __future__ import annotations

import abc
import enum
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.capabilities import Capability, DataDirectory, Unsupported
from laila.lab.drivers.run_registry import Run
from laila.lab.topology import PLAIN, Topology, VolumeSpec
from laila.lab.topology.passwords import Passwords
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output

Capabilities = dict[type[Capability], Capability | str]
"""For each interface, its implementation, or the reason why a driver never has one."""

LOOPBACK = "127.0.0.1"
SHARED_MACHINE = "nodes share this machine's network and files"
NO_RESOURCE_LIMITS = "the topology's memory, CPU and process limits are not applied"
_RECORD_LOCK = threading.Lock()


class NodeState(enum.Enum):
    ABSENT = "absent"
    RUNNING = "running"
    PAUSED = "paused"
    EXITED = "exited"


class NodeChange(enum.Enum):
    """What a driver has done to a node."""

    STARTED = "started"
    STOPPED = "stopped"
    KILLED = "killed"


ALIVE = (NodeState.RUNNING, NodeState.PAUSED)
DOWN = (NodeState.ABSENT, NodeState.EXITED)


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """The address of a node, and the ports that it actually has, by name. An IPv6 `host` has no brackets."""

    host: str
    ports: Mapping[str, int]

    @property
    def port(self) -> int:
        """The first port; 0 if none is known."""
        return next(iter(self.ports.values()), 0)

    def __str__(self) -> str:
        return format_address(self.host, self.port)


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """How a node exited."""

    code: int | None = None
    """The exit code, which is negative or 128+n after a signal; None if unknown."""
    oom: bool = False
    """Whether the kernel killed the node because it ran out of memory."""


class Driver(abc.ABC):
    """Creates, starts, stops and removes the nodes of one run.

    Methods take the name of a node. They raise BadConfig for an unknown name, and LabError on failure. As a context
    manager, a driver removes everything that it has created on exit.

    Example:
        with drivers.make(run, topology) as driver:
            driver.prepare()
            driver.start("node1")
            driver.require(Pausing).pause("node1")

    Args:
        run: The run's record, where the driver saves what it needs to find the nodes again.
        topology: The nodes and their volumes.
    """

    name: str
    volume_kinds: ClassVar[tuple[str, ...]] = (PLAIN,)
    """The kinds of volumes that a topology may have."""
    limitations: ClassVar[tuple[str, ...]] = ()
    """How the nodes differ from a real deployment, one sentence each, for the report."""
    needs_watchdog: bool = False
    """Whether a crashed run is removed at once, because others would suffer from it until `laila lab gc`."""
    borrowed: bool = False
    """Whether the nodes' machines or containers outlive the run, along with any fault that could not be undone."""

    def __init__(self, run: Run, topology: Topology) -> None:
        self.run = run
        self.topology = topology.completed()
        self.passwords = Passwords.of(self.topology)
        """What must not reach a run's directory. A driver adds the passwords in the user's files that it reads."""
        self.start_hooks: list[Callable[[], AbstractContextManager[None]]] = []
        """Context managers that are entered around every start of a node, so that faults can be reapplied."""
        self.change_listeners: list[Callable[[str, NodeChange], None]] = []
        """Functions that are called with a node's name as soon as the driver has started, stopped or killed it."""
        self._capabilities: Capabilities = {}

    def require[C: Capability](self, capability: type[C]) -> C:
        """Return this driver's implementation of an optional interface, such as `Pausing` or `Clocks`.

        Raises:
            Unsupported: The driver cannot do it on this machine. The message gives the reason and the remedy.
        """
        provided = self._capabilities.get(
            capability, capability.missing.format(driver=self.name) or capability()
        )
        if reason := provided if isinstance(provided, str) else provided.why_unusable():
            raise Unsupported(reason)
        assert isinstance(provided, capability)
        return provided

    # -- the run

    @abc.abstractmethod
    def prepare(self) -> None:
        """Create what the nodes share, such as files, volumes and a network. Starts no node."""

    @abc.abstractmethod
    def remove(self) -> list[str]:
        """Stop and delete everything that this run created, and nothing else. Returns what could not be removed."""

    @abc.abstractmethod
    def leftovers(self) -> list[str]:
        """List the resources of this run that still exist."""

    @abc.abstractmethod
    def describe(self) -> dict[str, str]:
        """Describe the environment for the report: versions, images and machines."""

    def hand_over(self) -> None:  # noqa: B027  most nodes need nothing of the lab to keep running
        """Have the nodes run on without a controller, as those of a persistent lab do. Raises LabError."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close this object's connections. The nodes keep running."""

    def __enter__(self) -> Driver:
        return self

    def __exit__(self, *exc: object) -> None:
        self.remove()
        self.close()

    # -- the lifecycle of a node

    @abc.abstractmethod
    def start(self, name: str) -> None:
        """Start a node that is absent or has exited. Returns once it is running, which may be before it is ready."""

    def wait_ready(self, name: str, timeout: float = 60.0) -> None:
        """Wait until a started node passes its health check, if it has one. Errors quote the end of its output."""
        require_state(self, name, NodeState.RUNNING, "wait for")

    @abc.abstractmethod
    def stop(self, name: str, grace: float = 10.0) -> int:
        """Send SIGTERM, and SIGKILL after `grace` seconds. Returns the exit code, as in `ExitStatus`."""

    @abc.abstractmethod
    def kill(self, name: str) -> None:
        """Kill the node and every program on it with SIGKILL, and wait until they are gone."""

    @abc.abstractmethod
    def state(self, name: str) -> NodeState:
        """Return the current state of a node."""

    @abc.abstractmethod
    def exit_status(self, name: str) -> ExitStatus:
        """Return the exit status of a node that has exited."""

    @abc.abstractmethod
    def main_pid(self, name: str) -> int:
        """Return the pid of a running node's main process, as programs on the node see it; 0 if unknown."""

    def refresh(self, name: str) -> None:  # noqa: B027  most drivers cache no state
        """Forget the cached state of a node, which another process may have changed."""

    def on_loss(self, name: str, fault: str, argv: Sequence[str]) -> None:  # noqa: B027  most machines cannot tell
        """Have a node's machine end a fault with this command if it loses the controller. An empty one cancels that."""

    def has_finished(self, name: str) -> bool:
        """Whether a node has turned out to be a one-shot service, which has done its work and exited."""
        return False

    def local_pid(self, name: str) -> int:
        """Return the pid of a node's main process if this process can see it in /proc, and otherwise 0."""
        return 0

    @abc.abstractmethod
    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        """Return the node's output across all restarts.

        With `timestamps`, each line starts with its time (RFC 3339), if the driver knows it.
        """

    def other_logs(self) -> dict[str, bytes]:
        """Return the output of the programs that run beside the nodes, such as a migration, by their names."""
        return {}

    # -- addresses

    @abc.abstractmethod
    def address(self, name: str) -> NodeAddress:
        """Return the node's own address. This machine may have no route to it: see `reach`."""

    @abc.abstractmethod
    def peer_address(self, name: str, seen_from: str = "") -> str:
        """Return the `host:port` that other nodes dial. Where each link has its own port, `seen_from` selects it."""

    @abc.abstractmethod
    def reach(self, name: str, port: int) -> str:
        """Return the `host:port` at which this machine reaches a port of a running or paused node. Cached."""

    def client_address(self, name: str, port: int) -> str:
        """Return the `host:port` that the user's clients dial. Request faults apply to it, unlike to `reach`."""
        return self.reach(name, port)

    def declared_ports(self, name: str) -> Collection[int]:
        """Return the ports that the topology or the user's files name for a node. It may listen on others too."""
        return self.topology.node(name).ports.values()

    def take_client_hint(self) -> str:
        """Say how the way to the nodes has made clients fail since the last call; empty if it has not."""
        return ""

    # -- programs and files on a node

    @abc.abstractmethod
    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """Run a program to completion on a running node, in the node's network and file system."""

    @abc.abstractmethod
    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        """Start a program on a running node, and return a channel to its input and output."""

    @property
    @abc.abstractmethod
    def files(self) -> Files:
        """The nodes' state directories and volumes."""


class Files(abc.ABC):
    """The state directories and volumes of a driver's nodes. All paths are as seen from the node."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    @abc.abstractmethod
    def state_path(self, name: str) -> str:
        """Return the node's state directory."""

    @abc.abstractmethod
    def read(self, name: str, path: str) -> bytes:
        """Read a file. `path` is relative to the node's state directory."""

    @abc.abstractmethod
    def write(self, name: str, path: str, data: bytes) -> None:
        """Write a file. `path` is relative to the node's state directory."""

    @abc.abstractmethod
    def exec_offline(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """Run a short program on the state directory of a paused or exited node, as the node's user."""

    def volume(self, name: str, volume: str) -> VolumeSpec:
        """Look up a volume of a node. Raises BadConfig if the node does not mount it."""
        mounted = self._driver.topology.volumes_of(name)
        for spec in mounted:
            if spec.name == volume:
                return spec
        names = ", ".join(spec.name for spec in mounted) or "none"
        raise BadConfig(f"{name} mounts no volume {volume!r}; it has {names}")

    def volume_path(self, name: str, volume: str) -> str:
        """Return the directory of a volume. Raises BadConfig if the node does not mount it."""
        return self.volume(name, volume).at

    def volume_caveat(self, volume: str) -> str:
        """Say why a volume lacks the size limit or read-only mode that the topology asks for; empty if it has it."""
        return str(self._driver.run.facts.get("volume_caveats", {}).get(volume, ""))


def unsupported_reason(driver: Driver, capability: type[Capability]) -> str:
    """Call `driver.require`, and return the message of its error, or an empty string if it succeeds."""
    try:
        driver.require(capability)
    except Unsupported as error:
        return str(error)
    return ""


def require_state(
    driver: Driver, name: str, states: NodeState | tuple[NodeState, ...], action: str
) -> NodeState:
    """Return the state of a node. Raises LabError ("cannot `action` …") unless it is one of `states`."""
    allowed = states if isinstance(states, tuple) else (states,)
    if (state := driver.state(name)) not in allowed:
        expected = " or ".join(candidate.value for candidate in allowed)
        raise LabError(f"cannot {action} {name}: it is {state.value}, not {expected}")
    return state


# -- for the implementations


def record(driver: Driver, **facts: Any) -> None:
    """Save facts in the run's record, where later commands find them."""
    with _RECORD_LOCK:
        driver.run = replace(driver.run, facts={**driver.run.facts, **facts})
        driver.run.save()


@contextmanager
def starting_node(driver: Driver, name: str) -> Iterator[None]:
    """Enter the driver's `start_hooks`. Every start of a node must happen inside this block."""
    with ExitStack() as stack:
        for hook in driver.start_hooks.copy():
            stack.enter_context(hook())
        yield
        announce(driver, name, NodeChange.STARTED)


def announce(driver: Driver, name: str, change: NodeChange) -> None:
    """Tell the driver's `change_listeners`. Every stop and every kill of a node must call this."""
    for listener in driver.change_listeners.copy():
        listener(name, change)


def topology_storage(driver: Driver, names: Collection[str]) -> list[DataDirectory]:
    """Implement `Disks.storage` for a driver whose nodes mount exactly what the topology lists."""
    topology = driver.topology
    files = driver.files
    storage = [DataDirectory(name, files.state_path(name), name) for name in names]
    for volume in topology.volumes:
        users = [name for name in topology.names if volume.mounted_by(name)]
        node = next((name for name in users if name in names), None)
        if node is None or volume.read_only_of:
            continue
        if volume in topology.disk_volumes:
            why = shared_with(set(users) - set(names))
        elif volume.networked:
            why = f"is a {volume.kind} volume, which is not on one of the lab's disks"
        else:
            why = "has a size limit, and is not on one of the lab's disks"
        storage.append(
            DataDirectory(node, files.volume_path(node, volume.name), "" if why else volume.disk, why)
        )
    return storage


def shared_with(others: Collection[str]) -> str:
    """Return `DataDirectory.why` for a volume that these other nodes or services mount; empty if there are none."""
    return f"is also mounted by {', '.join(sorted(others))}, whose power stays on" if others else ""
