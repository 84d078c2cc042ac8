"""How a `laila node` is configured in a lab: its pools, replicas, peers and secret become a command and an environment.

Paths are templates: `{state}` is the node's state directory, and `{shared}` the path of the volume with that name.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Protocol, cast

from laila.errors import BadConfig
from laila.lab.topology import FileSpec, NodeSpec, Topology, check_name
from laila.net.callers import REPLICA_SERVICE
from laila.peering.access_rules import RELAY
from laila.pools.pool_registry import ALPHA
from laila.promises.inventory import Inventory, PoolInventory, Surroundings

PORTS = {"peers": 7400, "status": 7480}
STATE_DIR = "/var/lib/laila"
"""The state directory in the node image."""
SECRET_FILE = "laila_secret"  # noqa: S105  a file name
STORE = "store"
"""The replicated store of the topology `replicated`; each node serves one replica of it."""
CLUSTER = "cluster"
"""The pool that applications expect to be the same on all nodes."""
ENTRY = "entry:"
"""Begins the keys that name an entry of the replicated pool, rather than an artifact."""
LOCKS_FILE = "LOCKS_URL_FILE"
"""The environment variable that names a file with the address of a stateless node's lock service."""
LOCK_TTL = 3.0
"""Seconds after which a silent holder loses a lock that a server or the nodes keep."""
NODE_LOCKS = "node-locks"
"""The kind of client that takes locks in a pool of the nodes."""
MIN_REPLICAS = 3
DESTROY_VOLUMES = frozenset({"lose-volume", "node-pool-upgrade"})
"""The faults after which a node's own pools are empty, as documented."""
_DURABLE_KINDS = ("filesystem", "sqlite")
_REPLICATED = "replicated"
_POOL_KINDS = ("memory", *_DURABLE_KINDS, _REPLICATED)


def leader_command(store: str, status_port: int = 0) -> list[str]:
    """Return the command of the role `leader`, which exits with 0 on the node whose replica leads the store.

    Without a `status_port`, it uses the one in the node's environment.
    """
    port = status_port or f"os.environ.get('LAILA_STATUS', '').rpartition(':')[2] or {PORTS['status']}"
    return [
        *(
            "python3",
            "-I",
            "-S",
            "-c",
        ),  # the lab asks every second, and `laila` takes ten times as long to start
        "import json, os, socket; "
        f"page = socket.create_connection((b'127.0.0.1', int({port})), 5); "
        r"page.sendall(b'GET /status.json HTTP/1.0\r\n\r\n'); "
        r"status = json.loads(page.makefile('rb').read().partition(b'\r\n\r\n')[2]); "
        f"raise SystemExit(not any(one['leader'] for one in status['replicas'] if one['store'] == {store!r}))",
    ]


def _fill(owner: str, path: str, directories: Mapping[str, str]) -> str:
    try:
        return path.format_map(directories)
    except KeyError as missing:
        raise BadConfig(f"{owner}: no volume {missing} in {path!r}") from None


@dataclass(frozen=True, slots=True)
class PoolSpec:
    """One pool of a node.

    `path` is a template such as `{state}/durable.sqlite`. A memory pool has none, and that of a replicated pool is the
    name of its replica.
    """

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
CLUSTER_POOL = PoolSpec(CLUSTER, _REPLICATED, STORE)


@dataclass(frozen=True, slots=True)
class LailaNode:
    """The settings of one laila node."""

    pools: tuple[PoolSpec, ...] = DEFAULT_POOLS
    replicas: tuple[ReplicaSpec, ...] = ()
    secret: str = "main"  # noqa: S105  a name, not a secret
    """The name of the node's secret. Nodes that use the same name share a secret, generated for each run."""
    peers: tuple[str, ...] | None = None
    """The nodes that this node dials; None means all others."""
    access: tuple[str, ...] = ()
    """Access rules of one line each, in the syntax of the node's configuration."""

    def __post_init__(self) -> None:
        check_name("secret", self.secret)
        for what, specs in (("pool", self.pools), ("replica", self.replicas)):
            if len({spec.name for spec in specs}) != len(specs):
                raise BadConfig(f"a node names a {what} twice: {', '.join(spec.name for spec in specs)}")


