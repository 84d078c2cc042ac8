"""The user's pods beside the nodes: what they print, and when their containers exit with an error."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.deployment import Crash
from laila.lab.drivers.error_lines import error_lines
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.namespace import RUN_LABEL
from laila.lab.drivers.kubernetes.pods import NodePods, workload_of
from laila.lab.drivers.services import Service, Services, restart_problem

_LOG_LINES = 2000


class Neighbours(Services):
    """Follows the pods that are neither the system's nodes nor the lab's helpers."""

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._driver = driver
        self._pods = pods
        self._seen: set[str] | None = None
        """The ids of the containers that have exited; None until `watch` is called."""
        self._unread: list[tuple[Crash, str, str]] = []
        """The crashes whose output has not been fetched, each with its pod and container."""
        self._crashes: list[Crash] = []

    def pods(self) -> list[Any]:
        topology = self._driver.topology
        own = {topology.node(name).workload for name in topology.system_names}
        return [
            pod
            for pod in self._pods.all()
            if RUN_LABEL not in (pod.metadata.labels or {}) and workload_of(pod) not in own
        ]

    def of_node(self, name: str) -> Service:
        return _describe(name, self._pods.find(name))

    def others(self) -> Sequence[Service]:
        topology = self._driver.topology
        nodes = {pod.metadata.name for pod in map(self._pods.find, topology.names) if pod is not None}
        pods = () if self._driver.borrowed else self.pods()
        return [_describe(pod.metadata.name, pod) for pod in pods if pod.metadata.name not in nodes]

    def start(self, name: str) -> None:
        raise LabError(
            f"the lab cannot start the pod {name}; its workload does that, or `kubectl` can create another"
        )

    def watch(self) -> None:
        """Record the crashes from now on."""
        if self._seen is None:
            self._seen = {end.container_id for _, _, end in self._exits()}
            self._pods.listeners.append(self._note_exits)

    def crashes(self) -> list[Crash]:
        while self._unread:
            crash, pod, container = self._unread.pop(0)
            status = pod_status.status_of(self._pods.named(pod), container)
            output = self._log(
                pod, container, previous=status is not None and status.state.terminated is None
            )
            self._crashes.append(
                replace(crash, output="; ".join(error_lines(output.decode("utf-8", "replace"))))
            )
        return self._crashes.copy()

    def logs(self) -> dict[str, bytes]:
        """Return the last lines of each pod, by its name."""
        return {
            pod.metadata.name: b"".join(
                self._log(pod.metadata.name, status.name, timestamps=True)
                for status in pod_status.statuses(pod)
            )
            for pod in self.pods()
        }

    def _exits(self) -> Iterator[tuple[Any, str, Any]]:
        """Yield the pod, the name and the final state of each container that has exited with an error by itself."""
        for pod in (pod for pod in self.pods() if pod.metadata.deletion_timestamp is None):
            for status in pod_status.statuses(pod):
                for end in (status.last_state and status.last_state.terminated, status.state.terminated):
                    if end and end.exit_code:
                        yield pod, status.name, end

    def _note_exits(self) -> None:
        assert self._seen is not None
        for pod, container, end in self._exits():
            if end.container_id not in self._seen:
                self._seen.add(end.container_id)
                title = workload_of(pod) or f"pod/{pod.metadata.name}"
                uptime = (end.finished_at - end.started_at).total_seconds() if end.started_at else 0.0
                crash = Crash(title, time.monotonic(), end.exit_code, "", uptime)
                self._unread.append((crash, pod.metadata.name, container))

    def _log(self, pod: str, container: str, **options: bool) -> bytes:
        cluster = self._pods.cluster
        with suppress(LabError):  # the container has never run, or its pod is gone
            response = cluster.request(
                "return a log",
                cluster.core.read_namespaced_pod_log,
                pod,
                self._pods.namespace,
                container=container,
                tail_lines=_LOG_LINES,
                _preload_content=False,
                **options,
            )
            return bytes(response.data)
        return b""


def _describe(name: str, pod: Any | None) -> Service:
    if pod is None:
        return Service(name, "absent", ready=False)
    if pod.status.phase == "Succeeded":
        return Service(name, "completed")
    ids = [pod_status.container_id(pod, container.name) for container in pod.spec.containers]
    started = " ".join(ids) if all(ids) else ""
    problem = restart_problem(sum(status.restart_count for status in pod_status.statuses(pod)))
    if pod_status.is_ready(pod):
        return Service(name, "ready", True, started, problem=problem)
    return Service(
        name, "not ready" if started else pod_status.progress(pod), False, started, problem=problem
    )
