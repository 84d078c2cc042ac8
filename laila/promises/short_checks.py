"""The short check of laila's three promises: on nodes of the lab's own, and on an operator's deployment.

The promises share one trial, so nodes with both a volume and replicas pay for each fault once, and leave one report.
None of its faults needs a disk or a clock of the lab's own, so it runs on the storage that the deployment has, and on
plain processes without root. Power loss, damaged files and changes of members stay in the long checks: they test laila,
not the way in which it is deployed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from laila.errors import BadConfig
from laila.lab.report.result import Promise
from laila.lab.run.steps import Step
from laila.lab.run.system import Defaults
from laila.lab.topology import KubernetesSpec, Topology, VolumeSpec
from laila.promises import steps
from laila.promises.deployment import credentials
from laila.promises.deployment.stand_ins import has_real_volume, volume_storage
from laila.promises.inventory import Inventory, Surroundings, with_aligned_volumes
from laila.promises.nodes import (
    SECRET_FILE,
    cluster_pool,
    durable_pool,
    has_services,
    has_usable_store,
    locks_on_nodes,
    relays_calls,
    shared_pools,
    writable_shared_pools,
)
from laila.promises.system import DETECTION_MARGIN, STRANGER, LailaSystem
from laila.promises.thresholds import SHORT, LailaThresholds
from laila.promises.verdicts import undecided_promises

SHORT_DEAD_AFTER = 2.0
"""Seconds of silence after which a node of the main job gives up a link."""


@dataclass(frozen=True)
class PromisesSystem(LailaSystem):
    """laila's nodes, with a standard check that has only what the promises need."""

    polls_roles: ClassVar[bool] = False

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        if driver in ("compose", "kubernetes") and not self.is_deployment:
            raise BadConfig(
                f"{topology.name} runs with the docker and process drivers; with --driver {driver}, name the "
                "topology replicated or shared-volume"
            )
        return topology

    def for_check(self, topology: Topology) -> Topology:
        return topology

    def thresholds(self, topology: Topology) -> LailaThresholds:
        return self.fixed_thresholds or SHORT

    def steps(self, topology: Topology) -> Sequence[Step]:
        keys = ["lists", "memory"] if relays_calls(topology) else ["lists"]
        if has_real_volume(topology):
            keys.append("volume")
        return _with_keys(keys)

    def faults(self, topology: Topology) -> list[str]:
        """Return the faults of the standard trial that cut a node off."""
        # After an outage the nodes must dial again. During a long one, one end gives up a link, and the other exceeds
        # the time in which it must do so too.
        outage = topology.dead_after + 0.5
        long_outage = 2 * topology.dead_after + DETECTION_MARGIN + 2
        return [f"isolate:for={long_outage:g}", f"one-way:for={outage:g}", f"pause:for={outage:g}"]

    def defaults(self, topology: Topology) -> Defaults:
        faults = self.faults(topology)
        has_locks = has_real_volume(topology) or locks_on_nodes(topology)
        faults.append("kill-holder:node=1:for=1" if has_locks else "kill:for=1")
        if isinstance(topology.source, KubernetesSpec):
            faults.append("evict")
        # A fault lasts until some operations have ended, so a long wait for a paused holder's lock would prolong it.
        # The pauses leave two cores enough time for the faults and their proofs.
        workloads = ["peering"]
        if has_real_volume(topology):
            workloads += ["lock:wait=1", "cas=shared:deletes=0:pause=0.1"]
        elif has_locks:
            workloads.append("lock:wait=1:hold=0.1:pause=0.2")
        if has_usable_store(topology):
            workloads += ["register:pause=0.05", "convergence:pause=0.3"]
        elif cluster_pool(topology):
            workloads.append("register:pause=0.05")
        return Defaults(tuple(workloads), tuple(faults), settle=1.0)