class _HasNodes(Protocol):
    """The part of a `LailaSystem` that the modules below it need."""

    is_deployment: bool
    inventories: Mapping[str, Inventory]
    surroundings: Surroundings

    def node(self, topology: Topology, name: str) -> LailaNode: ...

    def surveyed(
        self,
        topology: Topology,
        inventories: Mapping[str, Inventory],
        surroundings: Surroundings | None = None,
    ) -> Topology: ...


def laila_system(topology: Topology) -> _HasNodes:
    """Return the system of a topology of laila nodes."""
    return cast("_HasNodes", topology.system)


def laila_node(topology: Topology, name: str) -> LailaNode:
    """Return the settings that the lab gives to a node."""
    return laila_system(topology).node(topology, name)


def inventories(topology: Topology) -> Mapping[str, Inventory]:
    """Return what each node has said about itself. It is empty until the nodes run."""
    return laila_system(topology).inventories


def surroundings(topology: Topology) -> Surroundings:
    """Return what the lab knows about a deployment apart from its nodes' inventories."""
    return laila_system(topology).surroundings


def has_services(topology: Topology) -> bool:
    """Whether the copy of a deployment runs anything beside its nodes."""
    return any(application.copies for application in surroundings(topology).applications)


def denied(topology: Topology) -> set[str]:
    """Return the pools and services that the access rules of some node of a deployment keep from the lab's clients."""
    system = laila_system(topology)
    if not system.is_deployment:
        return set()
    return {name for inventory in system.inventories.values() for name in inventory.denied}


def pools_of(topology: Topology, name: str) -> dict[str, str]:
    """Return the kind of each of a node's pools that a check may write to, except for those in a server.

    A replicated pool counts only in a deployment. The other checks have steps of their own for the store.
    """
    default = {ALPHA: "sqlite"}
    if inventory := inventories(topology).get(name):
        own = {key: pool.kind for key, pool in inventory.pools.items() if not pool.hosts}
        if len(own) < len(inventory.pools):  # its default pool may be in the server
            default = {}
    else:
        own = {pool.name: pool.kind for pool in laila_node(topology, name).pools}
    if not laila_system(topology).is_deployment:
        own = {pool: kind for pool, kind in own.items() if kind != _REPLICATED}
    for candidates in (own, default):
        if allowed := {pool: kind for pool, kind in candidates.items() if pool not in denied(topology)}:
            return allowed
    return {}


def relays_calls(topology: Topology) -> bool:
    """Whether the lab's clients may work on the memory of every node, through every other."""
    return RELAY not in denied(topology) and all(pools_of(topology, name) for name in topology.system_names)


def durable_pool(topology: Topology) -> str:
    """Return the name of a pool that should survive a crash on every node, or '' if a check can use none."""
    if not relays_calls(topology):
        return ""
    first, *others = (pools_of(topology, name) for name in topology.system_names)
    common = [pool for pool in first if all(pool in pools for pools in others)]
    return next((pool for pool in common if pool == "durable" or first[pool] in _DURABLE_KINDS), "")


def persistent_pools(topology: Topology, name: str) -> list[str]:
    """Return the pools that a running node was given on its own disk, and that a check may write to."""
    pools = inventories(topology)[name].pools
    return [key for key, pool in pools.items() if pool.kind in _DURABLE_KINDS and key not in denied(topology)]


def shared_pools(topology: Topology) -> dict[str, PoolInventory]:
    """Return the pools that are meant to be the same on all nodes, by their kind or by their name."""
    if not inventories(topology):  # a check of the lab's own nodes is planned before they run
        settings = laila_node(topology, topology.system_names[0])
        return {
            pool.name: PoolInventory(pool.kind, pool.path)
            for pool in settings.pools
            if pool.kind == _REPLICATED
        }
    pools: dict[str, PoolInventory] = {}
    for inventory in inventories(topology).values():
        pools = {
            name: pool for name, pool in inventory.pools.items() if pool.is_shared or name == CLUSTER
        } | pools
    return pools


def writable_shared_pools(topology: Topology) -> list[str]:
    """Return the shared pools that a check may write to."""
    spared = {*denied(topology), *surroundings(topology).spared_pools}
    return [name for name in shared_pools(topology) if name not in spared]


