"""What a pod takes from the ConfigMaps and Secrets of its namespace. These functions take plain objects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath

from laila.lab.drivers.kubernetes.manifests import Object, nested


def environment(container: Object, config_map: Callable[[str], Mapping[str, str]]) -> dict[str, str]:
    """Return the variables that a container's spec or a ConfigMap sets. Their `$(NAME)` references are resolved."""
    values: dict[str, str] = {}
    for source in container.get("envFrom") or ():
        if reference := source.get("configMapRef"):
            prefix = source.get("prefix", "")
            values |= {prefix + key: value for key, value in config_map(reference["name"]).items()}
    for variable in container.get("env") or ():
        value = variable.get("value", "")
        for name, known in values.items():
            value = value.replace(f"$({name})", known)
        if reference := (variable.get("valueFrom") or {}).get("configMapKeyRef"):
            value = config_map(reference["name"]).get(reference["key"], "")
        if value and "$(" not in value:
            values[variable["name"]] = value
        else:  # only the kubelet knows it
            values.pop(variable["name"], None)
    return values


def secrets_at(pod: Object, container: Object, path: str) -> list[tuple[str, str]]:
    """Return the name and the key of each Secret that may supply a container's file. A volume can combine several."""
    mounts = [
        one
        for one in container.get("volumeMounts") or ()
        if PurePosixPath(path).is_relative_to(one["mountPath"])
    ]
    if not mounts:
        return []
    mount = max(mounts, key=lambda one: len(one["mountPath"]))
    file = str(PurePosixPath(mount.get("subPath", ""), PurePosixPath(path).relative_to(mount["mountPath"])))
    return [
        (name, key)
        for name, items in _secrets_of(pod, mount["name"])
        for key in ([item["key"] for item in items if item["path"] == file] if items else [file])
    ]


def mounted_secrets(pod: Object, container: Object) -> list[str]:
    """Return the names of the Secrets in a container's volumes."""
    return [
        name for mount in container.get("volumeMounts") or () for name, _ in _secrets_of(pod, mount["name"])
    ]


def has_credential(volume: Object) -> bool:
    """Whether a volume has a Secret that is named like one of the chart's credentials."""
    return any("credential" in name for name, _ in _secrets_of({"volumes": [volume]}, volume["name"]))


def secret_names(resource: Object) -> set[str]:
    """Return the names of the Secrets that the pods of a workload use, in volumes or in variables."""
    names = {source["secretName"] for source in nested(resource, "secretName")}
    for key in ("secret", "secretRef", "secretKeyRef"):
        names |= {one[key].get("name") for one in nested(resource, key) if isinstance(one[key], dict)}
    return names - {None}


def secret_access(pod: Object, name: str, key: str) -> str:
    """Say how a container of a pod gets this key of a Secret; empty if none does."""
    for container in (*(pod.get("initContainers") or ()), *pod["containers"]):
        for mount in container.get("volumeMounts") or ():
            for secret, items in _secrets_of(pod, mount["name"]):
                files = [item["path"] for item in items if item["key"] == key] if items else [key]
                part = mount.get("subPath", "")
                if secret == name and any(PurePosixPath(file).is_relative_to(part) for file in files):
                    return f"mounts the Secret {name} at {mount['mountPath']}"
        if any(source.get("secretRef", {}).get("name") == name for source in container.get("envFrom") or ()):
            return f"has the Secret {name} in its variables"
        for variable in container.get("env") or ():
            reference = (variable.get("valueFrom") or {}).get("secretKeyRef") or {}
            if (reference.get("name"), reference.get("key")) == (name, key):
                return f"has it in the variable {variable['name']}"
    return ""


def _secrets_of(pod: Object, volume_name: str) -> Iterator[tuple[str, list[Object]]]:
    """Yield the Secrets in a volume, each with its `items`. Without those, the volume has all of its keys."""
    for volume in (volume for volume in pod.get("volumes") or () if volume["name"] == volume_name):
        if secret := volume.get("secret"):
            yield secret["secretName"], secret.get("items") or []
        for source in (volume.get("projected") or {}).get("sources") or ():
            if secret := source.get("secret"):
                yield secret["name"], secret.get("items") or []
