"""Replaces pods and cordons machines, as a cluster does in normal operation."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers.capabilities import Pod, Pods, Unsupported
from laila.lab.drivers.kubernetes import objects
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.run_registry import Run

POD_EXIT_TIMEOUT = 60.0
"""Seconds that a pod may take to terminate: twice its grace period."""
_NO_LOG = (b"unable to retrieve container logs for ", b"failed to try resolving symlinks in path ")
"""For a container that was just removed, the kubelet 1.36 sends one of these errors as the log, with status 200."""
_EVICTION_RETRY_DELAY = 0.5
"""Seconds until an eviction that the budget refused is requested again."""
_REPLACING = (("delete", "", "pods"), ("create", "", "pods/eviction"), ("patch", "apps", "statefulsets"))
_DRAINING = (("get", "", "nodes"), ("list", "", "nodes"), ("patch", "", "nodes"))


@dataclass(frozen=True)
class PodPlacement(Pods):
    """The pods of one run. The log of a replaced pod is appended to a file in the run's directory.

    `has_claims` returns whether the nodes' state outlives their pods. `on_replaced` is called with the name of a node
    whose old pod is gone.
    """

    cluster: Cluster
    run: Run
    namespace: str
    has_claims: Callable[[], bool]
    on_replaced: Callable[[str], None]

    def require_replacing(self) -> None:
        if not self.has_claims():
            raise Unsupported(
                "the nodes' data would be lost with their pods, because the cluster has no default storage class: "
                "name one with --storage-class"
            )
        if reason := self.cluster.denied(_REPLACING):
            raise Unsupported(reason)

    def require_draining(self) -> None:
        if reason := self.cluster.denied(_DRAINING):
            raise Unsupported(reason)

    def pod(self, name: str) -> Pod | None:
        found = self.read_pod(name)
        return None if found is None else Pod(str(found.metadata.uid), str(found.spec.node_name or ""))

    def read_pod(self, name: str) -> Any | None:
        """Return the API object of a node's pod, or None if it currently has no pod."""
        read = self.cluster.core.read_namespaced_pod
        return self.cluster.find(f"find the pod of {name}", read, objects.pod_name(name), self.namespace)

    def roll(self, name: str) -> None:
        annotations = {
            "kubectl.kubernetes.io/restartedAt": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        }
        body = {"spec": {"template": {"metadata": {"annotations": annotations}}}}
        patch = self.cluster.apps.patch_namespaced_stateful_set
        self._replace(
            name, lambda: self.cluster.request(f"restart {name}", patch, name, self.namespace, body)
        )

    def delete(self, name: str) -> None:
        pod, delete = objects.pod_name(name), self.cluster.core.delete_namespaced_pod
        self._replace(name, lambda: self.cluster.request(f"delete {pod}", delete, pod, self.namespace))

    def evict(self, name: str, timeout: float = 60.0) -> None:
        pod = objects.pod_name(name)
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        create = self.cluster.core.create_namespaced_pod_eviction
        deadline = time.monotonic() + timeout

        def request_eviction() -> None:
            while True:
                try:
                    self.cluster.request(f"evict {pod}", create, pod, self.namespace, body)
                except LabError as error:
                    if self.cluster.status(error) != 429 or time.monotonic() > deadline:
                        raise
                    time.sleep(_EVICTION_RETRY_DELAY)
                else:
                    return

        self._replace(name, request_eviction)

    def _replace(self, name: str, trigger: Callable[[], Any]) -> None:
        """Call `trigger` to replace the node's pod, wait until the old pod is gone, and save its log."""
        before = self.pod(name)
        if before is None:
            raise LabError(f"{name} has no pod that could be replaced")
        log_data = self._pod_log(name)
        trigger()
        deadline = time.monotonic() + POD_EXIT_TIMEOUT
        try:
            while self._has_pod(name, before):
                with contextlib.suppress(LabError):  # it may have gone meanwhile
                    latest = self._pod_log(name)
                    if self._has_pod(name, before):  # else it is the log of the new pod
                        log_data = max(log_data, latest, key=len)
                if time.monotonic() > deadline:
                    raise DeadlineExceeded(
                        f"waited {POD_EXIT_TIMEOUT:g} s for the pod of {name} to terminate: {before}"
                    )
                time.sleep(0.2)
        finally:
            if not self._has_pod(name, before):
                with self._saved_log(name).open("ab") as log:
                    log.write(log_data)
                self.on_replaced(name)

    def _has_pod(self, name: str, before: Pod) -> bool:
        now = self.pod(name)
        return now is not None and now.uid == before.uid

    def logs(self, name: str) -> bytes:
        """Return the logs of the node's current pod and of those that this run has replaced."""
        saved = self._saved_log(name)
        return (saved.read_bytes() if saved.exists() else b"") + self._pod_log(name)

    def _saved_log(self, name: str) -> Path:
        return self.run.path / f"{name}.log"

    def _pod_log(self, name: str) -> bytes:
        """The whole log of a node's pod; empty when there is no pod or no container."""

        def read_log(*args: str, **kwargs: Any) -> bytes:
            """Read the log to its end here, so that a broken connection is reported like every other error."""
            answer = self.cluster.core.read_namespaced_pod_log(*args, _preload_content=False, **kwargs)
            return bytes(answer.data)

        where = (objects.pod_name(name), self.namespace)
        log = (
            self.cluster.find(f"return the log of {name}", read_log, *where, container=objects.CONTAINER)
            or b""
        )
        return b"" if log.startswith(_NO_LOG) else log

    # -- machines

    def cordon(self, machine: str) -> None:
        read = self.cluster.core.read_node
        found = self.cluster.request(f"find the machine {machine}", read, machine)
        version = str(found.metadata.resource_version)
        if found.spec.unschedulable and not self._ours(found):
            raise LabError(
                f"{machine} is already cordoned, and not by this run: choose another node, or uncordon it"
            )
        # Fails if the machine has changed since.
        self._set_unschedulable(machine, True, resourceVersion=version)

    def cordoned(self) -> tuple[str, ...]:
        """A user who may not list machines cannot have cordoned any, so that is not an error."""
        try:
            listed = self.cluster.request("list its machines", self.cluster.core.list_node).items
        except LabError as error:
            if self.cluster.status(error) == 403:
                return ()
            raise
        return tuple(str(one.metadata.name) for one in listed if self._ours(one))

    def uncordon(self, machines: Sequence[str] | None = None) -> None:
        for machine in self.cordoned():
            if machines is None or machine in machines:
                self._set_unschedulable(machine, False)

    def _ours(self, machine: Any) -> bool:
        return bool((machine.metadata.annotations or {}).get(objects.CORDON) == self.run.run_id)

    def _set_unschedulable(self, machine: str, unschedulable: bool, **preconditions: str) -> None:
        mark = {objects.CORDON: self.run.run_id if unschedulable else None}
        body = {"metadata": {"annotations": mark, **preconditions}, "spec": {"unschedulable": unschedulable}}
        action = f"{'' if unschedulable else 'un'}cordon {machine}"
        self.cluster.request(action, self.cluster.core.patch_node, machine, body)
