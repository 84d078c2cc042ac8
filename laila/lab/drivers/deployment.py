"""What a driver knows about a user's deployment that its nodes cannot see for themselves.

The lab runs a copy of a compose project or of Kubernetes objects. The copy must write to no storage that outlives it,
so a driver replaces such storage or refuses to start, unless the user has allowed the real one.
"""

from __future__ import annotations

import abc
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.capabilities import Capability
from laila.lab.topology import Topology
from laila.system.host_port import format_address, split_address
from laila.system.line_channel import LineChannel

REAL_STORAGE_OPTION = "--use-real-storage"
REAL_STORAGE_VARIABLE = "LAILA_LAB_USE_REAL_STORAGE"
"""Set to 1, this environment variable has the effect of the option, also in pytest."""
CLIENT_MEMORY = 1 << 30
"""The bytes by which a node's memory limit is raised for the lab's clients."""
TIGHT_MEMORY = 256 << 20
"""A memory limit in bytes below which even the first client may not fit."""
_WRITTEN = "written_storage"


def uses_real_storage(topology: Topology) -> bool:
    """Whether the user has allowed writes to storage that outlives the run. Raises BadConfig."""
    value = os.environ.get(REAL_STORAGE_VARIABLE, "")
    if value not in ("", "0", "1"):
        raise BadConfig(f"{REAL_STORAGE_VARIABLE} must be 1 or 0, not {value!r}")
    return topology.preparation.uses_real_storage or value == "1"


def note_written(driver: Driver, storage: Iterable[str]) -> None:
    """Record that the run writes to storage that outlives it. Each item names one place, for people."""
    record(driver, **{_WRITTEN: list(dict.fromkeys((*written(driver), *storage)))})


def written(driver: Driver) -> list[str]:
    """Return the storage that outlives the run and may hold its data."""
    return list(driver.run.facts.get(_WRITTEN, ()))


def address_at(driver: Driver, name: str, port: int) -> str:
    """Return the address at which others dial this port of a node, unless the node advertises another one."""
    address = driver.peer_address(name)
    return (
        address if driver.topology.node(name).advertise else format_address(split_address(address)[0], port)
    )


@dataclass(frozen=True, slots=True)
class Storage:
    """What the real deployment has at one mount point of a node. The default is persistent, and tested as it is."""

    ephemeral: str = ""
    """Names the storage if its data ends with the container or the pod."""
    stand_in_for: str = ""
    """Names the real storage if the copy has something in its place that may behave differently."""
    unsafe: str = ""
    """Why files cannot be locked on the real storage, if its options or an earlier check say so."""
    directory: str = ""
    """The real directory of this machine, if the copy sees its files through an overlay."""
    hooks: tuple[str, ...] = ()
    """Names what runs when a node starts or stops and can write there, as in `the init container tidy`."""
    schedules: tuple[str, ...] = ()
    """Names the periodic jobs that can write there. A copy does not run them."""


@dataclass(frozen=True, slots=True)
class Entrance:
    """The way in which applications reach the nodes."""

    origin: str
    """Describes where such an application runs, as in `a pod with the label laila.peer=allowed`."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """Each `host:port` that it may dial, with a description such as `the Service laila`."""
    place: Mapping[str, str] = field(default_factory=dict)
    """What the driver needs to start a program there."""
    problem: str = ""
    """Why no application can get in, if the deployment's objects show that."""
    not_checked: str = ""
    """Why the lab cannot go this way."""
    copy: str = ""
    """The name of the application's `Copy` that runs there, if any."""
    has_volumes: bool = False
    """Whether a program there also gets the application's volumes, and runs as its user."""


@dataclass(frozen=True, slots=True)
class Copy:
    """One container of an application."""

    name: str
    """That of its service in the run, or of its pod."""
    volumes: Mapping[str, PurePosixPath] = field(default_factory=dict)
    """What it has at each mount point, as `Deployment.volumes` returns it."""
    why_private: str = ""
    """Why no other container can have these volumes."""


