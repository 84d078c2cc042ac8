"""The plan of a check: its topology, its steps in order, and its trial."""

from __future__ import annotations

from dataclasses import dataclass, replace

from laila.lab.run import trial_steps as trials
from laila.lab.run.steps import Step
from laila.lab.run.system import system_of
from laila.lab.run.trial_steps import TrialOptions
from laila.lab.topology import Topology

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
        """Plan the system's standard check; with `trial`, only that trial. Raises BadConfig."""
        system, standard = system_of(topology), trial is None
        if standard and (defaults := system.defaults(topology)) is not None:
            trial = TrialOptions(defaults.workloads, usual=defaults.faults)
        if topology.faults and (trial is None or trial.faults is None):
            trial = replace(trial or TrialOptions(), faults=topology.faults)
        topology = for_faults(system.for_check(topology), trial)
        tried = () if trial is None else trials.steps(topology, trial)
        before = (*system.start_steps(topology), *(system.steps(topology) if standard else ()))
        return cls(topology, (*before, *tried, *system.final_steps(topology)), trial)


def for_faults(topology: Topology, trial: TrialOptions | None) -> Topology:
    """Return the topology with the disks and clocks that the faults of this trial need."""
    kinds = frozenset[str]() if trial is None else trial.kinds()
    if not topology.state_mib and NEED_DISK & kinds:
        topology = replace(topology, state_mib=STATE_MIB)
    if NEED_CLOCKS & kinds:
        topology = replace(topology, clocks=True)
    return topology
