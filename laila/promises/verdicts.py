"""laila's three promises, and the steps of a check on which each verdict rests.

A `Promise` only names steps, so the lab knows nothing about laila's. A promise that the nodes do not make, that no
workload of the check tests, or that rests on a stand-in, is "not checked", with the reason. The check of a deployment
is then unknown, unless its topology waives the promise.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from laila.lab.report.result import Promise
from laila.lab.topology import Topology
from laila.promises.deployment.stand_ins import (
    LOCKING,
    PEERING,
    REPLICAS,
    gaps_of,
    volume_storage,
)
from laila.promises.nodes import (
    MIN_REPLICAS,
    NODE_LOCKS,
    cluster_pool,
    inventories,
    laila_system,
    replicas_of,
    shared_pools,
    store_of,
)

ON_VOLUME = ("locks", "shared", "agents")
"""The kinds of clients that work on the shared volume."""


@dataclass(frozen=True, slots=True)
class _Definition:
    title: str
    steps: tuple[str, ...]
    """The keys of all steps that can test the promise."""
    clients: tuple[str, ...]
    """The kinds of clients whose workloads test the promise."""
    claims: Mapping[str, tuple[str, ...]]
    """The parts of the promise, each with the workloads and steps of which one must have run."""


_PEERING = _Definition(
    PEERING,
    ("links", "application", "lists", "memory", "stranger", "crash", "durable"),
    ("memory",),
    {"both ends agree on every link, and lost links return": ("peering", "crash")},
)
_LOCKING = _Definition(
    LOCKING,
    ("mounts", "volume", "full", "read-only", "damage", "removed", "alive"),
    ON_VOLUME,
    {"one holder at a time on the volume": ("lock",), "no update lost": ("lock", "cas", "registrations")},
)
_NODE_LOCKING = _Definition(
    LOCKING, (), (NODE_LOCKS,), {"one holder at a time on the nodes, with rising tokens": ("lock",)}
)
_REPLICAS = _Definition(
    REPLICAS,
    ("store", "servers", "visible", "majority", "hurt", "large", "members", "disk"),
    ("replicas", "entries", "cluster"),
    {"reads return the newest write": ("register", "cas", "set"), "replicas converge": ("convergence",)},
)


def promises_of(
    topology: Topology, steps: Collection[str], workloads: Mapping[str, str]
) -> tuple[Promise, ...]:
    """Return the three promises for a check with these steps, and these workloads with their kinds of client."""
    gaps = gaps_of(topology)
    required = _required_by_default(topology)

    def promise(definition: _Definition, not_made: str = "", left_out: Collection[str] = ()) -> Promise:
        own_steps = [key for key in definition.steps if key in steps]
        own_workloads = [name for name, client in workloads.items() if client in definition.clients]
        tests = {*own_steps, *own_workloads}
        statement = ", ".join(
            claim for claim, needed in definition.claims.items() if tests.intersection(needed)
        )
        own_gaps = [gap for gap in gaps if gap.promise == definition.title]
        if definition is _NODE_LOCKING:  # these locks are in the same storage as the replicas' data
            own_gaps += [gap for gap in gaps if gap.promise == REPLICAS and not gap.is_partial]
        bypassed = next((gap.reason for gap in own_gaps if not gap.is_partial), "")
        not_checked = bypassed or not_made
        is_left_out = not statement and not not_checked
        if is_left_out:
            not_checked = f"this run does not have the workload {next(iter(definition.claims.values()))[0]}"
        if left_out:
            statement += f"; no workload ran on {', '.join(left_out)}"
        if parts := [gap.reason for gap in own_gaps if gap.is_partial]:
            statement += f"; not checked: {'; '.join(parts)}"
        keys = (*own_steps, *(f"judge-{name}" for name in own_workloads))
        return Promise(
            definition.title, statement, keys, not_checked, definition.title in required, is_left_out
        )

    first = topology.system_names[0]
    inventory = inventories(topology).get(first)
    other_volumes = inventory.volumes[1:] if inventory else ()
    other_stores = [
        f"the store {name}" for name in replicas_of(topology, first) if name != store_of(topology)
    ]
    if topology.common_volume is not None or volume_storage(topology):
        node_locks = []
        if laila_system(
            topology
        ).is_deployment:  # the topology `replicated` checks those of the lab's own nodes
            node_locks = [f"the locks in the pool {name}" for name in shared_pools(topology)]
        locking = promise(_LOCKING, _no_volume(topology), [*other_volumes, *node_locks])
    else:
        locking = promise(_NODE_LOCKING, _no_pool(topology))
    return promise(_PEERING), locking, promise(_REPLICAS, _no_store(topology), other_stores)


def undecided_promises() -> tuple[Promise, ...]:
    """Return the three promises for nodes that have not said yet which of them they make."""
    return tuple(
        Promise(definition.title, "", definition.steps[:1]) for definition in (_PEERING, _LOCKING, _REPLICAS)
    )


def _required_by_default(topology: Topology) -> tuple[str, ...]:
    """Return the promises of this kind of deployment. Nodes that share nothing are of no kind: they have lost a part.

    The lab's own nodes stand for no deployment, so their check may be as narrow as its options say.
    """
    if not laila_system(topology).is_deployment:
        return ()
    nodes = inventories(topology).values()
    has_replicated_data = shared_pools(topology) or any(node.replicas for node in nodes)
    if any(node.volumes for node in nodes) and not has_replicated_data:
        return PEERING, LOCKING
    return PEERING, LOCKING, REPLICAS


def _no_volume(topology: Topology) -> str:
    return "" if topology.common_volume else "the nodes offer no shared volume (LAILA_VOLUMES)"


def _no_pool(topology: Topology) -> str:
    if cluster_pool(topology):
        return ""
    if pools := shared_pools(topology):
        return f"the lab's clients may not write to the pool {', '.join(pools)}"
    return "the nodes share neither a volume (LAILA_VOLUMES) nor a pool (LAILA_POOLS)"


def _no_store(topology: Topology) -> str:
    if store_of(topology) or cluster_pool(topology):
        return ""
    if any(replicas_of(topology, name) for name in topology.system_names):
        return f"it takes at least {MIN_REPLICAS} nodes that all serve a replica of one store"
    return "the nodes serve no replica (LAILA_REPLICAS)"
