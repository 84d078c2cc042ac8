"""The optional interfaces of drivers. `Driver.require(Clocks)` returns one, or raises `Unsupported`.

Whether a driver supports a capability can depend on the machine and the topology, and can change in `Driver.prepare`:
disks, for example, need root and loop devices, and formatting them can still fail. So `require` checks at every call.
Unless stated otherwise, `name` is the name of a node, and methods raise LabError on failure.

A driver has more optional interfaces than there are groups of faults. `Agents`, `Packets` and `Mounts` are separate,
because a machine can have one without the others, and so are `Disks`, `StateDisks` and `DiskThrottling`. Files are an
object that every driver has (`driver.files`).
"""

from __future__ import annotations

import abc
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface
from pathlib import Path
from typing import Any, ClassVar, Literal, Protocol

from laila.errors import LabError
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.drivers.linux.disks import LoopDisks
from laila.system.line_channel import LineChannel


class Unsupported(LabError):
    """The driver cannot do this on this machine. The message gives the reason and the remedy."""


class Capability(abc.ABC):
    """Base class of the optional interfaces."""

    missing: ClassVar[str]
    """The message for a driver that has no implementation; `{driver}` is replaced by the driver's name.
    Empty for a capability without methods that every driver has unless it says otherwise.
    """

    def why_unusable(self) -> str:
        """Hook for `Driver.require`: why this implementation cannot work here and what to do, or an empty string."""
        return ""


class Killing(Capability):
    """`Driver.kill` and `Driver.stop` are permitted."""

    missing = ""


class Shells(Capability):
    """`Driver.exec` can run shell scripts on the nodes."""

    missing = ""

    def why_missing(self, names: Sequence[str]) -> str:
        """Say which of these nodes has no shell; empty if none is known to lack one."""
        return ""


class Pausing(Capability):
    """Freezes nodes."""

    missing = "the {driver} driver cannot pause nodes; use --driver docker or process"

    @abc.abstractmethod
    def pause(self, name: str) -> None:
        """Freeze a running node, and every program that was started on it."""

    @abc.abstractmethod
    def resume(self, name: str) -> None:
        """Let a paused node continue."""


class Restarts(Capability):
    """Observes and applies restart policies, under which a node can start without a call of `Driver.start`."""

    missing = "nodes of the {driver} driver have no restart policy; use --driver compose"

    @abc.abstractmethod
    def started_at(self, name: str) -> str:
        """Return a value that identifies the node's latest start, or an empty string if it has none."""

    @abc.abstractmethod
    def restart_by_policy(self, name: str) -> bool:
        """Restart a node that exited on its own, if its policy says so. Returns whether it was restarted."""


class Clients(Capability):
    """Starts the client program that the topology's `[client]` table describes."""

    missing = "a topology with a [client] cannot use the {driver} driver"

    @abc.abstractmethod
    def open(self, name: str, number: int = 0) -> LineChannel:
        """Start a client of a running node. `number` distinguishes several clients of the same node.

        Raises BadConfig if the topology has no client, or if one of the client's files is missing.
        """


# -- assertions

SDK_VARIABLE = "ANTITHESIS_SDK_LOCAL_OUTPUT"
MAX_SDK_OUTPUT = 64 << 20
"""The maximum size in bytes of a service's file. Of a larger one, a driver need only read more than this."""


class SdkOutput(Capability):
    """Reads the files to which the Antithesis SDK writes the assertions of each service."""

    missing = "the {driver} driver does not collect assertions; use --driver compose, docker, process or ssh"
    local = False
    """Whether this process reads the files directly, which is cheap."""

    @abc.abstractmethod
    def read(self) -> Mapping[str, bytes | LabError]:
        """Return the file of each node and other service, running or not, or the error. A missing file is empty."""


# -- network


