"""Inspects the containers that the lab has started. This needs no program in their images."""

from __future__ import annotations

from laila.errors import LabError
from laila.lab.drivers.capabilities import Capability
from laila.lab.drivers.compose.services import environment_of
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.nodes import ContainerDriver


class Inspection(Capability):
    """Reads the processes and the settings of a node's container."""

    missing = "the lab reads rows only from services that it has started itself, with the compose driver"

    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    def commands(self, name: str) -> list[str]:
        """Return the command line of each process; only that of the first if the engine cannot list them."""
        container = self._driver.container(name)
        try:
            table = self._driver.engine.request(f"list the processes of {name}", container.top)
        except LabError:
            return [" ".join([container.attrs["Path"], *container.attrs["Args"]])]
        return [row[-1] for row in table["Processes"] or ()]

    def environment(self, name: str) -> dict[str, str]:
        """Return the container's variables, including those of its image."""
        return environment_of(self._driver.container(name))

    def read_file(self, name: str, path: str) -> bytes:
        """Return a file of the container; nothing if the path is not a regular file."""
        container = self._driver.container(name)
        engine = self._driver.engine
        return engine.request(
            f"read {path} of {name}",
            lambda: containers.read_file(engine.client, container, path, engine.labels()),
        )

    def uses_host_network(self, name: str) -> bool:
        """Whether the node's loopback interface is that of its host."""
        return bool(self._driver.container(name).attrs["HostConfig"].get("NetworkMode") == "host")
