"""The Kubernetes objects of a run, as plain dictionaries, and descriptions of the status of its pods.

The objects are built from the topology alone, so that tests need no cluster. A node's pod matches
k8s/base/statefulset.yaml, and tests compare the two, except for three things. Its first process is the supervisor,
which outlives the node. It has no liveness probe, because a node that the lab has killed or paused must stay that way.
And each node has its own StatefulSet, because each has its own settings.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from laila.lab.drivers import launch
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import NodeSpec, Topology

FILES_DIR = "/run/secrets/node"
CODE_DIR = "/opt/laila-lab"
PLACE = "/run/laila-lab"
NOBODY = 65534
"""The uid of nodes whose topology names no `user`. Pods of the lab never run as root."""
CONTAINER = "node"
AGENT = "faults"
AGENT_IMAGE = "laila-faults:dev"
SERVICE = "nodes"
CODE = "lab"
PART_OF = "app.kubernetes.io/part-of"
MANAGED = "app.kubernetes.io/managed-by"
RUN_LABEL = "laila.lab/run"
MODE_LABEL = "laila.lab/mode"
NODE_LABEL = "laila.lab/node"
CONTROLLER = "laila.lab/controller"
HOME = "laila.lab/home"
"""CONTROLLER and HOME are annotations, because labels do not allow such values."""
CORDON = "laila.lab/cordoned-by"
"""An annotation of a machine that a run has cordoned."""
ENFORCE = "pod-security.kubernetes.io/enforce"
GRACE = 30
STATE_SIZE = "1Gi"

Object = dict[str, Any]


def namespace_name(run_id: str) -> str:
    return f"laila-lab-{run_id}"


def pod_name(node: str) -> str:
    return f"{node}-0"


def labels(run: Run, node: str = "") -> dict[str, str]:
    found = {
        "app.kubernetes.io/name": "laila",
        PART_OF: "laila",
        MANAGED: "laila-lab",
        RUN_LABEL: run.run_id,
        MODE_LABEL: run.mode,
    }
    return {**found, "app.kubernetes.io/component": "node", NODE_LABEL: node} if node else found


def namespace(run: Run, home: str) -> Object:
    """The namespace of a run, which admits only restricted pods until a fault needs more.

    `home` is the id of the registry that holds the run's record.
    """
    levels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn", "audit")}
    return {
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {
            "name": namespace_name(run.run_id),
            "labels": {**labels(run), **levels},
            "annotations": {CONTROLLER: str(run.controller), HOME: home},
        },
    }


def labelled_runs(namespaces: Iterable[Mapping[str, Any]], home: str) -> Iterator[tuple[str, str, str]]:
    """Yield (run id, mode, controller) for the namespaces of this registry, given the metadata of all namespaces."""
    for one in namespaces:
        labels, annotations = one.get("labels", {}), one.get("annotations", {})
        run_id = labels.get(RUN_LABEL, "")
        if run_id and one["name"] == namespace_name(run_id) and annotations.get(HOME) == home:
            yield run_id, labels.get(MODE_LABEL, ""), annotations.get(CONTROLLER, "")


def node_files(run: Run, name: str, files: Mapping[str, launch.NodeFile]) -> Object:
    """The `files` of a node. They may contain tokens, so they are a Secret."""
    data = {file: base64.b64encode(content.data).decode() for file, content in files.items()}
    return {**_head("v1", "Secret", run, f"files-{name}"), "immutable": True, "data": data}


def code(run: Run, files: Mapping[str, bytes]) -> Object:
    """The lab's own programs, for the nodes' pods."""
    packed = {name: base64.b64encode(data).decode() for name, data in files.items()}
    return {**_head("v1", "ConfigMap", run, CODE), "immutable": True, "binaryData": packed}


def service_account(run: Run) -> Object:
    return {**_head("v1", "ServiceAccount", run, "laila"), "automountServiceAccountToken": False}


def service(run: Run, topology: Topology) -> Object:
    """The service that gives every pod a DNS name even before it is ready, which nodes may need to become ready."""
    ports = {name: port for node in topology.all_nodes for name, port in node.ports.items()}
    return {
        **_head("v1", "Service", run, SERVICE),
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": {RUN_LABEL: run.run_id},
            "ports": [
                {"name": name, "port": port, "targetPort": name, "protocol": "TCP"}
                for name, port in ports.items()
            ],
        },
    }


def budget(run: Run) -> Object:
    return {
        **_head("policy/v1", "PodDisruptionBudget", run, "laila"),
        "spec": {"maxUnavailable": 1, "selector": {"matchLabels": {RUN_LABEL: run.run_id}}},
    }


def policy(run: Run) -> Object:
    """The network policy: nodes of a run reach only each other and DNS."""
    every: list[Object] = [{"podSelector": {}}]
    names = {"ports": [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]}
    return {
        **_head("networking.k8s.io/v1", "NetworkPolicy", run, "laila"),
        "spec": {
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": every}],
            "egress": [{"to": every}, names],
        },
    }


def claim(run: Run, name: str, mode: str, size: str, storage_class: str) -> Object:
    spec: Object = {"accessModes": [mode], "resources": {"requests": {"storage": size}}}
    if storage_class:
        spec["storageClassName"] = storage_class
    return {**_head("v1", "PersistentVolumeClaim", run, name), "spec": spec}


def peer_address(topology: Topology, name: str) -> str:
    return f"{pod_name(name)}.{SERVICE}:{topology.node(name).port}"


def layout(topology: Topology) -> launch.Layout:
    return launch.Layout(FILES_DIR, partial(peer_address, topology))


def stateful_set(run: Run, topology: Topology, name: str, *, claimed: bool) -> Object:
    """The StatefulSet of one node. Its state is on a claim if `claimed`, and is otherwise deleted with the pod."""
    selected = {RUN_LABEL: run.run_id, NODE_LABEL: name}
    return {
        **_head("apps/v1", "StatefulSet", run, name),
        "spec": {
            "serviceName": SERVICE,
            "replicas": 1,
            "selector": {"matchLabels": selected},
            "podManagementPolicy": "Parallel",
            "template": {
                "metadata": {
                    "labels": labels(run, name),
                    "annotations": {"kubectl.kubernetes.io/default-container": CONTAINER},
                },
                "spec": _pod(run, topology, name, claimed=claimed),
            },
        },
    }


def _pod(run: Run, topology: Topology, name: str, *, claimed: bool) -> Object:
    uid = topology.user or NOBODY
    memory = {"medium": "Memory", "sizeLimit": "64Mi"}
    state: Object = (
        {"persistentVolumeClaim": {"claimName": f"state-{name}"}}
        if claimed
        else {"emptyDir": {"sizeLimit": STATE_SIZE}}
    )
    volumes = [
        {"name": "state", **state},
        {"name": "files", "secret": {"secretName": f"files-{name}", "defaultMode": 0o550}},
        {"name": "tmp", "emptyDir": memory},
        {"name": "place", "emptyDir": memory},
        {"name": CODE, "configMap": {"name": CODE, "defaultMode": 0o444}},
    ]
    mounted = topology.volumes_of(name)
    claims = dict.fromkeys(volume.read_only_of or volume.name for volume in mounted)
    volumes += [
        {"name": f"volume-{one}", "persistentVolumeClaim": {"claimName": f"volume-{one}"}} for one in claims
    ]
    return {
        "serviceAccountName": "laila",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": GRACE,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": uid,
            "runAsGroup": uid,
            "fsGroup": uid,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "affinity": _anti_affinity(),
        "containers": [_container(run, topology, name)],
        "volumes": volumes,
    }


def _anti_affinity() -> Object:
    """Prefer a separate machine for each node, because nodes that share a machine fail together."""
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {MANAGED: "laila-lab"}}}
    terms = [{"weight": 100, "podAffinityTerm": term}]
    return {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}


def _readiness(node: NodeSpec) -> Object:
    if not node.ready_path:
        return {}
    request = {"path": node.ready_path, "port": node.probe or node.port}
    return {
        "readinessProbe": {"httpGet": request, "periodSeconds": 5, "timeoutSeconds": 7, "failureThreshold": 2}
    }


def _container(run: Run, topology: Topology, name: str) -> Object:
    limits, node = topology.resources, topology.node(name)
    state = launch.container_state(node)
    settings = launch.environment(topology, name, layout(topology))
    settings |= {supervisor.PLACE: PLACE, supervisor.STATE: state, supervisor.RUN: run.run_id}
    mounts: list[Object] = [
        {"name": "state", "mountPath": state},
        {"name": "files", "mountPath": FILES_DIR, "readOnly": True},
        {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108  a tmpfs of the container's own
        {"name": "place", "mountPath": PLACE},
        {"name": CODE, "mountPath": CODE_DIR, "readOnly": True},
    ]
    for volume in topology.volumes_of(name):
        mount: Object = {"name": f"volume-{volume.read_only_of or volume.name}", "mountPath": volume.at}
        mounts.append({**mount, "readOnly": True} if volume.read_only_of else mount)
    return {
        "name": CONTAINER,
        "image": topology.image_of(name),
        "imagePullPolicy": "IfNotPresent",
        "command": [
            "python3",
            "-BIS",
            f"{CODE_DIR}/supervisor.py",
            "keep",
            name,
            *launch.command(topology, name, layout(topology)),
        ],
        "env": [{"name": key, "value": value} for key, value in settings.items()],
        "ports": [
            {"name": key, "containerPort": port, "protocol": "TCP"} for key, port in node.ports.items()
        ],
        **_readiness(node),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "privileged": False,
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "resources": {
            "requests": {"cpu": "25m", "memory": "96Mi"},
            "limits": {"cpu": f"{limits.cpus:g}", "memory": f"{limits.memory_mib}Mi"},
        },
        "volumeMounts": mounts,
    }


def agent(name: str) -> Object:
    """A debug container for fault agents. It is in the pod's network and may change that network, but nothing else."""
    return {
        "name": name,
        "image": AGENT_IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "infinity"],
        "securityContext": {
            "runAsUser": 0,
            "runAsGroup": 0,
            "runAsNonRoot": False,
            "allowPrivilegeEscalation": False,
            # Older versions of iptables need NET_RAW.
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "volumeMounts": [{"name": CODE, "mountPath": CODE_DIR, "readOnly": True}],
    }


