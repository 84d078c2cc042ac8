"""Finds the storage that would outlive a run's namespace, and the objects that its pods need and do not find there.

A claim ends with the namespace only if its class makes a new volume for it, and deletes that volume afterwards:

    volumeClaimTemplates: [{spec: {storageClassName: disks}}]

If `disks` has available PersistentVolumes, the claim binds one of those, even if the class could make another. The real
release then finds them used up, and with the lab's data on them.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.kubernetes.manifests import Object, nested
from laila.lab.topology import KubernetesSpec

_DEFAULT_CLASS = (
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
)
_CLASS_ANNOTATION = "volume.beta.kubernetes.io/storage-class"
_OWN_VOLUMES = frozenset(
    (
        "emptyDir",
        "secret",
        "configMap",
        "projected",
        "downwardAPI",
        "image",
        "ephemeral",
        "persistentVolumeClaim",
    )
)
"""The types of volumes that end with their pod, hold no data, or are judged as claims."""
_NOT_STORAGE = ("Socket", "CharDevice")
"""The types of a hostPath that keep nothing."""
_REFERENCES = {
    "persistentVolumeClaim": "claim",
    **dict.fromkeys(("secret", "secretRef", "secretKeyRef"), "Secret"),
    **dict.fromkeys(("configMap", "configMapRef", "configMapKeyRef"), "ConfigMap"),
}
_ROOT_CERTIFICATE = "kube-root-ca.crt"
"""The ConfigMap that Kubernetes adds to every namespace."""
_CONTENTS = {
    **dict.fromkeys(("secret", "password", "token"), 'random = "main"'),
    "also-accept": 'source = "/dev/null"',
}
"""What to suggest for the keys of a Secret that need no file of the user's."""
_FROM_FILE = 'source = "FILE"'


class ClusterStorage:
    """The storage classes and PersistentVolumes of a cluster. They are read when an object needs them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._new_classes: dict[str, Object] = {}
        """The classes that the objects themselves define."""

    def outliving(self, objects: Sequence[Object]) -> list[str]:
        """Describe each storage that these objects would write to, and that outlives them.

        Raises BadConfig for a claim that nothing would serve, and LabError.
        """
        volumes = {
            item["metadata"]["name"]: item["spec"] for item in objects if item["kind"] == "PersistentVolume"
        }
        found = [
            f"{_describe(spec)} of the PersistentVolume {name}"
            for name, spec in volumes.items()
            if spec.get("accessModes") != ["ReadOnlyMany"]
        ]
        for pod in nested(objects, "containers"):
            found += _direct_mounts(pod)
        self._new_classes = {
            item["metadata"]["name"]: item for item in objects if item["kind"] == "StorageClass"
        }
        for claim in _claims(objects):
            if (claim.get("spec") or {}).get("volumeName") not in volumes:
                found += self._bound_by(claim, has_volumes=bool(volumes))
        return list(dict.fromkeys(found))

    def _bound_by(self, claim: Object, *, has_volumes: bool) -> list[str]:
        spec = claim.get("spec") or {}
        if spec.get("volumeName"):
            return [f"the PersistentVolume {spec['volumeName']}"]
        annotations = (claim.get("metadata") or {}).get("annotations") or {}
        name = annotations.get(_CLASS_ANNOTATION, spec.get("storageClassName"))
        try:
            name = self._default_class() if name is None else name
            prepared = [volume.metadata.name for volume in self._volumes if _can_bind(volume, name, spec)]
            classes = self._classes | self._new_classes
        except LabError as error:
            if self._cluster.status(error) != 403:
                raise
            return [
                "perhaps the volumes of its claims, since you may not list storageclasses and persistentvolumes"
            ]
        if prepared:
            return [f"the prepared PersistentVolumes {', '.join(prepared)}"]
        if name in classes and classes[name].get("reclaimPolicy", "Delete") != "Delete":
            return [f"new volumes of the class {name}, which retains them"]
        if name not in classes and not has_volumes:
            wanted = f"the storage class {name}" if name else "a default storage class"
            raise BadConfig(
                f"a claim needs {wanted}, and the cluster has only: {', '.join(classes) or 'none'}"
            )
        return []

    def _default_class(self) -> str:
        """Return the class of claims that name none. If several are marked, Kubernetes takes the newest."""
        by_age = [*self._classes.values(), *self._new_classes.values()]
        for item in reversed(by_age):
            if "true" in map((item["metadata"].get("annotations") or {}).get, _DEFAULT_CLASS):
                return str(item["metadata"]["name"])
        return ""

    @cached_property
    def _classes(self) -> dict[str, Object]:
        """The cluster's storage classes by name, the oldest first."""
        api = self._cluster.api
        listed = self._cluster.request(
            "list storage classes", self._cluster.client.StorageV1Api(api).list_storage_class
        )
        by_age = sorted(listed.items, key=lambda item: item.metadata.creation_timestamp)
        return {item.metadata.name: api.sanitize_for_serialization(item) for item in by_age}

    @cached_property
    def _volumes(self) -> list[Any]:
        return list(self._cluster.request("list volumes", self._cluster.core.list_persistent_volume).items)


def _can_bind(volume: Any, storage_class: str, claim: Object) -> bool:
    """Whether a claim may get a volume. Sizes and selectors are ignored, which errs towards sparing the volume."""
    is_free = volume.spec.claim_ref is None and not volume.metadata.deletion_timestamp
    has_modes = set(claim.get("accessModes") or ()) <= set(volume.spec.access_modes or ())
    return is_free and has_modes and (volume.spec.storage_class_name or "") == storage_class


