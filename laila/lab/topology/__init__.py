"""The parts of a lab as plain data: nodes, their files and ports, volumes and limits.

A topology says *what* runs, and a driver says *how*. Paths and addresses that only the driver knows are written as
placeholders, such as `{state}` and `{port}`; `laila.lab.drivers.launch` lists them. A TOML file has the same fields.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Protocol

from laila.errors import BadConfig
from laila.lab.topology.image_recipe import ImageRecipe

_NAME = re.compile(r"[a-z][a-z0-9-]{0,30}")
_FILE_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
PLAIN = "docker"
"""The kind of volume that the driver itself creates: one file system on one machine."""
NETWORK_KINDS = ("glusterfs", "glusterfs-default", "sshfs", "s3fs")
"""The kinds of volumes that the nodes serve and mount themselves, each with its own client."""
VOLUME_KINDS = (PLAIN, *NETWORK_KINDS)
MAX_NODES = 32
"""With more nodes than this on one machine, a run would measure the machine."""
BESIDE, HERE, POD = "beside", "here", "pod"
TEST = "test"


def check_name(what: str, name: str) -> None:
    """Raise BadConfig unless `name` is valid as the name of a node, volume or the like."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise BadConfig(
            f"{what} name {name!r} must be lower-case letters, digits and '-', starting with a letter"
        )


def node_name(service: str) -> str:
    """Return the node name for a service or a pod.

    Characters that are valid there but not in a node name are replaced with `-`. A name that does not start with a
    letter gets the prefix `n`. A name longer than 31 characters loses its middle.
    """
    name = re.sub(r"^(?![a-z])", "n", re.sub(r"[^a-z0-9-]", "-", service.lower()))
    return name if len(name) <= 31 else f"{name[:15]}-{name[-15:]}"


@dataclass(frozen=True, slots=True)
class VolumeSpec:
    """A volume that several nodes mount. A node's own state directory is not listed as a volume."""

    name: str
    at: str
    """The mount point in containers."""
    nodes: tuple[str, ...] = ()
    """The nodes that mount it; empty means every node."""
    kind: str = PLAIN
    size_mib: int = 0
    """Its size limit in MiB, if the driver can set one; 0 means no limit."""
    read_only_of: str = ""
    """The name of another volume that this one mounts a second time, read-only."""

    def __post_init__(self) -> None:
        check_name("volume", self.name)
        if self.size_mib < 0 or (self.size_mib and (self.networked or self.read_only_of)):
            raise BadConfig(f"volume {self.name!r}: only a {PLAIN} volume has a size, of 1 MiB or more")
        if not self.at.startswith("/"):
            raise BadConfig(f"volume {self.name!r}: `at` must be an absolute path, not {self.at!r}")
        if self.kind not in VOLUME_KINDS:
            raise BadConfig(
                f"volume {self.name!r}: kind {self.kind!r} is not one of {', '.join(VOLUME_KINDS)}"
            )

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
        """The name of its disk. The dot distinguishes it from the nodes' disks, because node names have no dot."""
        return f"volume.{self.name}"

    def mounted_by(self, node: str) -> bool:
        return not self.nodes or node in self.nodes


@dataclass(frozen=True, slots=True)
class Resources:
    """The limits of each node, if the driver can set them."""

    memory_mib: int = 512
    cpus: float = 1.0
    pids: int = 256

    def __post_init__(self) -> None:
        if self.memory_mib < 64 or self.cpus <= 0 or self.pids < 16:
            raise BadConfig(f"a node cannot run within {self}")


