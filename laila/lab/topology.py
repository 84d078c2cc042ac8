"""The parts of a lab as plain data: nodes, their pools, volumes, secrets and limits.

A topology says *what* runs, a driver says *how*. So there are no ports, containers or directories here: paths are
templates (`{state}` is the node's own state directory, `{shared}` the path of the volume of that name), and the driver
gives a node its address when it starts it. Two topologies are shipped; others come from TOML files with the same
fields.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol

from laila.errors import BadConfig

_NAME = re.compile(r"[a-z][a-z0-9-]{0,30}")
_POOL_KINDS = ("memory", "filesystem", "sqlite")
PLAIN = "docker"
"""The kind of a volume that the driver itself makes: one file system of one machine."""
NETWORK_KINDS = ("glusterfs", "glusterfs-default", "sshfs", "s3fs")
"""Volumes that the nodes serve and mount themselves, each with its own client. docs/lab/guide.md describes them."""
VOLUME_KINDS = (PLAIN, *NETWORK_KINDS)
MAX_NODES = 32
"""The most nodes. With more of them on one machine, a run would measure the machine."""


def _check_name(what: str, name: str) -> None:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise BadConfig(
            f"{what} name {name!r} must be lower-case letters, digits and '-', starting with a letter"
        )


def _filled(owner: str, path: str, places: Mapping[str, str]) -> str:
    """The path of this template."""
    try:
        return path.format_map(places)
    except KeyError as missing:
        raise BadConfig(f"{owner}: no volume {missing} in {path!r}") from None


@dataclass(frozen=True, slots=True)
class PoolSpec:
    """One pool of a node. `path` is a template such as `{state}/durable.sqlite`; empty for memory."""

    name: str
    kind: str
    path: str = ""

    def __post_init__(self) -> None:
        _check_name("pool", self.name)
        if self.kind not in _POOL_KINDS:
            raise BadConfig(f"pool {self.name!r}: kind {self.kind!r} is none of {', '.join(_POOL_KINDS)}")
        if (self.kind == "memory") == bool(self.path):
            raise BadConfig(
                f"pool {self.name!r}: a {self.kind} pool {'has no' if self.path else 'needs a'} path"
            )

    def text(self, places: Mapping[str, str]) -> str:
        """The pool in the syntax of the node's configuration: `durable=sqlite:/var/lib/laila/durable.sqlite`."""
        path = _filled(f"pool {self.name!r}", self.path, places)
        return f"{self.name}={self.kind}{':' * bool(path)}{path}"


@dataclass(frozen=True, slots=True)
class ReplicaSpec:
    """A replica that a node serves to its peers. `path` is a template such as `{state}/replica`."""

    name: str
    path: str

    def __post_init__(self) -> None:
        _check_name("replica", self.name)
        if not self.path:
            raise BadConfig(f"replica {self.name!r} needs a path")

    def text(self, places: Mapping[str, str]) -> str:
        """The replica in the syntax of the node's configuration: `store=/var/lib/laila/replica`."""
        return f"{self.name}={_filled(f'replica {self.name!r}', self.path, places)}"


@dataclass(frozen=True, slots=True)
class VolumeSpec:
    """A volume that several nodes mount, at `at` in containers. A node's own state is not listed as a volume."""

    name: str
    at: str
    nodes: tuple[str, ...] = ()
    """The nodes that mount it; empty means every node."""
    kind: str = PLAIN
    size_mib: int = 0
    """Its size limit in MiB, if the driver can set one; 0 means no limit."""
    read_only_of: str = ""
    """The name of another volume, which this one mounts a second time, read-only. Empty: a volume of its own."""

    def __post_init__(self) -> None:
        _check_name("volume", self.name)
        if self.size_mib < 0 or (self.size_mib and (self.networked or self.read_only_of)):
            raise BadConfig(f"volume {self.name!r}: only a {PLAIN} volume has a size, of 1 MiB or more")
        if not self.at.startswith("/"):
            raise BadConfig(f"volume {self.name!r}: `at` must be an absolute path, not {self.at!r}")
        if self.kind not in VOLUME_KINDS:
            raise BadConfig(f"volume {self.name!r}: kind {self.kind!r} is none of {', '.join(VOLUME_KINDS)}")

    @property
    def networked(self) -> bool:
        """Whether nodes serve it to other nodes, so that each has its own view of it."""
        return self.kind in NETWORK_KINDS

    @property
    def ordinary(self) -> bool:
        """Whether it is writable and has no size limit."""
        return not self.size_mib and not self.read_only_of

    @property
    def disk(self) -> str:
        """The name of its disk. The dot keeps it apart from the nodes' disks, as node names have no dot."""
        return f"volume.{self.name}"

    def mounted_by(self, node: str) -> bool:
        return not self.nodes or node in self.nodes


