"""Evicts pods, scales and restarts workloads, and cordons machines, with the requests that `kubectl` makes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Pod, PodAction, Pods, WorkloadStatus
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.claims import NamespaceClaims, delete_by_uid
from laila.lab.drivers.kubernetes.cluster import error_summary
from laila.lab.drivers.kubernetes.pods import NodePods

CORDON = "laila.lab/cordoned-by"
"""The annotation of a machine that names the run which has cordoned it."""
ROLLOUT = "laila.lab/rollout"
"""The annotation of a pod template whose change starts a rolling update."""
_SCALE_MANAGER = "laila-lab-scale"
_METHOD_SUFFIXES = {"statefulset": "stateful_set", "deployment": "deployment"}
_CLAIMS = "persistentvolumeclaims"


class PodPlacement(Pods):
    """The pods of one run, their workloads and their machines."""

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self.claims = NamespaceClaims(pods)

    def denied(self, actions: Sequence[PodAction]) -> str:
        nodes = self._driver.topology.nodes
        kinds = sorted({f"{node.workload.partition('/')[0]}s" for node in nodes if node.workload})
        permissions = {
            "evict": [("create", "", "pods/eviction")],
            "delete": [("delete", "", "pods")],
            "roll": [(verb, "apps", kind) for kind in kinds for verb in ("get", "patch")],
            "scale": [
                *(("get", "apps", kind) for kind in kinds),
                *(("patch", "apps", f"{kind}/scale") for kind in kinds),
                *((verb, "", _CLAIMS) for verb in ("get", "delete") if "statefulsets" in kinds),
            ],
            "delete-claims": [(verb, "", _CLAIMS) for verb in ("get", "delete")],
            "create-claims": [("create", "", _CLAIMS)],
        }
        reasons = [
            self._pods.denied(
                [permission for action in actions for permission in permissions.get(action, ())]
            )
        ]
        if "cordon" in actions:
            reasons.append(self._cluster.denied([(verb, "", "nodes") for verb in ("get", "list", "patch")]))
        return "; ".join(filter(None, reasons))

    # -- pods

    def pod(self, name: str) -> Pod | None:
        pod = self._pods.find(name)
        return None if pod is None else _summarize(pod)

    def delete(self, pod: Pod, grace: int | None = None) -> None:
        options = {} if grace is None else {"gracePeriodSeconds": grace}
        delete_by_uid(self._pods, self._cluster.core.delete_namespaced_pod, pod.name, pod.uid, **options)

    def evict(self, pod: Pod) -> str:
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
        create = self._cluster.core.create_namespaced_pod_eviction
        try:
            self._cluster.request(f"evict {pod.name}", create, pod.name, self._pods.namespace, body)
        except LabError as error:
            if self._cluster.status(error) not in (404, 409, 429):
                raise
            return error_summary(error.__cause__ or error)
        return ""

    # -- workloads

    def pods_of(self, workload: str) -> tuple[Pod, ...]:
        # A Deployment keeps the pods that a kubelet has evicted, but does not count them.
        pods = [
            _summarize(pod)
            for pod in self._pods.of_workload(workload)
            if pod.metadata.deletion_timestamp or pod.status.phase not in ("Failed", "Succeeded")
        ]
        return tuple(sorted(pods, key=lambda pod: (len(pod.name), pod.name)))

    def exists(self, workload: str) -> bool:
        try:
            self._call("read", workload)
        except LabError as error:
            if self._cluster.status(error) != 404:
                raise
            return False
        return True

    def status(self, workload: str) -> WorkloadStatus:
        spec = self._call("read", workload).spec
        on_delete = False
        held = 0
        first_ordinal = 0
        prefixes = []
        if workload.startswith("statefulset/"):
            strategy = spec.update_strategy
            name = workload.partition("/")[2]
            on_delete = strategy.type == "OnDelete"
            held = (strategy.rolling_update and strategy.rolling_update.partition) or 0
            first_ordinal = (spec.ordinals and spec.ordinals.start) or 0
            prefixes = [f"{template.metadata.name}-{name}" for template in spec.volume_claim_templates or ()]
        elif spec.paused:
            held = spec.replicas
        return WorkloadStatus(
            name=workload,
            replicas=spec.replicas,
            pods=self.pods_of(workload),
            rollout=(spec.template.metadata.annotations or {}).get(ROLLOUT, ""),
            held=held,
            on_delete=on_delete,
            min_ready_seconds=spec.min_ready_seconds or 0,
            claim_prefixes=tuple(prefixes),
            first_ordinal=first_ordinal,
        )

    def roll(self, workload: str, rollout: str) -> None:
        template = {"metadata": {"annotations": {ROLLOUT: rollout or None}}}
        self._call("patch", workload, body={"spec": {"template": template}})

    def scale(self, workload: str, replicas: int) -> None:
        body = {"spec": {"replicas": replicas}}
        self._call("patch", workload, "_scale", body=body, field_manager=_SCALE_MANAGER)
        with suppress(LabError):  # the user may be allowed to scale, but not to patch
            self._disown_replicas(workload)

    def _disown_replicas(self, workload: str) -> None:
        """Give up the ownership of a workload's `replicas` field.

        Otherwise the next server-side apply of another count (Helm 4) fails with a conflict.
        """
        for index, entry in enumerate(self._call("read", workload).metadata.managed_fields or ()):
            if entry.manager == _SCALE_MANAGER:
                path = f"/metadata/managedFields/{index}"
                unchanged = {"op": "test", "path": f"{path}/manager", "value": _SCALE_MANAGER}
                self._call("patch", workload, body=[unchanged, {"op": "remove", "path": path}])

    def _call(self, verb: str, workload: str, subresource: str = "", **arguments: Any) -> Any:
        kind, _, name = workload.partition("/")
        method = getattr(self._cluster.apps, f"{verb}_namespaced_{_METHOD_SUFFIXES[kind]}{subresource}")
        return self._cluster.request(f"{verb} {workload}", method, name, self._pods.namespace, **arguments)

    # -- machines

    def cordon(self, machine: str) -> None:
        node = self._cluster.request(f"find the machine {machine}", self._cluster.core.read_node, machine)
        if node.spec.unschedulable and not self._ours(node):
            raise LabError(
                f"{machine} is already cordoned, and not by this run: choose another node, or uncordon it"
            )
        try:
            self._set_unschedulable(machine, True, resourceVersion=node.metadata.resource_version)
        except LabError as error:
            if self._cluster.status(error) != 409:
                raise
            self.cordon(machine)  # it has changed since it was read

    def cordoned(self) -> tuple[str, ...]:
        """Return the machines that this run has cordoned.

        A user who may not list machines cannot have cordoned any, so that is not an error.
        """
        try:
            listed = self._cluster.request("list its machines", self._cluster.core.list_node).items
        except LabError as error:
            if self._cluster.status(error) == 403:
                return ()
            raise
        return tuple(str(node.metadata.name) for node in listed if self._ours(node))

    def uncordon(self, machines: Sequence[str]) -> None:
        for machine in self.cordoned():
            if machine in machines:
                self._set_unschedulable(machine, False)

    def release(self) -> list[str]:
        """Uncordon all machines that this run has cordoned, even if its journal is lost. Returns the failures."""
        try:
            for machine in self.cordoned():
                self._set_unschedulable(machine, False)
        except LabError as error:
            return [f"cordoned machines: {error}"]
        return []

    def leftovers(self) -> list[str]:
        return [f"the cordon of {machine}" for machine in self.cordoned()]

    def _ours(self, machine: Any) -> bool:
        return bool((machine.metadata.annotations or {}).get(CORDON) == self._driver.run.run_id)

    def _set_unschedulable(self, machine: str, unschedulable: bool, **preconditions: str) -> None:
        mark = {CORDON: self._driver.run.run_id if unschedulable else None}
        body = {"metadata": {"annotations": mark, **preconditions}, "spec": {"unschedulable": unschedulable}}
        action = f"{'' if unschedulable else 'un'}cordon {machine}"
        self._cluster.request(action, self._cluster.core.patch_node, machine, body)


def _summarize(pod: Any) -> Pod:
    terminating = pod.metadata.deletion_timestamp is not None
    return Pod(
        name=pod.metadata.name,
        uid=pod.metadata.uid,
        machine=pod.spec.node_name or "",
        ready=pod_status.is_ready(pod),
        terminating=terminating,
        unschedulable=any(condition.reason == "Unschedulable" for condition in pod.status.conditions or ()),
        rollout=(pod.metadata.annotations or {}).get(ROLLOUT, ""),
        progress=pod_status.progress(pod),
    )
