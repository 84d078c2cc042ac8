"""Starts and stops the services of a project that the lab has created, and waits until they are ready.

The lab decides when each service starts, because it applies the nodes' restart policies itself. As with `docker compose
up`, a service starts as soon as its own dependencies are ready, whatever other services are waiting for: the health
check of one cluster member may need all the others. Services with hooks or inline files are started and stopped by
compose.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import DOWN, NodeChange, NodeState, announce, require_state
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose import health
from laila.lab.drivers.compose.file import COMPLETED, HEALTHY, SERVICE_LABEL, STARTED
from laila.lab.drivers.compose.health import POLL_INTERVAL, READY_TIMEOUT
from laila.lab.drivers.compose.nodes import compose_files
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.compose.services import service_of
from laila.lab.drivers.compose.source import ContainerSource
from laila.lab.drivers.compose.start_watch import MAX_CRASHES, StartWatch
from laila.lab.drivers.docker import podman
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.system.runtime.concurrency import in_parallel, wait_until

COMPLETION_TIMEOUT = 600.0
"""Seconds that a one-shot service may take. A compose file sets no limit."""
RESTART_BACKOFF = (0.1, 5.0)
"""The first and the longest delay before a restart by policy, in seconds. The delay doubles with each restart, as it
does in the engine, where the longest is a minute.
"""
STABLE_AFTER = 10.0
"""Seconds after which a restarted node counts as stable, and its backoff is reset."""
_ONLY_START = ("--detach", "--no-deps", "--no-recreate", "--no-build", "--pull", "never")
_FULL_LOOK = 1.0
"""The most seconds between two looks at all services that are starting."""
_CRASH_WINDOW = 5.0
"""Seconds for which a service that the engine has restarted must run, before it counts as up."""
_FIRST_LOOK = timedelta(seconds=0.5)
"""The time from the start of the last service until `docker compose up --wait` first looks at them."""


class OwnedServices(ContainerSource):
    """The services of a project that this run creates, and removes at the end."""

    def __init__(self, project: ComposeProject, driver: ContainerDriver) -> None:
        self._project = project
        self._driver = driver
        self._engine = driver.engine
        topology = driver.topology
        self._topology = topology
        self._node_names = {service_of(topology, name): name for name in topology.names}
        """For each service that is a node, its node."""
        self.active: list[str] = []
        """The services that `docker compose up` starts, each after its dependencies."""
        self._unstarted: list[str] = []
        """Those that are waiting for their start."""
        self._started_early: set[str] = set()
        """Nodes that were started before `start` asked for them, while another node waited for its dependencies."""
        self._never_ready: set[str] = set()
        """Nodes that have never been ready. No trial watches for exits until there are none."""
        self._restarts: dict[str, tuple[int, float]] = {}
        """For each node, the number of consecutive restarts by policy, and the time of the last one."""
        self._held_down: set[str] = set()
        """Nodes that this run has killed or stopped. No policy restarts them."""
        self._failure: LabError | None = None
        """Why the first start has failed. That ends the waits for the other nodes."""
        self._were_ready: set[str] = set()
        self._restart_locks = {name: threading.Lock() for name in topology.names}
        self.watch = StartWatch(project, driver.engine)

    # -- the project

    def prepare(self) -> None:
        """Create the project, and start the services that are not nodes and have nothing to wait for."""
        self._project.create()
        if self._topology.preparation.judges_start:
            self.watch.follow_health()
        extra = {service_of(self._topology, node.name) for node in self._topology.extra_nodes}
        services = compose_file.in_order(self._project.services)
        self.active = [service for service in services if service not in extra]
        self._unstarted = self.active.copy()
        self._never_ready = {node.name for node in self._topology.nodes if node.needs_peers}
        self._start_unblocked(set(self._unstarted) - set(self._node_names), {})

    def release(self) -> list[str]:
        return self._project.release()

    def hand_over(self) -> None:
        """The engine restarts no container that was killed or stopped through it, so a fault still keeps one down."""
        if podman.no_updates_reason(self._engine.client):
            return
        for service, name in self._node_names.items():
            configured = self._project.services[service].get(compose_file.RESTART, "no")
            policy, _, attempts = configured.partition(":")
            if policy != "no" and (container := self.find(name)) is not None:
                wanted = {"Name": policy, "MaximumRetryCount": int(attempts or 0)}
                update = partial(container.update, restart_policy=wanted)
                self._engine.request(f"give {name} its restart policy", update)

    def close(self) -> None:
        self.watch.ignore_health()

    def describe(self) -> dict[str, str]:
        images = sorted({str(container.attrs["Config"]["Image"]) for container in self._containers()})
        return {
            "nodes are": "services of a compose project",
            "project": self._project.name,
            "file": ", ".join(compose_files(self._topology)),
            **self._engine.describe(images or self._topology.images),
        }

    def find(self, name: str) -> Any | None:
        return self._project.find(service_of(self._topology, name))

    # -- the verdict of `docker compose up --wait`

    def start_failure(self, *, allows_one_shots: bool) -> str:
        """Wait until every service is up. Returns why one is not, or why `docker compose up --wait` would fail."""
        original = self._project.original["services"]
        try:
            services = [service for service in self.active if service in original]
            running = self.wait_until_up(services, services if allows_one_shots else None)
            # Compose has rules of its own, which differ between its versions, such as on disabled health checks.
            options = ["--wait", f"--wait-timeout={READY_TIMEOUT:.0f}", *_ONLY_START]
            self._project.run("complete `up --wait`", ["up", *options, *running], 2 * READY_TIMEOUT)
        except LabError as error:
            return str(error)
        finally:
            self.watch.ignore_health()
        return ""

    def wait_until_up(self, services: Collection[str], may_finish: Collection[str] | None) -> list[str]:
        """Wait until these services are up or have done their work, and return those that run. Raises LabError.

        Of those that no other service awaits, `may_finish` may end with code 0. If it is None, compose's rule applies.
        """
        began = time.monotonic()
        awaited = {
            other
            for service in self._project.services
            for other, options in self._depends_on(service).items()
            if options.get("condition") == COMPLETED
        }
        for service in awaited.intersection(services):  # the failure of an optional one has stopped nothing
            self._condition_met(service, COMPLETED, began, COMPLETION_TIMEOUT)
        first_seen: dict[tuple[str, int], float] = {}
        """When each service was first seen to be ready, after each number of restarts."""
        while True:
            running = []
            waiting = []
            for service in (service for service in services if service not in awaited):
                container = self._project.container(service)
                if _has_succeeded(container) and not self._is_system_node(service):
                    if may_finish is None:
                        self._require_unnoticed_exit(service, container)
                    elif service not in may_finish:
                        raise LabError(
                            f"{service} exited with code 0, although it kept running at first"
                            f"{health.evidence(container)}"
                        )
                    continue
                running.append(service)
                now = time.monotonic()
                if not self._condition_met(service, HEALTHY, began, READY_TIMEOUT):
                    waiting.append(service)
                elif count := container.attrs.get("RestartCount"):
                    if now > first_seen.setdefault((service, count), now) + _CRASH_WINDOW:
                        continue
                    if first_seen[service, count] > began + READY_TIMEOUT:
                        raise LabError(f"{service} keeps exiting{health.evidence(container)}")
                    waiting.append(service)
            if not waiting:
                return running
            self._wait_for_news(waiting[0])

    def _wait_for_news(self, service: str) -> None:
        """Watch only one service for a while. A look at all of them takes time from their start."""
        time.sleep(POLL_INTERVAL)
        wait_until(
            lambda: not health.is_starting(self._project.container(service)),
            _FULL_LOOK,
            interval=POLL_INTERVAL,
        )

    def _is_system_node(self, service: str) -> bool:
        return service in self._node_names and not self._topology.node(self._node_names[service]).application

    def has_done_its_work(self, service: str) -> bool:
        return _has_succeeded(self._project.container(service))

    def _require_unnoticed_exit(self, service: str, container: Any) -> None:
        """Raise LabError if compose would have seen that a service has exited, and failed."""
        state = container.attrs["State"]
        first_starts = [
            one.attrs["State"]["StartedAt"] for one in self._containers() if not one.attrs.get("RestartCount")
        ]
        first_look = max(map(datetime.fromisoformat, [state["StartedAt"], *first_starts])) + _FIRST_LOOK
        if health.is_checked(container) or datetime.fromisoformat(state["FinishedAt"]) < first_look:
            raise LabError(
                f"{service} exited with code 0, which fails `docker compose up --wait`{health.evidence(container)}; "
                f"if it is a one-shot service, let another one depend on it with `condition: {COMPLETED}`"
            )

    # -- many services, for the events of `life`

    def stop_all(self, services: Collection[str], grace: int) -> None:
        """Stop services as compose does, or with a `grace` of 0 kill them at once."""
        nodes = [self._node_names[service] for service in services if service in self._node_names]
        for name in nodes:
            self._hold_down(name)
        if grace:
            self._project.run(
                "stop the services", ["stop", f"--timeout={grace}", *services], COMPLETION_TIMEOUT
            )
        else:
            in_parallel(self._cut_power, services)
        for name in nodes:
            announce(self._driver, name, NodeChange.STOPPED if grace else NodeChange.KILLED)
            self._driver.refresh(name)
            self._were_ready.discard(name)
            self._restarts.pop(name, None)

    def _cut_power(self, service: str) -> None:
        container = self._project.container(service)
        if container.status in ("running", "restarting"):
            with suppress(self._engine.errors.APIError):  # it has just exited
                container.kill("SIGKILL")
        self._engine.request(f"stop {service}", partial(container.stop, timeout=0))

    def start_in_order(self, services: Collection[str]) -> None:
        """Start stopped services as `docker compose up` does. Raises LabError."""
        self._held_down -= {self._node_names.get(service) for service in services}
        self._unstarted = [service for service in self.active if service in services]
        self._bring_up(set(services))
        self._started_early.clear()

    def start_at_boot(self, service: str) -> None:
        """Start a stopped service as the engine does, without its dependencies and hooks. Raises LabError."""
        self.watch.note_start()
        start = self._project.container(service).start
        if name := self._node_names.get(service):
            self._driver.launch(name, start)
            self._held_down.discard(name)
        else:
            self._engine.request(f"start {service}", start)

    # -- one node

    def start(self, name: str) -> None:
        """Start a node.

        The first start waits for the node's dependencies, and meanwhile starts everything that can be started.

        The first start of the last node also starts the remaining services.
        """
        service = service_of(self._topology, name)
        if service in self._unstarted or name in self._started_early:
            self._bring_up({service})
            self._started_early.discard(name)
            if not self._node_names.keys() & self._unstarted:
                self._bring_up(set(self._unstarted))
                self._wait_for_one_shots()
            return
        require_state(self._driver, name, DOWN, "start")
        self._driver.launch(name, partial(self._start_service, service, self._driver.container(name)))
        self._held_down.discard(name)
        self._restart_sidecars(service)

    def start_other(self, service: str) -> None:
        """Start a stopped service that is not a node, and wait until it is up or has done its work."""
        self._start_service(service, self._project.container(service))
        self.wait_until_up([service], [service])

    def wait_ready(self, name: str, timeout: float) -> None:
        """Wait until a node is ready. If it exits meanwhile, it is restarted if its policy says so."""
        began = time.monotonic()
        service = service_of(self._topology, name)
        is_first = name not in self._were_ready
        try:
            while not self.has_finished(name) and not self._condition_met(service, HEALTHY, began, timeout):
                if is_first and self._failure is not None:
                    raise self._failure
                time.sleep(POLL_INTERVAL)
                if name == min(self._never_ready.copy(), default=None):  # one thread watches the ready nodes
                    self._restart_exited(set(self._topology.names) - self._never_ready)
        except LabError as error:
            if not self.has_finished(name):
                if is_first and self._topology.preparation.for_command:
                    self._failure = self._failure or error
                raise
        self._never_ready.discard(name)
        if not self.has_finished(name):
            self._were_ready.add(name)

    def has_finished(self, name: str) -> bool:
        """Whether a node is a one-shot service. A compose file does not say so, unless another waits for it."""
        is_new = name not in self._were_ready
        may_finish = self._topology.node(name).application or (
            is_new and self._topology.preparation.for_command
        )
        if not may_finish or name in self._held_down or self._driver.state(name) is not NodeState.EXITED:
            return False
        service = self._project.services[service_of(self._topology, name)]
        policy = service.get(compose_file.RESTART, "no")
        if self._driver.exit_status(name).code != 0 or compose_file.restarts(policy, 0, 0):
            return False
        # Without a health check, a one-shot service counts as ready while it is still at work.
        return is_new or not (service.get("ports") or health.is_checked(self.find(name)))

    def _wait_for_one_shots(self) -> None:
        began = time.monotonic()
        for service in self._topology.preparation.one_shots:
            while not self._condition_met(service, COMPLETED, began, COMPLETION_TIMEOUT):
                time.sleep(POLL_INTERVAL)

    def restart_by_policy(self, name: str) -> bool:
        """Restart an exited node if its policy says so. No hooks run, as in a restart by the engine."""
        policy = self._project.services[service_of(self._topology, name)].get(compose_file.RESTART, "no")
        if name in self._held_down:
            return False
        count, last = self._restarts.get(name, (0, 0.0))
        count = 0 if time.monotonic() > last + STABLE_AFTER else count
        if not compose_file.restarts(policy, self._driver.exit_status(name).code, count):
            return False
        time.sleep(min(RESTART_BACKOFF[0] * 2**count, RESTART_BACKOFF[1]))
        self._driver.launch(name, self._driver.container(name).start)
        self._restarts[name] = (count + 1, time.monotonic())
        return True

    def stop(self, name: str, grace: float) -> int:
        """Stop a node, after running its `pre_stop` hooks."""
        self._hold_down(name)
        service = service_of(self._topology, name)

        def stop_with_hooks(seconds: int) -> None:
            arguments = ["stop", "--timeout", str(seconds), service]
            self._project.run(f"stop {service}", arguments, COMPLETION_TIMEOUT + grace)

        has_hooks = self._project.services.get(service, {}).get("pre_stop")
        return self._driver.stop_container(name, grace, stop_with_hooks if has_hooks else None)

    def kill(self, name: str) -> None:
        self._hold_down(name)
        self._driver.kill_container(name)

    def _hold_down(self, name: str) -> None:
        self._held_down.add(name)
        self._started_early.discard(name)

    # -- starting services

    def _start_service(self, service: str, container: Any) -> None:
        """Start a container through the engine, or through compose, which is slower, if the engine would omit steps."""
        if self._project.services.get(service, {}).get(compose_file.BY_COMPOSE):
            self._project.run(f"start {service}", ["up", *_ONLY_START, service], COMPLETION_TIMEOUT)
        else:
            self._engine.request(f"start {service}", container.start)

    def _restart_sidecars(self, owner: str) -> None:
        """Restart the services that share the network of a restarted one: they are still in its old namespace."""
        for service, table in self._project.services.items():
            if compose_file.network_owner(table) == owner and service not in self._unstarted:
                container = self._project.container(service)
                if container.status != "exited" or container.attrs["State"]["ExitCode"]:
                    self._engine.request(f"stop {service}", container.stop)
                    self._start_service(service, container)

    def _bring_up(self, services: set[str]) -> None:
        """Start these waiting services. While they wait, start every other service that can be started."""
        waiting_since: dict[str, float] = {}
        self._start_unblocked(services, waiting_since)
        while services.intersection(self._unstarted):
            time.sleep(POLL_INTERVAL)
            started = [name for service, name in self._node_names.items() if service not in self._unstarted]
            self._restart_exited(started)
            self._start_unblocked(set(self._unstarted), waiting_since)

    def _start_unblocked(self, services: Collection[str], waiting_since: dict[str, float]) -> None:
        """Start those of the services whose dependencies are ready. Raises LabError if a required one has failed.

        `waiting_since` holds the time at which the wait for each dependency began.
        """
        for service in [unstarted for unstarted in self._unstarted if unstarted in services]:
            if all(
                self._dependency_met(service, other, waiting_since) for other in self._depends_on(service)
            ):
                start = partial(self._start_service, service, self._project.container(service))
                if name := self._node_names.get(service):
                    self._driver.launch(name, start)
                    self._started_early.add(name)
                else:
                    start()
                self._unstarted.remove(service)
                self.watch.note_start()

    # -- waiting for services

    def _depends_on(self, service: str) -> dict[str, Any]:
        return self._project.services[service].get("depends_on") or {}

    def _dependency_met(self, service: str, other: str, waiting_since: dict[str, float]) -> bool:
        """Whether a service can stop waiting for another one, which includes an optional one that has failed."""
        if other in self._unstarted:
            return False
        dependency = self._depends_on(service)[other]
        condition = dependency.get("condition", STARTED)
        required = dependency.get("required", True)
        timeout = COMPLETION_TIMEOUT if condition == COMPLETED else READY_TIMEOUT if required else 0.0
        since = waiting_since.setdefault(other, time.monotonic())
        try:
            is_met = self._condition_met(other, condition, since, timeout)
            if is_met and condition == HEALTHY and not health.is_checked(self._project.container(other)):
                raise LabError(f"it waits until {other} is healthy, and that has no health check")
            return is_met
        except LabError as error:
            if required:
                raise LabError(f"{service} cannot start: {error}") from error
            return True

    def _condition_met(self, service: str, condition: str, since: float, timeout: float) -> bool:
        """Like `health.condition_met`, but a node that has exited is restarted by its policy until the timeout.

        Restarts continue while another service's health check allows more time, because the node may depend on it.
        """
        name = self._node_names.get(service)
        waited = time.monotonic() - since
        container = self._project.container(service)
        if condition == HEALTHY:
            if name not in self._were_ready:
                self.watch.require_healthy(service, container)
            health.run_health_check(container)
        # The engine counts a restart when it plans it.
        is_restarting = condition != STARTED and container.status == "restarting"
        if is_restarting and self.watch.keeps_exiting(service, container.attrs["RestartCount"] - 1):
            raise LabError(f"{service} keeps exiting{health.evidence(container)}")
        try:
            return health.condition_met(container, condition, name or service, waited, timeout)
        except LabError:
            in_time = waited <= timeout or any(
                waited <= health.health_check_timeout(other) for other in self._containers()
            )
            may_restart = name and in_time and container.status == "exited" and not self._keeps_crashing(name)
            if name and may_restart and self._ensure_running(name):
                return False
            raise

    def _keeps_crashing(self, name: str) -> bool:
        """Whether a node has never started, although the services that it may wait for have nothing left to do."""
        count, _ = self._restarts.get(name, (0, 0.0))
        if name in self._were_ready:
            return False
        crashing = [service_of(self._topology, node) for node in self._restarts.copy()]
        if self._topology.preparation.for_command:
            return count >= MAX_CRASHES and not self._project.is_busy(but=crashing)
        service = service_of(self._topology, name)
        return self._topology.preparation.judges_start and self.watch.keeps_exiting(service, count, crashing)

    def _ensure_running(self, name: str) -> bool:
        """Restart a node by its policy if it has exited. Returns whether it is running now."""
        with self._restart_locks[name]:
            return self._driver.state(name) is not NodeState.EXITED or self.restart_by_policy(name)

    def _restart_exited(self, names: Collection[str]) -> None:
        """Restart nodes by their policies. Errors are left to the code that waits for each node."""
        for name in names:
            with suppress(LabError):
                self._ensure_running(name)

    def _containers(self) -> list[Any]:
        containers = [resource for kind, resource in self._engine.resources() if kind == "container"]
        return [container for container in containers if SERVICE_LABEL in container.labels]


def _has_succeeded(container: Any) -> bool:
    state = container.attrs["State"]
    return bool(state["Status"] == "exited" and not state["ExitCode"])
