"""What the check of a deployment leaves unchecked, because it replaces or bypasses parts of it.

The lab runs a copy, with clients inside the nodes' containers. docs/test/check.md lists everything in which that copy
differs. For each difference, the real thing is judged in some harmless way, or else a function here yields a `Gap`, and
the promise's own line says "not checked" with the reason:

    file locking  not checked  an empty directory stood in for the nfs volume shared

A change that makes the copy differ in a new way needs an entry in that list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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


@dataclass(frozen=True, slots=True)
class Gap:
    """What a check cannot say about a promise."""

    promise: str
    reason: str
    is_partial: bool = False
    """Whether the promise still gets a verdict, and `reason` names a part that it leaves out."""


def storage_at(topology: Topology, node: str, path: str) -> Storage:
    """Return the real storage at a path of a node."""
    mounts = surroundings(topology).storage.get(node, {})
    above = [point for point in mounts if PurePosixPath(path).is_relative_to(point)]
    return mounts[max(above, key=len)] if above else Storage()


def volume_storage(topology: Topology) -> list[Storage]:
    """Return the real storage of the first shared volume, as each node has it."""
    nodes = inventories(topology)
    return [storage_at(topology, node, nodes[node].volumes[0]) for node in nodes if nodes[node].volumes]


def has_real_volume(topology: Topology) -> bool:
    """Whether the nodes share a volume on which a check shows something about the real one."""
    is_stand_in = any(storage.stand_in_for for storage in volume_storage(topology))
    return topology.common_volume is not None and not is_stand_in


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


def _replaced_storage(topology: Topology) -> Iterator[Gap]:
    for promise, storage in _by_promise(topology):
        if names := dict.fromkeys(one.stand_in_for for one in storage if one.stand_in_for):
            remedy = "run `laila volume check` on it, or use" if promise == LOCKING else "use"
            yield Gap(
                promise, f"a local directory stood in for {', '.join(names)}; {remedy} {REAL_STORAGE_OPTION}"
            )


def _unread_secret(topology: Topology) -> Iterator[Gap]:
    if reason := surroundings(topology).files.why_unread:
        yield Gap(PEERING, f"a new secret stood in for the real one: {reason}")


def _spared_servers(topology: Topology) -> Iterator[Gap]:
    if not (spared := surroundings(topology).spared_pools):
        return
    pools = f"the pool {', '.join(spared)}"
    if store_of(topology) or cluster_pool(topology):
        yield Gap(REPLICAS, f"{pools}, whose server is outside the copy", is_partial=True)
    else:
        yield Gap(
            REPLICAS, f"the server of {pools} is outside the copy; {REAL_STORAGE_OPTION} allows writes to it"
        )


def _unreached_applications(topology: Topology) -> Iterator[Gap]:
    known = surroundings(topology)
    reasons = (known.files.distant_application, *(entrance.not_checked for entrance in known.entrances))
    for reason in filter(None, reasons):
        yield Gap(PEERING, f"the way of applications, because {reason}", is_partial=True)


def _denied_access(topology: Topology) -> Iterator[Gap]:
    if not (names := denied(topology)):
        return
    yield Gap(PEERING, f"{', '.join(sorted(names))}, because of access rules", is_partial=True)
    has_data = store_of(topology) or names & shared_pools(topology).keys()
    if has_data and not (has_usable_store(topology) or cluster_pool(topology) or has_real_store(topology)):
        yield Gap(REPLICAS, "the nodes' access rules keep the lab's clients out")


def _real_store(topology: Topology) -> Iterator[Gap]:
    if has_real_store(topology):
        reason = "the store in your directories takes only artifacts that are signed under the real secret"
        if cluster_pool(topology):
            yield Gap(REPLICAS, f"artifacts, because {reason}", is_partial=True)
        else:
            yield Gap(REPLICAS, reason)


def _suspended_schedules(topology: Topology) -> Iterator[Gap]:
    for promise, storage in _by_promise(topology):
        for name in dict.fromkeys(name for one in storage for name in one.schedules):
            yield Gap(promise, f"{name}, which can write to the volume", is_partial=True)


def gaps_of(topology: Topology) -> list[Gap]:
    """Return what a check cannot say about a deployment."""
    if not laila_system(topology).is_deployment:
        return []
    return [
        *_unread_secret(topology),
        *_real_store(topology),
        *_replaced_storage(topology),
        *_spared_servers(topology),
        *_unreached_applications(topology),
        *_denied_access(topology),
        *_suspended_schedules(topology),
    ]
