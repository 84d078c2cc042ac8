"""A compose project as a deployment: the storage of its services, their limits, and the networks of applications."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import NodeState, unsupported_reason
from laila.lab.drivers.capabilities import ResourceLimits
from laila.lab.drivers.compose import storage
from laila.lab.drivers.compose.file import PROJECT_LABEL, one_shot_dependencies
from laila.lab.drivers.compose.lifecycle import COMPLETION_TIMEOUT
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.compose.services import service_of
from laila.lab.drivers.deployment import (
    CLIENT_MEMORY,
    TIGHT_MEMORY,
    Deployment,
    Entrance,
    NodeLimits,
    Storage,
    address_at,
)
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.nodes import NodeContainers
from laila.lab.drivers.docker.run_engine import LAB_MOUNTS
from laila.system.concurrency import wait_until
from laila.system.line_channel import LineChannel
from laila.system.tables import build

_CLIENT_PIDS = 1024
_TIGHT_PIDS = 64
_CORE = 10**9
"""One core, in the unit of the engine's `NanoCpus`."""
_ALONE = 3.0
"""Seconds for which a node without a health check runs within tight limits."""
_FIRST_CHECK_TIMEOUT = 35.0
"""Seconds to wait for the first health check. By default the engine runs it after 30."""


class ComposeDeployment(Deployment):
    """The containers of the compose driver. Those that the lab has attached to keep their limits."""

    def __init__(self, project: ComposeProject, nodes: NodeContainers) -> None:
        self._project = project
        self._nodes = nodes
        self._driver = nodes.driver
        self._engine = nodes.engine

    def storage(self, name: str) -> Mapping[str, Storage]:
        service = service_of(self._driver.topology, name)
        mounts = self._driver.run.facts.get(storage.FACT, {}).get(service, {})
        return {point: build(Storage, fields, "the run's record") for point, fields in mounts.items()}

    def entrances(self, ports: Mapping[str, int]) -> Sequence[Entrance]:
        """Return one entrance for each network that is needed to reach all nodes."""
        networks = {name: _networks(self._nodes.get(name)) for name in ports}
        remaining = [name for name in networks if networks[name]]
        entrances = []
        while remaining:
            network = max(networks[remaining[0]], key=lambda one: sum(one in networks[n] for n in remaining))
            reached = [name for name in remaining if network in networks[name]]
            origin = f"a container on the network {network.removeprefix(f'{self._project.name}_')}"
            addresses = {address_at(self._driver, name, ports[name]): name for name in reached}
            entrances.append(Entrance(origin, addresses, {"network": network, "node": reached[0]}))
            remaining = [name for name in remaining if name not in reached]
        return entrances

    def open_application(self, entrance: Entrance, argv: Sequence[str]) -> LineChannel:
        client = self._engine.client
        model = self._nodes.get(entrance.place["node"])

        def start() -> containers.ContainerProgram:
            container = client.containers.run(
                model.attrs["Image"],
                entrypoint=["sleep", "infinity"],
                name=self._engine.name(f"application-{secrets.token_hex(3)}"),
                labels=self._engine.labels(),
                network=entrance.place["network"],
                extra_hosts=model.attrs["HostConfig"].get("ExtraHosts") or None,
                healthcheck={"test": ["NONE"]},
                cap_drop=["ALL"],
                security_opt=["no-new-privileges"],
                detach=True,
            )
            return containers.ContainerProgram(client.api, container.id, argv)

        return LineChannel(self._engine.request(f"start {entrance.origin}", start))

    def is_inside(self, host: str, *, with_volume: bool = False) -> bool:
        if self._driver.borrowed:
            return False
        filters = {"label": f"{PROJECT_LABEL}={self._project.name}"}
        listing = partial(self._engine.client.containers.list, all=True, filters=filters, ignore_removed=True)
        for container in self._engine.request("list its containers", listing):
            for network in container.attrs["NetworkSettings"]["Networks"].values():
                addresses = network.get("IPAddress"), network.get("GlobalIPv6Address")
                if host in (
                    container.attrs["Config"]["Hostname"],
                    *addresses,
                    *(network.get("Aliases") or ()),
                ):
                    mounts = container.attrs["Mounts"]
                    return not with_volume or any(
                        one["RW"] and one["Destination"] not in LAB_MOUNTS for one in mounts
                    )
        return False

    def initialize(self, names: Collection[str]) -> None:
        services = self._project.services
        nodes = [service_of(self._driver.topology, name) for name in names]
        for service in dict.fromkeys(
            other for node in nodes for other in one_shot_dependencies(services, node)
        ):
            container = self._project.container(service)
            self._engine.request(f"start {service}", container.start)
            ended = self._engine.request(
                f"wait for {service}", partial(container.wait, timeout=COMPLETION_TIMEOUT)
            )
            if code := ended["StatusCode"]:
                raise LabError(
                    f"{service} exited with code {code} when it ran again, as at every `docker compose up`"
                )

    def make_room(self, name: str, *, has_started: bool) -> NodeLimits:
        if self._driver.borrowed or unsupported_reason(self._driver, ResourceLimits):
            return NodeLimits()
        container = self._nodes.get(name)
        current = container.attrs["HostConfig"]
        service = self._project.services.get(service_of(self._driver.topology, name), {})
        own = _limits_of(service)
        # A fault may have set other limits, which it restores itself.
        if (current.get("Memory") or 0, max(0, current.get("PidsLimit") or 0)) != (own.memory, own.pids):
            return own
        is_slow = 0 < (current.get("NanoCpus") or 0) < _CORE
        if not has_started:
            if not (0 < own.memory < TIGHT_MEMORY or 0 < own.pids < _TIGHT_PIDS or is_slow):
                return own
            self._let_run_alone(name)
        update = partial(
            containers.set_limits,
            self._engine.client.api,
            container.id,
            own.memory + CLIENT_MEMORY if own.memory else None,
            None,
            own.pids + _CLIENT_PIDS if own.pids else None,
            _CORE if is_slow else None,
        )
        with suppress(LabError):  # the node has exited, or the engine cannot change limits
            self._engine.request(f"raise the limits of {name}", update)
        return own

    def _let_run_alone(self, name: str) -> None:
        """Wait until a node has exited, or has been through a health check, which needs memory too."""
        began = time.monotonic()

        def is_tested() -> bool:
            health = self._nodes.get(name).attrs["State"].get("Health") or {}
            if self._nodes.state(name) is not NodeState.RUNNING or health.get("Log"):
                return True
            return not health.get("Status") and time.monotonic() > began + _ALONE

        wait_until(is_tested, _FIRST_CHECK_TIMEOUT, interval=0.2)


def _networks(container: Any) -> list[str]:
    return sorted(container.attrs["NetworkSettings"]["Networks"].keys() - {"none"})


def _limits_of(service: Mapping[str, Any]) -> NodeLimits:
    """Return the limits of a service, which compose has converted to plain numbers."""
    limits = ((service.get("deploy") or {}).get("resources") or {}).get("limits") or {}
    memory = limits.get("memory") or service.get("mem_limit") or 0
    pids = limits.get("pids") or service.get("pids_limit") or 0
    return NodeLimits(int(memory), max(0, int(pids)))