def _head(version: str, kind: str, run: Run, name: str) -> Object:
    metadata = {"name": name, "namespace": namespace_name(run.run_id), "labels": labels(run)}
    return {"apiVersion": version, "kind": kind, "metadata": metadata}


# -- the status of a pod

FATAL_REASONS = frozenset(
    {
        "CreateContainerConfigError",
        "CreateContainerError",
        "ErrImageNeverPull",
        "ErrImagePull",
        "ImageInspectError",
        "ImagePullBackOff",
        "InvalidImageName",
        "RunContainerError",
    }
)
"""Reasons for which a waiting container will not start."""
_REMEDIES = {
    "ErrImageNeverPull": "load the image onto every machine of the cluster",
    "ErrImagePull": "push the image to a registry that the cluster can reach, and pass its name to --image",
    "ImagePullBackOff": "push the image to a registry that the cluster can reach, and pass its name to --image",
}


def status_of(pod: Any, name: str) -> Any | None:
    """The status of a container or of a debug container, whose names differ in a pod; None while there is none."""
    statuses = [*(pod.status.container_statuses or ()), *(pod.status.ephemeral_container_statuses or ())]
    return next((one for one in statuses if one.name == name), None)


def is_running(pod: Any | None, name: str) -> bool:
    if pod is None or pod.metadata.deletion_timestamp is not None:
        return False
    status = status_of(pod, name)
    return status is not None and status.state.running is not None


