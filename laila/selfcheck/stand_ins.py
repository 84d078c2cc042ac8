"""Everything that the check of a deployment replaces or bypasses, and what makes up for it.

The lab runs a copy, with clients inside the nodes' containers. So its verdict is about the real deployment only as far
as this list says. For each entry, the real thing is judged in some harmless way, or else the entry yields a `Gap`, and
the promise's own line says "not checked" with the reason:

    file locking  not checked  an empty directory stood in for the nfs volume shared

A change that makes the copy differ in a new way needs an entry here. docs/lab/selfcheck.md has the same table, and a
test keeps the two equal.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

from laila.lab.drivers.deployment import REAL_STORAGE_OPTION, Storage
from laila.lab.topology import Topology
from laila.selfcheck.nodes import (
    cluster_pool,
    denied,
    has_usable_store,
    inventories,
    laila_system,
    replicas_of,
    shared_pools,
    store_of,
    surroundings,
)

PEERING = "symmetric peering"
LOCKING = "file locking"
REPLICAS = "replica consistency"
LOCK_KEPT = "lock-kept"
WRITE_KEPT = "write-kept"
"""The keys of the steps that replace pods: one while a lock is held, and all after a write."""


@dataclass(frozen=True, slots=True)
class Gap:
    """What a check cannot say about a promise."""

    promise: str
    reason: str
    is_partial: bool = False
    """Whether the promise still gets a verdict, and `reason` names a part that it leaves out."""


@dataclass(frozen=True, slots=True)
class StandIn:
    """One difference between a deployment and its check."""

    real: str
    instead: str
    judged: str
    """How the real thing is judged."""
    gaps: Callable[[Topology, Collection[str]], Iterator[Gap]] | None = None
    """Yields what remains unchecked, given the topology and the keys of the check's steps."""


def storage_at(topology: Topology, node: str, path: str) -> Storage:
    """Return the real storage at a path of a node."""
    mounts = surroundings(topology).storage.get(node, {})
    above = [point for point in mounts if PurePosixPath(path).is_relative_to(point)]
    return mounts[max(above, key=len)] if above else Storage()


def volume_storage(topology: Topology) -> list[Storage]:
    """Return the real storage of the first shared volume, as each node has it."""
    nodes = inventories(topology)
    return [storage_at(topology, node, nodes[node].volumes[0]) for node in nodes if nodes[node].volumes]


def replica_storage(topology: Topology) -> list[Storage]:
    """Return the real storage of each replica of the store that a check uses."""
    if not (store := store_of(topology)):
        return []
    return [storage_at(topology, node, replicas_of(topology, node)[store]) for node in topology.names]


def _by_promise(topology: Topology) -> Iterator[tuple[str, list[Storage]]]:
    yield LOCKING, volume_storage(topology)
    yield REPLICAS, replica_storage(topology)


def _replaced_storage(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    for promise, storage in _by_promise(topology):
        if names := dict.fromkeys(one.stand_in_for for one in storage if one.stand_in_for):
            remedy = "run `laila volume check` on it, or use" if promise == LOCKING else "use"
            yield Gap(
                promise, f"a local directory stood in for {', '.join(names)}; {remedy} {REAL_STORAGE_OPTION}"
            )


def _unread_secret(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    if reason := surroundings(topology).files.unread_secret:
        yield Gap(PEERING, f"a new secret stood in for the real one: {reason}")


def _spared_servers(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    if not (spared := surroundings(topology).spared_pools):
        return
    pools = f"the pool {', '.join(spared)}"
    if store_of(topology) or cluster_pool(topology):
        yield Gap(REPLICAS, f"{pools}, whose server is outside the copy", is_partial=True)
    else:
        yield Gap(
            REPLICAS, f"the server of {pools} is outside the copy; {REAL_STORAGE_OPTION} allows writes to it"
        )


def _unreached_applications(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    known = surroundings(topology)
    reasons = (known.files.distant_application, *(entrance.not_checked for entrance in known.entrances))
    for reason in filter(None, reasons):
        yield Gap(PEERING, f"the way of applications, because {reason}", is_partial=True)


def _denied_access(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    if not (names := denied(topology)):
        return
    yield Gap(PEERING, f"{', '.join(sorted(names))}, because of access rules", is_partial=True)
    has_data = store_of(topology) or names & shared_pools(topology).keys()
    if has_data and not has_usable_store(topology) and not cluster_pool(topology):
        yield Gap(REPLICAS, "the nodes' access rules keep the lab's clients out")


def _unreplaced_pods(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    for (promise, storage), step in zip(_by_promise(topology), (LOCK_KEPT, WRITE_KEPT), strict=True):
        names = dict.fromkeys(name for one in storage for name in one.init_containers)
        if names and step not in steps:
            yield Gap(
                promise,
                f"the init container {', '.join(names)} can write to the volume, and only the standard check of a "
                "copy tests what that does",
            )


STAND_INS = (
    StandIn(
        "the secret and credentials of Compose",
        "new ones, with the same owner and mode",
        "the real files are read, and must be valid and belong together",
        _unread_secret,
    ),
    StandIn(
        "Secrets, claims and ConfigMaps of a namespace",
        "those that the topology names",
        "a missing one stops the check, which names the key to add",
    ),
    StandIn(
        "a directory or an external volume on a local disk",
        "an overlay of it",
        "its files, owner, mode and read-only state carry over",
    ),
    StandIn(
        "a network volume or directory",
        "an empty directory",
        "harmful mount options fail; otherwise not checked",
        _replaced_storage,
    ),
    StandIn(
        "the volumes of claims",
        "new ones of the same class",
        "storage that would outlive the copy stops the check",
    ),
    StandIn(
        "a server outside the copy",
        "no writes by the lab",
        "all nodes must see one pool; the rest is not checked",
        _spared_servers,
    ),
    StandIn(
        "the namespace, or external networks",
        "new ones",
        "an address that names the real ones stops the check",
    ),
    StandIn(
        "applications",
        "clients in the nodes' containers",
        "one client goes their way, with the write credential",
        _unreached_applications,
    ),
    StandIn(
        "peers that access rules allow by id",
        "clients with new ids",
        "what the rules deny them is not checked",
        _denied_access,
    ),
    StandIn(
        "limits on memory, processes and CPU",
        "higher ones, for the clients",
        "a node starts within its own, and its peak is compared with them",
    ),
    StandIn(
        "health checks and probes",
        "the nodes' own status",
        "they must pass before the application's client connects",
    ),
    StandIn(
        "the replacement of pods",
        "faults that restart containers",
        "the pods' spec is read, and two steps replace pods",
        _unreplaced_pods,
    ),
    StandIn(
        "restart policies, host ports, log drivers, CronJobs",
        "restarts by the lab, free ports, local logs, no runs",
        "no promise depends on them",
    ),
)


def gaps_of(topology: Topology, steps: Collection[str]) -> list[Gap]:
    """Return what a check with these steps cannot say about a deployment."""
    if not laila_system(topology).is_deployment:
        return []
    return [gap for stand_in in STAND_INS if stand_in.gaps for gap in stand_in.gaps(topology, steps)]
