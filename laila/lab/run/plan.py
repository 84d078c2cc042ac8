"""The plan of a check: its topology, its steps in order, and its trial.

Each step is a function of a `CheckContext` that returns its result or raises `CheckFailed`. Every topology gets the
main job. Nodes that share a volume also get the steps on that volume. On a network file system these replace the main
job's peering steps, which a plain volume covers. Where every node serves a replica, the replicated store is checked
through the nodes.

A check adds to the topology what it needs. A shared volume gets a small volume beside it, to be filled, and a read-only
mount. Nodes get their own disks, and clocks that can be shifted, where faults need them. Only the check uses these, so
the topology that people run, and the compose files that match it, do not change.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from laila.lab.run import trial_steps as trials
from laila.lab.run.client_programs import serve_a_store
from laila.lab.run.steps import Step
from laila.lab.run.trial_steps import TrialOptions
from laila.lab.topology import Topology, VolumeSpec
from laila.selfcheck.steps import agents, links, members, replicas, volume
from laila.selfcheck.steps import crashes as under_load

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
ON_A_PLAIN_VOLUME: tuple[Step, ...] = (
    Step("removed", "removed artifacts are gone", volume.removed_artifacts_are_gone),
    Step("alive", "clock jumps change no agent's state", agents.clocks_do_not_count),
)
ON_REPLICAS: tuple[Step, ...] = (
    Step("reads", "reads never return an older version", replicas.what_was_read_stays),
    Step("missed", "missed saves and forgets count", replicas.missed_changes_count),
    Step("hurt", "damaged replicas are repaired", replicas.damage_is_repaired),
)
ON_MEMBERS: tuple[Step, ...] = (
    Step("members", "change the members under load", members.change_under_load),
    Step("disk", "exchange a disk under load", members.exchange_under_load),
)
INSIDE: tuple[Step, ...] = (
    Step("inside", "no node crashed inside", links.no_node_crashed_inside, always=True),
)

SMALL = "check-small"
SMALL_MIB = 8
READ_ONLY = "check-read-only"
STATE_MIB = 512
"""The size in MiB of a node's own disk, where faults need one."""
NEED_DISK = frozenset({"disk-full", "power-loss", "slow-fsync"})
NEED_CLOCKS = frozenset({"clock"})


@dataclass(frozen=True, slots=True)
class CheckPlan:
    """The nodes of a check, with all that its steps and faults need, and these steps. Making it starts nothing."""

    topology: Topology
    steps: tuple[Step, ...]
    trial: TrialOptions | None = None
    """The trial among the steps. Its faults are examined before any node runs."""

    @classmethod
    def of(cls, topology: Topology, trial: TrialOptions | None = None) -> CheckPlan:
        """Plan the standard check; with `trial`, or for foreign nodes, only a trial. Raises BadConfig."""
        standard = trial is None and not topology.foreign
        trial = trial or _usual_trial(topology)
        if topology.faults and (trial is None or trial.faults is None):
            trial = replace(trial or TrialOptions(), faults=topology.faults)
        topology = for_faults(with_requirements(topology), trial)
        tried = () if trial is None else trials.steps(topology, trial)
        before = _standard_steps(topology) if standard else starting_steps(topology)
        return cls(topology, (*before, *tried, *(() if topology.foreign else INSIDE)), trial)


def starting_steps(topology: Topology) -> tuple[Step, ...]:
    """Return the steps after which the nodes work. Foreign nodes have no clients or links to wait for."""
    return (replace(READY[0], title="start nodes"),) if topology.foreign else READY[:2]


def _standard_steps(topology: Topology) -> tuple[Step, ...]:
    """Return the steps of the standard check before its trial."""
    shared = topology.common_volume
    on_the_volume = ON_THE_VOLUME if shared is not None else ()
    peering = PEERING if shared is None or not shared.networked else ()
    on_replicas = ON_REPLICAS if serve_a_store(topology) else ()
    if on_replicas and not topology.attach:  # the members and the data of a running project are not the lab's
        on_replicas += ON_MEMBERS
    plain = ON_A_PLAIN_VOLUME if shared is not None and not shared.networked else ()
    return (*READY, *on_the_volume, *plain, *peering, *on_replicas)


def _usual_trial(topology: Topology) -> TrialOptions | None:
    """The trial that is part of the standard check; None for nodes that share nothing."""
    if topology.foreign:  # without the faults that need a disk of their own, if there is none
        disks = NEED_DISK if not topology.state_mib else ()
        return TrialOptions(usual=tuple(kind for kind in trials.USUAL if kind not in disks))
    shared = topology.common_volume
    if shared is not None:
        if shared.networked:
            return TrialOptions(trials.OF_A_NETWORK, usual=trials.ON_A_NETWORK)
        return TrialOptions(usual=trials.ON_A_VOLUME)
    return TrialOptions(usual=trials.ON_REPLICAS) if serve_a_store(topology) else None


def for_faults(topology: Topology, trial: TrialOptions | None) -> Topology:
    """Return the topology with the disks and clocks that the faults of this trial need."""
    kinds = frozenset[str]() if trial is None else trial.kinds()
    if not topology.state_mib and NEED_DISK & kinds:
        topology = replace(topology, state_mib=STATE_MIB)
    if NEED_CLOCKS & kinds:
        topology = replace(topology, clocks=True)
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
    return replace(topology, volumes=(*topology.volumes, *more))
