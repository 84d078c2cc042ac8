"""The parts of a topology: nodes, their files, hosts and clients, volumes and limits.

A secret is a file with a random token, which the driver generates. The topology holds only its name, because it is
written into every report.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from laila.errors import BadConfig

_NAME = re.compile(r"[a-z][a-z0-9-]{0,30}")
_FILE_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
PLAIN = "docker"
"""The kind of volume that the driver itself creates: one file system on one machine."""
NETWORK_KINDS = ("glusterfs", "glusterfs-default", "sshfs", "s3fs")
"""The kinds of volumes that the nodes serve and mount themselves, each with its own client."""
VOLUME_KINDS = (PLAIN, *NETWORK_KINDS)
MAX_NODES = 128
"""With more nodes than this on one machine, a run would measure the machine."""
BESIDE = "beside"
HERE = "here"
POD = "pod"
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
    """The nodes that mount the volume; empty means every node."""
    kind: str = PLAIN
    size_mib: int = 0
    """The volume's size limit in MiB, if the driver can set one; 0 means no limit."""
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
        """Whether nodes serve the volume to other nodes, so that each has its own view of it."""
        return self.kind in NETWORK_KINDS

    @property
    def ordinary(self) -> bool:
        """Whether the volume is writable and has no size limit."""
        return not self.size_mib and not self.read_only_of

    @property
    def disk(self) -> str:
        """The name of the volume's disk. It has a dot, unlike the names of nodes and their disks."""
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
    """The file of trusted host keys, by default ~/.ssh/known_hosts. An unknown host key is refused."""
    home: str = ""
    """The directory for the lab's files on the host; by default below the user's home directory."""
    python: str = "python3"
    """The Python interpreter on the host. It runs the lab's supervisor, and is the value of `{python}`."""
    inner: str = ""
    """The address that the other nodes dial, if it differs from `address`."""

    def __post_init__(self) -> None:
        if not self.address or not 0 < self.port < 65536:
            raise BadConfig(
                f"a host needs an address and a port from 1 to 65535, not {self.address!r}:{self.port}"
            )


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """A client program that takes operations as JSON lines (docs/test/clients.md)."""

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
    """The workloads that the client can run, each as `NAME[:OPTION=VALUE]…`."""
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
    """The node's TCP ports by name. Other nodes dial the first one.

    Drivers whose nodes share a machine may assign other numbers, so the command should use `{port}` and `{port:NAME}`.
    """
    files: tuple[FileSpec, ...] = ()
    state: str = ""
    """The node's state directory in a container; for a service, by default the mount point of its only volume."""
    probe: str = ""
    """The name of a port that answers any request while the node runs. Faults are proven there. By default the first
    port is tried, and need not answer.
    """
    needs_peers: bool = True
    """Whether the node may need others to become ready. If so, the lab does not wait for it while a fault lasts."""
    host: HostSpec | None = None
    """The machine that the node runs on, for the ssh driver."""
    service: str = ""
    """The node's service in the compose file, if that has a different name."""
    workload: str = ""
    """The owner of the node's pod: `statefulset/NAME` or `deployment/NAME`."""
    replica: int = 0
    """The number of the node's pod in a StatefulSet."""
    container: str = ""
    """The node's container in its pod; by default as in `KubernetesSpec`."""
    advertise: str = ""
    """The `host:port` that other nodes dial to reach this service; by default its name and first port."""
    label: str = ""
    """For an extra node, a few words that describe it in the report."""
    application: bool = False
    """Whether the node only uses the system, which then neither configures nor judges it."""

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
        """The node's first port; 0 if it declares none."""
        return next(iter(self.ports.values()), 0)


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """The files, in PEM, with which a node serves TLS in tests. The key must not be encrypted."""

    certificate: str
    key: str

    def read(self) -> str:
        """Return the content of the certificate and the key. Raises BadConfig."""
        import ssl  # short commands load topologies too

        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.certificate, self.key, password="")
            return "\n".join(Path(file).read_text(encoding="ascii") for file in (self.certificate, self.key))
        except (OSError, UnicodeError) as error:
            raise BadConfig(
                f"[tls] cannot use {self.certificate} with {self.key}: {error}; give a certificate and its unencrypted "
                "key, both in PEM"
            ) from error
