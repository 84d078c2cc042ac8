"""The life of pods: they are replaced, in any order, and only their claims stay."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.kubernetes import pod_status, rollouts
from laila.lab.drivers.kubernetes.claims import delete_by_uid
from laila.lab.drivers.kubernetes.neighbours import Neighbours
from laila.lab.drivers.kubernetes.pods import NodePods, workload_of
from laila.lab.drivers.life import STOP_GRACE, Life
from laila.system.runtime.concurrency import wait_until

_REPLACING = ("deployment/", "statefulset/", "daemonset/", "replicaset/")
"""The kinds of workloads that replace a deleted pod, and are meant to."""
_DELETION_TIMEOUT = 120.0


class PodLife(Life):
    """The events of a namespace that this run has created."""

    def __init__(self, driver: Driver, pods: NodePods, neighbours: Neighbours) -> None:
        self._driver = driver
        self._pods = pods
        self._neighbours = neighbours

    def why_unusable(self) -> str:
        return self._pods.denied([("delete", "", "pods")])

    def restart(self, nodes: Collection[str]) -> str:
        others = [pod for pod in self._neighbours.pods() if workload_of(pod).startswith(_REPLACING)]
        self._delete([*map(self._pods.get, nodes), *others])
        return self.problem()

    def problem(self) -> str:
        return rollouts.failure(self._pods, with_jobs=False)

    def recreate(self) -> str:
        return self.restart(self._driver.topology.system_names)

    def not_covered(self) -> Sequence[str]:
        gaps = []
        if any(one.persistent_volume_claim for pod in self._pods.all() for one in pod.spec.volumes or ()):
            gaps.append("a start on existing data, because the copy has new claims")
        single = {workload_of(pod) or f"pod/{pod.metadata.name}" for pod in self._neighbours.pods()}
        if titles := sorted(title for title in single if not title.startswith(_REPLACING)):
            gaps.append(f"a second run of {', '.join(titles)}")
        return gaps

    def _delete(self, pods: Sequence[Any]) -> None:
        """With their own grace period, nodes would stop one by one, and each new one would be rebuilt by the others."""
        delete = self._pods.cluster.core.delete_namespaced_pod
        for pod in pods:
            delete_by_uid(
                self._pods, delete, pod.metadata.name, pod.metadata.uid, gracePeriodSeconds=STOP_GRACE
            )
        uids = {pod.metadata.uid for pod in pods}

        def left() -> list[Any]:
            return [pod for pod in self._pods.all() if pod.metadata.uid in uids]

        if stuck := wait_until(left, _DELETION_TIMEOUT, interval=0.1, done=lambda pods: not pods):
            raise LabError(f"{stuck[0].metadata.name} was deleted, but {pod_status.progress(stuck[0])}")