@dataclass(frozen=True, slots=True)
class Resources:
    """The limits of one node, if the driver can set them. Memory in MiB."""

    memory_mib: int = 512
    cpus: float = 1.0
    pids: int = 256

    def __post_init__(self) -> None:
        if self.memory_mib < 64 or self.cpus <= 0 or self.pids < 16:
            raise BadConfig(f"a node cannot run within {self}")


STORE = "store"
"""The replicated store of the topology `replicated`; each node serves one replica of it."""
DEFAULT_REPLICAS = (ReplicaSpec(STORE, "{state}/replica"),)
DEFAULT_POOLS = (
    PoolSpec("scratch", "memory"),
    PoolSpec("durable", "sqlite", "{state}/durable.sqlite"),
    PoolSpec("files", "filesystem", "{state}/files"),
)


@dataclass(frozen=True, slots=True)
class HostSpec:
    """A machine that a node runs on, for the ssh driver. Its host key must be in `known_hosts` (an OpenSSH file)."""

    address: str
    port: int = 22
    user: str = "root"
    key: str = ""
    """A private key file; empty: the keys of the SSH agent and of ~/.ssh."""
    known_hosts: str = ""
    """Empty: ~/.ssh/known_hosts. An unknown host key is refused."""
    home: str = ""
    """The directory for the lab's files on that machine; empty: below the user's home directory."""
    python: str = "python3"
    """The Python interpreter on that machine that has laila and runs its nodes."""
    inner: str = ""
    """Its address for the other nodes, if they need a different one."""

    def __post_init__(self) -> None:
        if not self.address or not 0 < self.port < 65536:
            raise BadConfig(
                f"a host needs an address and a port from 1 to 65535, not {self.address!r}:{self.port}"
            )


BESIDE, HERE = "beside", "here"


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """A client program of a system that is not laila: it takes operations as JSON lines (docs/lab/clients.md)."""

    argv: tuple[str, ...]
    """The command. `{node}`, `{address}` (host and port of the node, as seen from the client), `{files}` (the directory
    of the client's files) and `{number}` (of the client beside its node) are replaced.
    """
    where: str = BESIDE
    """`beside`: inside each node's container or host. `here`: on this machine, once for each node."""
    port: int = 0
    """The node's port that `{address}` means."""
    workloads: tuple[str, ...] = ("register",)
    """Each is `NAME[:OPTION=VALUE]…`."""
    files: tuple[str, ...] = ()
    """Files of this machine that the client needs beside a node. They are copied there, into a directory of the lab."""
    directory: str = ""
    """The base directory of `files`, and the working directory of a client on this machine: the topology file's own."""

    def __post_init__(self) -> None:
        if not self.argv or self.where not in (BESIDE, HERE):
            raise BadConfig(f"a client needs argv, and where = {BESIDE!r} or {HERE!r}, not {self.where!r}")
        if not 0 <= self.port < 65536:
            raise BadConfig(f"a client's port is 1 to 65535, not {self.port}")


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The cluster and the storage of the kubernetes driver. Empty: the defaults of the kubeconfig and the cluster."""

    context: str = ""
    kubeconfig: str = ""
    """The kubeconfig file; empty: the one that KUBECONFIG names."""
    storage_class: str = ""
    """The storage class for the nodes' state; empty: the cluster's default, or a directory deleted with the pod."""
    shared_class: str = ""
    """The storage class for volumes, with ReadWriteMany."""


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node. Nodes with the same `secret` share it. `peers` are the nodes that it dials."""

    name: str
    pools: tuple[PoolSpec, ...] = DEFAULT_POOLS
    secret: str = "main"  # noqa: S105  a name, not a secret
    peers: tuple[str, ...] = ()
    access: tuple[str, ...] = ()
    """Access rules of one line each, in the syntax of the node's configuration."""
    replicas: tuple[ReplicaSpec, ...] = ()
    host: HostSpec | None = None
    """The machine that it runs on, for the ssh driver."""
    service: str = ""
    """Its service in the compose file, if that has another name."""
    state: str = ""
    """The directory of its state, if it is not a laila node; empty: the mount point of its only volume."""

    def __post_init__(self) -> None:
        _check_name("node", self.name)
        _check_name("secret", self.secret)
        for what, names in (("pool", self.pools), ("replica", self.replicas)):
            if len({one.name for one in names}) != len(names):
                raise BadConfig(f"node {self.name!r} names a {what} twice")

    def pool(self, name: str) -> PoolSpec | None:
        return next((pool for pool in self.pools if pool.name == name), None)

    def replica(self, name: str) -> ReplicaSpec | None:
        return next((replica for replica in self.replicas if replica.name == name), None)