def _claims(objects: Sequence[Object]) -> Iterator[Object]:
    yield from (item for item in objects if item["kind"] == "PersistentVolumeClaim")
    for spec in nested(objects, "volumeClaimTemplates"):
        yield from spec["volumeClaimTemplates"]
    for volume in nested(objects, "volumeClaimTemplate"):
        yield volume["volumeClaimTemplate"]


def _direct_mounts(pod: Object) -> Iterator[str]:
    """Describe the volumes of a pod's spec that need no claim, such as an NFS export, and that it can write to."""
    written = {
        mount["name"]
        for container in (*pod["containers"], *(pod.get("initContainers") or ()))
        for mount in container.get("volumeMounts") or ()
        if not mount.get("readOnly")
    }
    for volume in pod.get("volumes") or ():
        for kind, source in volume.items():
            is_outside = volume["name"] in written and kind not in _OWN_VOLUMES and isinstance(source, dict)
            if is_outside and not source.get("readOnly") and source.get("type") not in _NOT_STORAGE:
                yield f"{_describe({kind: source})} of the volume {volume['name']}"


def _describe(spec: Object) -> str:
    if nfs := spec.get("nfs"):
        return f"the NFS export {nfs.get('server')}:{nfs.get('path')}"
    if directory := spec.get("hostPath") or spec.get("local"):
        return f"the machines' directory {directory.get('path')}"
    return "the storage"


# -- what the real namespace has, and the run's lacks


def missing_objects(
    cluster: Cluster, namespace: str, pod: Object, spec: KubernetesSpec, *, optional: bool = False
) -> list[str]:
    """Say which claims, Secrets and ConfigMaps of a pod's spec do not exist, each with the key that provides it.

    Those without which the pod can start count only with `optional`.
    """
    core = cluster.core
    requests = {
        "claim": core.read_namespaced_persistent_volume_claim,
        "Secret": core.read_namespaced_secret,
        "ConfigMap": core.read_namespaced_config_map,
    }
    missing = []
    for kind, name, is_optional in dict.fromkeys(_references(pod)):
        with suppress(LabError):  # the user may not read it
            if (optional or not is_optional) and not cluster.find("read", requests[kind], name, namespace):
                remedy = _manifest_advice(name, spec)
                if spec.attach:
                    remedy = "create it"
                elif kind == "Secret":
                    remedy = _secret_advice(name, pod, _settings(cluster, namespace, pod))
                missing.append(f"the {kind} {name} does not exist in the namespace {namespace}: {remedy}")
    return missing


def _references(pod: Object) -> Iterator[tuple[str, str, bool]]:
    """Yield the kind and the name of each object that a pod's spec refers to, and whether it is optional."""
    for key, kind in _REFERENCES.items():
        for holder in nested(pod, key):
            reference = holder[key]
            name = reference.get("claimName") or reference.get("secretName") or reference.get("name")
            if name and name != _ROOT_CERTIFICATE:
                yield kind, name, bool(reference.get("optional"))


def _settings(cluster: Cluster, namespace: str, pod: Object) -> str:
    """Return the values of a pod's variables, including those from ConfigMaps, as one string."""
    values = [variable["value"] for variable in nested(pod["containers"], "value")]
    for source in nested(pod["containers"], "configMapRef"):
        name = source["configMapRef"]["name"]
        if config_map := cluster.find("read", cluster.core.read_namespaced_config_map, name, namespace):
            values += (config_map.data or {}).values()
    return " ".join(map(str, values))


def _secret_advice(name: str, pod: Object, settings: str) -> str:
    keys = _keys_of(name, pod, settings)
    files = ", ".join(f'{{ name = "{key}", {_CONTENTS.get(key, _FROM_FILE)} }}' for key in keys)
    return f'add `secrets."{name}" = [{files}]` to [kubernetes]'


def _manifest_advice(name: str, spec: KubernetesSpec) -> str:
    remedy = f'write its manifest, and add `manifests = ["{name}.yaml"]` to [kubernetes]'
    if key := _value_with(name, spec):
        return f'add `set.{key} = ""` to [kubernetes], or {remedy}'
    return remedy


def _keys_of(secret: str, pod: Object, settings: str) -> list[str]:
    """Return the keys of a Secret that the containers' variables name, directly or as files below its mount."""
    references = (holder["secretKeyRef"] for holder in nested(pod, "secretKeyRef"))
    keys = [reference["key"] for reference in references if reference["name"] == secret]
    volumes = [
        one["name"] for one in pod.get("volumes") or () if one.get("secret", {}).get("secretName") == secret
    ]
    for container in pod["containers"]:
        for mount in container.get("volumeMounts") or ():
            if mount["name"] in volumes:
                keys += re.findall(rf"{re.escape(mount['mountPath'])}/([\w.-]+)", settings)
    return list(dict.fromkeys(keys)) or ["KEY"]


def _value_with(name: str, spec: KubernetesSpec) -> str:
    """Return the dotted key of the chart's value that has this name; empty if there is none."""
    load = importlib.import_module("yaml").safe_load
    tables = [spec.set]
    for file in spec.values:
        with suppress(OSError):  # it is a URL
            tables.append(load(Path(file).read_bytes()))

    def keys(table: object) -> Iterator[str]:
        for key, value in table.items() if isinstance(table, Mapping) else ():
            if value == name:
                yield key
            yield from (f"{key}.{below}" for below in keys(value))

    return next((key for table in tables for key in keys(table)), "")