@dataclass(frozen=True, slots=True)
class HostSpec:
    """A machine that a node runs on, for the ssh driver. Its host key must be in `known_hosts` (an OpenSSH file)."""

    address: str
    port: int = 22
    user: str = "root"
    key: str = ""
    """A private key file. By default the keys of the SSH agent and of ~/.ssh are used."""
    known_hosts: str = ""
    """By default ~/.ssh/known_hosts. An unknown host key is refused."""
    home: str = ""
    """The directory for the lab's files on that machine; by default below the user's home directory."""
    python: str = "python3"
    """The Python interpreter on that machine. It runs the lab's supervisor, and is the value of `{python}`."""
    inner: str = ""
    """The address that the other nodes dial, if it differs from `address`."""

    def __post_init__(self) -> None:
        if not self.address or not 0 < self.port < 65536:
            raise BadConfig(
                f"a host needs an address and a port from 1 to 65535, not {self.address!r}:{self.port}"
            )


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """A client program that takes operations as JSON lines (docs/lab/clients.md)."""

    argv: tuple[str, ...]
    """The command. `{node}`, `{address}` (the node's host and port, as seen from the client), `{files}` (the directory
    of the client's files) and `{number}` (of the client among those of its node) are replaced.
    """
    where: str = BESIDE
    """`beside`: in each node's container or on its host. `here`: on this machine, once for each node.
    `pod`: in a separate pod of the nodes' namespace, where it keeps working while its node is down.
    """
    port: int = 0
    """The node's port that `{address}` refers to; by default the first of its `ports`."""
    workloads: tuple[str, ...] = ("register",)
    """Each is `NAME[:OPTION=VALUE]…`."""
    files: tuple[str, ...] = ()
    """Files on this machine that the client needs on a node. The lab copies them there."""
    directory: str = ""
    """The base directory of `files`, and the working directory of a client on this machine."""
    image: str = ""
    """The image of the clients' pod."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The labels of the clients' pod, for example those that a NetworkPolicy admits."""
    secrets: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The Secrets that the clients' pod mounts, each with its directory."""

    def __post_init__(self) -> None:
        if not self.argv or self.where not in (BESIDE, HERE, POD):
            raise BadConfig(
                f"a client needs argv, and where = {BESIDE!r}, {HERE!r} or {POD!r}, not {self.where!r}"
            )
        if self.where == POD and not self.image:
            raise BadConfig(f"a client with where = {POD!r} needs an `image`")
        if self.where != POD and (self.image or self.labels or self.secrets):
            raise BadConfig(f"only a client with where = {POD!r} has an `image`, `labels` and `secrets`")
        if not all(isinstance(value, str) for value in (*self.labels.values(), *self.secrets.values())):
            raise BadConfig(
                "the values of a client's `labels` and `secrets` must be strings; quote keys with a dot"
            )
        if not 0 <= self.port < 65536:
            raise BadConfig(f"a client's port must be from 1 to 65535, not {self.port}")


@dataclass(frozen=True, slots=True)
class FileSpec:
    """A file in a node's directory `{files}`: either a copy of a local file, or a random token."""

    name: str
    source: str = ""
    """The path of a file on this machine."""
    random: str = ""
    """The name of a token that the lab generates for each run. Files with the same name get the same token."""

    def __post_init__(self) -> None:
        if not _FILE_NAME.fullmatch(self.name):
            raise BadConfig(f"file name {self.name!r} must consist of letters, digits, '_', '.' and '-'")
        if bool(self.source) == bool(self.random):
            raise BadConfig(f"file {self.name!r} needs either `source` or `random`")
        if self.random:
            check_name("token", self.random)


@dataclass(frozen=True, slots=True)
class KubernetesSpec:
    """What the kubernetes driver installs or attaches to, and which pods are the nodes (docs/lab/kubernetes.md)."""

    manifests: tuple[str, ...] = ()
    """Files and directories, as for `kubectl apply -f`. They are installed first, then `kustomize`, then `chart`."""
    kustomize: str = ""
    """A directory with a kustomization."""
    chart: str = ""
    """A Helm chart: a directory, an archive or a URL."""
    release: str = ""
    """The name of the Helm release; in a file, by default the name of the topology."""
    values: tuple[str, ...] = ()
    """Files with values for the chart."""
    set: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Values for the chart, which override those of the files."""
    secrets: Mapping[str, tuple[FileSpec, ...]] = field(default_factory=dict, hash=False)
    """The Secrets that are created before anything is installed, each with its keys."""
    namespace: str = ""
    """The name of the namespace that the run creates; by default a unique one."""
    pod_security: str = ""
    """The Pod Security level of that namespace."""
    attach: str = ""
    """An existing namespace whose pods are the nodes. They keep running when the run ends."""
    confirmed: str = ""
    """The namespace in which the user has allowed faults. A topology file cannot set it."""
    relabel: bool = False
    """Whether the lab may lift the Pod Security level of an attached namespace while it starts its helper pods."""
    selector: str = ""
    """A label selector for the pods that are nodes; by default those of all StatefulSets and Deployments."""
    container: str = ""
    """The container that is the node in each pod; by default the one that kubectl would choose."""
    helper_image: str = ""
    """The image of the pods that inject faults; by default LAILA_LAB_HELPER_IMAGE, or else laila-faults:dev."""
    context: str = ""
    kubeconfig: str = ""
    """The kubeconfig file; by default the one that KUBECONFIG names."""

    def __post_init__(self) -> None:
        for key in ("manifests", "kustomize", "chart", "secrets", "namespace", "pod_security"):
            if self.attach and getattr(self, key):
                raise BadConfig(f"[kubernetes]: `attach` uses a namespace as it is, so remove `{key}`")
        if not self.chart and (self.release or self.values or self.set):
            raise BadConfig("[kubernetes]: `release`, `values` and `set` need a `chart`")
        if self.pod_security not in ("", "privileged", "baseline", "restricted"):
            raise BadConfig(
                f"`pod_security` must be privileged, baseline or restricted, not {self.pod_security!r}"
            )

    @property
    def used(self) -> bool:
        """Whether the topology's nodes come from here."""
        return bool(self.manifests or self.kustomize or self.chart or self.attach)


