"""The interface of all drivers.

A driver owns one run: everything that it makes carries the run's id, and `remove` removes exactly that. The topology
names the nodes. A node that is killed and started again keeps its state. `capabilities` lists in advance what a driver
can do. Every wait has a time limit, and its error names what it waited for.
"""

from __future__ import annotations

import abc
import enum
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import laila.lab.drivers.linux.cgroups as cgroups
from laila.common.host_port import format_address
from laila.common.line_channel import LineChannel, Output, Program, run_to_end
from laila.common.secret import new_secret
from laila.errors import BadConfig, LabError
from laila.lab.client_connection import RemoteClient
from laila.lab.drivers.address_cache import AddressCache
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.drivers.linux.disks import Disks
from laila.lab.run_registry import Run
from laila.lab.topology import PLAIN, NodeSpec, Topology, VolumeSpec

if TYPE_CHECKING:
    from laila.lab.drivers.process.proxy_control import ProxyControlClient

LOOPBACK = "127.0.0.1"
PEER_PORT = 7400
STATUS_PORT = 7480
SIZED = "has a size limit, and is on no disk of the lab"


@dataclass(frozen=True, slots=True)
class DriverCapabilities:
    """The properties of a driver's nodes."""

    isolated: bool = True
    """Each node has its own network address, and sees only its own files and the volumes that it mounts."""
    resource_limits: bool = True
    pods: bool = False
    """A scheduler places the nodes, and may replace them (`Driver.placement`)."""
    volume_kinds: tuple[str, ...] = (PLAIN,)

    def lines(self) -> list[str]:
        """One line for each limitation of this driver."""
        found = []
        if not self.isolated:
            found += ["nodes share this machine's network", "nodes share this machine's files"]
        if not self.resource_limits:
            found += ["the topology's limits of memory, CPU and processes are not applied"]
        return found


class FaultCapability(enum.Enum):
    """Driver features that faults need, besides starting, stopping and killing nodes. `Driver.lever` says why
    one is missing.
    """

    PAUSE = "pause"
    """A node can be frozen. Drivers have it unless they say otherwise."""
    PACKETS = "packets"
    """An agent with root rights in the node's own network namespace, with iptables."""
    LINKS = "links"
    """A proxy of the lab forwards every directed link, and can hold, cut or slow it (`Driver.links`)."""
    MOUNTS = "mounts"
    """An agent that can mount over a directory of the node, for this node alone."""
    DISK = "disk"
    """Each node's state is on its own disk of known size, which can be filled and can lose power."""
    CLOCK = "clock"
    """The node's wall clock can be shifted, without a change to other clocks."""
    LIMITS = "limits"
    """Memory and processes of a running node can be limited."""
    SLOW_DISK = "slow disk"
    """The writes to a node's own disk can be limited."""


class NodeState(enum.Enum):
    ABSENT = "absent"
    RUNNING = "running"
    PAUSED = "paused"
    EXITED = "exited"


ALIVE = (NodeState.RUNNING, NodeState.PAUSED)
DOWN = (NodeState.ABSENT, NodeState.EXITED)


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """The address at which peers reach a node, and the port of its status page. `host` has no brackets."""

    host: str
    port: int
    status_port: int

    def __str__(self) -> str:
        return format_address(self.host, self.port)


@dataclass(frozen=True, slots=True)
class Interface:
    """A node's address in one subnet, and the address of its host there."""

    address: IPv4Interface | IPv6Interface
    gateway: IPv4Address | IPv6Address


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A port of a node's host that leads to the node."""

    protocol: str
    number: int
    address: str = ""
    """The host's address at which it is published; empty for all of them."""


@dataclass(frozen=True, slots=True)
class Inside:
    """The addresses and the secret file with which a program beside a node reaches it, as that program sees them."""

    peer: str
    status: str
    secret_file: str


@dataclass(frozen=True, slots=True)
class Ending:
    """How a node ended."""

    code: int | None = None
    """Its exit code, negative or 128+n for a signal; None when it is not known."""
    oom: bool = False
    """The kernel killed it because memory ran out."""


