"""What a user's command needs of the lab's compose project, and what keeps it away from the user's own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from laila.lab.drivers.capabilities import Capability
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.docker import events
from laila.lab.drivers.docker.engine import RUN_LABEL
from laila.lab.drivers.docker.run_engine import COMMAND_DIR, RunEngine

_DIRECTORY_LABEL = "com.docker.compose.project.working_dir"
_EXTENDED = ("PYTHONPATH", "NODE_OPTIONS", "GOFLAGS")
"""The variables of a service that the hooks for test runners depend on."""


class CommandAccess(Capability):
    """A command can run against the nodes, or in one of the services. Methods raise LabError."""

    missing = "a command needs a compose file, as the topology itself or as `compose` in it"

    def __init__(self, project: ComposeProject, engine: RunEngine) -> None:
        self._project = project
        self._engine = engine

    @property
    def directory(self) -> Path:
        """A directory of this machine that every service has mounted."""
        return self._project.command_directory

    def describe(self) -> dict[str, Any]:
        """Return how compose reaches the project, its services, and the names of what is the user's own, as JSON."""
        project = self._project
        services = {
            name: {
                "image": service.get("image", ""),
                "needs": list(service.get("depends_on") or ()),
                "profiles": service.get(compose_file.PROFILES, []),
                "replica_of": service.get(compose_file.REPLICA_OF, name),
                "unbuilt": "build" in service and name not in project.services,
                "environment": {
                    variable: value
                    for variable in _EXTENDED
                    if (value := service["environment"].get(variable))
                },
            }
            for name, service in project.all_services.items()
        }
        return {
            "project": project.name,
            "options": project.options,
            "file": str(project.file),
            "files": project.files,
            "services": services,
            "left_out": project.left_out,
            "inside": COMMAND_DIR if self._is_shared() else "",
            "theirs": self._engine.request("list your own project", self._theirs),
        }

    def _is_shared(self) -> bool:
        """Whether the services see this machine's directory.

        An engine on another machine has only a copy of the directory.
        """
        (self.directory / "probe").touch()
        container = self._project.container(next(iter(self._project.services)))
        try:
            b"".join(container.get_archive(f"{COMMAND_DIR}/probe")[0])
        except self._engine.errors.DockerException, OSError:
            return False
        return True

    def _theirs(self) -> list[str]:
        api = self._engine.client.api
        containers = [one for one in api.containers(all=True) if self._is_theirs(one["Labels"] or {})]
        volumes = api.volumes({"label": f"{PROJECT_LABEL}={self._project.original['name']}"})["Volumes"]
        names = {name.lstrip("/") for container in containers for name in container["Names"]}
        return sorted(names | {volume["Name"] for volume in volumes or ()})

    def _is_theirs(self, labels: Mapping[str, str]) -> bool:
        project = self._project
        return RUN_LABEL not in labels and (
            labels.get(PROJECT_LABEL) in (project.original["name"], project.name)
            or labels.get(_DIRECTORY_LABEL) == compose_file.directory(project.files)
        )

    @contextmanager
    def guarding(self, alarm: Callable[[str], None]) -> Iterator[None]:
        """Call `alarm` with the reason if a container of the user's own project is created or entered."""

        def on_event(event: Mapping[str, Any]) -> None:
            if reason := self._trespass(event):
                alarm(reason)

        with events.following(self._engine, {"type": "container", "label": PROJECT_LABEL}, on_event):
            yield

    def _trespass(self, event: Mapping[str, Any]) -> str:
        action, _, program = str(event.get("Action")).partition(": ")
        labels = event.get("Actor", {}).get("Attributes", {})
        if action not in ("create", "exec_create") or not self._is_theirs(labels):
            return ""
        if action == "exec_create":
            with suppress(self._engine.errors.NotFound):
                settings = self._engine.client.api.inspect_container(event["Actor"]["ID"])["Config"]
                if (check := (settings.get("Healthcheck") or {}).get("Test")) and check[
                    -1
                ].strip() in program:
                    return ""
        verb = "created" if action == "create" else "entered"
        return (
            f"the container {labels.get('name')} of the project {labels[PROJECT_LABEL]} was {verb} while it ran, and "
            "that is not one of the lab's. Let it find `docker` on its PATH, without sudo"
        )

    def remove_one_offs(self) -> None:
        """Remove the containers of `docker compose run`, which outlive a command that is killed."""
        api = self._engine.client.api
        labels = [f"{PROJECT_LABEL}={self._project.name}", f"{ONE_OFF_LABEL}=True"]
        for container in self._engine.request(
            "list containers", lambda: api.containers(all=True, filters={"label": labels})
        ):
            with suppress(self._engine.errors.APIError):  # `--rm` is removing it
                api.remove_container(container["Id"], force=True, v=True)

    def published_ports(self) -> dict[str, set[int]]:
        """Return the TCP ports that each service without a health check publishes."""
        return {
            name: {
                port["target"] for port in service.get("ports", ()) if port.get("protocol", "tcp") == "tcp"
            }
            for name, service in self._project.services.items()
            if not service.get("healthcheck")
        }

    def is_busy(self) -> bool:
        """Whether any service uses the processor as much as one that is still starting. This takes a second."""
        return self._project.is_busy()

    def running_services(self) -> set[str]:
        api = self._engine.client.api
        labels = [f"{PROJECT_LABEL}={self._project.name}", f"{ONE_OFF_LABEL}=False"]
        running = self._engine.request("list containers", lambda: api.containers(filters={"label": labels}))
        return {container["Labels"][SERVICE_LABEL] for container in running}