def cluster_pool(topology: Topology) -> str:
    """Return the shared pool for the workloads of nodes whose store the clients cannot use directly, or ''."""
    pools = shared_pools(topology)
    store = store_of(topology)
    usable = (name for name in writable_shared_pools(topology) if pools[name].replica in ("", store))
    return next(usable, "")


def locks_on_nodes(topology: Topology) -> bool:
    """Whether the workload `lock` runs on a pool of the nodes. A shared volume takes precedence."""
    has_volumes = any(inventory.volumes for inventory in inventories(topology).values())
    return topology.common_volume is None and not has_volumes and bool(cluster_pool(topology))


def has_usable_store(topology: Topology) -> bool:
    """Whether the nodes have a store, and let the lab's clients call its replicas."""
    store = store_of(topology)
    return (
        bool(store)
        and f"service:{REPLICA_SERVICE}{store}" not in denied(topology)
        and not has_real_store(topology)
    )


def has_real_store(topology: Topology) -> bool:
    """Whether the copy has begun with the files of real replicas. Their store takes no artifact of another secret."""
    if not (store := store_of(topology)):
        return False
    for node, mounts in surroundings(topology).storage.items():
        path = PurePosixPath(replicas_of(topology, node)[store])
        for point, storage in mounts.items():
            if storage.directory and path.is_relative_to(point):
                try:
                    if any(Path(storage.directory, path.relative_to(point)).iterdir()):
                        return True
                except PermissionError:  # a node keeps its replica to itself
                    return True
                except OSError:
                    continue
    return False


def replicas_of(topology: Topology, name: str) -> dict[str, str]:
    """Return the path of each replica of a node. Before the node runs, it may begin with `{state}`."""
    if inventory := inventories(topology).get(name):
        return {store: replica.path for store, replica in inventory.replicas.items()}
    return {replica.name: replica.path for replica in laila_node(topology, name).replicas}


def common_stores(topology: Topology) -> list[str]:
    """Return the names of the stores of which every node serves a replica."""
    first, *others = (replicas_of(topology, name) for name in topology.system_names)
    return [store for store in first if all(store in replicas for replicas in others)]


def store_of(topology: Topology) -> str:
    """Return the name of the store that a check uses, or '' if the nodes have none that can survive a fault."""
    return next(iter(common_stores(topology)), "") if len(topology.system_names) >= MIN_REPLICAS else ""


def peer_names(topology: Topology) -> dict[str, str]:
    """Return the names by which peers know the nodes, for those where it differs from the lab's."""
    return {
        node: inventory.name for node, inventory in inventories(topology).items() if inventory.name != node
    }


def peers_of(topology: Topology, name: str) -> tuple[str, ...]:
    """Return the nodes that a node dials. Raises BadConfig for one that it cannot dial."""
    peers = laila_node(topology, name).peers
    if peers is None:
        return tuple(other for other in topology.system_names if other != name)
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
    pools = [pool.text(directories) for pool in settings.pools]
    is_deployment = laila_system(topology).is_deployment
    if is_deployment and all(pool.name != ALPHA for pool in settings.pools):
        pools.append(f"{ALPHA}=memory")
    return {
        "LAILA_NAME": name,
        "LAILA_LISTEN": "{host}:{port:peers}",
        "LAILA_ADVERTISE": "{address}",
        "LAILA_STATUS": "{host}:{port:status}",
        "LAILA_SECRET_FILE": f"{{files}}/{SECRET_FILE}",
        # The user of a deployment may be unable to write to the stranger's volume.
        "LAILA_STATE_DIR": "" if is_deployment else "{state}",
        "LAILA_PEERS": ",".join(f"{{address:{peer}}}" for peer in peers_of(topology, name)),
        "LAILA_POOLS": ",".join(pools),
        "LAILA_LIMITS": f"dead_after={topology.dead_after:g},ping_interval={ping:g}",
        "LAILA_VOLUMES": ",".join(writable) or None,
        "LAILA_REPLICAS": ",".join(replica.text(directories) for replica in settings.replicas) or None,
        "LAILA_ACCESS": ";".join(settings.access) or None,
    }