@dataclass(frozen=True, slots=True)
class Storage:
    """A directory in which a node keeps data, as programs beside it see it."""

    node: str
    path: str
    disk: str = ""
    """The name of its disk, if it loses power with the node."""
    why: str = ""
    """Else the reason, as the end of a sentence: `is a directory of this machine`."""


class Driver(abc.ABC):
    """The nodes of one run. As a context manager it removes on exit what it made."""

    name: ClassVar[str]
    capabilities: ClassVar[DriverCapabilities]
    places: ClassVar[Mapping[str, str]]
    """The paths of `state` and `secret` in a node with files of its own."""
    guest: bool = False
    """Whether the nodes' machines or containers stay when the run is removed. A fault that could not be undone then
    stays too.
    """

    def __init__(self, run: Run, topology: Topology) -> None:
        self.run = run
        self.topology = topology
        self.around_start: list[Callable[[], AbstractContextManager[None]]] = []
        """Context managers that are entered for each start of a node, so that faults can follow it."""
        self._noting = threading.Lock()
        self._address_cache = AddressCache()

    # -- the run

    @classmethod  # noqa: B027  most take every topology
    def check(cls, topology: Topology) -> None:
        """Check that this driver can take a topology here, before anything is made. Raises BadConfig, LabError."""

    @abc.abstractmethod
    def prepare(self) -> None:
        """Make what the nodes share: secrets, volumes, a network. Starts no node."""

    @abc.abstractmethod
    def remove(self) -> list[str]:
        """End and delete all that this run made, and nothing else. Returns what could not be removed
        (empty: all is gone).
        """

    @abc.abstractmethod
    def remains(self) -> list[str]:
        """The things of this run that still exist."""

    # -- one node

    @abc.abstractmethod
    def start(self, name: str) -> None:
        """Start a node that is absent or has exited; its state stays. Returns when it runs, not when it is
        ready.
        """

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """The block in which a driver starts a node: see `around_start`."""
        with ExitStack() as stack:
            for manager in self.around_start.copy():
                stack.enter_context(manager())
            yield

    def restart_by_policy(self, name: str) -> bool:
        """Restart a node that exited by itself, if its restart policy says so. Returns whether it was restarted."""
        return False

    def started_at(self, name: str) -> str:
        """An id of the node's latest start, where something other than this run may restart it; else empty."""
        return ""

    def wait_ready(self, name: str, timeout: float = 60.0) -> None:
        """Wait until a started node works, as far as the driver can tell (by its health check, if it has one). Raises
        LabError with the last lines of its output.
        """
        self.need(name, NodeState.RUNNING, "wait for")

    @abc.abstractmethod
    def stop(self, name: str, grace: float = 10.0) -> int:
        """Send SIGTERM, wait up to `grace` seconds, then kill the node. Returns the exit code (negative or 128+n for a
        signal).
        """

    @abc.abstractmethod
    def kill(self, name: str) -> None:
        """Kill the node and every program beside it with SIGKILL. Returns when they are dead."""

    @abc.abstractmethod
    def pause(self, name: str) -> None:
        """Freeze the node and every program beside it."""

    @abc.abstractmethod
    def resume(self, name: str) -> None: ...

    @abc.abstractmethod
    def state(self, name: str) -> NodeState: ...

    @abc.abstractmethod
    def logs(self, name: str) -> bytes:
        """The node's whole output, of all its starts."""

    def timed_logs(self, name: str) -> bytes:
        """The same with the time (RFC 3339) before each line, if the driver knows when the node wrote it."""
        return self.logs(name)

    @abc.abstractmethod
    def address(self, name: str) -> NodeAddress: ...

    def inside(self, name: str) -> Inside:
        self.node(name)
        return Inside(f"127.0.0.1:{PEER_PORT}", f"127.0.0.1:{STATUS_PORT}", self.places["secret"])

    @abc.abstractmethod
    def door(self, name: str, seen_from: str = "") -> str:
        """The `host:port` at which other nodes dial this node; where each link has its own port, the one for
        `seen_from`.
        """

    def reach(self, name: str, port: int) -> str:
        """The `host:port` at which this machine reaches a port of a running or paused node, from a cache. Raises
        LabError for other nodes, and for a port that this machine does not reach.
        """
        return self._address_cache.get(name, port, self._reach, self._local_pid)

    def _local_pid(self, name: str) -> int:
        """The pid of the node's main process on this machine; 0 when there is none."""
        return 0

    def _reach(self, name: str, port: int) -> str:
        self.need(name, ALIVE, "reach")
        address = self.address(name)
        # The process driver chooses other ports.
        own = {PEER_PORT: address.port, STATUS_PORT: address.status_port}
        return format_address(address.host, own.get(port, port))

    # -- for faults

    def reached(self, name: str) -> bool:
        """Whether faults in the node's packets and mounts can still be in effect. They end with the node, or with its
        machine.
        """
        return self.state(name) in ALIVE

    def lever(self, lever: FaultCapability) -> str:
        """Why faults that need this capability cannot be done here, and what to do about it; empty when they can."""
        if lever is FaultCapability.SLOW_DISK:
            return self.lever(FaultCapability.DISK) or cgroups.hindrance(cgroups.IO)
        why = {FaultCapability.PAUSE: "", **self._levers}.get(lever, f"the {self.name} driver cannot do it")
        return why if isinstance(why, str) else why()

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        """The answers of `lever`, or functions that find them out."""
        return {}

    def ips(self, name: str) -> tuple[str, ...]:
        """The addresses from which the node's packets come, as its peers see them. Raises BadConfig without PACKETS."""
        raise BadConfig(f"nodes of the {self.name} driver have no address of their own")

    def interfaces(self, name: str) -> tuple[Interface, ...]:
        """The interfaces by which a running node reaches its host. Empty where no node has `published_ports`."""
        return ()

    def published_ports(self, name: str) -> tuple[PublishedPort, ...]:
        """The ports of the host by which other nodes may reach a running node. They can change when it restarts."""
        return ()

    def subnets(self, name: str) -> frozenset[IPv4Network]:
        """The subnets of a node: it reaches only nodes that share one. Empty when all nodes reach each other, and when
        the subnets are not known.
        """
        return frozenset()

    def lacks(self, feature: str) -> str:
        """Why the fault agent lacks a packet feature here (a key of `fault_agent.FEATURES`). Empty when it
        has the feature, or when only its use can show that.
        """
        return ""

    @property
    def links(self) -> ProxyControlClient:
        """The control of the links between nodes. Raises BadConfig without LINKS."""
        raise BadConfig(
            f"the {self.name} driver carries no links of its nodes: {self.lever(FaultCapability.LINKS)}"
        )

    @property
    def disks(self) -> Disks:
        """The disks that hold the nodes' state. Without DISK none of them is attached."""
        return Disks(self.run.path / "disks", self.topology.state_mib)

    @property
    def placement(self) -> Any:
        """The operations of the scheduler that places the nodes, a `kubernetes.placing.PodPlacement`. Raises BadConfig
        where there is none.
        """
        raise BadConfig(f"nodes of the {self.name} driver are not pods; use --driver kubernetes")

    def outside(self, name: str, path: str = "") -> Path:
        """A path of a running or paused node, as this process sees it; by default the state directory. Raises LabError
        where this process does not see it.
        """
        raise LabError(f"the files of {name} are not visible from outside it")

    def storage(self, names: Collection[str]) -> list[Storage]:
        """Where these running nodes keep data, and what a power loss of all of them does there. Raises LabError."""
        found = [Storage(name, self.state_path(name), name) for name in names]
        for volume in self.topology.volumes:
            mounting = [name for name in self.topology.names if volume.mounted_by(name)]
            node = next((name for name in mounting if name in names), None)
            if node is None or volume.read_only_of:
                continue
            if volume in self.topology.disk_volumes:
                why = shared_with(set(mounting) - set(names))
            else:
                why = f"is a {volume.kind} volume, on no disk of the lab" if volume.networked else SIZED
            found.append(Storage(node, self.volume_path(node, volume.name), "" if why else volume.disk, why))
        return found

    def agent(self, name: str) -> LineChannel:
        """Start the fault agent (`fault_agent`) as root in the node's namespaces. It undoes its faults when
        its input ends. Raises LabError without PACKETS and MOUNTS.
        """
        raise LabError(f"{name}: {self.lever(FaultCapability.PACKETS)}")

    def main_pid(self, name: str) -> int:
        """The pid of the node's main process, as programs beside it see it."""
        return 1  # the main process of a container

    def ending(self, name: str) -> Ending:
        """How an exited node ended, as far as the driver knows."""
        return Ending()

    def set_clock(self, name: str, shift: bytes) -> None:
        """Shift the wall clock of the node's programs, also of those that start later. `shift` comes from
        `clock_shift.pack`. Raises LabError without CLOCK.
        """
        raise LabError(f"{name}: {self.lever(FaultCapability.CLOCK)}")

    def usage(self, name: str) -> Usage:
        """The usage and limits of a running node. Raises LabError without LIMITS."""
        raise LabError(f"{name}: {self.lever(FaultCapability.LIMITS)}")

    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        """Limit a running or exited node, together with the programs beside it: `memory` in bytes, `swap` in bytes of
        memory and swap together (by default the same as `memory`), `pids` in processes and threads. 0 removes a limit.
        Raises LabError without LIMITS.
        """
        raise LabError(f"{name}: {self.lever(FaultCapability.LIMITS)}")

    def slow_disk(self, name: str, rate: int) -> None:
        """Limit a running node and the programs beside it to `rate` bytes a second written to the node's own disk; 0
        removes the limit. Raises LabError without SLOW_DISK.
        """
        raise LabError(f"{name}: {self.lever(FaultCapability.SLOW_DISK)}")

    # -- beside a node

    @abc.abstractmethod
    def _started(self, name: str, argv: Sequence[str], *, stdin: bool) -> Program:
        """Start a program beside a running node, in the node's network and file system. `laila` is on its PATH. It may
        have no input without `stdin`. Raises LabError.
        """

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """Run a program beside a node to its end."""
        program = self._started(name, argv, stdin=False)
        return run_to_end(program, timeout, f"`{' '.join(argv)}` beside {name}")

    @abc.abstractmethod
    def exec_at_state(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """Run a short program for a node that is paused or has exited. It runs as the node's user, and sees the state
        directory at `state_path`. Raises LabError.
        """

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        """Start a program beside a node, and return a channel to it."""
        return LineChannel(self._started(name, argv, stdin=True))

    def client(self, name: str, argv: Sequence[str] = (), wait: float = 30.0) -> RemoteClient:
        """Start a client program beside a node: `argv`, or by default laila's, which waits up to `wait` seconds for the
        node. Raises LabError.
        """
        return RemoteClient(self.open(name, argv or self.client_argv(name, wait)), name)

    def open_client(self, name: str, number: int = 0) -> LineChannel:
        """Start the topology's client program for a running node; `number` distinguishes several clients of one node.
        Raises BadConfig when the topology has no client or a file of it is missing, LabError when it cannot be started.
        """
        if self.topology.client is None:
            raise BadConfig(
                f"the topology {self.topology.name!r} has no [client], which says how its nodes are asked"
            )
        raise BadConfig(f"a topology with a [client] takes the compose driver, not the {self.name} driver")

    def client_argv(self, name: str, wait: float, connect: str = "") -> list[str]:
        """The command of laila's client program beside a node. `connect` replaces the node's own address."""
        inside = self.inside(name)
        node = ["--connect", connect or inside.peer, "--secret-file", inside.secret_file]
        return ["laila", "lab", "client", *node, "--status", inside.status, "--wait", f"{wait:g}"]

    @abc.abstractmethod
    def write(self, name: str, path: str, data: bytes) -> None:
        """Put a file into the node; `path` is relative to its state directory."""

    @abc.abstractmethod
    def read(self, name: str, path: str) -> bytes:
        """The bytes of a file; `path` is relative to the node's state directory."""

    def state_path(self, name: str) -> str:
        """The node's state directory, as programs beside it see it."""
        self.node(name)
        return self.places["state"]

    def volume_path(self, name: str, volume: str) -> str:
        """The directory of a volume, as programs beside that node see it. Raises BadConfig when the node
        mounts no such volume.
        """
        return self.volume(name, volume).at

    @abc.abstractmethod
    def describe(self) -> dict[str, str]:
        """Facts for the report: versions, image, where it ran."""

    # -- shared by all

    def note(self, **facts: Any) -> None:
        """Write facts into the run's record, where another command finds them."""
        with self._noting:
            self.run = replace(self.run, facts={**self.run.facts, **facts})
            self.run.save()

    def _new_secrets(self, *more: str) -> dict[str, str]:
        """The text of a new secret file for each secret of the topology and each of `more`, by name."""
        names = {*more, *(node.secret for node in self.topology.all_nodes)}
        return {name: new_secret() + "\n" for name in sorted(names)}

    def node(self, name: str) -> NodeSpec:
        return self.topology.node(name)

    def volume(self, name: str, volume: str) -> VolumeSpec:
        """A volume that the node mounts. Raises BadConfig when the node does not mount it."""
        mounted = self.topology.volumes_of(name)
        for spec in mounted:
            if spec.name == volume:
                return spec
        has = ", ".join(spec.name for spec in mounted) or "none"
        raise BadConfig(f"{name} mounts no volume {volume!r}; it has {has}")

    def hindrance(self, volume: str) -> str:
        """Why a volume differs from its description (no size limit, or not read-only); empty when it does not."""
        return str(self.run.facts.get("hindrances", {}).get(volume, ""))

    def need(self, name: str, state: NodeState | tuple[NodeState, ...], doing: str) -> NodeState:
        """The state of the node. Raises LabError unless it is that state, or one of them."""
        wanted = state if isinstance(state, tuple) else (state,)
        if (now := self.state(name)) not in wanted:
            others = " or ".join(one.value for one in wanted)
            raise LabError(f"cannot {doing} {name}: it is {now.value}, not {others}")
        return now

    def close(self) -> None:  # noqa: B027  most have nothing to let go of
        """Close the connections of this object; running nodes go on."""

    def __enter__(self) -> Driver:
        return self

    def __exit__(self, *exc: object) -> None:
        self.remove()
        self.close()


def shared_with(others: Collection[str]) -> str:
    """Why a volume that these other nodes or services use keeps its power; empty without any."""
    return f"is also mounted by {', '.join(sorted(others))}, whose power stays on" if others else ""


def node_environment(
    topology: Topology,
    name: str,
    door: Callable[[str], str],
    places: Mapping[str, str],
    *,
    advertise: str = "",
    interface: str = "0.0.0.0",  # noqa: S104  its peers are elsewhere
    ports: tuple[int, int] = (PEER_PORT, STATUS_PORT),
) -> dict[str, str]:
    """The environment variables that configure `laila node`. `door` returns the address at which the node dials a peer;
    its own one is advertised, if there is no other. `places` has the paths of `state` and `secret`, and of volumes that
    are not where the topology has them.
    """
    spec, volumes = topology.node(name), topology.volumes_of(name)
    places = {**{volume.name: volume.at for volume in volumes}, **places}
    ping = min(2.0, topology.dead_after / 3)
    environment = {
        "LAILA_NAME": spec.name,
        "LAILA_LISTEN": f"{interface}:{ports[0]}",
        "LAILA_ADVERTISE": advertise or door(name),
        "LAILA_STATUS": f"{interface}:{ports[1]}",
        "LAILA_SECRET_FILE": places["secret"],
        "LAILA_STATE_DIR": places["state"],
        "LAILA_PEERS": ",".join(map(door, spec.peers)),
        "LAILA_POOLS": ",".join(pool.text(places) for pool in spec.pools),
        "LAILA_LIMITS": f"dead_after={topology.dead_after:g},ping_interval={ping:g}",
    }
    if volumes:
        environment["LAILA_VOLUMES"] = ",".join(places[volume.name] for volume in volumes)
    if spec.replicas:
        environment["LAILA_REPLICAS"] = ",".join(replica.text(places) for replica in spec.replicas)
    if spec.access:
        environment["LAILA_ACCESS"] = ";".join(spec.access)
    return environment
