"""What the objects of a copy show about the outside: the ways past its policies, and the hosts that they name."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import PurePosixPath

from laila.lab.drivers.kubernetes.egress_policies import api_access
from laila.lab.drivers.kubernetes.manifests import Object, decoded, nested
from laila.lab.topology.destinations import Destination

_FURTHER_NETWORKS = "k8s.v1.cni.cncf.io/networks"
_SOCKET_DIRECTORIES = ("/", "/var", "/run", "/var/run", "/run/containerd", "/var/run/containerd", "/run/crio")
_CREDENTIAL_DIRECTORIES = ("/etc/kubernetes", "/etc/rancher", "/var/lib/kubelet", "/root/.kube")
_PASSIVE_KINDS = (
    "Namespace", "CustomResourceDefinition", "ClusterRole", "ClusterRoleBinding", "PersistentVolume", "StorageClass",
    "IngressClass", "PriorityClass", "RuntimeClass",
)  # fmt: skip
"""The cluster-scoped kinds that affect only the objects which name them, unless they are marked as below."""
_FOR_EVERYONE = re.compile(r"/is-default-class$|/aggregate-to-")
_HOST = r"((?:[\w-]+\.)+[\w-]+)"
_URL = re.compile(rf"\w://(?:\S*@)?{_HOST}(?::(\d+))?(?![^\s\"']*@)")
_ADDRESS = re.compile(rf"{_HOST}:(\d+)")
_BUCKET = re.compile(r"\b(?:s3|gs)://[a-z0-9][a-z0-9.-]*(?![^\s\"']*(?:@|endpoint=))")


def find(objects: Sequence[Object], cluster_kinds: Collection[tuple[str, str]] = ()) -> dict[str, str]:
    """Describe the first way out of each object that has one, by its `name_of`.

    `cluster_kinds` has the API version and the kind of each cluster-scoped resource.
    """
    found = {}
    for resource in objects:
        ways = [*_of_pods(resource), *_of_policy(resource), *_through_api(resource, objects)]
        if (resource["apiVersion"], resource["kind"]) in cluster_kinds and _affects_others(resource):
            ways.append("applies to the whole cluster")
        if ways:
            found[name_of(resource)] = ways[0]
    return found


def name_of(resource: Object) -> str:
    """Return the `kind/name` by which `unconfined` lists an object."""
    return f"{resource['kind'].lower()}/{resource['metadata'].get('name')}"


def _of_pods(resource: Object) -> Iterator[str]:
    if any(nested(resource, "hostNetwork")):
        yield "has `hostNetwork`, to which no NetworkPolicy applies"
    if any(nested(resource, "hostPID")) and any(nested(resource, "privileged")):
        yield "has `hostPID` and the privileges to enter its machine's network"
    if any(nested(resource, _FURTHER_NETWORKS)):
        yield "is on further networks, to which no NetworkPolicy applies"
    for volume in nested(resource, "hostPath"):
        source = volume["hostPath"] if isinstance(volume["hostPath"], dict) else {"path": volume["hostPath"]}
        path = PurePosixPath(str(source.get("path")))
        if source.get("type") == "Socket" or path.suffix == ".sock" or str(path) in _SOCKET_DIRECTORIES:
            yield f"mounts {path}, and so a socket of its machine"
        elif any(
            path.is_relative_to(one) or path in PurePosixPath(one).parents for one in _CREDENTIAL_DIRECTORIES
        ):
            yield f"mounts {path}, and so its machine's credentials for the cluster"


def _of_policy(resource: Object) -> Iterator[str]:
    if not (resource["kind"].endswith("NetworkPolicy") and any(nested(resource, "egress"))):
        return
    if resource["apiVersion"] != "networking.k8s.io/v1":
        yield "has egress rules of a kind that the lab cannot narrow"
    elif "helm.sh/hook" in (resource["metadata"].get("annotations") or {}):
        yield "is a hook of the chart, whose egress rules the lab cannot narrow"


def _through_api(resource: Object, objects: Sequence[Object]) -> Iterator[str]:
    """These count even for a pod that the policies keep from the API server, which may run on its own machine."""
    if resource["kind"] in api_access.BINDINGS:
        is_outside = resource["kind"] == "ClusterRoleBinding"
        if way := api_access.excess(resource, objects, is_outside=is_outside):
            yield way
    if any(api_access.is_credential(text) for text, _ in settings([resource])):
        yield "has a kubeconfig or a token for a cluster"


def _affects_others(resource: Object) -> bool:
    """Whether a cluster-scoped object acts on other namespaces, as a webhook or a default class does."""
    metadata = resource["metadata"]
    marks = (metadata.get("annotations") or {}) | (metadata.get("labels") or {})
    if any(_FOR_EVERYONE.search(key) and value == "true" for key, value in marks.items()):
        return True
    return resource["kind"] not in _PASSIVE_KINDS or bool(resource.get("globalDefault"))


def named_outside(objects: Sequence[Object]) -> list[Destination]:
    """Return the hosts and buckets in the objects' settings that are none of their own Services."""
    services = {
        one["metadata"].get("name")
        for one in objects
        if one["kind"] == "Service" and not any(nested(one, "externalName"))
    }
    named = [Destination(spec["externalName"]) for spec in nested(objects, "externalName")]
    for text, is_secret in settings(objects):
        addresses = _URL.findall(_BUCKET.sub("", text))
        if not is_secret and (match := _ADDRESS.fullmatch(text)):  # a password may look like that
            addresses.append(match.groups())
        named += [Destination(host.lower(), int(port or 0)) for host, port in addresses]
        named += map(Destination, _BUCKET.findall(text))
    return [one for one in dict.fromkeys(named) if not _is_inside(one.host, services)]


def settings(objects: Sequence[Object]) -> Iterator[tuple[str, bool]]:
    """Yield each text that a pod is given, and whether it is secret."""
    for resource in objects:
        if resource["kind"] == "Secret":
            yield from ((decoded(value), True) for value in (resource.get("data") or {}).values())
            yield from ((str(value), True) for value in (resource.get("stringData") or {}).values())
        elif resource["kind"] == "ConfigMap":
            yield from ((str(value), False) for value in (resource.get("data") or {}).values())
        for container in nested(resource, "image"):
            variables = [one.get("value") for one in nested(container.get("env"), "value")]
            for text in (*variables, *(container.get("command") or ()), *(container.get("args") or ())):
                yield str(text), False


def _is_inside(host: str, services: set[str]) -> bool:
    labels = host.split(".")
    in_cluster = len(labels) <= 2 or "svc" in labels
    is_service = in_cluster and not services.isdisjoint(labels[:2])
    return is_service or host.startswith(("127.", "0.0.0.0", "kubernetes.default"))  # noqa: S104