@dataclass(frozen=True, slots=True)
class PackageSpec:
    """A Python package that provides a command. On hosts, the lab runs that command as `{python} -m MODULE`."""

    command: str
    module: str
    version_arguments: tuple[str, ...]
    """The arguments with which the command prints its name and its version."""
    version: str
    """The version on this machine. The report says so if a host has a different one."""
    requirement: str
    """What to pass to `pip install` on a host that lacks the package."""


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node: a command that the lab runs, a service of a compose file, or a pod."""

    name: str
    command: tuple[str, ...] = ()
    """The program and its arguments, with placeholders."""
    environment: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Environment variables, with placeholders in their values."""
    ports: Mapping[str, int] = field(default_factory=dict, hash=False)
    """Its TCP ports by name. Other nodes dial the first one. Drivers whose nodes share a machine may assign other
    numbers, so the command should use `{port}` and `{port:NAME}`.
    """
    files: tuple[FileSpec, ...] = ()
    state: str = ""
    """The directory of its state in a container; for a service, by default the mount point of its only volume."""
    probe: str = ""
    """The name of a port that answers any request while the node runs. Faults are proven there. By default the first
    port is tried, and need not answer.
    """
    needs_peers: bool = True
    """Whether it may need other nodes to become ready. If so, the lab does not wait for it while a fault lasts."""
    host: HostSpec | None = None
    """The machine that it runs on, for the ssh driver."""
    service: str = ""
    """Its service in the compose file, if that has a different name."""
    workload: str = ""
    """The owner of its pod: `statefulset/NAME` or `deployment/NAME`."""
    replica: int = 0
    """The number of its pod in a StatefulSet."""
    container: str = ""
    """Its container in the pod; by default as in `KubernetesSpec`."""
    advertise: str = ""
    """The `host:port` that other nodes dial to reach this service; by default its name and first port."""
    label: str = ""
    """For an extra node, a few words that describe it in the report."""

    def __post_init__(self) -> None:
        check_name("node", self.name)
        if not all(isinstance(value, str) for value in self.environment.values()):
            raise BadConfig(f"node {self.name!r}: the values of `environment` must be strings")
        for name, port in self.ports.items():
            check_name("port", name)
            if type(port) is not int or not 0 < port < 65536:
                raise BadConfig(f"node {self.name!r}: port {name!r} must be from 1 to 65535, not {port!r}")
        if self.probe and self.probe not in self.ports:
            raise BadConfig(f"node {self.name!r}: `probe` must name one of its ports, not {self.probe!r}")
        if len({file.name for file in self.files}) != len(self.files):
            raise BadConfig(f"node {self.name!r} has two files with the same name")

    @property
    def port(self) -> int:
        """Its first port; 0 if it declares none."""
        return next(iter(self.ports.values()), 0)


class Configurator(Protocol):
    """The part of a `laila.lab.run.system.System` that a topology needs."""

    name: ClassVar[str]

    def complete(self, topology: Topology) -> Topology: ...

    def image_recipes(self) -> Iterable[ImageRecipe]: ...


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """The files, in PEM, with which a node serves TLS in tests. The key must not be encrypted."""

    certificate: str
    key: str

    def read(self) -> str:
        """Return the content of both. Raises BadConfig."""
        import ssl  # short commands load topologies too

        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.certificate, self.key, password="")
            return "\n".join(Path(file).read_text(encoding="ascii") for file in (self.certificate, self.key))
        except (OSError, UnicodeError) as error:
            raise BadConfig(
                f"[tls] cannot use {self.certificate} with {self.key}: {error}; give a certificate and its unencrypted "
                "key, both in PEM"
            ) from error


