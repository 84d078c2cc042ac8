"""Whether a container is ready, by its health check and the conditions of `depends_on`."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Collection
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.compose.file import COMPLETED, HEALTHY, STARTED, Table, last_lines
from laila.lab.drivers.docker import podman
from laila.lab.drivers.docker.containers import output_of
from laila.lab.drivers.error_lines import error_lines

READY_TIMEOUT = 60.0
"""Seconds that a service may take to become healthy, unless its health check allows more."""
POLL_INTERVAL = 0.2
"""Seconds between two inspections of the containers."""
_RECHECK_DELAY = 1.0
"""Seconds to wait after a failed health check that the lab has asked podman to run."""
_DEFAULT_INTERVAL = 30.0
_DEFAULT_RETRIES = 3
_DEFAULT_START_INTERVAL = 5.0
_EAGER_INTERVAL = "1s"
_UNITS = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}
_LOG_LINES = 200
_NO_PROGRAM = re.compile(r"executable file not found|^/bin/(ba)?sh: .*not found$", re.MULTILINE)
_NOT_HEALTHY = ("starting", "unhealthy", "reset")  # podman 5.8.2 reports `reset` after a change of limits
_ONE_SHOT_HINT = (
    "; if it is a one-shot service, let another one depend on it with `condition: service_completed_successfully`, "
    "or name this file in a topology file whose [[nodes]] are the other services"
)


def condition_met(
    container: Any, condition: str, name: str, waited: float, timeout: float, borrowed: bool = False
) -> bool:
    """Whether a container meets a condition of `depends_on`, after `waited` seconds.

    Raises LabError with the container's last output if it has exited, or after `timeout` seconds unless its health
    check allows more. A `borrowed` container was running before the lab attached, so it is not a one-shot service.
    """
    state = container.attrs["State"]
    status = state["Status"]
    code = state.get("ExitCode")
    health = _health(container)
    exited = status in ("exited", "dead")
    if condition == STARTED or (condition == COMPLETED and exited and not code):
        return True
    if exited:
        oom = " (out of memory)" if state.get("OOMKilled") else ""
        details = _last_output(container) + ("" if code or borrowed else _ONE_SHOT_HINT)
        raise LabError(f"{name} exited with code {code}{oom} before it was ready{details}")
    if condition == HEALTHY and status == "running" and _is_healthy(container):
        return True
    if condition == HEALTHY and _lacks_program(health):
        raise LabError(f"the health check of {name} cannot run: {last_lines(health['Log'][-1]['Output'])}")
    if waited <= max(timeout, health_check_timeout(container)):
        return False
    summary = " and ".join(filter(None, (status, health.get("Status"))))
    goal = "finish" if condition == COMPLETED else "be ready"
    advice = (
        "; if it is only slow, give its health check a longer `start_period`" if condition == HEALTHY else ""
    )
    raise LabError(
        f"waited {waited:.0f} s for {name} to {goal}: it is {summary}{evidence(container)}{advice}"
    )


def evidence(container: Any) -> str:
    """Return what a container's health check and the container itself have last said, as the end of a message."""
    output = "; ".join(error_lines((_health(container).get("Log") or [{}])[-1].get("Output", "")))
    return (f"; its health check said: {output}" if output else "") + _last_output(container)


def _lacks_program(health: dict[str, Any]) -> bool:
    """Whether a health check fails because its program is missing.

    A service may install the program as it starts, so the engine must have given up too.
    """
    return health.get("Status") == "unhealthy" and bool(
        _NO_PROGRAM.search((health.get("Log") or [{}])[-1].get("Output", ""))
    )


def _is_healthy(container: Any) -> bool:
    """Whether a container passes its health check.

    A pause marks a container as unhealthy until its next check. If that is far off, its last result counts.
    """
    check = container.attrs["Config"].get("Healthcheck") or {}
    health = _health(container)
    if health.get("Status") == "unhealthy" and not health.get("FailingStreak"):
        has_passed = (health.get("Log") or [{}])[-1].get("ExitCode") == 0
        return has_passed and (check.get("Interval") or math.inf) >= _DEFAULT_INTERVAL * 1e9
    return health.get("Status", "") in ("", "none", "healthy")


