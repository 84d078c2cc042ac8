"""Describes containers by what the engine reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.error_lines import error_lines
from laila.lab.drivers.services import Service, Services, restart_problem
from laila.system.host_port import WILDCARDS, format_address


class ContainerServices(Services):
    """The containers of a lab that has nothing but nodes."""

    def __init__(self, driver: ContainerDriver) -> None:
        self._driver = driver

    def of_node(self, name: str) -> Service:
        return self._describe(name, self._driver.recent(name))

    def others(self) -> Sequence[Service]:
        return ()

    def start(self, name: str) -> None:
        raise LabError(f"{name} is not a service of this lab")

    def _describe(self, name: str, container: Any | None) -> Service:
        if container is None:
            return Service(name, "absent", ready=False)
        state = container.attrs["State"]
        if state["Status"] == "exited":
            return Service(
                name, f"exited with code {state['ExitCode']}", False if state["ExitCode"] else None
            )
        problem = restart_problem(container.attrs.get("RestartCount", 0))
        if state["Status"] not in ("running", "paused"):
            return Service(name, state["Status"], ready=False, problem=problem)
        ports = self._ports(container)
        if state["Status"] == "paused":
            return Service(name, "paused", False, state["StartedAt"], ports)
        health = (state.get("Health") or {}).get("Status")
        ready = health == "healthy" if health else None
        if health == "unhealthy":
            problem = _health_problem(state["Health"])
        return Service(name, health or "running", ready, state["StartedAt"], ports, problem)

    def _ports(self, container: Any) -> dict[str, str]:
        ports = {}
        for port, bindings in sorted((container.attrs["NetworkSettings"].get("Ports") or {}).items()):
            if bindings:
                host = bindings[0].get("HostIp") or "0.0.0.0"  # noqa: S104  podman leaves it empty
                if host in WILDCARDS:
                    host = self._driver.engine.client.endpoint.machine or WILDCARDS[host]
                ports[port] = format_address(host, int(bindings[0]["HostPort"]))
        return ports


def _health_problem(health: dict[str, Any]) -> str:
    last_check = (health.get("Log") or [{}])[-1]
    output = "; ".join(error_lines(last_check.get("Output", "")))
    return f"its health check fails: {output}" if output else "its health check fails"
