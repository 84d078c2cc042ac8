"""laila as a system under test.

Every topology gets the steps on peering. Nodes that share a volume also get the steps on that volume; on a network file
system these replace the peering steps, which a plain volume covers. If every node serves a replica, the replicated
store is checked through the nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from laila.entries.versioned_operations import SERVICE as VERSIONS
from laila.errors import BadConfig
from laila.lab import workloads
from laila.lab.drivers.deployment import REAL_STORAGE_VARIABLE
from laila.lab.report.result import Promise
from laila.lab.run.session import SystemSession
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import DEFAULT_FAULTS, Defaults, System
from laila.lab.topology import (
    MAX_NODES,
    Commands,
    KubernetesSpec,
    NodeSpec,
    PackageSpec,
    Topology,
    VolumeSpec,
)
from laila.lab.topology.image_recipe import ImageRecipe
from laila.promises import SYSTEM_NAME, chart, steps
from laila.promises.deployment.stand_ins import volume_storage
from laila.promises.images import NODE, VOLUMES
from laila.promises.inventory import Inventory, Surroundings
from laila.promises.nodes import (
    CLUSTER_POOL,
    DESTROY_VOLUMES,
    LOCK_TTL,
    NODE_LOCKS,
    STORE,
    LailaNode,
    as_command,
    as_service,
    cluster_pool,
    denied,
    durable_pool,
    has_usable_store,
    laila_node,
    leader_command,
    locks_on_nodes,
    replicas_of,
    shared_pools,
    store_of,
)
from laila.promises.session import LailaSession
from laila.promises.steps.large_values import MIN_STATE_MIB
from laila.promises.thresholds import NETWORKED, SHARED, LailaThresholds
from laila.promises.verdicts import ON_VOLUME, promises_of
from laila.version import VERSION, full_version

UID = 10001
"""The user of the node images."""
PACKAGE = PackageSpec("laila", "laila.cli.main", ("version",), full_version(), f"laila-kit=={VERSION}")
STRANGER = "stranger"
"""The name of the extra node that has the wrong secret, and of that secret."""
SMALL = "check-small"
"""The volume that a check adds in order to fill it."""
READ_ONLY = "check-read-only"
"""The read-only mount of the shared volume that a check adds."""
SMALL_MIB = 8
DETECTION_MARGIN = 1.0
"""Seconds that a node may take beyond `dead_after` to report that a peer is gone."""
MIN_LOCK_WAITS = 10
"""How many times a client must have waited for a lock on a volume before there is a verdict."""

LEADER = "leader"
"""The role of the node whose replica leads the store."""
LEADER_FAULTS = tuple(
    f"{kind}@{LEADER}:until=new-{LEADER}:for=1" for kind in ("kill", "pause", "isolate", "power-loss")
)
REPLICATED_TRIAL = Defaults(
    faults=(*LEADER_FAULTS, "kill", "one-way", "latency", "reset", "power-loss", "slow-fsync@most")
)
"""The standard trial on replicas.

Replicas hide a missing fsync unless they all lose power together. Slow disks keep entries uncommitted for long.
"""
VOLUME_TRIAL = Defaults(
    faults=(
        "pause",
        "kill-holder:times=3",
        "kill-holder:node=1",
        "kill-client:workload=register:times=15",
        "clock",
    )
)
NETWORK_VOLUME_TRIAL = Defaults(
    workloads=("register", "lock", "registrations"),
    faults=(
        "kill-holder:times=3:within=60",
        "kill-holder:node=1:within=60",
        "kill-client:workload=register:times=12",
    ),
)
"""The standard trial on a network volume.