@dataclass(frozen=True, slots=True)
class Topology:
    """The nodes of a lab, their volumes, and the system that runs on them."""

    name: str
    nodes: tuple[NodeSpec, ...]
    extra_nodes: tuple[NodeSpec, ...] = ()
    """Nodes that the driver prepares but only a step starts. They get no clients and no faults."""
    volumes: tuple[VolumeSpec, ...] = ()
    client: ClientSpec | None = None
    """The program that runs the operations of workloads."""
    workloads: tuple[str, ...] = ()
    """The user's own workloads, each as `FILE.py:CLASS`. They run if a trial names none."""
    clients_on: tuple[str, ...] = ()
    """The nodes that get clients. By default each workload decides."""
    system: Configurator | None = field(default=None, compare=False)
    """The `System` that runs on the nodes; None if the topology itself says everything about it."""

    # -- where the nodes come from

    image: str = ""
    """The image in which the nodes' commands run, for drivers that create containers."""
    volumes_image: str = ""
    """The image for nodes that mount a network volume. It must contain the programs of that file system."""
    user: int = 0
    """The uid that the image runs as, and that owns the nodes' state and files; 0 if it is root or unknown."""
    package: PackageSpec | None = None
    compose: tuple[str, ...] = ()
    """The compose files whose services are the nodes, or the directory in which compose finds them."""
    profiles: tuple[str, ...] = ()
    """The active profiles of the compose files; by default those in COMPOSE_PROFILES."""
    compose_template: str = ""
    """The file that the compose driver uses if `compose` is empty. Services that are not nodes are left out."""
    compose_variables: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Variables for interpolation in compose files. `{image}` is `image`, and `{random:NAME}` the path of a token."""
    attach: str = ""
    """The name of a running compose project. Its services are the nodes, and they keep running when the run ends."""
    kubernetes: KubernetesSpec = KubernetesSpec()
    resources: Resources = Resources()
    state_mib: int = 0
    """If not 0, each node's state is on its own disk of this size (MiB), which can fill up or lose power. Each plain
    volume without a size then gets its own disk too.
    """
    clocks: bool = False
    """Whether nodes are started so that their wall clocks can be shifted."""
    eager_health_checks: bool = False
    """Whether a service's health check runs twice a second until it passes, and rarely after that."""
    relayed: bool = False
    """Whether each node has its relay from its start on. One that begins later has to reset the open connections."""
    for_command: bool = False
    """Whether a compose project keeps its fixed host ports, and gets its own of everything that it could write to."""
    tls: Mapping[str, TlsIdentity] = field(default_factory=dict, hash=False)
    """The nodes whose TLS the relay reads."""

    # -- faults

    faults: str = ""
    """The schedule of a check that names no faults; by default the system's."""
    duration: float = 0.0
    """Seconds for which a fault without `for` lasts; 0: see `durations`."""
    dead_after: float = 5.0
    """Seconds within which a node must notice that a peer is gone."""
    failover: bool = True
    """Whether the system reacts to a lost node, for example by electing a leader. Faults then outlast `dead_after`."""
    data_files: str = ""
    """The pattern, below a node's state directory, of the files that faults damage by default."""
    excluded_faults: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The kinds of faults that make no sense on these nodes, each with the reason. Trials leave them out."""
    keep_alive: tuple[str, ...] = ()
    """The nodes that a campaign must not kill, such as mocks that keep their state in memory."""
    known_failures: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Patterns of the failures that a campaign reports but accepts, each with the reason."""
    roles: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """By name, a command that exits with 0 on a node that has this role: a string for `sh -c`, or an argument list."""
    hooks: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """By name, the command of an operator's action, in the same forms."""

    def __post_init__(self) -> None:
        check_name("topology", self.name)
        names = self.all_names
        if not 1 <= len(self.nodes) <= MAX_NODES:
            raise BadConfig(f"a topology must have 1 to {MAX_NODES} nodes, not {len(self.nodes)}")
        if self.profiles and not self.compose:
            raise BadConfig('`profiles` belongs to a compose file: write `compose = "FILE"` too')
        if self.kubernetes.used and (self.compose or self.attach):
            raise BadConfig("the nodes come either from compose or from [kubernetes]: remove one of the two")
        if self.clients_outlive_nodes and not self.kubernetes.used:
            raise BadConfig(f"a client with where = {POD!r} needs a [kubernetes] table")
        if len(set(names)) != len(names):
            raise BadConfig(f"two nodes of {self.name!r} have the same name: {', '.join(names)}")
        if not 0.5 <= self.dead_after <= 600:
            raise BadConfig(f"dead_after must be between 0.5 and 600 seconds, not {self.dead_after}")
        if not 0 <= self.duration <= 86_400:
            raise BadConfig(f"duration must be between 0 and 86400 seconds, not {self.duration}")
        for name, command in (*self.roles.items(), *self.hooks.items()):
            check_name("role or hook", name)
            if not (isinstance(command, str | list) and command and all(isinstance(w, str) for w in command)):
                raise BadConfig(
                    f"the command of {name!r} must be a string or a list of strings, not {command!r}"
                )
        self.check_roles(self.roles)
        self.check_nodes("keep_alive", self.keep_alive)
        self.check_nodes("clients_on", self.clients_on)
        self.check_nodes("tls", self.tls)
        if unexplained := [pattern for pattern, reason in self.known_failures.items() if not reason.strip()]:
            raise BadConfig(f"known_failures: give a reason for {unexplained[0]!r}")
        self._check_volumes()

    def check_nodes(self, option: str, names: Iterable[str]) -> None:
        """Raise BadConfig if an option names something that is not a node."""
        if unknown := [name for name in names if name not in self.names]:
            raise BadConfig(
                f"{option}: there is no node {unknown[0]!r}; the nodes are {', '.join(self.names)}"
            )

    def check_roles(self, roles: Iterable[str]) -> None:
        """Raise BadConfig for a role whose name means something else in a schedule."""
        for role in roles:
            check_name("role", role)
            if role in (*self.names, TEST, "most", "healed") or role.startswith(("new-", "every-")):
                raise BadConfig(
                    f"give the role {role!r} another name: not that of a node, not test, most or healed, and not one "
                    "that begins with new- or every-"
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
            raise BadConfig(f"a topology can have only one network volume, not {' and '.join(networked)}")

    @property
    def clients_outlive_nodes(self) -> bool:
        """Whether client programs keep working while their node is down."""
        return self.client is not None and self.client.where == POD

    @property
    def durations(self) -> tuple[float, float]:
        """The range, in seconds, of the duration of a fault without `for`."""
        if self.duration:
            return self.duration, self.duration
        detection = self.dead_after if self.failover else 0.0
        return detection + 1.0, detection + 3.0

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(node.name for node in self.nodes)

    @property
    def test_name(self) -> str:
        """The name of the test's own process in schedules and histories: `test`, or `_test` if a node has that name."""
        return f"_{TEST}" if TEST in self.all_names else TEST

    @property
    def all_nodes(self) -> tuple[NodeSpec, ...]:
        """The nodes and the extra nodes."""
        return (*self.nodes, *self.extra_nodes)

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
        """The volumes that have their own disk, which loses power together with the nodes that mount it."""
        plain = (v for v in self.volumes if v.ordinary and not v.networked)
        return tuple(plain) if self.state_mib else ()

    def volumes_of(self, name: str) -> tuple[VolumeSpec, ...]:
        """The volumes that a node mounts. Extra nodes get no network volume, because they do not serve it."""
        member = self.node(name) in self.nodes
        return tuple(v for v in self.volumes if v.mounted_by(name) and (member or not v.networked))

    def network_volume_of(self, name: str) -> VolumeSpec | None:
        return next((volume for volume in self.volumes_of(name) if volume.networked), None)

    @property
    def image_recipes(self) -> dict[str, ImageRecipe]:
        """The images that the system can build, by name."""
        return {recipe.name: recipe for recipe in self.system.image_recipes()} if self.system else {}

    def image_of(self, name: str) -> str:
        return self.image if self.network_volume_of(name) is None else self.volumes_image

    @property
    def images(self) -> tuple[str, ...]:
        """All images that the nodes need, each once."""
        return tuple(dict.fromkeys(filter(None, map(self.image_of, self.all_names))))

    @property
    def common_volume(self) -> VolumeSpec | None:
        """The first volume without a size limit that every node mounts."""
        return next((v for v in self.volumes if v.ordinary and all(map(v.mounted_by, self.names))), None)

    def directed_links(self) -> tuple[tuple[str, str], ...]:
        """Every ordered pair of nodes."""
        return tuple((a, b) for a in self.names for b in self.names if a != b)

    def to_dict(self) -> dict[str, Any]:
        """Return the topology as plain data. Of its system, only the name is included."""
        fields = dataclasses.asdict(dataclasses.replace(self, system=None))
        return {**fields, "system": "" if self.system is None else self.system.name}

    def completed(self) -> Topology:
        """Return the topology with everything that its system adds."""
        return self if self.system is None else self.system.complete(self)