def health_check_timeout(container: Any) -> float:
    """Return the seconds that a running container's health check may need for a result, or 0 if it has one.

    The engine counts no failures during `start_period`, and reports a paused container as unhealthy until its next
    check. The defaults are those of the Dockerfile reference: 3 retries, and 30 s for the interval and the timeout.
    """
    check = container.attrs["Config"].get("Healthcheck") or {}
    health = _health(container)
    retries = check.get("Retries") or _DEFAULT_RETRIES
    undecided = health.get("Status") in _NOT_HEALTHY and health.get("FailingStreak", 0) < retries
    if not undecided or container.attrs["State"]["Status"] != "running":
        return 0.0
    attempt = (check.get("Interval") or 30e9) + (check.get("Timeout") or 30e9)  # nanoseconds
    return float(check.get("StartPeriod", 0) + (retries + 1) * attempt) / 1e9


def concentrate_at_start(services: Collection[Table]) -> None:
    """Check services often until they are healthy, and then only at the engine's default interval.

    Only `depends_on` and the lab look at the results, and only after a start. Checks every 4 s took a third of a
    campaign's processor time. The interval stays if a check may kill its service, or if a service can ask the engine
    for the results, as Traefik and autoheal do.
    """
    is_watched = any(".sock" in str(service.get("volumes")) for service in services)
    for check in (service["healthcheck"] for service in services if service.get("healthcheck")):
        # The engine uses start_interval only within this period.
        start_period = _seconds(check.get("start_period", "30s"))
        interval = _seconds(check.get("interval", "")) or _DEFAULT_INTERVAL
        if interval < _DEFAULT_INTERVAL and not (is_watched or "kill" in str(check.get("test"))):
            start_period += interval * (check.get("retries") or _DEFAULT_RETRIES)
            check |= {"interval": f"{_DEFAULT_INTERVAL:g}s", "retries": _DEFAULT_RETRIES}
        check |= {"start_period": f"{start_period:.3f}s", "start_interval": "500ms"}


def hasten(service: Table, container: Any) -> None:
    """Let the engine see early that a service is healthy, without seeing any earlier that it is not.

    Failures do not count during `start_period`, so that now lasts until the first check whose failure would count.
    """
    if not is_checked(container):
        return
    check = container.attrs["Config"]["Healthcheck"]
    first_counted = check.get("Interval", 0) / 1e9 or _DEFAULT_INTERVAL
    if period := check.get("StartPeriod", 0) / 1e9:
        first_counted = period + (check.get("StartInterval", 0) / 1e9 or _DEFAULT_START_INTERVAL)
    own = service.get("healthcheck") or {}
    service["healthcheck"] = own | {
        "start_period": f"{first_counted:.3f}s",
        "start_interval": _EAGER_INTERVAL,
    }


def is_starting(container: Any) -> bool:
    """Whether a container runs, and its health check has not passed yet."""
    return container.status == "running" and _health(container).get("Status") == "starting"


def _seconds(duration: str) -> float:
    """Parse a duration as compose prints it, such as 1m30s."""
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(r"([\d.]+)([^\d.]+)", duration))


def run_health_check(container: Any) -> None:
    """Ask podman to run the health check of a container that is not healthy, and reload the container's state."""
    waiting = _health(container).get("Status") in _NOT_HEALTHY
    if waiting and podman.check_health(container.client, container.id):
        container.reload()
        time.sleep(0 if _health(container).get("Status") == "healthy" else _RECHECK_DELAY)


def is_checked(container: Any) -> bool:
    """Whether a container has a health check, from its service or its image."""
    test: list[str] = (container.attrs["Config"].get("Healthcheck") or {}).get("Test") or ["NONE"]
    return test[0] != "NONE"


def _health(container: Any) -> dict[str, Any]:
    return container.attrs["State"].get("Health") or {}


def _last_output(container: Any) -> str:
    output = "; ".join(error_lines(output_of(container, tail=_LOG_LINES).decode("utf-8", "replace")))
    return f"; its last output: {output}" if output else ""
