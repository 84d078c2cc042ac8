"""Tells a start that has failed for good from one that is only slow.

A service may exit again and again until its database answers. So it is given up only when nothing that it may need is
still starting, and a run that began after that has ended too.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose import health
from laila.lab.drivers.compose.file import PROJECT_LABEL, SERVICE_LABEL
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.docker import events
from laila.lab.drivers.docker.run_engine import RunEngine

MAX_CRASHES = 5
"""The restarts that any service gets."""
_UNCHECKED_START = 20.0
"""Seconds for which an idle service without a health check may still be starting."""


class StartWatch:
    """Watches one start of a project at a time. Methods raise LabError."""

    def __init__(self, project: ComposeProject, engine: RunEngine) -> None:
        self._project = project
        self._engine = engine
        self._health_events = ExitStack()
        self._turned_unhealthy: set[str] = set()
        """The services whose health checks have given up since the start, even if they have passed later."""
        self._last_start = time.monotonic()
        self._runs_at_rest: dict[str, int] = {}
        """The number of a service's run when everything else had started."""

    def follow_health(self) -> None:
        """From now on a service fails as soon as it is unhealthy, as it does for `docker compose up --wait`."""
        filters = {"event": "health_status", "label": f"{PROJECT_LABEL}={self._project.name}"}
        self._health_events.enter_context(events.following(self._engine, filters, self._note_health))

    def ignore_health(self) -> None:
        self._health_events.close()
        self._turned_unhealthy.clear()

    def note_start(self) -> None:
        self._last_start = time.monotonic()
        self._runs_at_rest.clear()

    def require_healthy(self, service: str, container: Any) -> None:
        if service in self._turned_unhealthy:
            raise LabError(
                f"{service} became unhealthy before it was up{health.evidence(container)}; if it is only slow, give "
                "its health check a longer `start_period`"
            )

    def keeps_exiting(self, service: str, run: int, crashing: Collection[str] = ()) -> bool:
        """Whether to give up a service whose `run` has ended, counted from 0. Other `crashing` ones are no help."""
        if run < MAX_CRASHES - 2:
            return False
        if (at_rest := self._runs_at_rest.get(service)) is not None:
            return run > at_rest
        if self.is_at_rest(but=[service, *crashing]):
            self._runs_at_rest[service] = run + 1  # the next one may have begun meanwhile
        return False

    def is_at_rest(self, but: Collection[str]) -> bool:
        """Whether all services that these may need have nothing left to do for their start. This takes a second."""
        services = self._project.services
        ignored = [name for name in services if compose_file.with_dependencies(services, name) & set(but)]
        is_early = time.monotonic() < self._last_start + _UNCHECKED_START
        for container in map(self._project.container, services.keys() - ignored):
            is_first_run = container.status == "running" and not container.attrs.get("RestartCount")
            if is_first_run and (health.is_starting(container) if health.is_checked(container) else is_early):
                return False
        return not self._project.is_busy(ignored)

    def _note_health(self, event: Mapping[str, Any]) -> None:
        if event.get("Action") == "health_status: unhealthy":
            self._turned_unhealthy.add(event["Actor"]["Attributes"][SERVICE_LABEL])
