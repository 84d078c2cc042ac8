"""Deletes the persistent volume claims of pods, so that their successors start on empty volumes."""

from __future__ import annotations

from typing import Any

from laila.errors import LabError
from laila.lab.drivers.capabilities import VolumeClaim, VolumeClaims
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.pods import NodePods

_BINDING_ANNOTATIONS = (
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-prov",
)
"""Prefixes of the annotations that tie a claim to its present volume and machine."""
_NOT_COPIED = ("volumeName", "dataSource", "dataSourceRef")
"""The fields of a claim's spec with which its successor would not be empty."""


class NamespaceClaims(VolumeClaims):
    """The claims in the namespace of a run. Pods are read from the API server here, because a cache may lag."""

    def __init__(self, pods: NodePods) -> None:
        self._pods = pods
        self._cluster = pods.cluster
        self._core = pods.cluster.core

    def of(self, name: str) -> list[VolumeClaim]:
        pod = self._pods.get(name)
        claims = []
        for volume, claim_name in _mounted(pod).items():
            if (stored := self._read(claim_name)) is None:
                continue
            others = [
                user
                for user in self._users(claim_name)
                if user.metadata.name != pod.metadata.name and not user.metadata.deletion_timestamp
            ]
            if claim_name == f"{volume}-{pod.metadata.name}":  # from a volumeClaimTemplate
                manifest = None
            elif _is_shared(stored, others):
                continue
            else:
                manifest = self._blank_copy(stored)
            held_by = [holder.metadata.name for holder in others]
            claims.append(VolumeClaim(claim_name, stored.metadata.uid, _owner(pod), manifest, held_by))
        return claims

    def find(self, claim_name: str) -> VolumeClaim | None:
        stored = self._read(claim_name)
        return None if stored is None else VolumeClaim(claim_name, stored.metadata.uid)

    def delete(self, claim: VolumeClaim) -> None:
        delete_by_uid(self._pods, self._core.delete_namespaced_persistent_volume_claim, claim.name, claim.uid)

    def finish_deletion(self, claim: VolumeClaim) -> bool:
        # List the pods first: one that is listed after the claim may already use its successor.
        users = self._users(claim.name)
        stored = self._read(claim.name)
        if stored is None and claim.manifest is not None:
            create = self._core.create_namespaced_persistent_volume_claim
            self._cluster.request(
                f"create the claim {claim.name}", create, self._pods.namespace, claim.manifest
            )
        if stored is None or stored.metadata.uid != claim.uid or not stored.metadata.deletion_timestamp:
            return True
        for pod in users:
            if pod.spec.node_name and _owner(pod) == claim.owner and not pod.metadata.deletion_timestamp:
                delete_by_uid(
                    self._pods,
                    self._core.delete_namespaced_pod,
                    pod.metadata.name,
                    pod.metadata.uid,
                    gracePeriodSeconds=1,
                )
        return False

    def _read(self, name: str) -> Any:
        read = self._core.read_namespaced_persistent_volume_claim
        return self._cluster.find(f"find the claim {name}", read, name, self._pods.namespace)

    def _users(self, name: str) -> list[Any]:
        listed = self._pods.list_objects("pods", self._core.list_namespaced_pod)
        return [pod for pod in listed if name in _mounted(pod).values()]

    def _blank_copy(self, claim: Any) -> dict[str, Any]:
        data = self._cluster.api.sanitize_for_serialization(claim)
        metadata = {key: data["metadata"].get(key) for key in ("name", "labels", "ownerReferences")}
        metadata["annotations"] = {
            key: value
            for key, value in (claim.metadata.annotations or {}).items()
            if not key.startswith(_BINDING_ANNOTATIONS)
        }
        spec = {key: value for key, value in data["spec"].items() if key not in _NOT_COPIED}
        return {"metadata": metadata, "spec": spec}


def delete_by_uid(pods: NodePods, method: Any, name: str, uid: str, **options: int) -> None:
    """Delete an object in the pods' namespace, unless it is gone or a new one has taken its name."""
    body = {"preconditions": {"uid": uid}, **options}
    try:
        pods.cluster.find(f"delete {name}", method, name, pods.namespace, body=body)
    except LabError as error:
        if pods.cluster.status(error) != 409:
            raise


def _is_shared(claim: Any, other_users: list[Any]) -> bool:
    for_many = any(mode.endswith("Many") for mode in claim.spec.access_modes)
    return for_many or not all(map(pod_status.is_ending, other_users))


def _mounted(pod: Any) -> dict[str, str]:
    """Return the claim of each volume of a pod that has one."""
    volumes = pod.spec.volumes or ()
    return {
        volume.name: volume.persistent_volume_claim.claim_name
        for volume in volumes
        if volume.persistent_volume_claim
    }


def _owner(pod: Any) -> str:
    return next((str(owner.uid) for owner in pod.metadata.owner_references or () if owner.controller), "")
