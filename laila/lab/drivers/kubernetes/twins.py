"""Gives a helper pod the claims and the user of an application's pod. These functions take plain objects."""

from __future__ import annotations

from pathlib import PurePosixPath

from laila.lab.drivers.kubernetes.manifests import Object

_IDENTITY = ("runAsUser", "runAsGroup", "fsGroup", "fsGroupChangePolicy", "supplementalGroups")


def claims_of(pod: Object) -> dict[str, str]:
    """Return the claim of each volume that has one, by the volume's name."""
    volumes = pod.get("volumes") or ()
    return {one["name"]: claim["claimName"] for one in volumes if (claim := one.get("persistentVolumeClaim"))}


def volumes_of(pod: Object, container: Object) -> dict[str, PurePosixPath]:
    """Return the part of a claim at each mount point of a container."""
    claims = claims_of(pod)
    return {
        mount["mountPath"]: PurePosixPath("/", claims[mount["name"]], mount.get("subPath", ""))
        for mount in container.get("volumeMounts") or ()
        if mount["name"] in claims and "subPathExpr" not in mount
    }


def imitate(helper: Object, model: Object) -> None:
    """Change the spec of a helper pod in place. It keeps its own user if the model leaves that to its image."""
    claims = claims_of(model)
    mounts = {
        mount["mountPath"]: mount
        for container in model["containers"]
        for mount in container.get("volumeMounts") or ()
        if mount["mountPath"] in volumes_of(model, container)
    }
    helper["volumes"] += [one for one in model["volumes"] if one["name"] in claims]
    helper["containers"][0]["volumeMounts"] += mounts.values()
    given = (model.get("securityContext") or {}) | (model["containers"][0].get("securityContext") or {})
    context = helper["securityContext"]
    del context["fsGroup"], context["runAsGroup"]  # the kubelet would give the claims to the helper's group
    context |= {key: given[key] for key in _IDENTITY if key in given}
    context["runAsNonRoot"] = context["runAsUser"] != 0
