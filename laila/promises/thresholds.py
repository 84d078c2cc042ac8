"""The sizes, limits and timeouts of laila's own checks."""

from __future__ import annotations

from dataclasses import dataclass

from laila.lab.run.session import Thresholds


@dataclass(frozen=True, slots=True)
class LailaThresholds(Thresholds):
    """The lab's thresholds, and those of laila's steps. Sizes are in bytes, times in seconds."""

    small: int = 20
    array_bytes: int = 64 << 20
    workers: int = 4
    load_duration: float = 2.0
    """The minimum time for which the load runs undisturbed before a node is killed, and again after it is back."""
    load_pause: float = 0.02
    """The pause between two rounds of a step's client. Those of a node that is about to be killed make none."""
    election: float = 3.0
    """The time in which members that are a majority elect a leader."""
    min_writes: int = 50
    """Durable writes that must have been acknowledged before the kill; with fewer there is no verdict."""
    min_ops_after_heal: int = 20
    array_timeout: float = 60.0
    stranger_duration: float = 2.0
    volume_check_duration: float = 4.0
    """The time for all repeated parts of the volume check."""
    replica_timeout: float = 5.0
    """The timeout of one operation of a workload on the replicated store."""
    converge_within: float = 60.0
    """The time in which a replica must catch up with the others, or be rebuilt."""
    file_timeout: float = 30.0


SHORT = LailaThresholds(small=5, array_bytes=1 << 20, volume_check_duration=1.0)
"""The thresholds for the check of the three promises."""
SHARED = LailaThresholds(array_bytes=16 << 20)
"""The thresholds for a volume on one machine. The larger arrays are used only when peering alone is checked."""
NETWORKED = LailaThresholds(
    volume_check_duration=6.0,
    min_operations=3,
    file_timeout=120.0,
    op_timeout=90.0,
    heal_within=240.0,
    ready_within=120.0,
)
"""The thresholds for network volumes, where every operation is slow: fewer operations and longer timeouts."""
