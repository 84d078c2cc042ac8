"""Follows the pods of a namespace with one watch, and knows which pod each node currently has.

A StatefulSet's pods keep their names. A Deployment's do not, so a node whose pod has ended takes over the oldest pod
that has no node. That assignment is saved in the run's directory, where other commands find it.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.cluster import Cluster, Permission, library, spec_of
from laila.lab.drivers.kubernetes.manifests import DEFAULT_CONTAINER
from laila.system.files.durable_files import replace_durably
from laila.system.runtime.concurrency import wait_until

_WATCH_SECONDS = 60
_RETRY_DELAY = 0.5
_MAX_OUTAGE = 10.0
"""Seconds for which the last known pods are used while the cluster does not answer."""
FAILURE_TIMEOUT = 20.0
"""Seconds for which a container may fail to start: a pull can be retried, and a Job may still create its Secret."""


def workload_of(pod: Any) -> str:
    """Return the owner of a pod in the form of `NodeSpec.workload`; empty if it has none."""
    owner = next(
        (reference for reference in pod.metadata.owner_references or () if reference.controller), None
    )
    if owner is None:
        return ""
    if owner.kind == "ReplicaSet" and (revision := (pod.metadata.labels or {}).get("pod-template-hash")):
        return f"deployment/{owner.name.removesuffix(f'-{revision}')}"
    return f"{owner.kind.lower()}/{owner.name}"


class NodePods:
    """The pods of a run's namespace. The watch begins on first use. Thread-safe. Methods raise LabError."""

    def __init__(self, driver: Driver, cluster: Cluster, namespace: str) -> None:
        self.cluster = cluster
        self.namespace = namespace
        self.listeners: list[Callable[[], None]] = []
        """Called in the watch's thread after pods have changed. They must not block."""
        self._topology = driver.topology
        self._file = driver.run.path / "pods.json"
        self._pods: dict[str, Any] = {}
        self._assigned: dict[str, str] = {}
        self._denied: dict[tuple[Permission, ...], str] = {}
        self._watch: Any = None
        self._outage: tuple[float, LabError] | None = None
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._ended = threading.Event()

    def all(self) -> list[Any]:
        """Return every pod of the namespace, oldest first."""
        with self._lock:
            self._require_current()
            return self._by_age()

    def of_workload(self, workload: str) -> list[Any]:
        """Return the pods of `statefulset/NAME` or `deployment/NAME`, including those that are not nodes."""
        return [pod for pod in self.all() if workload_of(pod) == workload]

    def named(self, pod: str) -> Any | None:
        with self._lock:
            self._require_current()
            return self._pods.get(pod)

    def find(self, name: str) -> Any | None:
        """Return the pod of a node, even if it is pending or terminating; None while it has none."""
        node = self._topology.node(name)
        kind, _, owner = node.workload.partition("/")
        with self._lock:
            self._require_current()
            return self._pods.get(
                f"{owner}-{node.replica}" if kind == "statefulset" else self._assigned.get(name, "")
            )

    def get(self, name: str) -> Any:
        if (pod := self.find(name)) is None:
            raise LabError(f"{name} currently has no pod")
        return pod

    def container(self, name: str) -> str:
        """Return the name of the container that is the node; empty if that depends on a pod that it lacks."""
        named = self._topology.node(name).container or spec_of(self._topology).container
        if named or (pod := self.find(name)) is None:
            return named
        return str((pod.metadata.annotations or {}).get(DEFAULT_CONTAINER) or pod.spec.containers[0].name)

    def container_spec(self, name: str) -> Any:
        """Return the part of its pod's spec that describes the node's container."""
        return next(one for one in self.get(name).spec.containers if one.name == self.container(name))

    def container_id(self, name: str) -> str:
        """Return the id of the node's container; empty unless the kubelet reports it as running."""
        return pod_status.container_id(self.find(name), self.container(name))

    def location(self, name: str) -> tuple[str, str, str]:
        """Return the namespace, pod and container of a node."""
        return self.namespace, self.get(name).metadata.name, self.container(name)

    def ips(self, name: str) -> tuple[str, ...]:
        if not (ips := pod_status.ips(pod := self.get(name))):
            raise LabError(f"{name} has no address yet: {pod_status.progress(pod)}")
        return ips

    def dns_name(self, name: str) -> str:
        """Return the name that every pod of this node has in the namespace; empty if there is none."""
        spec = self.get(name).spec
        read = self.cluster.core.read_namespaced_service
        if not (self._topology.node(name).workload.startswith("statefulset/") and spec.subdomain):
            return ""
        service = self.cluster.find("find a Service", read, spec.subdomain, self.namespace)
        return f"{spec.hostname}.{spec.subdomain}" if service and service.spec.cluster_ip == "None" else ""

    def list_objects(self, what: str, request: Callable[..., Any], **options: str) -> list[Any]:
        """Call one of the client's `list_namespaced_…` methods for this namespace, and return the items."""
        return list(self.cluster.request(f"list {what}", request, self.namespace, **options).items)

    def denied(self, permissions: Iterable[Permission]) -> str:
        """Say which of these permissions the user lacks in this namespace; empty if none. Cached."""
        if (key := tuple(permissions)) not in self._denied:
            self._denied[key] = self.cluster.denied(key, self.namespace)
        return self._denied[key]

    def wait(
        self,
        find: Callable[[], Any | None],
        done: Callable[[Any], bool],
        owner: str,
        problem: str,
        timeout: float,
    ) -> Any:
        """Wait until `find` returns a pod for which `done` is true, and return it.

        The error begins with `problem`, and has the cluster's last warning about the pod, or else about its `owner`.
        """
        began = time.monotonic()
        fine = began
        while (pod := find()) is None or not done(pod):
            now = time.monotonic()
            failure = pod_status.start_failure(pod)
            fine = fine if failure else now
            if now > fine + FAILURE_TIMEOUT:
                raise LabError(f"{problem}: {failure}")
            if now > began + timeout or self._closed.wait(0.05):
                warning = self.cluster.last_warning(
                    self.namespace, owner if pod is None else pod.metadata.name
                )
                raise LabError(f"{problem} within {timeout:g} s: {pod_status.progress(pod)}{warning}")
        return pod

    def close(self) -> None:
        self._closed.set()
        if self._watch is not None:  # a watch that is just connecting misses the first call
            wait_until(lambda: self._watch.stop() or self._ended.is_set(), 5.0)

    def _require_current(self) -> None:
        if self._watch is None:
            with contextlib.suppress(FileNotFoundError):
                self._assigned = json.loads(self._file.read_bytes())
            version = self._list()
            self._watch = library().watch.Watch()
            self.cluster.in_background(self._follow, version)
        if (outage := self._outage) and time.monotonic() > outage[0] + _MAX_OUTAGE:
            raise LabError(str(outage[1]))

    def _list(self) -> str:
        listed = self.cluster.request("list pods", self.cluster.core.list_namespaced_pod, self.namespace)
        with self._lock:
            self._pods = {pod.metadata.name: pod for pod in listed.items}
            self._outage = None
            self._assign()
        return str(listed.metadata.resource_version)

    def _follow(self, version: str) -> None:
        while True:
            # Whatever has broken the stream, the next list shows if it lasts.
            with contextlib.suppress(Exception):
                self._apply_events(version)
            if self._closed.wait(_RETRY_DELAY):
                self._ended.set()
                return
            try:
                version = self._list()
            except LabError as error:
                self._outage = self._outage or (time.monotonic(), error)

    def _apply_events(self, version: str) -> None:
        self._notify()
        for event in self._watch.stream(
            self.cluster.core.list_namespaced_pod,
            self.namespace,
            resource_version=version,
            timeout_seconds=_WATCH_SECONDS,
            _request_timeout=_WATCH_SECONDS + 10,
        ):
            pod = event["object"]
            with self._lock:
                self._pods[pod.metadata.name] = pod
                if event["type"] == "DELETED":
                    del self._pods[pod.metadata.name]
                self._assign()
            self._notify()

    def _notify(self) -> None:
        for listener in () if self._closed.is_set() else self.listeners:
            listener()

    def _by_age(self) -> list[Any]:
        return sorted(
            self._pods.values(), key=lambda pod: (pod.metadata.creation_timestamp, pod.metadata.name)
        )

    def _assign(self) -> None:
        """Give the free pods of each Deployment to its nodes that have none."""
        for node in (node for node in self._topology.nodes if node.workload.startswith("deployment/")):
            current = self._pods.get(self._assigned.get(node.name, ""))
            if current is not None and current.status.phase not in ("Succeeded", "Failed"):
                continue
            for pod in self._by_age():
                free = pod.metadata.name not in self._assigned.values() and not pod_status.is_ending(pod)
                if free and workload_of(pod) == node.workload:
                    self._assigned[node.name] = pod.metadata.name
                    with contextlib.suppress(OSError):  # `laila lab doctor` has no run directory
                        replace_durably(self._file, json.dumps(self._assigned).encode())
                    break