class Agents(Capability):
    """Starts fault agents (`laila.lab.remote.fault_agent`), which inject the faults of `Packets` and `Mounts`."""

    missing = (
        "nodes of the {driver} driver have no namespaces of their own for a fault agent; use --driver docker"
    )

    @abc.abstractmethod
    def open(self, name: str) -> LineChannel:
        """Start an agent as root in the node's namespaces. It undoes its faults when its input is closed.

        If `Packets.require_test_links` passes, `name` may be `Topology.test_name`. That agent runs in the network of
        this process, needs no root, and can only measure.
        """

    @abc.abstractmethod
    def can_reach(self, name: str) -> bool:
        """Whether the node's namespaces exist, so that its packet rules and mounts can still be in effect."""


@dataclass(frozen=True, slots=True)
class Interface:
    """A node's address in one subnet, and the address of its host in that subnet."""

    address: IPv4Interface | IPv6Interface
    gateway: IPv4Address | IPv6Address


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A port of a node's host that is forwarded to the node."""

    protocol: str
    number: int
    address: str = ""
    """The host address that the port is bound to; empty for all addresses."""


NO_TEST_LINKS = (
    "the lab can break the test's own links only to containers; use --driver docker or compose, or make the client a "
    "node"
)


class Packets(Capability):
    """Each node has its own network namespace, in which an agent can drop, delay and reject packets."""

    missing = "nodes of the {driver} driver have no address of their own; use --driver docker"
    forwards_ports = False
    """Whether this process reaches nodes only through `forwarded_ports`. `test_ips` and the test's agent then belong to
    its clients in the nodes' network, if it has any."""

    @abc.abstractmethod
    def ips(self, name: str) -> tuple[str, ...]:
        """Return the source addresses of the node's packets, as its peers see them."""

    def interfaces(self, name: str) -> tuple[Interface, ...]:
        """Return the interfaces through which a running node reaches its host. Empty if nodes publish no ports."""
        return ()

    def published_ports(self, name: str) -> tuple[PublishedPort, ...]:
        """Return the host ports through which other nodes may reach a running node. A restart can change them."""
        return ()

    def service_ports(self, name: str) -> tuple[tuple[str, int], ...]:
        """Return the protocol and number of each port of the node that others may dial through a virtual address."""
        return ()

    def forwarded_ports(self, name: str) -> tuple[int, ...]:
        """Return the ports at which the test's connections arrive over the node's own loopback interface."""
        return ()

    def subnets(self, name: str) -> frozenset[IPv4Network]:
        """Return the node's subnets: it reaches only the nodes that share one. Empty if they are not known."""
        return frozenset()

    def require_feature(self, feature: str) -> None:
        """Raise `Unsupported` if the agents are known to lack a feature, a key of `fault_agent.FEATURES`."""

    def require_test_links(self) -> None:
        """Raise `Unsupported` unless faults can act between the test's own process and the nodes."""
        raise Unsupported(NO_TEST_LINKS)

    def test_ips(self, name: str) -> tuple[str, ...]:
        """Return the source addresses that the test's packets may have, as a running node sees them.

        Other programs on the test's machine share them, and so do containers that dial a published port of the node.
        Raises `Unsupported` as `require_test_links` does.
        """
        raise Unsupported(NO_TEST_LINKS)


Pair = tuple[str, str]
"""A directed link: the names of the sending and the receiving node."""

# The outcomes of a connection attempt, spelled as the fault agent reports them.
CONNECTED = "connected"
REFUSED = "refused"
RESET = "reset"
TIMED_OUT = "timed out"


@dataclass(frozen=True, slots=True)
class Dial:
    """The result of a test connection: `connected` if all bytes arrived, with the round-trip time in seconds."""

    outcome: str
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        return self.outcome == CONNECTED

    def __str__(self) -> str:
        return self.outcome


class Pipe(Protocol):
    """Both ends of a test connection between two nodes."""

    def carry(self, sender: str, deadline: float, nbytes: int = 0) -> None:
        """Send `nbytes` bytes and a token from the end of the node `sender`, and wait for the token at the other end.

        Raises OSError, which is a TimeoutError once `time.monotonic()` has passed `deadline`.
        """

    def close(self) -> None:
        """Close both ends."""