@dataclass(frozen=True)
class DeploymentSystem(PromisesSystem):
    """Nodes that someone else has configured: in a compose file, a chart, manifests or testcontainers.

    The lab changes none of their settings. What it checks follows from the inventories of the running nodes.
    """

    is_deployment: ClassVar[bool] = True
    secret_name: str = SECRET_FILE
    """The secret of a compose project that holds the cluster's secret."""

    def is_known(self, topology: Topology) -> bool:
        return bool(self.inventories)

    def surveyed(
        self,
        topology: Topology,
        inventories: Mapping[str, Inventory],
        surroundings: Surroundings | None = None,
    ) -> Topology:
        inventories = with_aligned_volumes(inventories)
        topology = super().surveyed(topology, inventories, surroundings)
        volumes = topology.volumes
        # Different real volumes may lead to the same files, which their stand-ins do not.
        is_one = len({storage.stand_in_for for storage in volume_storage(topology)} - {""}) <= 1
        if not volumes and is_one and all(inventory.volumes for inventory in inventories.values()):
            volumes = (
                VolumeSpec("shared", inventories[topology.system_names[0]].volumes[0], topology.system_names),
            )
        ports = {name: inventory.ports for name, inventory in inventories.items()}
        learned = replace(
            topology,
            nodes=tuple(
                replace(node, ports={**node.ports, **ports.get(node.name, {})}) for node in topology.nodes
            ),
            volumes=volumes,
            dead_after=max(inventory.dead_after for inventory in inventories.values()),
            roles={
                name: argv for name, argv in topology.roles.items() if argv != self.roles(topology).get(name)
            },
        )
        return learned.completed()

    def compose_secrets(self, secrets: Mapping[str, str], token: Callable[[str], str]) -> Mapping[str, str]:
        """Return new contents for the project's secrets.

        With a secret of the run's own, these nodes cannot join the real ones. Whatever has the real secret or one of
        its credentials gets the corresponding new one.
        """
        if self.secret_name not in secrets:
            return {}
        return credentials.stand_ins(secrets, self.secret_name, token("main"))

    def preconditions(self, topology: Topology) -> Sequence[Step]:
        chosen = []
        if any(inventory.volumes for inventory in self.inventories.values()):
            chosen.append(steps.MOUNTS)
        if any(pool.hosts for pool in shared_pools(topology).values()):
            chosen.append(steps.ONE_SERVER)
        if any(inventory.replicas for inventory in self.inventories.values()):
            chosen.append(steps.ONE_STORE)
        elif steps.ONE_SERVER not in chosen:
            chosen.append(steps.USABLE)
        if any(not entrance.not_checked for entrance in self.surroundings.entrances):
            chosen.append(steps.APPLICATION)
        if _is_copy(topology):
            chosen.append(steps.STARTS)
        if self.surroundings.applications:
            chosen.append(steps.PRIVATE)
        if writable_shared_pools(topology):
            chosen.append(steps.VISIBLE)
        if _is_copy(topology):
            chosen.append(steps.PLACES)
        return chosen

    def steps(self, topology: Topology) -> Sequence[Step]:
        keys = []
        if STRANGER in topology.all_names and STRANGER not in topology.names and relays_calls(topology):
            keys.append("stranger")
        if durable_pool(topology) and not _is_copy(topology):  # the life of a copy kills all nodes
            keys += ["crash", "durable"]
        return [*super().steps(topology), *_with_keys(keys)]

    def faults(self, topology: Topology) -> list[str]:
        """Long enough for an election. How nodes notice a silent peer, no deployment can change."""
        return ["isolate:for=3"]

    def final_steps(self, topology: Topology) -> Sequence[Step]:
        if not _is_copy(topology):
            return super().final_steps(topology)
        chosen = [steps.KEPT_RUNNING] if has_services(topology) else []
        chosen += [steps.WITHIN_LIMITS, steps.NEW_CONTAINERS]
        if has_services(topology) or has_real_volume(topology):
            chosen.append(steps.RESTARTS)
        if not isinstance(topology.source, KubernetesSpec):
            chosen.append(steps.REBOOT)
        return *chosen, *super().final_steps(topology)

    def promises(
        self, topology: Topology, steps: Collection[str], workloads: Mapping[str, str]
    ) -> Sequence[Promise]:
        return super().promises(topology, steps, workloads) if self.inventories else undecided_promises()


def _with_keys(keys: Collection[str]) -> list[Step]:
    return [step for step in (*steps.READY, *steps.PEERING, *steps.VOLUME_STEPS) if step.key in keys]


def _is_copy(topology: Topology) -> bool:
    """Whether the lab has created the nodes from a deployment's files."""
    return topology.source.defines_nodes and not topology.source.borrowed
