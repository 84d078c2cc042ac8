"""Start and stop the services of a compose project, and wait until they are ready.

The lab decides when a service starts, because it restarts nodes by their policies itself. As with `docker compose up`,
a service starts as soon as its dependencies are ready, whatever other services wait for: the health check of one
member of a cluster may need all others. Compose itself starts and stops the services that have hooks or inline files.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any

import laila.lab.drivers.compose.file as compose_file
import laila.lab.drivers.docker.podman as podman
from laila.errors import LabError
from laila.lab.drivers.base import DOWN, NodeState
from laila.lab.drivers.compose.file import COMPLETED, HEALTHY, STARTED, last_words
from laila.lab.drivers.compose.project import STRANGER, ComposeProject
from laila.lab.drivers.docker.containers import output_of
from laila.lab.polling import wait_until
from laila.lab.run_registry import Run
from laila.lab.topology import Topology

PATIENCE = 60.0
"""Seconds that a service may take to become healthy, unless its health check allows more."""
COMPLETING = 600.0
"""Seconds that a one-shot service may take. A compose file has no limit for it."""
PAUSES = (0.1, 5.0)
"""Seconds before the first restart by a policy, and the longest pause in seconds. Each pause is twice as long as the
one before. The engine does the same, up to a minute.
"""
STEADY = 10.0
"""Seconds after which a restarted node counts as working. Its next restart by a policy is the first one again."""
_EVERY = 0.2
"""Seconds between two looks at the containers."""
_BETWEEN_CHECKS = 1.0
"""Seconds after a failed health check that the lab has asked podman for."""
_LOG_LINES = 5
_NOT_HEALTHY = ("starting", "unhealthy", "reset")  # podman 5.8.2 says `reset` after a change of limits
_ONE_SHOT = "; if it is a one-shot service, name only the other services in [[nodes]]"


def reached(
    container: Any, condition: str, what: str, waited: float, timeout: float, guest: bool = False
) -> bool:
    """Whether a container is in a condition of `depends_on`, after `waited` seconds.

    Raises LabError with the container's last output when it has ended, and after `timeout` seconds unless its health
    check allows more. `guest`: the container ran before the lab came, so it is not a one-shot service.
    """
    state = container.attrs["State"]
    status, code, health = state["Status"], state.get("ExitCode"), _health(container)
    ended = status in ("exited", "dead")
    if condition == STARTED or (condition == COMPLETED and ended and not code):
        return True
    if ended:
        killed = ", killed for lack of memory" if state.get("OOMKilled") else ""
        said = _said(container) + ("" if code or guest else _ONE_SHOT)
        raise LabError(f"{what} ended with {code}{killed} instead of getting ready{said}")
    if condition == HEALTHY and status == "running" and health.get("Status", "") in ("", "none", "healthy"):
        return True
    if waited <= max(timeout, allowance(container)):
        return False
    how = " and ".join(word for word in (status, health.get("Status")) if word)
    if said := last_words((health.get("Log") or [{}])[-1].get("Output", "")):
        how += f"; its health check said: {said}"
    goal = "end" if condition == COMPLETED else "be ready"
    raise LabError(f"waited {waited:.0f} s for {what} to {goal}: it is {how}{_said(container)}")


def allowance(container: Any) -> float:
    """The seconds that the health check of a running container may take for its verdict; 0 when it has one.

    The engine counts no failure in `start_period`, and calls a paused container unhealthy until its next check. The
    defaults are those of the Dockerfile reference: 3 retries, and 30 s for interval and timeout.
    """
    check, health = container.attrs["Config"].get("Healthcheck") or {}, _health(container)
    retries = check.get("Retries") or 3
    undecided = health.get("Status") in _NOT_HEALTHY and health.get("FailingStreak", 0) < retries
    if not undecided or container.attrs["State"]["Status"] != "running":
        return 0.0
    one_try = (check.get("Interval") or 30e9) + (check.get("Timeout") or 30e9)  # nanoseconds
    return float(check.get("StartPeriod", 0) + (retries + 1) * one_try) / 1e9


def check_health(container: Any) -> None:
    """Let podman run the health check of a container that is not healthy, and reload the container's state."""
    waiting = _health(container).get("Status") in _NOT_HEALTHY
    if waiting and podman.check_health(container.client, container.id):
        container.reload()
        time.sleep(0 if _health(container).get("Status") == "healthy" else _BETWEEN_CHECKS)


