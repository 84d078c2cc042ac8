"""Containers that were running before the lab: a compose project (`attach`), or single containers (`Lab.adopt`).

The lab leaves them as it found them. It starts and resumes the containers that this run stopped or paused, and removes
none of them. The engine, not the lab, applies their restart policies.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import DOWN, NodeState, record, require_state
from laila.lab.drivers.compose import health
from laila.lab.drivers.compose.file import HEALTHY, ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL
from laila.lab.drivers.compose.services import (
    as_service,
    containers_of,
    project_of,
    running_services,
    service_of,
)
from laila.lab.drivers.compose.source import ContainerSource
from laila.lab.drivers.docker.engine import NO_OWN_NETWORK, connect, error_summary
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.linux import disks
from laila.lab.topology import NodeSpec, Topology
from laila.system.runtime.concurrency import wait_until

ADOPTED = "adopted"
"""The driver name of a run with adopted containers."""
_LET_THE_LAB_START = "let the lab start them from a compose file instead (docs/test/drivers.md)"
NO_DISKS = f"containers that the lab did not start have none of its disks; {_LET_THE_LAB_START}"
NO_CLOCKS = f"containers that the lab did not start lack its clock library; {_LET_THE_LAB_START}"


class AttachedContainers(ContainerSource):
    """Controls containers that belong to someone else. The two subclasses differ in how they find them."""

    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver
        self._topology = driver.topology

    def containers(self) -> dict[str, Any]:
        """Return the containers of the system under test, by the names that reports use."""
        return {
            name: container for name in self._topology.names if (container := self.find(name)) is not None
        }

    def _record_states(self) -> None:
        """Save the state of each node for `release`."""
        states = {name: self._driver.state(name).value for name in self._topology.names}
        record(self._driver, original_states=states)

    def release(self) -> list[str]:
        """Restore the containers to their original state, and return the failures.

        A container that its owner has removed in the meantime is not a failure.
        """
        failures = []
        for name, original in self._driver.run.facts.get("original_states", {}).items():
            try:
                state = self._driver.state(name)
                if state is NodeState.PAUSED and original != state.value:
                    self._driver.resume(name)
                elif state is NodeState.EXITED and original != state.value:
                    self.start(name)
                elif state is NodeState.RUNNING and original == NodeState.EXITED.value:
                    self.stop(name, 10.0)
            except LabError as error:
                failures.append(f"{name}: {error}")
        return failures

    def start(self, name: str) -> None:
        if (container := self.find(name)) is None:
            raise LabError(
                f"cannot start {name}: its container is gone, and only its owner can create another"
            )
        require_state(self._driver, name, DOWN, "start")
        self._driver.launch(name, container.start)

    def wait_ready(self, name: str, timeout: float) -> None:
        began = time.monotonic()
        while not self._is_ready(name, time.monotonic() - began, timeout):
            time.sleep(health.POLL_INTERVAL)

    def _is_ready(self, name: str, waited: float, timeout: float) -> bool:
        container = self._driver.container(name)
        health.run_health_check(container)
        try:
            return health.condition_met(container, HEALTHY, name, waited, timeout, borrowed=True)
        except LabError:
            exited = container.status == "exited" and waited <= timeout
            if exited and (self._driver.state(name) is not NodeState.EXITED or self.restart_by_policy(name)):
                return False
            raise

    def restart_by_policy(self, name: str) -> bool:
        if self._driver.container(name).attrs["HostConfig"]["RestartPolicy"]["Name"] in ("", "no"):
            return False
        what = f"the engine to restart {name}"
        wait_until(lambda: self._driver.state(name) is NodeState.RUNNING, health.READY_TIMEOUT, what=what)
        return True

    def stop(self, name: str, grace: float) -> int:
        self._refuse_auto_remove(name, "stop")
        return self._driver.stop_container(name, grace)

    def kill(self, name: str) -> None:
        self._refuse_auto_remove(name, "kill")
        self._driver.kill_container(name)

    def _refuse_auto_remove(self, name: str, action: str) -> None:
        if self._driver.container(name).attrs["HostConfig"].get("AutoRemove"):
            raise LabError(
                f"cannot {action} {name}: the engine removes its container on exit; start it without auto_remove"
            )


class RunningProject(AttachedContainers):
    """The services of the compose project that the topology's `attach` names."""

    def prepare(self) -> None:
        topology = self._topology
        services = running_services(project_of(topology).attach)
        if missing := [name for name in topology.names if service_of(topology, name) not in services]:
            project = project_of(topology).attach
            raise BadConfig(
                f"the project {project!r} has no service {', '.join(missing)}; it has {', '.join(services)}"
            )
        self._record_states()
        if topology.clocks:
            record(self._driver, clocks=NO_CLOCKS)
        if topology.state_mib:
            record(self._driver, disks={"kind": disks.DIRECTORY, "why": NO_DISKS})

    def describe(self) -> dict[str, str]:
        containers = filter(None, map(self.find, self._topology.names))
        return {
            "nodes are": "services of a compose project",
            "project": project_of(self._topology).attach,
            "file": f"attached to {project_of(self._topology).attach}",
            **self._driver.engine.describe(
                sorted({str(container.attrs["Config"]["Image"]) for container in containers})
            ),
        }

    def find(self, name: str) -> Any | None:
        project = project_of(self._topology).attach
        service = service_of(self._topology, name)
        containers = containers_of(self._driver.engine.client, project, service)
        if len(containers) > 1:
            raise LabError(
                f"the service {service} of {project} has {len(containers)} containers, but a node must be a single one"
            )
        return containers[0] if containers else None

    def containers(self) -> dict[str, Any]:
        """Return the project's containers by name.

        Services that are not nodes are included. Further replicas have the names of their containers.
        """
        by_node = super().containers()
        client = self._driver.engine.client
        labels = [f"{PROJECT_LABEL}={project_of(self._topology).attach}", f"{ONE_OFF_LABEL}=False"]
        for container in client.containers.list(all=True, filters={"label": labels}, ignore_removed=True):
            if container not in by_node.values():
                service = container.labels[SERVICE_LABEL]
                by_node[container.name if service in by_node else service] = container
        return by_node

    def start(self, name: str) -> None:
        if self._driver.state(name) is not NodeState.RUNNING:  # otherwise it was running before this run
            super().start(name)


