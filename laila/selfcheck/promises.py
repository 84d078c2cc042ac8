"""The short check of laila's three promises.

The nodes have both a shared volume and replicas, so one trial tests all three promises under the same faults. None of
these faults needs a disk or a clock of the lab's own, so plain processes without root get the same check.

The three promises share one trial. Nodes with both a volume and replicas pay for each fault once, and leave one report.
A `Promise` only names steps, so the lab knows nothing about laila's. Power loss stays in the long check, because it
needs root.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from laila.errors import BadConfig
from laila.lab.report.result import Promise
from laila.lab.run.steps import Step
from laila.lab.run.system import Defaults
from laila.lab.topology import Topology
from laila.selfcheck.system import DETECTION_MARGIN, LailaSystem
from laila.selfcheck.thresholds import SHORT, LailaThresholds

SHORT_DEAD_AFTER = 2.0
"""Seconds of silence after which a node gives up a link."""
_OUTAGE = SHORT_DEAD_AFTER + 0.5
"""The duration of a fault that must make the nodes give up their links, and dial again."""
_LONG_OUTAGE = 2 * SHORT_DEAD_AFTER + DETECTION_MARGIN + 2
"""Long enough for one end to give up a link, and for the other to exceed the time in which it must do so too."""

PROMISES = (
    Promise(
        "symmetric peering",
        "both ends agree on every link, and lost links return",
        ("links", "lists", "memory", "judge-peering"),
    ),
    Promise(
        "file locking",
        "one holder at a time on the volume, no update lost",
        ("volume", "judge-lock", "judge-cas"),
    ),
    Promise(
        "replica consistency",
        "reads return the newest write, replicas converge",
        ("judge-register", "judge-convergence"),
    ),
)
TRIAL = Defaults(
    # A fault lasts until some operations have ended, so a long wait for a paused holder's lock would prolong it.
    # The pauses leave two cores enough time for the faults and their proofs.
    workloads=(
        "peering",
        "lock:wait=1",
        "cas=shared:deletes=0:pause=0.1",
        "register:pause=0.05",
        "convergence:pause=0.3",
    ),
    faults=(
        f"isolate:for={_LONG_OUTAGE:g}",
        f"one-way:for={_OUTAGE}",
        f"pause:for={_OUTAGE}",
        "kill-holder:node=1:for=1",
    ),
    settle=1.0,
    promises=PROMISES,
)


@dataclass(frozen=True)
class PromisesSystem(LailaSystem):
    """laila's nodes, with a standard check that has only what the promises need."""

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        if driver in ("compose", "kubernetes"):
            raise BadConfig(
                f"{topology.name} runs with the docker and process drivers; with --driver {driver}, name the "
                "topology replicated or shared-volume"
            )
        return topology

    def roles(self, topology: Topology) -> Mapping[str, list[str]]:
        """None, because a trial starts a program on each node every second to follow a role."""
        return {}

    def for_check(self, topology: Topology) -> Topology:
        return topology

    def thresholds(self, topology: Topology) -> LailaThresholds:
        return self.fixed_thresholds or SHORT

    def steps(self, topology: Topology) -> Sequence[Step]:
        keys = [key for promise in PROMISES for key in promise.steps]
        steps = {step.key: step for step in super().steps(topology)}
        return [steps[key] for key in keys if key in steps]

    def defaults(self, topology: Topology) -> Defaults:
        return TRIAL