def _health(container: Any) -> dict[str, Any]:
    return container.attrs["State"].get("Health") or {}


def _said(container: Any) -> str:
    said = last_words(output_of(container, tail=_LOG_LINES).decode("utf-8", "replace"), _LOG_LINES)
    return f"; its last output: {said}" if said else ""


class ComposeLifecycle(ComposeProject):
    """The part of the compose driver that starts and stops services."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._nodes = {self._service(name): name for name in topology.names}
        """The node of each service that is one."""
        self._unstarted: list[str] = []
        """The services that were never started, each after its dependencies."""
        self._early: set[str] = set()
        """Nodes that were started while another one waited for its dependencies, before `start` asked for them."""
        self._unready: set[str] = set()
        """Foreign nodes that have never been ready. Until there is none, no trial watches for exits."""
        self._restarts: dict[str, tuple[int, float]] = {}
        """For each node, the number of restarts by its policy in a row, and the time of the last one."""
        self._ended: set[str] = set()
        """Nodes that this run has killed or stopped. No policy restarts them."""
        self._restarting = {name: threading.Lock() for name in topology.names}

    def _begin(self) -> None:
        """Start the services that are not nodes and wait for nothing."""
        foreign = self.topology.foreign
        self._unstarted = [one for one in compose_file.in_order(self._services) if foreign or one != STRANGER]
        self._unready = set(self.topology.names if foreign else ())
        self._advance(set(self._unstarted) - set(self._nodes), {})

    # -- one node

    def start(self, name: str) -> None:
        """See Driver.start. The first start waits for the node's dependencies, and meanwhile starts all that can be
        started. The first start of the last node also starts the remaining services.
        """
        if self.topology.attach and self.state(name) is NodeState.RUNNING:
            return  # it ran before this run
        service = self._service(name)
        if service in self._unstarted or name in self._early:
            self._bring_up({service})
            self._early.discard(name)
            if not self._nodes.keys() & self._unstarted:
                self._bring_up(set(self._unstarted))
            return
        self.need(name, DOWN, "start")
        self._launch(name, partial(self._start_service, service, self._container(name)))
        self._ended.discard(name)
        self._restart_sidecars(service)

    def wait_ready(self, name: str, timeout: float = PATIENCE) -> None:
        """Wait until the node's health check succeeds, or, without one, until the node runs. The health check may allow
        more than `timeout` seconds. Raises LabError with the node's last output.

        A node that exits meanwhile is restarted if its policy says so.
        """
        began = time.monotonic()
        while not self._reached(self._service(name), HEALTHY, began, timeout):
            time.sleep(_EVERY)
            if name == min(self._unready.copy(), default=None):  # one thread looks after the ready nodes
                self._revive(set(self.topology.names) - self._unready)
        self._unready.discard(name)

    def restart_by_policy(self, name: str) -> bool:
        """See Driver.restart_by_policy. The engine does it for containers that this run has not made. As with the
        engine, no hook runs.
        """
        if self.guest:
            if self._container(name).attrs["HostConfig"]["RestartPolicy"]["Name"] in ("", "no"):
                return False
            wait_until(
                lambda: self.state(name) is NodeState.RUNNING, PATIENCE, f"the engine to restart {name}"
            )
            return True
        policy = self._services[self._service(name)].get(compose_file.RESTART, "no")
        if name in self._ended:
            return False
        times, last = self._restarts.get(name, (0, 0.0))
        times = 0 if time.monotonic() > last + STEADY else times
        if not compose_file.restarts(policy, self.ending(name).code, times):
            return False
        time.sleep(min(PAUSES[0] * 2**times, PAUSES[1]))
        self._launch(name, self._container(name).start)
        self._restarts[name] = (times + 1, time.monotonic())
        return True

    def stop(self, name: str, grace: float = 10.0) -> int:
        """See Driver.stop. Its `pre_stop` hooks run first."""
        self._hold_down(name)
        service = self._service(name)
        if not self._services.get(service, {}).get("pre_stop") or self.state(name) in DOWN:
            return super().stop(name, grace)
        if self.state(name) is NodeState.PAUSED:
            self.resume(name)
        words = ["stop", "--timeout", str(max(1, round(grace))), service]
        self._compose(f"stop {service}", words, COMPLETING + grace)
        self._address_cache.drop(name)
        return int(self._container(name).wait(timeout=30)["StatusCode"])

    def kill(self, name: str) -> None:
        self._hold_down(name)
        super().kill(name)

    # -- inside

    def _hold_down(self, name: str) -> None:
        self._ended.add(name)
        self._early.discard(name)

    def _start_service(self, service: str, container: Any) -> None:
        """Start a container by the engine; by compose, which takes longer, if the engine alone would omit something."""
        if self._services.get(service, {}).get(compose_file.BY_COMPOSE):
            words = ["up", "--detach", "--no-deps", "--no-recreate", "--no-build", "--pull", "never", service]
            self._compose(f"start {service}", words, COMPLETING)
        else:
            self._asking(f"start {service}", container.start)

    def _restart_sidecars(self, owner: str) -> None:
        """Restart the services that use the network of a restarted one: they are still in its old network namespace."""
        for service, table in self._services.items():
            if compose_file.network_owner(table) == owner and service not in self._unstarted:
                container = self._of_service(service)
                if container.status != "exited" or container.attrs["State"]["ExitCode"]:
                    self._asking(f"stop {service}", container.stop)
                    self._start_service(service, container)

    def _bring_up(self, wanted: set[str]) -> None:
        """Start these services for the first time. If they must wait, start every other service that can be started."""
        since: dict[str, float] = {}
        self._advance(wanted, since)
        while wanted.intersection(self._unstarted):
            time.sleep(_EVERY)
            self._revive([name for service, name in self._nodes.items() if service not in self._unstarted])
            self._advance(set(self._unstarted), since)

    def _advance(self, services: Collection[str], since: dict[str, float]) -> None:
        """Start those of these services whose dependencies are ready. `since` has the time at which the wait for each
        dependency began. Raises LabError when a required one has failed.
        """
        for service in [one for one in self._unstarted if one in services]:
            if all(self._need_met(service, other, since) for other in self._needs(service)):
                start = partial(self._start_service, service, self._of_service(service))
                if name := self._nodes.get(service):
                    self._launch(name, start)
                    self._early.add(name)
                else:
                    start()
                self._unstarted.remove(service)

    def _needs(self, service: str) -> dict[str, Any]:
        return self._services[service].get("depends_on") or {}

    def _need_met(self, service: str, other: str, since: dict[str, float]) -> bool:
        """Whether a service need not wait for another one any more. An optional one may also have failed."""
        if other in self._unstarted:
            return False
        need = self._needs(service)[other]
        condition, required = need.get("condition", STARTED), need.get("required", True)
        timeout = COMPLETING if condition == COMPLETED else PATIENCE if required else 0.0
        try:
            return self._reached(other, condition, since.setdefault(other, time.monotonic()), timeout)
        except LabError as error:
            if required:
                raise LabError(f"{service} cannot start: {error}") from error
            return True

    def _reached(self, service: str, condition: str, since: float, timeout: float) -> bool:
        """See `reached`. A node that has exited is restarted by its policy until the timeout, and afterwards while the
        health check of another service allows more time: the node may wait for that one.
        """
        name, waited = self._nodes.get(service), time.monotonic() - since
        container = self._of_service(service)
        if condition == HEALTHY:
            check_health(container)
        try:
            return reached(container, condition, name or service, waited, timeout, self.guest)
        except LabError:
            every = (one for kind, one in self._made() if kind == "container")
            in_time = waited <= timeout or any(waited <= allowance(one) for one in every)
            if name and in_time and container.status == "exited" and self._restarted(name):
                return False
            raise

    def _restarted(self, name: str) -> bool:
        """Restart a node by its policy, unless it runs. Returns whether it runs now."""
        with self._restarting[name]:
            return self.state(name) is not NodeState.EXITED or self.restart_by_policy(name)

    def _revive(self, names: Collection[str]) -> None:
        """Restart nodes by their policies. An error is left to the code that waits for that node."""
        for name in names:
            with suppress(LabError):
                self._restarted(name)
