"""The services of a compose project that are not nodes, for the commands of a persistent lab."""

from __future__ import annotations

from collections.abc import Sequence

from laila.lab.drivers.compose.lifecycle import OwnedServices
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.compose.services import service_of
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.docker.services import ContainerServices
from laila.lab.drivers.services import Service


class ProjectServices(ContainerServices):
    def __init__(self, project: ComposeProject, driver: ContainerDriver, services: OwnedServices) -> None:
        super().__init__(driver)
        self._project = project
        self._services = services

    def others(self) -> Sequence[Service]:
        topology = self._driver.topology
        nodes = {service_of(topology, name) for name in topology.all_names}
        names = [name for name in self._project.services if name not in nodes]
        return self._driver.engine.request(
            "list the services", lambda: [self._describe(name, self._project.find(name)) for name in names]
        )

    def start(self, name: str) -> None:
        self._services.start_other(name)
