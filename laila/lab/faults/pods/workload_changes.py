"""Faults that change a StatefulSet or a Deployment, whose controller then replaces, adds or removes the pods."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Pod, Pods, WorkloadStatus
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, Option
from laila.lab.faults.pods.base import PodFault, not_ready, wait_for_cluster
from laila.lab.faults.schedule import FaultSpec


class WorkloadChange(PodFault):
    """The base class of faults that affect the whole workloads of their nodes."""

    @property
    def _workloads(self) -> list[str]:
        return sorted({self.driver.topology.node(name).workload for name in self.nodes})

    def _affected(self, pods: Mapping[str, Pod]) -> tuple[str, ...]:
        return tuple(name for name in pods if self.driver.topology.node(name).workload in self._workloads)


def _wait_for_workload(
    pods: Pods, workload: str, obstacle: Callable[[WorkloadStatus], str], timeout: float
) -> None:
    """Wait until `obstacle` returns nothing. The timeout starts over when other pods are ready, or fewer are left."""

    def progress() -> object:
        current = pods.pods_of(workload)
        return len(current), {pod.uid for pod in current if pod.ready}

    wait_for_cluster(lambda: obstacle(pods.status(workload)), timeout, progress)


def _unsettled(status: WorkloadStatus) -> str:
    """Say why a workload does not have exactly its number of pods, all ready; empty if it has."""
    count = len(status.pods)
    wrong_count = f"{status.name} has {count} pods, not {status.replicas}" if count != status.replicas else ""
    return not_ready(status.pods) or wrong_count


def _finish_rollout(pods: Pods, workload: str, timeout: float) -> None:
    """Wait for a rolling update. With `OnDelete`, delete the pods in the order and at the pace of the controller."""
    ready_since = -float("inf")

    def obstacle(status: WorkloadStatus) -> str:
        nonlocal ready_since
        if text := _unsettled(status):
            ready_since = time.monotonic()
            return text
        outdated = [pod for pod in status.pods[status.held :] if pod.rollout != status.rollout]
        if outdated and status.on_delete and time.monotonic() - ready_since >= status.min_ready_seconds:
            pods.delete(outdated[-1])
        return ", ".join(f"{pod.name} is not updated" for pod in outdated)

    _wait_for_workload(pods, workload, obstacle, timeout + pods.status(workload).min_ready_seconds)


class Rollout(WorkloadChange, kind="rollout"):
    """The nodes' StatefulSets and Deployments get a rolling update.

    An annotation of the pod template changes, as with `kubectl rollout restart`. In an attached namespace, healing
    removes it again, which is a second rolling update.
    """

    actions = ("roll",)
    all_by_default = True
    _summary = ""

    def _disrupt(self) -> None:
        statuses = [self._pods.status(workload) for workload in self._workloads]
        rolling = {status.name: status.rollout for status in statuses if status.held < status.replicas}
        if not rolling:
            raise FaultHadNoEffect(
                f"{self.spec}: no pod of {', '.join(self._workloads)} would be updated; lower the partition of the "
                "StatefulSet, or resume the Deployment"
            )
        if any(status.on_delete for status in statuses):
            self._require("delete")
        held = {pod.uid for status in statuses for pod in status.pods[: status.held]}
        kept = [name for name in self.nodes if self._before[name].uid in held]
        self.nodes = tuple(name for name in self.nodes if name not in kept)
        self.save_facts(rollouts=rolling if self.driver.borrowed else {})
        began = time.monotonic()
        for workload in rolling:
            self._pods.roll(workload, self.id)
        for workload in rolling:
            self.context.progress(f"{self.spec}: updating {workload}")
            _finish_rollout(self._pods, workload, self._timeout)
        self._summary = f"{', '.join(rolling)} updated in {time.monotonic() - began:.1f} s"
        if kept:
            self._summary += f", except {', '.join(kept)} (below the partition, or paused)"

    def prove(self) -> str:
        return f"{self._summary}; {super().prove()}"

    def heal(self) -> None:
        with self._replacements.following():
            super().heal()
            for workload in self.facts["rollouts"] if self._summary else ():  # not after a failed injection
                _finish_rollout(self._pods, workload, self._timeout)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        pods = driver.require(Pods)
        rollouts = {name: rollout for name, rollout in facts.get("rollouts", {}).items() if pods.exists(name)}
        for workload, rollout in rollouts.items():
            pods.roll(workload, rollout)
        for workload in rollouts:
            if pods.status(workload).on_delete:  # the cluster finishes the others
                _finish_rollout(pods, workload, facts["timeout"])


class Scale(WorkloadChange, kind="scale"):
    """A StatefulSet or Deployment is scaled up or down; healing scales it back."""

    to = Option(0, "the number of replicas, if given instead of `by`", maximum=1000)
    by = Option(1, "the replicas to add, or to remove if negative", minimum=-1000, maximum=1000)
    actions = ("scale",)
    caution = "it can destroy data, and not every system can be scaled"
    _seconds = 0.0

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        if len(spec.options) > 1 or not self.by:
            raise BadConfig(
                f"{spec}: write either scale:to=REPLICAS, or scale:by=CHANGE with a change other than 0"
            )

    def _target(self, replicas: int) -> int:
        return self.to if "to" in self.spec.options else replicas + self.by

    def _new_claims(self, status: WorkloadStatus) -> list[str]:
        added = status.added_claims(self._target(status.replicas))
        return [name for name in added if self._pods.claims.find(name) is None]

    def _disrupt(self) -> None:
        statuses = [self._pods.status(workload) for workload in self._workloads]
        for status in statuses:
            if (target := self._target(status.replicas)) < 0 or target == status.replicas:
                raise FaultHadNoEffect(
                    f"{self.spec}: {status.name} cannot be scaled from {status.replicas} to {target} replicas; "
                    "choose another number"
                )
        self.save_facts(
            replicas={status.name: status.replicas for status in statuses},
            targets={status.name: self._target(status.replicas) for status in statuses},
            new_claims={status.name: self._new_claims(status) for status in statuses},
        )
        began = time.monotonic()
        for status in statuses:
            self._pods.scale(status.name, self._target(status.replicas))
        for status in statuses:
            self.context.progress(
                f"{self.spec}: waiting for {self._target(status.replicas)} pods of {status.name}"
            )
            _wait_for_workload(self._pods, status.name, _unsettled, self._timeout)
        self._seconds = time.monotonic() - began

    def prove(self) -> str:
        return f"{self.prove_again({})}, all ready after {self._seconds:.1f} s"

    def prove_again(self, masked: Mapping[str, str]) -> str:
        if "replicas" not in self.facts:
            raise FaultHadNoEffect(f"{self.spec}: nothing was scaled")
        texts = []
        for workload, before in self.facts["replicas"].items():
            status = self._pods.status(workload)
            if status.replicas != self._target(before):
                raise FaultHadNoEffect(
                    f"{self.spec}: something scaled {workload} to {status.replicas}; suspend its autoscaler or operator"
                )
            texts.append(f"{workload} has {len(status.pods)} pods instead of {before}")
        return "; ".join(texts)

    def heal(self) -> None:
        # A Deployment may keep the new pods, and remove those of the nodes.
        with self._replacements.following():
            super().heal()

    def prove_healed(self) -> str:
        texts = []
        for workload, before in self.facts.get("replicas", {}).items():
            if (replicas := self._pods.status(workload).replicas) != before:
                raise LabError(f"{self.spec}: {workload} has {replicas} replicas, not {before}")
            texts.append(f"{workload} has {before} replicas again")
        return "; ".join((*texts, super().prove_healed()))

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Scale back, and delete the claims that were created for the added pods once these are gone.

        A workload that somebody else has scaled or removed since is left alone: its claims may now hold their data.
        """
        if "replicas" not in facts:
            return
        pods = driver.require(Pods)
        ours = {
            workload: before
            for workload, before in facts["replicas"].items()
            if pods.exists(workload)
            and pods.status(workload).replicas in (before, facts["targets"][workload])
        }
        new_claims = [name for workload in ours for name in facts["new_claims"][workload]]
        for workload, before in ours.items():
            pods.scale(workload, before)
        for workload in ours:
            _wait_for_workload(pods, workload, _surplus, facts["timeout"])

        def delete_claims() -> str:
            left = [claim for name in new_claims if (claim := pods.claims.find(name))]
            for claim in left:
                pods.claims.delete(claim)
            return ", ".join(f"{claim} is still in use" for claim in left)

        wait_for_cluster(delete_claims, facts["timeout"])


def _surplus(status: WorkloadStatus) -> str:
    return _unsettled(status) if len(status.pods) > status.replicas else ""