class Configurator(Protocol):
    """The part of a `laila.lab.run.system.System` that a topology needs."""

    name: ClassVar[str]

    def complete(self, topology: Topology) -> Topology: ...


@dataclass(frozen=True, slots=True)
class Topology:
    """Nodes and their volumes. `stranger` has the wrong secret; a check lets it dial the other nodes."""

    name: str
    nodes: tuple[NodeSpec, ...]
    stranger: NodeSpec
    volumes: tuple[VolumeSpec, ...] = ()
    resources: Resources = Resources()
    image: str = "laila-node:dev"
    dead_after: float = 5.0
    """Seconds within which a node must see that a peer is gone."""
    volumes_image: str = "laila-volumes:dev"
    """The image for nodes that mount a network volume: it also has the programs of the file systems."""
    state_mib: int = 0
    """If not 0, each node's state is on its own disk of this size (MiB), which can be full or lose power. Then each
    plain volume without a size is on its own disk, too.
    """
    clocks: bool = False
    """Whether nodes are started so that their wall clocks can be shifted."""
    compose: tuple[str, ...] = ()
    """The compose files whose services are the nodes, or the directory in which compose finds them."""
    client: ClientSpec | None = None
    """If given, the nodes are not laila's, and this client works on them."""
    cluster: ClusterSpec = ClusterSpec()
    attach: str = ""
    """The name of a running compose project. Its services are the nodes, and they keep running when the run ends."""
    theirs: bool = False
    """Whether the nodes are foreign though there is no client: a user's test works on them. For a topology file, the
    services show whether they are.
    """
    faults: str = ""
    """The schedule of a check that names no faults; empty: the usual ones."""
    duration: float = 0.0
    """Seconds of a fault without `for`; 0: see `durations`."""
    roles: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """By name, a command that exits with 0 beside a node that has this role: a text for `sh -c`, or a list of words."""
    hooks: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """By name, the command of an operator's step, in the same forms."""
    profiles: tuple[str, ...] = ()
    """The active profiles of the compose files; empty: those of COMPOSE_PROFILES."""
    system: Configurator | None = field(default=None, compare=False)
    """The `System` that runs on the nodes; None if the topology itself says everything about it."""

    def __post_init__(self) -> None:
        _check_name("topology", self.name)
        names = self.all_names
        least = 1 if self.foreign else 2
        if not least <= len(self.nodes) <= MAX_NODES:
            raise BadConfig(f"a topology has {least} to {MAX_NODES} nodes, not {len(self.nodes)}")
        if self.profiles and not self.compose:
            raise BadConfig('`profiles` belongs to a compose file: write `compose = "FILE"` too')
        if len(set(names)) != len(names):
            raise BadConfig(f"two nodes of {self.name!r} have the same name: {', '.join(names)}")
        if not 0.5 <= self.dead_after <= 600:
            raise BadConfig(f"dead_after must be 0.5 to 600 seconds, not {self.dead_after}")
        for node in self.all_nodes:
            if missing := [peer for peer in node.peers if peer not in names or peer == node.name]:
                raise BadConfig(f"node {node.name!r} cannot dial {', '.join(missing)}")
        if not 0 <= self.duration <= 86_400:
            raise BadConfig(f"duration must be 0 to 86400 seconds, not {self.duration}")
        for name, command in (*self.roles.items(), *self.hooks.items()):
            _check_name("role or hook", name)
            if not (isinstance(command, str | list) and command and all(isinstance(w, str) for w in command)):
                raise BadConfig(f"the command of {name!r} is a text or a list of words, not {command!r}")
        self.check_roles(self.roles)
        self._check_volumes()

    def check_roles(self, roles: Iterable[str]) -> None:
        """Raise BadConfig for a role whose name means something else in a schedule."""
        for role in roles:
            _check_name("role", role)
            if role in (*self.names, "most", "healed") or role.startswith(("new-", "every-")):
                raise BadConfig(
                    f"give the role {role!r} another name: not that of a node, not most or healed, and not one that "
                    "begins with new- or every-"
                )

    def _check_volumes(self) -> None:
        if len({volume.name for volume in self.volumes}) != len(self.volumes):
            raise BadConfig(f"topology {self.name!r} names a volume twice")
        for volume in self.volumes:
            known = self.names if volume.networked else self.all_names
            if missing := [node for node in volume.nodes if node not in known]:
                raise BadConfig(f"volume {volume.name!r} cannot be mounted by {', '.join(missing)}")
            originals = [other.name for other in self.volumes if not other.read_only_of]
            if volume.read_only_of and volume.read_only_of not in originals:
                raise BadConfig(f"volume {volume.name!r} mounts an unknown volume, {volume.read_only_of!r}")
        networked = [volume.name for volume in self.volumes if volume.networked]
        if len(networked) > 1:
            raise BadConfig(f"a topology has one network volume, not {' and '.join(networked)}")

    @property
    def foreign(self) -> bool:
        """Whether the nodes are not laila's."""
        return self.theirs or self.client is not None

    @property
    def durations(self) -> tuple[float, float]:
        """The range of seconds of a fault without `for`. Other systems get the time to notice it, and so to fail over;
        laila's nodes have no leader.
        """
        if self.duration:
            return self.duration, self.duration
        noticing = self.dead_after if self.foreign else 0.0
        return noticing + 1.0, noticing + 3.0

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(node.name for node in self.nodes)

    @property
    def all_nodes(self) -> tuple[NodeSpec, ...]:
        """The nodes and the stranger."""
        return (*self.nodes, self.stranger)

    @property
    def all_names(self) -> tuple[str, ...]:
        return tuple(node.name for node in self.all_nodes)

    def node(self, name: str) -> NodeSpec:
        for node in self.all_nodes:
            if node.name == name:
                return node
        raise BadConfig(f"topology {self.name!r} has no node {name!r}; it has {', '.join(self.names)}")

    @property
    def disk_volumes(self) -> tuple[VolumeSpec, ...]:
        """Volumes on their own disk, which loses power together with the nodes that mount it."""
        plain = (v for v in self.volumes if v.ordinary and not v.networked)
        return tuple(plain) if self.state_mib else ()

    def volumes_of(self, name: str) -> tuple[VolumeSpec, ...]:
        """The volumes that a node mounts. The stranger gets no network volume: the other nodes serve it."""
        inside = self.node(name) is not self.stranger
        return tuple(v for v in self.volumes if v.mounted_by(name) and (inside or not v.networked))

    def network_volume_of(self, name: str) -> VolumeSpec | None:
        return next((volume for volume in self.volumes_of(name) if volume.networked), None)

    def image_of(self, name: str) -> str:
        return self.image if self.network_volume_of(name) is None else self.volumes_image

    @property
    def images(self) -> tuple[str, ...]:
        """All images that the nodes need, each once."""
        return tuple(dict.fromkeys(map(self.image_of, self.all_names)))

    @property
    def common_volume(self) -> VolumeSpec | None:
        """The first volume without a size limit that every node mounts."""
        return next((v for v in self.volumes if v.ordinary and all(map(v.mounted_by, self.names))), None)

    def directed_links(self) -> tuple[tuple[str, str], ...]:
        """Every ordered pair of nodes: (the node that lists, the peer that is listed)."""
        return tuple((a, b) for a in self.names for b in self.names if a != b)

    def to_dict(self) -> dict[str, Any]:
        """Return the topology as plain data. Of its system, only the name is included."""
        fields = dataclasses.asdict(dataclasses.replace(self, system=None))
        return {**fields, "system": "" if self.system is None else self.system.name}

    def completed(self) -> Topology:
        """Return the topology with everything that its system adds."""
        return self if self.system is None else self.system.complete(self)