@dataclass(frozen=True, slots=True)
class Application:
    """A service, or a container of a workload, that is not one of the system's nodes."""

    title: str
    """As in `the service shop`."""
    key: str
    """What the driver needs to find it."""
    image: str = ""
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    mount_points: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    """The names of the secrets that it mounts."""
    is_running: bool = True
    """False for a workload that has no pod, such as a CronJob."""
    copies: tuple[Copy, ...] = ()
    """Its containers, of which there are several if it has replicas."""
    working_dir: str = ""
    """Empty if only its image knows it."""
    build: str = ""
    """How its image is built, if it is. Two services with the same build get images of different names."""


@dataclass(frozen=True, slots=True)
class Crash:
    """An exit of an application with an error, at a time on the lab's monotonic clock."""

    title: str
    at: float
    code: int
    output: str
    uptime: float = 0.0
    """The seconds for which it had run."""

    def __str__(self) -> str:
        said = f"; its last output: {self.output}" if self.output else ""
        return f"{self.title} exited with code {self.code}{said}"


@dataclass(frozen=True, slots=True)
class NodeLimits:
    """The limits that a deployment sets for a node. 0 means that the lab has not raised this one."""

    memory: int = 0
    """In bytes."""
    pids: int = 0
    """The number of processes and threads."""


class Deployment(Capability):
    """Reads a deployment's own description of its nodes, and runs programs where its applications run."""

    missing = "the nodes of the {driver} driver are not those of a deployment"

    @abc.abstractmethod
    def storage(self, name: str) -> Mapping[str, Storage]:
        """Return the storage at each mount point of a node."""

    @abc.abstractmethod
    def entrances(self, ports: Mapping[str, int]) -> Sequence[Entrance]:
        """Return the ways in which applications reach the nodes, given the port of each node."""

    @abc.abstractmethod
    def start_failure(self, *, allows_one_shots: bool = False) -> str:
        """Wait until all services or workloads of a copy are up. Returns why the real ones would not be, or else "".

        `docker compose up --wait` fails if a service ends that no other one awaits. `allows_one_shots` accepts that.
        """

    @abc.abstractmethod
    def applications(self) -> Sequence[Application]:
        """Return what a copy runs beside the nodes. Of a deployment that the lab has attached to, nothing."""

    @abc.abstractmethod
    def entrance_of(self, application: Application, ports: Mapping[str, int], copy: int = 0) -> Entrance:
        """Return the place from which one of an application's `copies` dials. The system knows the addresses."""

    @abc.abstractmethod
    def volumes(self, name: str) -> Mapping[str, PurePosixPath]:
        """Return what a node has at each mount point. Equal paths mean the same files, in any container of the copy."""

    @abc.abstractmethod
    def read(self, application: Application, path: str) -> str:
        """Return a small file that an application is given, such as its credential; empty if there is none."""

    @abc.abstractmethod
    def access(self, application: Application, node: str, path: str) -> str:
        """Say how an application can read what a node really has at this path, and what to do; empty if it cannot."""

    @abc.abstractmethod
    def open_application(self, entrance: Entrance, argv: Sequence[str]) -> LineChannel:
        """Start a program of the nodes' image in a container of its own, which has none of their files.

        If the program ends with an event of the deployment's `Life`, another call starts it at the same place.
        """

    def secret(self, name: str, key: str) -> str:
        """Return a value that the deployment keeps for its applications; empty if there is none."""
        return ""

    @abc.abstractmethod
    def is_inside(self, host: str, *, with_volume: bool = False) -> bool:
        """Whether a host name or IP address leads to a container that ends with the run.

        `with_volume` requires that it has a volume to write to, as a server does and a proxy does not.
        """

    @abc.abstractmethod
    def crashes(self) -> Sequence[Crash]:
        """Return those since `start_failure` has found the copy up, without the exits that the lab has asked for."""

    def is_at_rest(self, but: Collection[Application]) -> bool:
        """Whether the other applications are known to have finished their start. The answer may take a second."""
        return False

    @abc.abstractmethod
    def raise_limits(self, name: str, *, has_started: bool) -> NodeLimits:
        """Raise the limits of a node's container for the lab's clients, and return the deployment's own.

        Until the node `has_started`, only limits that leave no capacity for one client are raised, and only once the
        node has run within them. Calls may be repeated. If the limits cannot be changed, they stay as they are.
        """

    def hints(self, name: str) -> list[str]:
        """Return what the description of a node that does not work says about the cause."""
        return []
