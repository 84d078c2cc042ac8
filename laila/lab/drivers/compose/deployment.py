"""A compose project as a deployment: the storage of its services, their limits, and the networks of applications."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import NodeState, unsupported_reason
from laila.lab.drivers.capabilities import ResourceLimits
from laila.lab.drivers.compose import exposure, rejections, storage
from laila.lab.drivers.compose.crashes import CrashWatch
from laila.lab.drivers.compose.file import PROJECT_LABEL, REPLICA_OF
from laila.lab.drivers.compose.lifecycle import OwnedServices
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.compose.services import environment_of, service_of
from laila.lab.drivers.compose.source import ContainerSource
from laila.lab.drivers.compose.twins import Twins, volumes_of
from laila.lab.drivers.deployment import (
    CLIENT_MEMORY,
    TIGHT_MEMORY,
    Application,
    Copy,
    Crash,
    Deployment,
    Entrance,
    NodeLimits,
    Storage,
    address_at,
)
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.docker.run_engine import LAB_MOUNTS
from laila.system.files.text_files import decode
from laila.system.line_channel import LineChannel
from laila.system.runtime.concurrency import wait_until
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

    def __init__(self, project: ComposeProject, driver: ContainerDriver, source: ContainerSource) -> None:
        self._source = source
        self._project = project
        self._driver = driver
        self._engine = driver.engine
        self.twins = Twins(driver.engine)
        self._crash_watch: CrashWatch | None = None

    def storage(self, name: str) -> Mapping[str, Storage]:
        service = service_of(self._driver.topology, name)
        mounts = self._driver.run.facts.get(storage.FACT, {}).get(service, {})
        return {point: build(Storage, fields, "the run's record") for point, fields in mounts.items()}

    def entrances(self, ports: Mapping[str, int]) -> Sequence[Entrance]:
        """Return one entrance for each network that is needed to reach all nodes."""
        networks = {name: _networks(self._driver.container(name)) for name in ports}
        remaining = [name for name in networks if networks[name]]
        entrances = []
        while remaining:
            network = max(networks[remaining[0]], key=lambda one: sum(one in networks[n] for n in remaining))
            reached = [name for name in remaining if network in networks[name]]
            addresses = {address_at(self._driver, name, ports[name]): name for name in reached}
            origin = f"a container on the network {network.removeprefix(f'{self._project.name}_')}"
            entrances.append(Entrance(origin, addresses, {"network": network}))
            remaining = [name for name in remaining if name not in reached]
        return entrances

    def start_failure(self, *, allows_one_shots: bool = False) -> str:
        assert isinstance(self._source, OwnedServices)
        reasons = rejections.on_engine(
            self._project.original, self._engine, self._first_node().attrs["Image"]
        )
        reason = self._engine.request("try the real settings", lambda: next(reasons, ""))
        reason = reason or self._source.start_failure(allows_one_shots=allows_one_shots)
        if not reason and self._crash_watch is None:
            topology = self._driver.topology
            added = (node.name for node in topology.extra_nodes if not node.application)
            ignored = {service_of(topology, name) for name in (*topology.system_names, *added)}
            self._crash_watch = CrashWatch(self._engine, self._project.name, ignored)
            self._crash_watch.start()
        return reason

    def crashes(self) -> Sequence[Crash]:
        return () if self._crash_watch is None else self._crash_watch.crashes.copy()

    def is_at_rest(self, but: Collection[Application]) -> bool:
        topology = self._driver.topology
        nodes = [service_of(topology, name) for name in topology.system_names]
        copies = [copy.name for application in but for copy in application.copies]
        return isinstance(self._source, OwnedServices) and self._source.watch.is_at_rest([*nodes, *copies])

    def close(self) -> None:
        if self._crash_watch is not None:
            self._crash_watch.close()

    def applications(self) -> Sequence[Application]:
        topology = self._driver.topology
        nodes = {service_of(topology, name) for name in topology.system_names}
        applications = []
        for name, service in self._project.original["services"].items():
            if name not in nodes and REPLICA_OF not in service and (container := self._project.find(name)):
                applications.append(
                    Application(
                        f"the service {name}",
                        name,
                        service.get("image", ""),
                        tuple(service.get("entrypoint") or ()),
                        tuple(service.get("command") or ()),
                        environment_of(container),
                        tuple(map(str, exposure.mount_points(self._project.original, name))),
                        tuple(reference["source"] for reference in service.get("secrets") or ()),
                        copies=self._copies_of(name),
                        working_dir=container.attrs["Config"].get("WorkingDir") or "/",
                        build=str(service.get("build") or ""),
                    )
                )
        return applications

    def _copies_of(self, service: str) -> tuple[Copy, ...]:
        names = [name for name, one in self._project.services.items() if one.get(REPLICA_OF, name) == service]
        return tuple(Copy(name, volumes_of(self._project.container(name))) for name in names)

    def volumes(self, name: str) -> Mapping[str, PurePosixPath]:
        return volumes_of(self._driver.container(name))

    def read(self, application: Application, path: str) -> str:
        def fetch() -> bytes:
            with suppress(self._engine.errors.NotFound):
                container = self._project.container(application.key)
                return containers.read_file(self._engine.client, container, path, self._engine.labels())
            return b""

        return decode(self._engine.request(f"read {path} of {application.key}", fetch), "replace")

    def entrance_of(self, application: Application, ports: Mapping[str, int], copy: int = 0) -> Entrance:
        service = application.copies[copy].name
        return Entrance(f"a container on the networks of {service}", copy=service)

    def access(self, application: Application, node: str, path: str) -> str:
        table = self._project.original
        if (secret := exposure.source_of(table, service_of(self._driver.topology, node), path)) is None:
            return ""
        container = self._project.container(application.key)
        is_node_image = container.attrs["Image"] == self._driver.container(node).attrs["Image"]
        files = list if is_node_image else container.export
        for source, content in exposure.with_content(secret, self._project.files):
            search = partial(exposure.access, table, application.key, source, content, files)
            if way := self._engine.request(f"read the files of {application.key}", search):
                return way
        return ""

    def _first_node(self) -> Any:
        return self._driver.container(self._driver.topology.system_names[0])

    def open_application(self, entrance: Entrance, argv: Sequence[str]) -> LineChannel:
        node = self._first_node()
        if entrance.copy:
            model = self._project.container(entrance.copy)
            return self.twins.open(argv, node.attrs["Image"], model, with_volumes=entrance.has_volumes)
        return self.twins.open(argv, node.attrs["Image"], node, {entrance.place["network"]: {}})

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

    def raise_limits(self, name: str, *, has_started: bool) -> NodeLimits:
        if self._driver.borrowed or unsupported_reason(self._driver, ResourceLimits):
            return NodeLimits()
        container = self._driver.container(name)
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

    def hints(self, name: str) -> list[str]:
        topology = self._driver.topology
        if not self._project.original["services"]:  # another process has created the project
            return []
        states = {
            node.name: exposure.source_of(self._project.original, service_of(topology, node.name), node.state)
            for node in map(topology.node, topology.system_names)
            if node.state
        }
        sharing = [other for other, source in states.items() if source and source == states.get(name)]
        if len(sharing) < 2:
            return []
        return [
            f"{' and '.join(sharing)} keep their state in the same volume or directory; give each its own"
        ]

    def _let_run_alone(self, name: str) -> None:
        """Wait until a node has exited, or has been through a health check, which needs memory too."""
        began = time.monotonic()

        def is_tested() -> bool:
            health = self._driver.container(name).attrs["State"].get("Health") or {}
            if self._driver.state(name) is not NodeState.RUNNING or health.get("Log"):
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