class Links(Capability):
    """A proxy forwards every directed link between nodes, and can hold, cut or slow it without root."""

    missing = "the {driver} driver has no proxy between its nodes; use --driver process"

    @abc.abstractmethod
    def rule(self, id: str, pairs: Sequence[Pair], *, until: float = 0.0, **effect: Any) -> None:
        """Set a rule for the bytes that travel from the first to the second node of each pair, whichever one dialed.

        Rules add up, and the lowest bandwidth wins. Raises BadConfig for an unknown node.

        Args:
            id: The name of the rule. It replaces an existing rule with the same name.
            pairs: The affected links.
            until: When the rule expires, in seconds since the epoch. With 0, it ends when the driver is closed.
            **effect: `drop=True` holds the bytes back until the rule ends. `delay_ms` and `jitter_ms` delay them, in
                order. `kbit` limits all connections together, in kilobits per second. `reset=True` resets existing
                and new connections. `refuse=True` refuses the connections that the first node dials.
        """

    @abc.abstractmethod
    def clear(self, id: str) -> None:
        """Remove a rule, even one that another process has set. Does nothing if it has already ended."""

    @abc.abstractmethod
    def connections(self, id: str) -> int:
        """Return the number of connections that a rule has affected. Raises LabError if the rule has ended."""

    @abc.abstractmethod
    def traffic(self, id: str) -> Counter[Pair]:
        """For each pair of a rule, count the nodes' own connections that it has reset or on which the first node sent.

        Failed connection attempts are not counted, because the kernel answers them and the proxy never sees them.
        Raises LabError if the rule has ended.
        """

    @abc.abstractmethod
    def probe(self, src: str, dst: str, *, nbytes: int = 0, timeout: float = 2.0) -> Dial:
        """Connect from `src` to `dst`, send `nbytes` bytes and a token, and wait `timeout` seconds for a reply.

        The measured time excludes connecting. A new connection needs both directions, so it fails if one is dropped.
        """

    @abc.abstractmethod
    def flow(self, src: str, dst: str, *, timeout: float = 2.0) -> bool:
        """Whether bytes from `src` arrive at `dst`, regardless of the opposite direction.

        If this object has set the rule, the test uses a connection from before the rule, and otherwise a new one.
        """

    @abc.abstractmethod
    def pipe(self, source: str, target: str, deadline: float) -> Pipe:
        """Open a test connection and return both of its ends. Raises OSError, as connecting to a node would."""

    @abc.abstractmethod
    def route_test(self, test_name: str, target: str) -> None:
        """Let `Driver.client_address` lead through the proxy from now on. Only request faults apply to this link."""

    @abc.abstractmethod
    def requests(self, **arguments: Any) -> dict[str, Any]:
        """Run a command of `remote.exchanges.RequestRules`. Its rules end when the driver is closed."""


class AddressChanges(Capability):
    """The IP addresses of a stopped node can be given to something else, so that it starts with new ones."""

    missing = (
        "the nodes of the {driver} driver have no addresses that could change; use --driver docker or compose"
    )

    @abc.abstractmethod
    def obstacle(self, name: str) -> str:
        """Say why a node cannot get new addresses; empty if it can."""

    @abc.abstractmethod
    def addresses(self, name: str) -> Mapping[str, str]:
        """Return a running node's address in each of its networks."""

    @abc.abstractmethod
    def occupy(self, addresses: Mapping[str, str]) -> None:
        """Take these free addresses until the end of the run. Connections to them are refused."""


class Relays(Capability):
    """The connections to a node can run through a proxy that sees their requests. `interception` controls it."""

    missing = (
        "the {driver} driver has no proxy that could see requests; use --driver docker, compose or process"
    )
    loopback: ClassVar[bool] = False
    """Whether the test's connections arrive on the node's loopback interface."""

    def addresses_in_use(self) -> Mapping[str, Sequence[str]]:
        """For each subnet in which nodes get their addresses, return those in use. Empty if that is unknown."""
        return {}

    def bystanders(self) -> Collection[str]:
        """Return the addresses of the run's containers that are neither nodes nor started by a command."""
        return ()

    def forwards_from_inside(self, name: str) -> bool:
        """Whether connections to a published port come from the node's own address."""
        return False


