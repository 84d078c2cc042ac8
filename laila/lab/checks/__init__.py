"""The steps of a check, in order.

Each step is a function of a `CheckContext` that returns its result or raises `CheckFailed`. Every topology gets the
main job. Nodes that share a volume also get the steps on that volume. On a network file system these replace the main
job's peering steps, which a plain volume covers. Where every node serves a replica, the replicated store is checked
through the nodes.

A check adds to the topology what it needs. A shared volume gets a small volume beside it, to be filled, and a read-only
mount. Nodes get their own disks, and clocks that can be shifted, where faults need them. Only the check uses these, so
the topology that people run, and the compose files that match it, do not change.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from laila.lab.checks import links, replicas, trials, under_load, volume
from laila.lab.checks.base import (
    NETWORKED,
    SHARED,
    CheckContext,
    CheckFailed,
    Step,
    Thresholds,
    Unsupported,
)
from laila.lab.checks.trials import TrialOptions
from laila.lab.topology import STORE, Topology, VolumeSpec
from laila.lab.trials.client_programs import LEAST_REPLICAS

READY: tuple[Step, ...] = (
    Step("start", "start nodes and clients", links.start, vital=True),
    Step("links", "every directed link shakes hands", links.shake_hands, vital=True),
    Step("lists", "both ends list each other", links.both_ends_list),
)
PEERING: tuple[Step, ...] = (
    Step("memory", "work on each other's memory", links.work_in_every_direction),
    Step("stranger", "refuse the wrong secret", under_load.stranger_is_refused),
    Step("crash", "kill -9 under load, and heal", under_load.kill_and_heal),
    Step("durable", "nothing acknowledged is lost", under_load.nothing_is_lost),
)
ON_THE_VOLUME: tuple[Step, ...] = (
    Step("volume", "locks on the volume exclude", volume.locks_exclude),
    Step("full", "a full volume loses nothing", volume.full_loses_nothing),
    Step("read-only", "read-only readers read", volume.readers_read_and_change_nothing),
    Step("damage", "refuse damage, forgery, rollback", volume.damage_is_refused),
)
ON_REPLICAS: tuple[Step, ...] = (
    Step("reads", "reads never return an older version", replicas.what_was_read_stays),
    Step("hurt", "damaged replicas are repaired", replicas.damage_is_repaired),
)
INSIDE: tuple[Step, ...] = (
    Step("inside", "no node crashed inside", links.no_node_crashed_inside, always=True),
)
MAIN_JOB: tuple[Step, ...] = (*READY, *PEERING, *INSIDE)

SMALL = "check-small"
SMALL_MIB = 8
READ_ONLY = "check-read-only"
STATE_MIB = 512
"""The size in MiB of a node's own disk, where faults need one."""
NEED_DISK = frozenset({"disk-full", "power-loss", "slow-fsync"})
NEED_CLOCKS = frozenset({"clock"})


def thresholds_for(topology: Topology) -> Thresholds:
    """Return the thresholds for this topology."""
    shared = topology.common_volume
    if shared is None:
        return Thresholds()
    return NETWORKED if shared.networked else SHARED


def job(topology: Topology, trial: TrialOptions | None = None) -> tuple[Step, ...]:
    """Return the steps for this topology; with `trial`, or for foreign nodes, only those of a trial."""
    if topology.foreign:
        foreign = Step("start", "start nodes", links.start, vital=True)
        return (foreign, *trials.steps(topology, trial or _on_others(topology)))
    if trial is not None:
        return (*READY[:2], *trials.steps(topology, trial), *INSIDE)
    shared = topology.common_volume
    on_the_volume = ON_THE_VOLUME if shared is not None else ()
    peering = PEERING if shared is None or not shared.networked else ()
    on_replicas = ON_REPLICAS if _replicated(topology) else ()
    besides = usual_trial(topology)
    tried = () if besides is None else trials.steps(topology, besides)
    return (*READY, *on_the_volume, *peering, *on_replicas, *tried, *INSIDE)


def usual_trial(topology: Topology) -> TrialOptions | None:
    """The trial that is part of the standard check; None for nodes that share nothing."""
    if topology.foreign:
        return _on_others(topology)
    shared = topology.common_volume
    if shared is not None:
        if shared.networked:
            return TrialOptions(trials.OF_A_NETWORK, usual=trials.ON_A_NETWORK)
        return TrialOptions(usual=trials.ON_A_VOLUME)
    return TrialOptions(usual=trials.ON_REPLICAS) if _replicated(topology) else None


def _on_others(topology: Topology) -> TrialOptions:
    """Return the usual trial for foreign nodes, without the faults that need a disk of their own if there is none."""
    disks = NEED_DISK if not topology.state_mib else ()
    return TrialOptions(usual=tuple(kind for kind in trials.USUAL if kind not in disks))


def for_faults(topology: Topology, kinds: Collection[str]) -> Topology:
    """Return the topology with the disks and clocks that these kinds of faults need."""
    if not topology.state_mib and NEED_DISK & set(kinds):
        topology = dataclasses.replace(topology, state_mib=STATE_MIB)
    if NEED_CLOCKS & set(kinds):
        topology = dataclasses.replace(topology, clocks=True)
    return topology


def with_requirements(topology: Topology) -> Topology:
    """Return the topology with the two volumes of a check; unchanged if it has no shared volume."""
    shared = topology.common_volume
    if shared is None:
        return topology
    added = [
        VolumeSpec(SMALL, f"/mnt/{SMALL}", topology.names, size_mib=SMALL_MIB),
        VolumeSpec(READ_ONLY, f"/mnt/{READ_ONLY}", topology.names, read_only_of=shared.name),
    ]
    known = {volume.name for volume in topology.volumes}
    more = [volume for volume in added if volume.name not in known]
    return dataclasses.replace(topology, volumes=(*topology.volumes, *more))


def _replicated(topology: Topology) -> bool:
    return len(topology.nodes) >= LEAST_REPLICAS and all(n.replica(STORE) for n in topology.nodes)


__all__ = [
    "MAIN_JOB",
    "CheckContext",
    "CheckFailed",
    "Step",
    "Thresholds",
    "Unsupported",
    "for_faults",
    "job",
    "thresholds_for",
    "usual_trial",
    "with_requirements",
]
