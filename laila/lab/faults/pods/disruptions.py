"""Faults that take individual pods away, with or without their volumes.

A node-pool upgrade waits only for the disruption budget. Any wait of the lab's own would hide the mistakes that the
fault is for: a missing budget, or a probe that is ready too early.

The eviction comes before the deletion of the claim, which cannot be revoked. A successor that is quick enough to get
the old claim is deleted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Pod, Pods, VolumeClaim
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, Option
from laila.lab.faults.pods.base import PodFault, wait_for_cluster
from laila.lab.faults.schedule import FaultSpec
from laila.system.runtime.concurrency import wait_until

_SCHEDULING_TIMEOUT = 10.0
"""Seconds that a drain waits for the scheduler's decision on the new pods."""


class Evict(PodFault, kind="evict"):
    """Pods are evicted, subject to the disruption budget."""

    actions = ("evict",)

    def _disrupt(self) -> None:
        for name in self.nodes:
            self._evict(name)
        for name in self.nodes:
            self._wait_until_gone(name)


class DeletePod(PodFault, kind="delete-pod"):
    """Pods are deleted, regardless of the disruption budget."""

    actions = ("delete",)
    grace = Option(0, "the time a pod may take to stop, in place of its own grace period", " s", 1, 600)

    def _disrupt(self) -> None:
        for pod in self._before.values():
            self._pods.delete(pod, self.grace or None)
        for name in self.nodes:
            self._wait_until_gone(name)


class Drain(PodFault, kind="drain"):
    """The nodes' machines are cordoned and drained; healing uncordons them.

    Only the pods of nodes are evicted.
    """

    actions = ("evict", "cordon")
    caution = "it drains machines that all users of the cluster share"
    _machines: tuple[str, ...] = ()

    def _affected(self, pods: Mapping[str, Pod]) -> tuple[str, ...]:
        self._machines = tuple(dict.fromkeys(pods[name].machine for name in self.nodes))
        if not all(self._machines):
            raise FaultHadNoEffect(f"{self.spec}: a pod that is not scheduled has no machine to drain")
        neighbors = (name for name, pod in pods.items() if pod.machine in self._machines)
        return tuple(dict.fromkeys((*self.nodes, *neighbors)))

    def _disrupt(self) -> None:
        """Cordon the machines, and evict the nodes' pods.

        A new pod that fits on no other machine waits for the healing, and so do the evictions that it blocks.
        """
        self.save_facts(machines=list(self._machines))
        for machine in self._machines:
            self._pods.cordon(machine)
        self.nodes = tuple(name for name in self.nodes if self._evict(name, give_up=self._is_blocked))
        for name in self.nodes:
            self._wait_until_gone(name)
        wait_until(lambda: self._is_blocked() or self._is_scheduled(), _SCHEDULING_TIMEOUT)

    def _is_blocked(self) -> bool:
        return any(pod and pod.unschedulable for pod in map(self._pods.pod, self._evictions))

    def _is_scheduled(self) -> bool:
        return all(pod and pod.machine for pod in map(self._pods.pod, self._evictions))

    def prove(self) -> str:
        stayed = ", ".join(name for name in self._before if name not in self.nodes)
        rest = stayed and f"; the disruption budget kept {stayed}"
        return f"{self.prove_again({})}; {super().prove()}{rest}"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        """Check that this run has cordoned the machines, and that no evicted node is back on them."""
        if not self._machines or not set(self._machines) <= set(self._pods.cordoned()):
            raise FaultHadNoEffect(f"{self.spec}: its machines are not cordoned")
        for name in self.nodes:
            if (pod := self._pods.pod(name)) and pod.machine in self._machines:
                raise FaultHadNoEffect(f"{self.spec}: {name} is still on {pod.machine}")
        return f"{', '.join(self._machines)} cordoned"

    def prove_healed(self) -> str:
        cordoned = self._pods.cordoned()
        if left := [machine for machine in cordoned if machine in (self._machines or cordoned)]:
            raise LabError(f"{self.spec}: {', '.join(left)} is still cordoned")
        return f"uncordoned; {super().prove_healed()}"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        driver.require(Pods).uncordon(facts.get("machines", ()))