class AdoptedContainers(AttachedContainers):
    """Containers that are found by id. The fact `containers` of the run must hold the ids before `prepare`."""

    state_advice = f"give each container exactly one writable volume, or {_LET_THE_LAB_START}"

    def prepare(self) -> None:
        for name in self._topology.names:
            _require_usable(name, self._driver.container(name).attrs)
        self._record_states()

    def describe(self) -> dict[str, str]:
        by_node = self.containers()
        return {
            "nodes are": "containers that the lab did not start",
            "containers": ", ".join(f"{name} is {container.name}" for name, container in by_node.items()),
            **self._driver.engine.describe(
                sorted({str(container.attrs["Config"]["Image"]) for container in by_node.values()})
            ),
        }

    def find(self, name: str) -> Any | None:
        engine = self._driver.engine
        container_id = self._driver.run.facts["containers"][service_of(self._topology, name)]
        try:
            return engine.client.containers.get(container_id)
        except engine.errors.NotFound:
            return None

    def probe_port(self, name: str) -> int:
        """Return the lowest TCP port that the container exposes and this machine can reach; 0 if there is none.

        Faults are proven through this port.
        """
        engine = self._driver.engine
        exposed = self._driver.container(name).attrs["NetworkSettings"].get("Ports") or {}
        direct = engine.job is not None or not engine.remote_reason
        ports = [
            port for port, published in exposed.items() if port.endswith("/tcp") and (published or direct)
        ]
        return min((int(port.partition("/")[0]) for port in ports), default=0)


def _require_usable(name: str, attrs: Mapping[str, Any]) -> None:
    if (state := attrs["State"]["Status"]) != "running":
        raise LabError(f"{name} is {state}, not running: start its container before adopting it")
    network = str(attrs["HostConfig"]["NetworkMode"])
    if network.startswith(NO_OWN_NETWORK):
        raise LabError(
            f"{name} has no network of its own (it has `{network}`), so a fault would affect others: put it on a "
            "network with the other nodes"
        )


def topology_of(containers: Mapping[str, Any]) -> tuple[Topology, dict[str, str]]:
    """Return a topology for these containers, and the id of each. Raises BadConfig or LabError."""
    if not containers:
        raise BadConfig("no containers were given; call, for example, Lab.adopt({'redis': container})")
    nodes = tuple(NodeSpec(name) for name in containers)
    with closing(connect()) as client:
        ids = {name: _container_id(client, name, container) for name, container in containers.items()}
    if duplicates := [
        name for name, container_id in ids.items() if list(ids.values()).count(container_id) > 1
    ]:
        raise BadConfig(f"{' and '.join(duplicates)} are the same container")
    return Topology(ADOPTED, nodes), ids


def services_of(container_ids: Iterable[str]) -> list[dict[str, Any]]:
    """Describe these containers as services of a compose file."""
    with closing(connect()) as client:
        return [as_service(client.containers.get(container_id)) for container_id in container_ids]


def _container_id(client: Any, name: str, container: Any) -> str:
    """Resolve a testcontainers object, a container of the Docker SDK, a name or an id to a container id."""
    if (unwrap := getattr(container, "get_wrapped_container", None)) is not None:
        not_running = f"{name} is not running: start its container before adopting it"
        try:
            container = unwrap()
        except Exception as error:  # testcontainers' own exception class, which not all releases have
            raise LabError(not_running) from error
        if container is None:
            raise LabError(not_running)
    reference = container if isinstance(container, str) else getattr(container, "id", None)
    if not isinstance(reference, str) or not reference:
        raise BadConfig(
            f"{name}: {container!r} is not a container; pass one from testcontainers or the Docker SDK, a name or an id"
        )
    try:
        return str(client.containers.get(reference).id)
    except Exception as error:  # errors of the SDK or of its HTTP transport
        raise LabError(
            f"{name}: the engine could not find the container {reference}: {error_summary(error)}"
        ) from error
