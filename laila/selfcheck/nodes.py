"""How a `laila node` is configured in a lab: its pools, replicas, peers and secret become a command and an environment.

Paths are templates: `{state}` is the node's state directory, and `{shared}` the path of the volume with that name.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Protocol, cast

from laila.errors import BadConfig
from laila.lab.topology import FileSpec, NodeSpec, Topology, check_name

PORTS = {"peers": 7400, "status": 7480}
STATE_DIR = "/var/lib/laila"
"""The state directory in the node image."""
SECRET_FILE = "laila_secret"  # noqa: S105  a file name
STORE = "store"
"""The replicated store of the topology `replicated`; each node serves one replica of it."""
ENTRY = "entry:"
"""Begins the keys that name an entry of the replicated pool, rather than an artifact."""
LOCKS_FILE = "LOCKS_URL_FILE"
"""The environment variable that names a file with the address of a stateless node's lock service."""
LOCK_TTL = 3.0
"""Seconds after which a silent holder loses a lock of that service."""
LEADS = (
    *("python3", "-I", "-S", "-c"),  # the lab asks every second, and `laila` takes ten times as long to start
    "import json, os, socket; "
    f"port = os.environ.get('LAILA_STATUS', '').rpartition(':')[2] or {PORTS['status']}; "
    "page = socket.create_connection((b'127.0.0.1', int(port)), 5); "
    r"page.sendall(b'GET /status.json HTTP/1.0\r\n\r\n'); "
    r"status = json.loads(page.makefile('rb').read().partition(b'\r\n\r\n')[2]); "
    f"raise SystemExit(not any(one['leader'] for one in status['replicas'] if one['store'] == {STORE!r}))",
)
"""The command of the role `leader`. It exits with 0 on the node whose replica leads the store."""
_POOL_KINDS = ("memory", "filesystem", "sqlite")


def replica_at(node: str) -> str:
    """Return the location of a node's replica."""
    return f"laila://{node}/{STORE}"


def _fill(owner: str, path: str, directories: Mapping[str, str]) -> str:
    try:
        return path.format_map(directories)
    except KeyError as missing:
        raise BadConfig(f"{owner}: no volume {missing} in {path!r}") from None


@dataclass(frozen=True, slots=True)
class PoolSpec:
    """One pool of a node. `path` is a template such as `{state}/durable.sqlite`; a memory pool has none."""

    name: str
    kind: str
    path: str = ""

    def __post_init__(self) -> None:
        check_name("pool", self.name)
        if self.kind not in _POOL_KINDS:
            raise BadConfig(f"pool {self.name!r}: kind {self.kind!r} is not one of {', '.join(_POOL_KINDS)}")
        if (self.kind == "memory") == bool(self.path):
            raise BadConfig(
                f"pool {self.name!r}: a {self.kind} pool {'has no' if self.path else 'needs a'} path"
            )

    def text(self, directories: Mapping[str, str]) -> str:
        """The pool in the syntax of the node's configuration: `durable=sqlite:/var/lib/laila/durable.sqlite`."""
        path = _fill(f"pool {self.name!r}", self.path, directories)
        return f"{self.name}={self.kind}:{path}" if path else f"{self.name}={self.kind}"


@dataclass(frozen=True, slots=True)
class ReplicaSpec:
    """A replica that a node serves to its peers. `path` is a template such as `{state}/replica`."""

    name: str
    path: str

    def __post_init__(self) -> None:
        check_name("replica", self.name)
        if not self.path:
            raise BadConfig(f"replica {self.name!r} needs a path")

    def text(self, directories: Mapping[str, str]) -> str:
        """The replica in the syntax of the node's configuration: `store=/var/lib/laila/replica`."""
        return f"{self.name}={_fill(f'replica {self.name!r}', self.path, directories)}"


DEFAULT_POOLS = (
    PoolSpec("scratch", "memory"),
    PoolSpec("durable", "sqlite", "{state}/durable.sqlite"),
    PoolSpec("files", "filesystem", "{state}/files"),
)


