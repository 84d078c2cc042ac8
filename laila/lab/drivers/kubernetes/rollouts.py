"""Waits for the rollout of everything in a namespace, as `kubectl rollout status` does for one workload."""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.error_lines import error_lines
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.namespace import RUN_LABEL
from laila.lab.drivers.kubernetes.pods import FAILURE_TIMEOUT, NodePods, workload_of

READY_TIMEOUT = 90.0
"""Seconds that a pod may take to become ready once the nodes are, besides the time that its probes allow.

A container that has exited while it waited for the nodes is restarted after up to 40 s.
"""
_PULL_TIMEOUT = 180.0
"""Further seconds for a pod whose containers have not all started yet."""
_STABLE_AFTER = 5.0
_LONE_RESTARTS = 3
"""The restarts after which a pod is given up, once it has nothing to wait for. The kubelet takes 30 s for them."""
_POLL_INTERVAL = 0.5
_LOG_LINES = 200


@dataclass(frozen=True, slots=True)
class _Unready:
    """A workload that lacks a ready pod."""

    kind: str
    name: str
    pod: Any | None
    """That pod, if it exists."""
    ready: int = 0
    """The number of its pods that are ready."""
    is_at_work: bool = False
    """Whether it is a Job that is merely running. It may yet fail, but it may also take its time."""
    is_overdue: bool = False
    """Whether the cluster says that it has exceeded its `progressDeadlineSeconds`."""

    @property
    def title(self) -> str:
        return f"the {self.kind} {self.name}"


class _Stopwatch:
    """Measures for how long something has been seen without a break, on this machine's clock."""

    def __init__(self) -> None:
        self._previous: dict[Hashable, float] = {}
        self._current: dict[Hashable, float] = {}

    def next_round(self) -> None:
        """Forget what the last round has not seen."""
        self._previous = self._current
        self._current = {}

    def seen_for(self, *key: Hashable) -> float:
        now = time.monotonic()
        return now - self._current.setdefault(key, self._previous.get(key, now))


def failure(pods: NodePods, *, with_jobs: bool = True) -> str:
    """Wait until every workload has its ready pods. Returns why one does not; empty if all do. Raises LabError."""
    stopwatch = _Stopwatch()
    since: dict[tuple[str, int], float] = {}
    """When each workload reached each number of ready pods. Those of a StatefulSet may start one after another."""
    lone_restarts: dict[str, int] = {}
    """How often a workload's pod had restarted when all others were ready."""
    while True:
        stopwatch.next_round()
        jobs = _list(pods, "Job", pods.cluster.batch.list_namespaced_job) if with_jobs else []
        if failed := next(_failed_jobs(pods, jobs), ""):
            return failed
        unready = [*_unready(pods, stopwatch), *_unfinished_jobs(pods, jobs)]
        now = time.monotonic()
        for one in unready.copy():
            waited = now - since.setdefault((one.title, one.ready), now)
            if one.is_overdue:
                return f"{one.title} has exceeded its progress deadline: {_cause(pods, one.name, one.pod)}"
            if one.is_at_work:
                if waited > READY_TIMEOUT:
                    unready.remove(one)
                continue
            is_stuck = pod_status.start_failure(one.pod) and stopwatch.seen_for(one.title) > FAILURE_TIMEOUT
            is_last = len({other.title for other in unready}) == 1
            restarts = _restarts(one.pod)
            if is_last and restarts >= lone_restarts.setdefault(one.title, restarts) + _LONE_RESTARTS:
                return f"{one.title} keeps exiting: {_cause(pods, one.name, one.pod)}"
            if is_stuck or waited > _patience(one.pod):
                return f"{one.title} did not become ready within {waited:.0f} s: {_cause(pods, one.name, one.pod)}"
        if not unready:
            return ""
        time.sleep(_POLL_INTERVAL)


def _list(pods: NodePods, kind: str, request: Any) -> list[Any]:
    """List the user's objects of a kind. Without the right to list them, there are taken to be none."""
    if pods.denied([("list", "batch" if kind == "Job" else "apps", f"{kind.lower()}s")]):
        return []
    return pods.list_objects(f"each {kind}", request, label_selector=f"!{RUN_LABEL}")