def start_failure(pod: Any, name: str) -> str:
    """Say why a container will never start, and what to do; empty while it still may."""
    status = status_of(pod, name)
    waiting = None if status is None else status.state.waiting
    if waiting is None or waiting.reason not in FATAL_REASONS:
        return ""
    message = " ".join((waiting.message or "").split())[:200]
    remedy = _REMEDIES.get(waiting.reason, "")
    return f"{waiting.reason}{f' ({message})' if message else ''}{f': {remedy}' if remedy else ''}"


def progress(pod: Any | None) -> str:
    """Describe the progress of a pod that is not running yet."""
    if pod is None:
        return "it has no pod yet"
    for condition in pod.status.conditions or ():
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"it has no machine: {' '.join((condition.message or condition.reason or '').split())}"
    for status in pod.status.container_statuses or ():
        if status.state.waiting is not None:
            return f"its container is waiting: {status.state.waiting.reason}"
        if status.state.terminated is not None:
            terminated = status.state.terminated
            return f"its container exited with code {terminated.exit_code} ({terminated.reason})"
    return f"its pod is {str(pod.status.phase).lower()}"


def ips(pod: Any) -> tuple[str, ...]:
    """All addresses of a pod. The client library has had two names for that field."""
    every = getattr(pod.status, "pod_ips", None) or getattr(pod.status, "pod_i_ps", None) or ()
    return tuple(str(one.ip) for one in every if one.ip) or (
        (str(pod.status.pod_ip),) if pod.status.pod_ip else ()
    )
