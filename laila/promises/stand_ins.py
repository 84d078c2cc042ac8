"""Everything that the check of a deployment replaces or bypasses, and what makes up for it.

The lab runs a copy, with clients inside the nodes' containers. So its verdict is about the real deployment only as far
as this list says. For each entry, the real thing is judged in some harmless way, or else the entry yields a `Gap`, and
the promise's own line says "not checked" with the reason:

    file locking  not checked  an empty directory stood in for the nfs volume shared

A change that makes the copy differ in a new way needs an entry here. docs/lab/promises.md has the same list, and a
test keeps the two equal.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

from laila.lab.drivers.deployment import REAL_STORAGE_OPTION, Storage
from laila.lab.topology import Topology
from laila.promises.nodes import (
    cluster_pool,
    denied,
    has_real_store,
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
    """What the lab does instead."""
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
    return [storage_at(topology, node, replicas_of(topology, node)[store]) for node in topology.system_names]


def hooks_on(storage: Iterable[Storage]) -> str:
    """Name what can write to this storage when a node starts or stops; empty if nothing can."""
    return " or ".join(dict.fromkeys(name for one in storage for name in one.hooks))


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
    if reason := surroundings(topology).files.why_unread:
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
    if has_data and not (has_usable_store(topology) or cluster_pool(topology) or has_real_store(topology)):
        yield Gap(REPLICAS, "the nodes' access rules keep the lab's clients out")


def _real_store(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    if has_real_store(topology):
        reason = "the store in your directories takes only artifacts that are signed under the real secret"
        if cluster_pool(topology):
            yield Gap(REPLICAS, f"artifacts, because {reason}", is_partial=True)
        else:
            yield Gap(REPLICAS, reason)


def _unreplaced_pods(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    for (promise, storage), step in zip(_by_promise(topology), (LOCK_KEPT, WRITE_KEPT), strict=True):
        if (hooks := hooks_on(storage)) and step not in steps:
            yield Gap(promise, f"{hooks} can write to the volume, and this run starts no node afresh")


def _suspended_schedules(topology: Topology, steps: Collection[str]) -> Iterator[Gap]:
    for promise, storage in _by_promise(topology):
        for name in dict.fromkeys(name for one in storage for name in one.schedules):
            yield Gap(promise, f"{name}, which can write to the volume", is_partial=True)


STAND_INS = (
    StandIn(
        "The secret and credentials of a compose project",
        "The copy gets new ones from the same kind of source, so that it cannot join the real nodes.",
        "The real ones must exist, be valid, belong together, and have an owner and mode that let their services read "
        "them.",
        _unread_secret,
    ),
    StandIn(
        "Secrets, claims and ConfigMaps of your namespace",
        "The copy has only those that the topology names.",
        "A missing one stops the check, which names the key to add.",
    ),
    StandIn(
        "A directory or an external volume on a local disk",
        "The copy writes to an overlay.",
        "Its files, owner, mode, read-only state and mounts carry over. If it holds a real store, only entries are "
        "checked there, and no artifacts.",
        _real_store,
    ),
    StandIn(
        "A network volume or directory of a compose project",
        "The copy gets an empty directory.",
        "Harmful options such as `nolock` fail; otherwise its promise is not checked.",
        _replaced_storage,
    ),
    StandIn(
        "Claims and other volumes of pods",
        "The copy gets new volumes of the same class.",
        "Prepared or retained volumes, NFS exports and host paths stop the check before it installs anything.",
    ),
    StandIn(
        "A server outside the copy",
        "The nodes connect to it, and create their empty tables if those are missing. The lab writes no entry there.",
        "All nodes must see one pool, by the server's own account; the rest is not checked.",
        _spared_servers,
    ),
    StandIn(
        "Your namespace, or your external networks",
        "The copy runs in new ones.",
        "An address that names the real ones stops the check before it starts. An external network or volume must "
        "exist.",
    ),
    StandIn(
        "Applications",
        "The lab's clients run in the nodes' containers.",
        "One more runs in a pod or container of its own, and dials with the write credential: the addresses in your "
        "applications' variables, or else the Service or the nodes. Every node must serve what it writes.",
        _unreached_applications,
    ),
    StandIn(
        "Peers that access rules allow by their ids",
        "The lab's clients have new ids.",
        "The check skips the calls that the rules deny to them.",
        _denied_access,
    ),
    StandIn(
        "Limits on memory, processes and CPU",
        "The lab raises them for its clients, on Kubernetes from 1.33 on.",
        "A node starts within its own limits, and what it needs by itself is compared with them.",
    ),
    StandIn(
        "Health checks and probes",
        "The lab asks the nodes for their status.",
        "The real checks must pass before the application's client connects.",
    ),
    StandIn(
        "New pods",
        "Most faults only restart a container.",
        "The pods' spec is read, and two steps replace pods: one while a lock is held elsewhere, and all after a "
        "write. With Compose, they stop the containers, run their one-shot services again, and start them.",
        _unreplaced_pods,
    ),
    StandIn(
        "CronJobs",
        "They are suspended, because a backup would go to your real bucket.",
        "One that mounts a volume of the nodes is not checked.",
        _suspended_schedules,
    ),
    StandIn(
        "Restart policies, host ports and log drivers",
        "The lab restarts nodes itself, publishes at free ports, and keeps the logs.",
        "The real policies must be valid, no two services may have one host port, and each log driver must start. "
        "Another program may have a port, as your running deployment does.",
    ),
    StandIn(
        "Images that a compose project builds",
        "The lab builds your services again, under tags of its own.",
        "The nodes use the image that you have, if there is one.",
    ),
)


def gaps_of(topology: Topology, steps: Collection[str]) -> list[Gap]:
    """Return what a check with these steps cannot say about a deployment."""
    if not laila_system(topology).is_deployment:
        return []
    return [gap for stand_in in STAND_INS if stand_in.gaps for gap in stand_in.gaps(topology, steps)]
