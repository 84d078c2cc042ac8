"""Replacement of pods and draining of machines, which a cluster does in normal operation."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers.kubernetes import objects
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.run_registry import Run

GOES = 60.0
"""Seconds that a pod may take to end: twice its grace period."""
_NO_LOG = (b"unable to retrieve container logs for ", b"failed to try resolving symlinks in path ")
"""For a container that was just removed, the kubelet 1.36 sends one of these errors as the log, with status 200."""
_AGAIN = 0.5
"""Seconds until an eviction that the budget refused is requested again."""
_REPLACING = (("delete", "", "pods"), ("create", "", "pods/eviction"), ("patch", "apps", "statefulsets"))
_DRAINING = (("get", "", "nodes"), ("list", "", "nodes"), ("patch", "", "nodes"))


@dataclass(frozen=True, slots=True)
class Pod:
    """The current pod of a node."""

    uid: str
    machine: str
    """The name of the machine; empty while the scheduler has none for the pod."""

    def __str__(self) -> str:
        return f"{self.uid[:8]} on {self.machine or 'no machine'}"


@dataclass(frozen=True, slots=True)
class PodPlacement:
    """The scheduler's operations on one run's nodes: it places them on machines and can replace their pods. A replaced
    pod has a new id, and perhaps another machine; the node's state stays. A method that replaces a pod returns when the
    old pod is gone; `Driver.start` waits for the new one.

    `claimed` says whether the nodes' states outlive their pods. `replaced` is called with a node whose old pod is gone.
    The old pod's log is added to a file in the run's directory.
    """

    cluster: Cluster
    run: Run
    namespace: str
    claimed: Callable[[], bool]
    replaced: Callable[[str], None]

    def hindrance(self) -> str:
        """Why pods cannot be replaced here, and what to do about it; empty when they can."""
        if not self.claimed():
            return (
                "the nodes' data would be lost with their pods, because the cluster has no default storage class: "
                "name one by --storage-class"
            )
        return self.cluster.denied(_REPLACING)

    def no_draining(self) -> str:
        """Why machines cannot be drained here; empty when they can."""
        return self.cluster.denied(_DRAINING)

    def pod(self, name: str) -> Pod | None:
        """The pod of a node; None while it has none."""
        found = self.read_pod(name)
        return None if found is None else Pod(str(found.metadata.uid), str(found.spec.node_name or ""))

    def read_pod(self, name: str) -> Any | None:
        """The API's object of a node's pod; None while it has none."""
        read = self.cluster.core.read_namespaced_pod
        return self.cluster.find(f"find the pod of {name}", read, objects.pod_name(name), self.namespace)

    def roll(self, name: str) -> None:
        """Replace the node's pod as `kubectl rollout restart` does."""
        stamp = {"kubectl.kubernetes.io/restartedAt": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        body = {"spec": {"template": {"metadata": {"annotations": stamp}}}}
        patch = self.cluster.apps.patch_namespaced_stateful_set
        self._away(name, lambda: self.cluster.ask(f"restart {name}", patch, name, self.namespace, body))

    def delete(self, name: str) -> None:
        """Delete the node's pod, as an operator may do by hand."""
        pod, delete = objects.pod_name(name), self.cluster.core.delete_namespaced_pod
        self._away(name, lambda: self.cluster.ask(f"delete {pod}", delete, pod, self.namespace))

    def evict(self, name: str, within: float = 60.0) -> None:
        """Evict the node's pod by the eviction API, which respects the disruption budget. A refused eviction is
        requested again. Raises LabError when it is refused for `within` seconds.
        """
        pod = objects.pod_name(name)
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        create = self.cluster.core.create_namespaced_pod_eviction
        deadline = time.monotonic() + within

        def asked() -> None:
            while True:
                try:
                    self.cluster.ask(f"evict {pod}", create, pod, self.namespace, body)
                except LabError as error:
                    if self.cluster.status(error) != 429 or time.monotonic() > deadline:
                        raise
                    time.sleep(_AGAIN)
                else:
                    return

        self._away(name, asked)

    def _away(self, name: str, act: Callable[[], Any]) -> None:
        """Replace the node's pod by `act`. Returns when the old pod is gone and its log is saved."""
        before = self.pod(name)
        if before is None:
            raise LabError(f"{name} has no pod that could be replaced")
        words = self._pod_log(name)
        act()
        deadline = time.monotonic() + GOES
        try:
            while self._is(name, before):
                with contextlib.suppress(LabError):  # it may have gone meanwhile
                    said = self._pod_log(name)
                    if self._is(name, before):  # else it is the log of the new pod
                        words = max(words, said, key=len)
                if time.monotonic() > deadline:
                    raise DeadlineExceeded(f"waited {GOES:g} s for the pod of {name} to go: {before}")
                time.sleep(0.2)
        finally:
            if not self._is(name, before):
                with self._saved_log(name).open("ab") as log:
                    log.write(words)
                self.replaced(name)

    def _is(self, name: str, before: Pod) -> bool:
        now = self.pod(name)
        return now is not None and now.uid == before.uid

    def logs(self, name: str) -> bytes:
        """The logs of the node's pods that this run has replaced, and that of its present pod."""
        saved = self._saved_log(name)
        return (saved.read_bytes() if saved.exists() else b"") + self._pod_log(name)

    def _saved_log(self, name: str) -> Path:
        return self.run.path / f"{name}.log"

    def _pod_log(self, name: str) -> bytes:
        """The whole log of a node's pod; empty when there is no pod or no container."""

        def whole(*words: str, **more: Any) -> bytes:
            """Read the log to its end here, so that a broken connection is reported like every other error."""
            answer = self.cluster.core.read_namespaced_pod_log(*words, _preload_content=False, **more)
            return bytes(answer.data)

        where = (objects.pod_name(name), self.namespace)
        log = self.cluster.find(f"give the log of {name}", whole, *where, container=objects.CONTAINER) or b""
        return b"" if log.startswith(_NO_LOG) else log

    # -- machines

    def cordon(self, machine: str) -> None:
        """Cordon a machine, so that no new pod is placed there. Raises LabError when it was cordoned by others."""
        read = self.cluster.core.read_node
        found = self.cluster.ask(f"find the machine {machine}", read, machine)
        version = str(found.metadata.resource_version)
        if found.spec.unschedulable and not self._ours(found):
            raise LabError(
                f"{machine} is cordoned already, and not by this run: take another node, or uncordon it"
            )
        self._close(machine, True, resourceVersion=version)  # fails if the machine has changed since

    def cordoned(self) -> tuple[str, ...]:
        """The machines that this run has cordoned. Empty for a user who may not list machines and so has cordoned
        none.
        """
        try:
            listed = self.cluster.ask("list its machines", self.cluster.core.list_node).items
        except LabError as error:
            if self.cluster.status(error) == 403:
                return ()
            raise
        return tuple(str(one.metadata.name) for one in listed if self._ours(one))

    def uncordon(self, machines: Sequence[str] | None = None) -> None:
        """Uncordon these machines, by default all, if this run has cordoned them."""
        for machine in self.cordoned():
            if machines is None or machine in machines:
                self._close(machine, False)

    def _ours(self, machine: Any) -> bool:
        return bool((machine.metadata.annotations or {}).get(objects.CORDON) == self.run.run_id)

    def _close(self, machine: str, closed: bool, **only: str) -> None:
        mark = {objects.CORDON: self.run.run_id if closed else None}
        body = {"metadata": {"annotations": mark, **only}, "spec": {"unschedulable": closed}}
        doing = f"{'' if closed else 'un'}cordon {machine}"
        self.cluster.ask(doing, self.cluster.core.patch_node, machine, body)
