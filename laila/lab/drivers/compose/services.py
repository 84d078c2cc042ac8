"""Finds the containers of a compose project on the engine, by the labels that compose gives them."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from laila.errors import BadConfig
from laila.lab.drivers.compose.file import NEEDS_LABEL, ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL, Table
from laila.lab.drivers.docker.engine import connect
from laila.lab.topology import ComposeSpec, Topology


def service_of(topology: Topology, name: str) -> str:
    """Return the service of a node. Raises BadConfig for an unknown node."""
    return topology.node(name).service or name


def containers_of(client: Any, project: str, service: str) -> list[Any]:
    """List the containers of a service, except those of `docker compose run`."""
    labels = [f"{PROJECT_LABEL}={project}", f"{SERVICE_LABEL}={service}", f"{ONE_OFF_LABEL}=False"]
    return list(client.containers.list(all=True, filters={"label": labels}, ignore_removed=True))


def running_services(project: str) -> dict[str, Table]:
    """Describe the services of an existing project as `as_service` does.

    Raises BadConfig, listing the existing projects, if there is no such project.
    """
    with closing(connect()) as client:
        everything = client.containers.list(all=True, filters={"label": PROJECT_LABEL}, ignore_removed=True)
    containers = [
        container
        for container in everything
        if container.labels[PROJECT_LABEL] == project and container.labels.get(ONE_OFF_LABEL) != "True"
    ]
    if not containers:
        projects = ", ".join(sorted({container.labels[PROJECT_LABEL] for container in everything})) or "none"
        raise BadConfig(
            f"there is no compose project {project!r} on this engine; existing projects: {projects}"
        )
    containers.sort(key=lambda container: str(container.labels[SERVICE_LABEL]))
    return {container.labels[SERVICE_LABEL]: as_service(container) for container in containers}


def environment_of(container: Any) -> dict[str, str]:
    """Return the environment variables of a container."""
    pairs = container.attrs["Config"].get("Env") or []
    return dict(pair.split("=", 1) for pair in pairs if "=" in pair)


def as_service(container: Any) -> Table:
    """Describe a container with those keys of a compose file that say what it runs, and what it depends on."""
    config = container.attrs["Config"]
    dependencies = [entry.split(":") for entry in container.labels.get(NEEDS_LABEL, "").split(",")]
    return {
        "image": config["Image"],
        "entrypoint": config.get("Entrypoint"),
        "command": config.get("Cmd"),
        "environment": environment_of(container),
        "network_mode": container.attrs["HostConfig"]["NetworkMode"],
        "depends_on": {entry[0]: {"condition": entry[1]} for entry in dependencies if len(entry) > 1},
    }


def project_of(topology: Topology) -> ComposeSpec:
    """Return the topology's own files or running project. Both are empty if its nodes are commands."""
    return topology.source if isinstance(topology.source, ComposeSpec) else ComposeSpec()