A plain volume covers the other workloads. Here a lock is released only after the dead node has timed out.
"""
POD_TRIAL = Defaults(faults=(*(fault for fault in DEFAULT_FAULTS if fault != "power-loss"), "evict"))
POD_VOLUME_TRIAL = Defaults(faults=(*(fault for fault in VOLUME_TRIAL.faults if fault != "clock"), "evict"))
"""The standard trial on a volume of pods, whose disks and clocks the lab does not control."""


@dataclass(frozen=True)
class LailaSystem(System):
    """Nodes that run `laila node`.

    Args:
        nodes: The settings of nodes, by name.
        default: The settings of all other nodes.
        stranger: The settings of the extra node, which dials the others with the wrong secret in one step.
        fixed_thresholds: Thresholds to use instead of those that suit the topology.
        inventories: What the running nodes have said about themselves, by name.
        surroundings: What the files and the driver of a deployment say about it.
    """

    name: ClassVar[str] = SYSTEM_NAME
    is_deployment: ClassVar[bool] = False
    """Whether someone else has configured the nodes."""
    nodes: Mapping[str, LailaNode] = field(default_factory=dict)
    default: LailaNode = field(default_factory=LailaNode)
    stranger: LailaNode = field(default_factory=lambda: LailaNode(secret=STRANGER))
    fixed_thresholds: LailaThresholds | None = None
    inventories: Mapping[str, Inventory] = field(default_factory=dict)
    surroundings: Surroundings = field(default_factory=Surroundings)

    def surveyed(
        self,
        topology: Topology,
        inventories: Mapping[str, Inventory],
        surroundings: Surroundings | None = None,
    ) -> Topology:
        """Return the topology with what its running nodes have said about themselves, and what else is known now."""
        system = replace(self, inventories=inventories, surroundings=surroundings or self.surroundings)
        return replace(topology, system=system)

    def node(self, topology: Topology, name: str) -> LailaNode:
        """Return the settings of a node. Raises BadConfig for an unknown node."""
        if topology.node(name) in topology.extra_nodes:
            return self.stranger
        return self.nodes.get(name, self.default)

    def complete(self, topology: Topology) -> Topology:
        """Add the stranger, and configure the nodes. Pods and the user's own compose services stay as they are."""
        if len(topology.system_names) < 2:
            raise BadConfig(
                f"a topology of laila nodes must have 2 to {MAX_NODES} nodes, not {len(topology.system_names)}; "
                'to test a single one, write system = "generic" in a topology file'
            )
        if not topology.extra_nodes and topology.source.extensible and not self.is_deployment:
            names = (STRANGER, *(f"{STRANGER}-{number}" for number in range(MAX_NODES)))
            unused = next(name for name in names if name not in topology.names)
            topology = replace(topology, extra_nodes=(NodeSpec(unused),))
        services = topology.source.defines_nodes or self.is_deployment
        has_replicas = any(
            replicas_of(replace(topology, system=self), name) for name in topology.system_names
        )
        own_variables = {} if self.is_deployment else {"LAILA_IMAGE": "{image}"}
        may_lock = (
            not self.is_known(topology) or topology.volumes or cluster_pool(replace(topology, system=self))
        )
        no_locks = {
            "kill-holder": f"the nodes of {topology.name} share no volume and no pool, so no client holds a lock"
        }

        def configured(node: NodeSpec) -> NodeSpec:
            if node.application:
                return node
            return as_service(node) if services else as_command(topology, node)

        return replace(
            topology,
            nodes=tuple(map(configured, topology.nodes)),
            extra_nodes=tuple(
                replace(as_command(topology, node), label="wrong secret") for node in topology.extra_nodes
            ),
            image=topology.image or NODE.name,
            volumes_image=topology.volumes_image or VOLUMES.name,
            user=topology.user or UID,
            package=PACKAGE,
            compose_variables={**own_variables, **topology.compose_variables},
            failover=False,  # an election does not wait for `dead_after`
            roles={**self.roles(topology), **topology.roles},
            data_files=topology.data_files or ("replica/*.maif" if has_replicas else ""),
            excluded_faults={
                **{kind: why for kind, why in topology.excluded_faults.items() if kind not in no_locks},
                **({} if may_lock else no_locks),
            },
        )

    def roles(self, topology: Topology) -> Mapping[str, list[str]]:
        """Return the commands of the roles that these nodes can have."""
        # A schedule is validated before the nodes can say whether they have a store.
        store = store_of(replace(topology, system=self)) if self.is_known(topology) else STORE
        if not store or LEADER in topology.all_names:
            return {}
        ports = {inventory.ports["status"] for inventory in self.inventories.values()}
        return {LEADER: leader_command(store, ports.pop() if len(ports) == 1 else 0)}

    def image_recipes(self) -> Sequence[ImageRecipe]:
        return NODE, VOLUMES

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        """On Kubernetes, a built-in topology is laila's chart."""
        source = topology.source
        built_in = isinstance(source, Commands) and source.compose_template and not self.nodes
        if driver == "kubernetes" and built_in:
            return self.complete(chart.from_chart(topology))
        return topology

    def for_check(self, topology: Topology) -> Topology:
        """Give a shared volume a small volume to be filled, and a read-only mount.

        Only checks use these, so the topology that people run, and the compose files that match it, do not have them.
        """
        shared = topology.common_volume
        if shared is None or not topology.source.extensible:
            return topology
        added = [
            VolumeSpec(SMALL, f"/mnt/{SMALL}", topology.system_names, size_mib=SMALL_MIB),
            VolumeSpec(READ_ONLY, f"/mnt/{READ_ONLY}", topology.system_names, read_only_of=shared.name),
        ]
        known = {volume.name for volume in topology.volumes}
        return replace(
            topology, volumes=(*topology.volumes, *(volume for volume in added if volume.name not in known))
        )

    def thresholds(self, topology: Topology) -> LailaThresholds:
        if self.fixed_thresholds is not None:
            return self.fixed_thresholds
        if (shared := topology.common_volume) is None:
            return LailaThresholds()
        return NETWORKED if shared.networked else SHARED

    def start_steps(self, topology: Topology) -> Sequence[Step]:
        # Nodes that the lab configures have no initial members, because each may reach the others at addresses of its
        # own. The chart and the compose files create their store themselves.
        first = laila_node(topology, topology.system_names[0])
        if any(pool.kind == CLUSTER_POOL.kind for pool in first.pools) and not topology.source.defines_nodes:
            return *steps.READY[:2], steps.CREATE_STORE
        return steps.READY[:2]

    def steps(self, topology: Topology) -> Sequence[Step]:
        chosen = steps.READY[2:]
        shared = topology.common_volume
        if shared is not None:
            chosen += steps.VOLUME_STEPS
        if shared is not None and not shared.networked:
            chosen += steps.PLAIN_VOLUME_STEPS
        if shared is None or not shared.networked:
            chosen += steps.PEERING
        if store_of(topology):
            chosen += steps.REPLICA_STEPS + steps.MEMBERSHIP_STEPS
        if topology.state_mib < MIN_STATE_MIB:
            chosen = tuple(step for step in chosen if step.key != "large")
        if isinstance(topology.source, KubernetesSpec):
            return [step for step in chosen if step.key not in steps.NOT_ON_PODS]
        return chosen

    def final_steps(self, topology: Topology) -> Sequence[Step]:
        return steps.FINAL_STEPS

    def defaults(self, topology: Topology) -> Defaults | None:
        if isinstance(topology.source, KubernetesSpec):
            return POD_TRIAL if topology.common_volume is None else POD_VOLUME_TRIAL
        if (shared := topology.common_volume) is not None:
            return NETWORK_VOLUME_TRIAL if shared.networked else VOLUME_TRIAL
        if not store_of(topology):
            return None
        return REPLICATED_TRIAL if LEADER in topology.roles else Defaults()

    def promises(
        self, topology: Topology, steps: Collection[str], workloads: Mapping[str, str]
    ) -> Sequence[Promise]:
        return promises_of(topology, steps, workloads)

    def workloads(self, topology: Topology, requested: Sequence[str]) -> dict[str, str]:
        available = offered_workloads(topology)
        if not requested:
            return available
        clients = {}
        for name, (kind, _) in workloads.parse(requested).items():
            if not kind and name not in available:
                listed = ", ".join(f"{workload}={client}" for workload, client in available.items())
                if spared := self.surroundings.spared_pools:
                    listed += (
                        f"; with {REAL_STORAGE_VARIABLE}=1, the lab may also use the pool {', '.join(spared)}"
                    )
                raise BadConfig(f"{topology.name} offers no workload {name!r}; it offers {listed}")
            clients[name] = kind or available[name]
        return clients

    def workloads_under(self, topology: Topology, faults: Collection[str]) -> Sequence[str]:
        offered = offered_workloads(topology)
        unfit = set() if DESTROY_VOLUMES.isdisjoint(faults) else {"sessions"}  # it uses a node's own pool
        if any(storage.stand_in_for for storage in volume_storage(topology)):
            unfit |= {name for name, kind in offered.items() if kind in ON_VOLUME}
        return [name for name in offered if name not in unfit] if unfit else ()

    def workload_options(self, topology: Topology, name: str) -> dict[str, Any]:
        if name == "peering":
            return {"grace": topology.dead_after + DETECTION_MARGIN}
        if name == "cas" and store_of(topology):
            return {"writes": 0.15, "deletes": 0.3}
        if name == "lock" and locks_on_nodes(topology):
            return {"shared": 0.2, "waits": MIN_LOCK_WAITS, "lease": LOCK_TTL}
        if name == "lock":
            return {"shared": 0.2, "waits": MIN_LOCK_WAITS}
        if name == "registrations" and (shared := topology.common_volume) is not None and shared.networked:
            return {"most": 4}  # every list reads all agents and results: 90 take half a minute on GlusterFS
        if name == "registrations":
            # After each restart, a client verifies all agents and results again. In a pod on a busy machine, 500 took
            # longer than a list may, and the check blamed the deployment.
            return {"most": 40, "pause": 0.1}
        return {}

    def session(self, context: StepContext) -> SystemSession:
        return LailaSession(context, self.thresholds(context.topology))


def offered_workloads(topology: Topology) -> dict[str, str]:
    """Return the workloads that these nodes offer, each with its kind of client. Replicas take precedence."""
    offered = {"peering": "memory"}
    if durable_pool(topology):
        offered["sessions"] = "memory"
    if topology.common_volume is not None:
        offered |= {"register": "shared", "cas": "shared", "lock": "locks", "registrations": "agents"}
    if locks_on_nodes(topology):
        offered["lock"] = NODE_LOCKS
    if has_usable_store(topology):
        offered |= {"register": "replicas", "cas": "entries", "set": "replicas", "convergence": "replicas"}
    elif pool := cluster_pool(topology):
        offered["register"] = "cluster"
        # Pools refuse conditional writes on some S3 servers.
        if shared_pools(topology)[pool].kind != "s3" and f"service:{VERSIONS}" not in denied(topology):
            offered["cas"] = "cluster"
    return offered