# -- storage


class Mounts(Capability):
    """A directory of a node can be covered by a mount, or remounted read-only."""

    missing = "the {driver} driver cannot mount over a node's directories; use --driver docker"
    shared: ClassVar[bool] = False
    """Whether all nodes share this machine's mounts. If not, the node's agent does the mounting."""


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """A directory in which a node keeps data. `path` is as seen from the node."""

    node: str
    path: str
    disk: str = ""
    """The name of the directory's disk, if that disk loses power with the node."""
    why: str = ""
    """Why the directory does not lose power with the node, as the end of a sentence: `is a path on this machine`."""


class Disks(Capability):
    """Nodes keep data on disks of the lab, which can lose power. In a compose project, one such volume is enough."""

    missing = "nodes of the {driver} driver have no disks of their own; use --driver docker or process"
    devices: LoopDisks
    """The block devices. The disk that holds a node's state is named after the node."""

    @abc.abstractmethod
    def storage(self, names: Collection[str]) -> list[DataDirectory]:
        """Return where these running nodes keep data, and which disks lose power if all of these nodes do."""

    @abc.abstractmethod
    def host_path(self, name: str, path: str = "") -> Path:
        """Translate a path on a running or paused node, by default its state directory, to a path on this machine."""


class StateDisks(Capability):
    """Every node keeps its state on its own disk of a known size, which can be filled."""

    missing = Disks.missing
    devices: LoopDisks
    """The block devices. Each node's disk is named after the node."""


class DiskThrottling(Capability):
    """Slows down the writes to a node's own disk."""

    missing = Disks.missing

    @abc.abstractmethod
    def limit_writes(self, name: str, rate: int) -> None:
        """Limit a running node and the programs on it to `rate` bytes per second. 0 removes the limit."""


# -- clocks and resources


class Clocks(Capability):
    """Shifts the wall clock of one node, without changing any other clock."""

    missing = "the {driver} driver cannot shift clocks; use --driver docker or process"

    @abc.abstractmethod
    def shift(self, name: str, shift: bytes) -> None:
        """Shift the clock of the node's current and future programs. `shift` comes from `clock_shift.pack`."""


class ResourceLimits(Capability):
    """Limits the memory and the processes of a node, together with the programs on it."""

    missing = "the {driver} driver cannot limit memory or processes; use --driver docker or process"

    @abc.abstractmethod
    def usage(self, name: str) -> Usage:
        """Return the current usage and limits of a running node."""

    @abc.abstractmethod
    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        """Change the limits of a running or exited node. None leaves a limit unchanged, and 0 removes it.

        Args:
            name: The node.
            memory: Bytes of memory.
            swap: Bytes of memory and swap together. Defaults to `memory`.
            pids: The number of processes and threads.
        """


# -- scheduling


PodAction = Literal["evict", "delete", "roll", "scale", "delete-claims", "create-claims", "cordon"]


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod at one moment."""

    name: str
    uid: str
    machine: str
    """The name of the machine; empty while the pod is not scheduled."""
    ready: bool
    """Whether the pod is ready and not terminating."""
    terminating: bool
    unschedulable: bool
    rollout: str
    """The id of the `Pods.roll` that created the pod, if any."""
    progress: str
    """The pod's current activity, for messages."""

    def __str__(self) -> str:
        return f"{self.uid[:8]} on {self.machine or 'no machine'}"


@dataclass(frozen=True, slots=True)
class WorkloadStatus:
    """A StatefulSet or a Deployment at one moment."""

    name: str
    replicas: int
    """The desired number of pods."""
    pods: tuple[Pod, ...]
    rollout: str
    """The id of the workload's latest `Pods.roll`, if any."""
    held: int
    """How many of the first pods a rolling update skips: those below the partition, or all if it is paused."""
    on_delete: bool
    """Whether pods are updated only when somebody deletes them."""
    min_ready_seconds: int
    claim_prefixes: tuple[str, ...]
    """The names of the claims that the workload creates for each pod, without the ordinal."""
    first_ordinal: int

    def added_claims(self, replicas: int) -> list[str]:
        """Return the names of the additional claims that this number of replicas needs."""
        ordinals = range(self.first_ordinal + self.replicas, self.first_ordinal + replicas)
        return [f"{prefix}-{ordinal}" for prefix in self.claim_prefixes for ordinal in ordinals]


