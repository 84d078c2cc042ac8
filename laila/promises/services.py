"""Recognize laila's nodes and their applications among services, containers and workloads, by their settings."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any

from laila.errors import BadConfig
from laila.lab.drivers.deployment import Application
from laila.replication.addresses import SCHEME
from laila.trust.secret import CONTAINER_SECRET, CREDENTIAL_PREFIXES

Table = dict[str, Any]
_RUNS_NODE = re.compile(r"(^|[\s/;&])laila(\.cli\.main)?\s+node(\s|$)")
_NODE_VARIABLES = ("LAILA_PEERS", "LAILA_CONFIG", "LAILA_ADVERTISE")
"""Variables that only a node has. An application has a name and a secret too, and may copy the nodes' common ones."""


def node_services(services: Mapping[str, Any]) -> dict[str, Any]:
    """Return the services that are nodes. One that the others dial is meant to be a node, whatever it runs."""
    dialed = {
        peer.strip().rpartition(":")[0]
        for service in filter(is_node, services.values())
        for peer in (service["environment"].get("LAILA_PEERS") or "").split(",")
    }
    return {name: service for name, service in services.items() if name in dialed or is_node(service)}


def is_node(service: Mapping[str, Any]) -> bool:
    """Whether a service runs `laila node`, judging by its command, image, variables and secrets."""
    entrypoint = service.get("entrypoint") or []
    command = service.get("command") or []
    if _RUNS_NODE.search(" ".join([*entrypoint, *command])):
        return True
    if any(
        secret["source"].endswith(("_credential", "-credential")) for secret in service.get("secrets", ())
    ):
        return False  # a node needs the secret itself
    has_settings = any(service["environment"].get(name) for name in _NODE_VARIABLES)
    if entrypoint:  # it may be a script that starts the node
        return has_settings
    has_image = "laila-node" in service.get("image", "")
    if not command:
        return has_settings or (has_image and "LAILA_NAME" in service["environment"])
    # `node server.js` is Node.js.
    has_only_flags = all(word.startswith("--") for word in command[1:2])
    return command[0] == "node" and has_only_flags and (has_settings or has_image or "--config" in command)


def runs_node(application: Application) -> bool:
    """Whether something that the topology does not list as a node is one all the same."""
    return is_node(
        {**dataclasses.asdict(application), "secrets": [{"source": name} for name in application.secrets]}
    )


def credential_file(application: Application) -> str:
    """Return the file in which an application looks for its credential; empty unless something is mounted there."""
    file = PurePosixPath(application.environment.get("LAILA_SECRET_FILE") or CONTAINER_SECRET)
    return str(file) if any(map(file.is_relative_to, application.mount_points)) else ""


def given_addresses(application: Application) -> Iterator[tuple[str, str]]:
    """Yield each variable that tells an application where the nodes are, with its value.

    An `env_file` may give these to all services, so only one that has a credential is taken to dial.
    """
    in_variable = any(value.startswith(CREDENTIAL_PREFIXES) for value in application.environment.values())
    if in_variable or credential_file(application):
        for variable, value in application.environment.items():
            if value.startswith(SCHEME) or (variable == "LAILA_NODE" and value):
                yield variable, value


def node_workloads(workloads: Sequence[Table], objects: Sequence[Table]) -> list[tuple[Table, str]]:
    """Return the workloads that run `laila node`, each with the name of that container.

    Raises BadConfig if they form several clusters, such as two copies of the chart.
    """
    settings = {
        item["metadata"]["name"]: item.get("data") or {} for item in objects if item["kind"] == "ConfigMap"
    }
    found = []
    clusters = {}
    for workload in workloads:
        pod = workload["spec"]["template"]["spec"]
        services = {one["name"]: _as_service(one, pod, settings) for one in pod["containers"]}
        if container := next((name for name, service in services.items() if is_node(service)), ""):
            found.append((workload, container))
            if (workload["spec"].get("replicas") or 1) > 1:
                clusters[services[container]["environment"].get("LAILA_PEERS")] = workload
    if len(clusters) > 1:
        first, *others = clusters.values()
        selector = ",".join(
            f"{key}={value}" for key, value in first["spec"]["selector"]["matchLabels"].items()
        )
        raise BadConfig(
            f"{first['metadata']['name']} and {others[0]['metadata']['name']} are separate clusters; check one at a "
            f'time, with `selector = "{selector}"` in [kubernetes]'
        )
    return found


def _as_service(container: Table, pod: Table, config_maps: Mapping[str, Table]) -> Table:
    """Describe a container of a pod with the keys of a compose service."""
    environment: dict[str, str] = {}
    for source in container.get("envFrom") or ():
        environment |= config_maps.get(source.get("configMapRef", {}).get("name"), {})
    for variable in container.get("env") or ():
        environment[variable["name"]] = str(variable.get("value") or variable.get("valueFrom") or "")
    mounted = {mount["name"] for mount in container.get("volumeMounts") or ()}
    secrets = [
        one["secret"] for one in pod.get("volumes") or () if one["name"] in mounted and one.get("secret")
    ]
    return {
        "image": container.get("image", ""),
        "entrypoint": container.get("command"),
        "command": container.get("args"),
        "environment": environment,
        "secrets": [{"source": secret["secretName"]} for secret in secrets],
    }
