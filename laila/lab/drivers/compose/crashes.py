"""Records when the services beside a system's nodes exit with an error.

The engine restarts such a service by its policy, so a later look at its container would show nothing wrong.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from typing import Any

from laila.lab.drivers.compose.file import PROJECT_LABEL, SERVICE_LABEL
from laila.lab.drivers.deployment import Crash
from laila.lab.drivers.docker import events
from laila.lab.drivers.docker.containers import output_of
from laila.lab.drivers.docker.run_engine import RunEngine
from laila.lab.drivers.error_lines import error_lines

_LOG_LINES = 50
_MAX_CRASHES = 1000


class CrashWatch:
    """Follows the containers of a project from `start` until `close`.

    It leaves out the `ignored` services: the system's nodes, and those that the lab has added for a step.
    """

    def __init__(self, engine: RunEngine, project: str, ignored: Collection[str]) -> None:
        self._engine = engine
        self._project = project
        self._ignored = ignored
        self._following = ExitStack()
        self._signalled: set[str] = set()
        """The services that were told to stop through the engine, which only the lab does."""
        self._began = time.monotonic()
        self._started: dict[str, float] = {}
        self.crashes: list[Crash] = []

    def start(self) -> None:
        filters = {"event": ["start", "kill", "die"], "label": f"{PROJECT_LABEL}={self._project}"}
        self._following.enter_context(events.following(self._engine, filters, self._note))

    def close(self) -> None:
        self._following.close()

    def _note(self, event: Mapping[str, Any]) -> None:
        action = event.get("Action")
        attributes = event["Actor"]["Attributes"]
        service = attributes.get(SERVICE_LABEL, "")
        if service in self._ignored:
            return
        now = time.monotonic()
        if action == "start":
            self._signalled.discard(service)
            self._started[service] = now
        elif action == "kill":
            self._signalled.add(service)
        elif service not in self._signalled:
            code = int(attributes.get("exitCode", 0))
            if code and len(self.crashes) < _MAX_CRASHES:
                uptime = now - self._started.get(service, self._began)
                self.crashes.append(Crash(f"the service {service}", now, code, self._output(event), uptime))

    def _output(self, event: Mapping[str, Any]) -> str:
        """Return the last words of the run that has ended. The next one may have begun already."""
        with suppress(self._engine.errors.DockerException, OSError):
            container = self._engine.client.containers.get(event["Actor"]["ID"])
            output = output_of(container, tail=_LOG_LINES, until=event["timeNano"] / 1e9)
            return "; ".join(error_lines(output.decode("utf-8", "replace")))
        return ""