@dataclass(frozen=True, slots=True)
class LailaNode:
    """The settings of one laila node."""

    pools: tuple[PoolSpec, ...] = DEFAULT_POOLS
    replicas: tuple[ReplicaSpec, ...] = ()
    secret: str = "main"  # noqa: S105  a name, not a secret
    """The name of the node's secret. Nodes that use the same name share a secret, generated for each run."""
    peers: tuple[str, ...] | None = None
    """The nodes that it dials; None means all others."""
    access: tuple[str, ...] = ()
    """Access rules of one line each, in the syntax of the node's configuration."""

    def __post_init__(self) -> None:
        check_name("secret", self.secret)
        for what, specs in (("pool", self.pools), ("replica", self.replicas)):
            if len({spec.name for spec in specs}) != len(specs):
                raise BadConfig(f"a node names a {what} twice: {', '.join(spec.name for spec in specs)}")

    def pool(self, name: str) -> PoolSpec | None:
        return next((pool for pool in self.pools if pool.name == name), None)

    def replica(self, name: str) -> ReplicaSpec | None:
        return next((replica for replica in self.replicas if replica.name == name), None)


class _HasNodes(Protocol):
    def node(self, topology: Topology, name: str) -> LailaNode: ...


def laila_node(topology: Topology, name: str) -> LailaNode:
    """Return the settings of a node in a topology whose system is a `LailaSystem`."""
    return cast("_HasNodes", topology.system).node(topology, name)


def peers_of(topology: Topology, name: str) -> tuple[str, ...]:
    """Return the nodes that a node dials. Raises BadConfig for one that it cannot dial."""
    peers = laila_node(topology, name).peers
    if peers is None:
        return tuple(other for other in topology.names if other != name)
    if unknown := [peer for peer in peers if peer not in topology.all_names or peer == name]:
        raise BadConfig(f"node {name!r} cannot dial {', '.join(unknown)}")
    return peers


def as_command(topology: Topology, node: NodeSpec) -> NodeSpec:
    """Return the node with everything that a driver needs to run `laila node`."""
    variables = {**node.environment, **_environment(topology, node.name)}
    secret = FileSpec(SECRET_FILE, random=laila_node(topology, node.name).secret)
    return replace(
        as_service(node),
        command=("laila", "node"),
        environment={name: value for name, value in variables.items() if value is not None},
        files=(*(file for file in node.files if file.name != SECRET_FILE), secret),
    )


def as_service(node: NodeSpec) -> NodeSpec:
    """Return the node with what the lab must know about a laila node that a compose file or a pod defines."""
    if node.command:  # `as_command` set these before the topology got its compose file
        node = replace(node, command=(), environment={}, files=())
    return replace(
        node,
        ports={**PORTS, **node.ports},
        state=node.state or STATE_DIR,
        probe="status",
        needs_peers=False,
    )


def _environment(topology: Topology, name: str) -> dict[str, str | None]:
    """The variables that configure `laila node`, with the lab's placeholders. None means unset."""
    settings = laila_node(topology, name)
    volumes = {volume.name: f"{{volume:{volume.name}}}" for volume in topology.volumes_of(name)}
    directories = {**volumes, "state": "{state}"}
    # A node is not ready while it cannot write one of the volumes that it offers.
    writable = [volumes[volume.name] for volume in topology.volumes_of(name) if not volume.read_only_of]
    ping = min(2.0, topology.dead_after / 3)
    return {
        "LAILA_NAME": name,
        "LAILA_LISTEN": "{host}:{port:peers}",
        "LAILA_ADVERTISE": "{address}",
        "LAILA_STATUS": "{host}:{port:status}",
        "LAILA_SECRET_FILE": f"{{files}}/{SECRET_FILE}",
        "LAILA_STATE_DIR": "{state}",
        "LAILA_PEERS": ",".join(f"{{address:{peer}}}" for peer in peers_of(topology, name)),
        "LAILA_POOLS": ",".join(pool.text(directories) for pool in settings.pools),
        "LAILA_LIMITS": f"dead_after={topology.dead_after:g},ping_interval={ping:g}",
        "LAILA_VOLUMES": ",".join(writable) or None,
        "LAILA_REPLICAS": ",".join(replica.text(directories) for replica in settings.replicas) or None,
        "LAILA_ACCESS": ";".join(settings.access) or None,
    }
