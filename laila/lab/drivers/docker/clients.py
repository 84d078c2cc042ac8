"""Runs the topology's client program in the containers of nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from laila.lab.drivers.clients import ProgramClients
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.system.line_channel import LineChannel

CLIENT_DIR = "/tmp/laila-lab"  # noqa: S108  inside a container


class ContainerClients(ProgramClients):
    _driver: ContainerDriver

    def place_files(self, name: str, files: Mapping[str, bytes]) -> str:
        engine = self._driver.engine
        copy = partial(containers.copy_files, engine.client, self._driver.container(name), CLIENT_DIR, files)
        engine.request(f"copy files into {name}", copy)
        return CLIENT_DIR

    def open_on_node(self, name: str, argv: Sequence[str], environment: Mapping[str, str]) -> LineChannel:
        return LineChannel(self._driver.spawn(name, argv, stdin=True, environment=environment))
