"""What an engine or a cluster knows about the containers of a lab, also about those that are not nodes."""

from __future__ import annotations

import abc
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from laila.lab.drivers.capabilities import Capability
from laila.system.display.formatting import quantity


@dataclass(frozen=True, slots=True)
class Service:
    """One container or pod."""

    name: str
    state: str
    """In a few words, such as `running`, `unhealthy` or `exited with code 1`."""
    ready: bool | None = None
    """None if it runs without a health check, or has done its work."""
    started: str = ""
    """Changes with each start; empty while it is down."""
    ports: Mapping[str, str] = field(default_factory=dict)
    """The address on the host of each published port, such as `8000/tcp`."""
    problem: str = ""
    """What `state` does not tell: why its health check fails, or how often it has crashed."""


def restart_problem(count: int) -> str:
    """Describe the restarts by a policy. Between two crashes, nothing else shows a crash loop."""
    return f"it has exited and was restarted {quantity(count, 'time')}" if count else ""


class Services(Capability):
    """Shows and starts the containers of a lab."""

    missing = "the {driver} driver runs no containers"

    @abc.abstractmethod
    def of_node(self, name: str) -> Service:
        """Describe the container of a node."""

    @abc.abstractmethod
    def others(self) -> Sequence[Service]:
        """Describe what runs beside the nodes, under the names that `Driver.other_logs` uses."""

    @abc.abstractmethod
    def start(self, name: str) -> None:
        """Start one of the `others` that has stopped, and wait until it is up or has done its work."""