@dataclass(frozen=True, slots=True)
class VolumeClaim:
    """A persistent volume claim."""

    name: str
    uid: str
    owner: str = field(default="", compare=False)
    """The UID of the controller whose pod uses the claim."""
    manifest: dict[str, Any] | None = field(default=None, compare=False)
    """An empty claim to take this one's place; None if a StatefulSet creates that."""
    held_by: Sequence[str] = field(default=(), compare=False)
    """Other pods that would block the claim's deletion, such as that of a completed backup Job."""

    def __str__(self) -> str:
        return f"the claim {self.name} ({self.uid[:8]})"


class VolumeClaims(abc.ABC):
    """The persistent volume claims of `Pods`."""

    @abc.abstractmethod
    def of(self, name: str) -> list[VolumeClaim]:
        """Return the claims of a node's pod, except those that are shared with other pods or meant to be."""

    @abc.abstractmethod
    def find(self, claim_name: str) -> VolumeClaim | None:
        """Return the claim of this name, if there is one."""

    @abc.abstractmethod
    def delete(self, claim: VolumeClaim) -> None:
        """Request the deletion of a claim. It stays for as long as a pod uses it."""

    @abc.abstractmethod
    def finish_deletion(self, claim: VolumeClaim) -> bool:
        """If the claim was deleted, delete its owner's pods that still hold it, and then create its `manifest`.

        Call it until it returns True. Pods that are already terminating keep their grace period; others get a second.
        """


class Pods(Capability):
    """The nodes are pods, which a cluster places on machines and replaces.

    A `workload` is written as in `NodeSpec.workload`. No method waits for the cluster to act on a request.
    """

    missing = "nodes of the {driver} driver are not pods; this needs a system that runs on Kubernetes"
    claims: VolumeClaims

    @abc.abstractmethod
    def denied(self, actions: Sequence[PodAction]) -> str:
        """Say which permissions for these actions the user lacks; empty if none."""

    @abc.abstractmethod
    def pod(self, name: str) -> Pod | None:
        """Return the node's pod, or None while it has none."""

    @abc.abstractmethod
    def delete(self, pod: Pod, grace: int | None = None) -> None:
        """Delete a pod, like `kubectl delete pod`. `grace` replaces the seconds of its own grace period."""

    @abc.abstractmethod
    def evict(self, pod: Pod) -> str:
        """Request the eviction of a pod. Returns why it is refused for now; empty if it was accepted."""

    @abc.abstractmethod
    def pods_of(self, workload: str) -> tuple[Pod, ...]:
        """Return the pods of a workload by ordinal, including those that are terminating or are not nodes."""

    @abc.abstractmethod
    def exists(self, workload: str) -> bool:
        """Whether a workload still exists. Its owner may have uninstalled it since a crash of the lab."""

    @abc.abstractmethod
    def status(self, workload: str) -> WorkloadStatus:
        """Return the settings and the pods of a workload."""

    @abc.abstractmethod
    def roll(self, workload: str, rollout: str) -> None:
        """Start a rolling update by writing an id into the pod template. An empty id removes it."""

    @abc.abstractmethod
    def scale(self, workload: str, replicas: int) -> None:
        """Set the number of replicas, like `kubectl scale`."""

    @abc.abstractmethod
    def cordon(self, machine: str) -> None:
        """Mark a machine as unschedulable. Raises LabError if someone else has already cordoned it."""

    @abc.abstractmethod
    def cordoned(self) -> tuple[str, ...]:
        """Return the machines that this run has cordoned."""

    @abc.abstractmethod
    def uncordon(self, machines: Sequence[str]) -> None:
        """Uncordon these machines, if this run has cordoned them."""