class VolumeLoss(PodFault):
    """The base class of faults that delete the claims of pods. Healing does not bring the data back."""

    caution = "it destroys data"

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._claims: dict[str, list[VolumeClaim]] = {}

    def _find_claims(self) -> None:
        self._claims = {name: self._pods.claims.of(name) for name in self.nodes}
        claims = [claim for claims in self._claims.values() for claim in claims]
        for claim in claims:
            if claim.held_by:  # the claim would stay terminating, and its node would get no new pod
                raise FaultHadNoEffect(
                    f"{self.spec}: {claim} cannot be deleted while other pods refer to it, even completed ones: "
                    f"delete {', '.join(claim.held_by)} first"
                )
        if any(claim.manifest for claim in claims):
            self._require("create-claims")
        self.save_facts(claims=[asdict(claim) for claim in claims])

    def _lose_volumes(self, names: Sequence[str]) -> None:
        claims = [claim for name in names for claim in self._claims[name]]
        for claim in claims:
            self._pods.claims.delete(claim)
        _finish_deletions(self._pods, claims, self._timeout)
        for name in names:
            self._wait_until_gone(name)

    def _prove_node(self, name: str) -> str:
        text = super()._prove_node(name)
        if kept := [
            claim.name for claim in self._claims[name] if self._pods.claims.find(claim.name) == claim
        ]:
            raise FaultHadNoEffect(f"{self.spec}: {name} still has the claim {', '.join(kept)}")
        lost = ", ".join(map(str, self._claims[name]))
        return f"{text}, and it {f'lost {lost}' if lost else 'had no claim of its own'}"

    def prove_healed(self) -> str:
        text = super().prove_healed()
        new = ", ".join(str(claim) for name in self.nodes for claim in self._pods.claims.of(name))
        return text + (new and f"; new: {new}")

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Complete the deletions of claims that have begun, since they cannot be revoked. The other claims stay."""
        pods = driver.require(Pods)
        claims = [VolumeClaim(**claim) for claim in facts.get("claims", ())]
        if claims and any(pods.exists(node.workload) for node in driver.topology.nodes):
            _finish_deletions(pods, claims, facts["timeout"])


def _finish_deletions(pods: Pods, claims: Sequence[VolumeClaim], timeout: float) -> None:
    def obstacle() -> str:
        left = ", ".join(claim.name for claim in claims if not pods.claims.finish_deletion(claim))
        return left and f"a pod that does not terminate still uses the deleted claim {left}"

    wait_for_cluster(obstacle, timeout)


class LoseVolume(VolumeLoss, kind="lose-volume"):
    """Pods lose their volumes without warning, and are replaced on empty ones."""

    actions = ("delete", "delete-claims")

    def _affected(self, pods: Mapping[str, Pod]) -> tuple[str, ...]:
        if self.spec.groups:
            return self.nodes
        return (self.context.rng.choice([name for name in pods if self._pods.claims.of(name)] or self.nodes),)

    def _disrupt(self) -> None:
        self._find_claims()
        if without := [name for name, claims in self._claims.items() if not claims]:
            raise FaultHadNoEffect(
                f"{self.spec}: {', '.join(without)} has no persistent volume claim of its own; to lose an emptyDir, "
                "use delete-pod"
            )
        self._lose_volumes(self.nodes)


class NodePoolUpgrade(VolumeLoss, kind="node-pool-upgrade"):
    """Each pod in turn is evicted and loses its volumes, as fast as the disruption budget allows.

    Like a real upgrade of machines with local disks, it learns of readiness only through the budget.
    """

    actions = ("evict", "delete", "delete-claims")
    all_by_default = True

    def _disrupt(self) -> None:
        self._find_claims()
        for name in self.nodes:
            self._evict(name)  # first: the deletion of a claim could not be revoked if the budget refused
            self._lose_volumes([name])