def _unfinished_jobs(pods: NodePods, jobs: Sequence[Any]) -> Iterator[_Unready]:
    for job in (job for job in jobs if not job.status.succeeded and not job.spec.suspend):
        own = pods.of_workload(f"job/{job.metadata.name}")
        has_restarted = any(status.restart_count for pod in own for status in pod_status.statuses(pod))
        is_struggling = (
            job.status.failed or has_restarted or all(pod.status.phase == "Pending" for pod in own)
        )
        yield _Unready("Job", job.metadata.name, own[-1] if own else None, is_at_work=not is_struggling)


def _failed_jobs(pods: NodePods, jobs: Sequence[Any]) -> Iterator[str]:
    for job in jobs:
        for condition in job.status.conditions or ():
            if condition.type == "Failed" and condition.status == "True":
                own = pods.of_workload(f"job/{job.metadata.name}")
                output = _last_output(pods, own[-1] if own else None)
                yield f"the Job {job.metadata.name} has failed: {condition.message}{output}"


def _unready(pods: NodePods, stopwatch: _Stopwatch) -> Iterator[_Unready]:
    apps = pods.cluster.apps
    requests = {
        "Deployment": apps.list_namespaced_deployment,
        "StatefulSet": apps.list_namespaced_stateful_set,
        "DaemonSet": apps.list_namespaced_daemon_set,
        "ReplicaSet": apps.list_namespaced_replica_set,
    }
    for kind, request in requests.items():
        for workload in _list(pods, kind, request):
            if kind == "ReplicaSet" and workload.metadata.owner_references:  # its Deployment is judged
                continue
            name = workload.metadata.name
            wanted = (
                workload.status.desired_number_scheduled if kind == "DaemonSet" else workload.spec.replicas
            )
            own = [pod for pod in pods.all() if workload_of(pod) == f"{kind.lower()}/{name}"]
            down = [pod for pod in own if not _is_up(pod, stopwatch)]
            waiting = [pod for pod in down if not pod_status.is_ending(pod)]
            ready = len(own) - len(down)
            if ready < wanted or not workload.status.observed_generation:
                reasons = [condition.reason for condition in workload.status.conditions or ()]
                is_overdue = "ProgressDeadlineExceeded" in reasons
                yield _Unready(kind, name, next(iter(waiting), None), ready, is_overdue=is_overdue)
    for pod in pods.all():
        if not workload_of(pod) and not _is_up(pod, stopwatch) and pod.status.phase != "Succeeded":
            yield _Unready("pod", pod.metadata.name, pod)


def _is_up(pod: Any, stopwatch: _Stopwatch) -> bool:
    """Whether a pod is ready, and has lasted since its last restart. Without a probe, it is ready between crashes."""
    if not pod_status.is_ready(pod):
        return False
    restarts = sum(status.restart_count for status in pod.status.container_statuses)
    return not restarts or stopwatch.seen_for(pod.metadata.uid, restarts) > _STABLE_AFTER


def _restarts(pod: Any | None) -> int:
    return sum(status.restart_count for status in pod_status.statuses(pod))


def _patience(pod: Any | None) -> float:
    """Return the seconds for which it is worth waiting for a pod."""
    if pod is None:
        return READY_TIMEOUT
    timeout = READY_TIMEOUT + pod_status.probe_time(pod)
    if pod.status.phase == "Pending" and not any(one.restart_count for one in pod_status.statuses(pod)):
        return timeout + _PULL_TIMEOUT
    return timeout


def _cause(pods: NodePods, name: str, pod: Any | None) -> str:
    if reason := pod_status.start_failure(pod):
        return reason
    warning = pods.cluster.last_warning(pods.namespace, name if pod is None else pod.metadata.name)
    return f"{pod_status.progress(pod)}{warning}{_last_output(pods, pod)}"


def _last_output(pods: NodePods, pod: Any | None) -> str:
    if pod is None:
        return ""
    for status in (status for status in pod_status.statuses(pod) if not status.ready):
        with suppress(LabError):  # the container has never run
            text = pods.cluster.request(
                "return a log",
                pods.cluster.core.read_namespaced_pod_log,
                pod.metadata.name,
                pods.namespace,
                container=status.name,
                tail_lines=_LOG_LINES,
                _preload_content=False,
            ).data.decode("utf-8", "replace")
            if lines := error_lines(text):
                return f"; its last output: {'; '.join(lines)}"
    return ""
