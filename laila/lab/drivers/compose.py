"""Nodes as services of a compose project: of laila's own compose files, of the user's file, or of a project that runs
already.

The nodes are containers like those of the docker driver. Services that are not nodes are started as soon as their
dependencies are ready, and are not touched afterwards.

A project that runs already (`attach`) is left as it was found: the lab starts and resumes what this run stopped or
paused, and removes nothing.

A topology's `[client]` names the client of a system that is not laila (docs/lab-clients.md). It runs in the node's
container or on this machine, and gets the node in its arguments and in LAB_NODE, LAB_NUMBER and LAB_ADDRESS.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

import laila.lab.drivers.compose_file as compose_file
import laila.lab.drivers.containers as containers
import laila.lab.drivers.disks as disks
import laila.lab.drivers.engine as engine
from laila.common.line_channel import LineChannel, LocalProgram
from laila.errors import BadConfig, LabError
from laila.lab import supervisor
from laila.lab.drivers.base import DOWN, LOOPBACK, DriverCapabilities, Inside, NodeAddress, NodeState
from laila.lab.drivers.compose_file import COMPLETED, HEALTHY, STARTED, last_words
from laila.lab.drivers.compose_project import (
    STRANGER,
    ComposeProject,
    ports_of,
    read_services,
    services_running,
    shipped_file,
)
from laila.lab.drivers.docker import CLOCKS_DIR, SECRET_FILE, STATE_DIR
from laila.lab.polling import wait_until
from laila.lab.run_registry import Run
from laila.lab.topology import HERE, ClientSpec, Topology

FILES_DIR = "/tmp/laila-lab"  # noqa: S108  inside a container
_LOG_LINES = 5


def met(container: Any, condition: str, what: str) -> bool:
    """Whether a container is in a condition now. Raises LabError with the container's last output when it can no longer
    reach the condition.
    """
    container.reload()
    state = container.attrs["State"]
    ended, code = state["Status"] in ("exited", "dead"), state.get("ExitCode")
    if ended and (code or condition != COMPLETED):
        killed = ", killed for lack of memory" if state.get("OOMKilled") else ""
        raise LabError(f"{what} ended with {code}{killed} instead of getting ready{_said(container)}")
    if condition == COMPLETED:
        return bool(ended)
    if state["Status"] != "running":
        return False
    return condition == STARTED or _health(container) in ("", "none", "healthy")


def wait(container: Any, condition: str, timeout: float, what: str) -> None:
    """Wait until a container is in a condition. Raises LabError as `met` does, and after `timeout` seconds with the
    last output of the health check and of the container.
    """
    if not supervisor.until(lambda: met(container, condition, what), timeout, every=0.1):
        state = container.attrs["State"]
        how = " and ".join(word for word in (state["Status"], _health(container)) if word)
        checks = (state.get("Health") or {}).get("Log") or [{}]
        if said := last_words(checks[-1].get("Output", "")):
            how += f"; its health check said: {said}"
        raise LabError(f"waited {timeout:g} s for {what} to be ready: it is {how}{_said(container)}")


def _health(container: Any) -> str:
    return str((container.attrs["State"].get("Health") or {}).get("Status", ""))


def _said(container: Any) -> str:
    text = container.logs(tail=_LOG_LINES, stdout=True, stderr=True).decode("utf-8", "replace")
    said = last_words(text, _LOG_LINES)
    return f"; its last output: {said}" if said else ""


PATIENCE = 60.0
"""Seconds that a service may take to reach the condition that another service needs."""
PAUSES = (0.1, 5.0)
"""Seconds before the first restart by a policy, and the longest pause in seconds. Each pause is twice as long as the
one before. The engine does the same, up to a minute.
"""
STEADY = 10.0
"""Seconds after which a restarted node counts as working. Its next restart by a policy is the first one again."""


class ComposeDriver(ComposeProject):
    """See the top of this file."""

    name: ClassVar[str] = "compose"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities()

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self.guest = bool(topology.attach)
        self.local = LocalPrograms(run.run_id)
        self._restarts: dict[str, tuple[int, float]] = {}
        """For each node, the number of restarts by its policy in a row, and the time of the last one."""
        self._ended: set[str] = set()
        """Nodes that this run has killed or stopped. No policy restarts them."""

    # -- the run

    @classmethod
    def check(cls, topology: Topology) -> None:
        if topology.attach:
            services_running(topology.attach)
        elif why := compose_file.hindrance():
            raise LabError(f"the compose driver cannot work here: {why}")
        else:
            read_services(topology.compose or shipped_file(topology), topology)
        images = () if topology.compose or topology.attach else topology.images
        if hindrance := engine.hindrance(*images):
            raise LabError(f"the compose driver cannot work here: {hindrance}")

    def prepare(self) -> None:
        if self.topology.attach:
            self._adopt()
            return
        self._make()
        self._start_others(patiently=True)

    def remove(self) -> list[str]:
        self.local.end_all()
        supervisor.end_agents(self.run.run_id)
        # Compose may still run after its controller was killed. All that it made has the run's labels.
        supervisor.end(lambda: supervisor.marked((supervisor.RUN, self.run.run_id)))
        left = self._leave() if self.guest else []
        return left + super().remove()

    # -- one node

    def start(self, name: str) -> None:
        if self.topology.attach and self.state(name) is NodeState.RUNNING:
            return  # it ran before this run
        state = self.need(name, DOWN, "start")
        container = self._container(name)
        if state is NodeState.ABSENT:
            self._wait_for_needs(self._service(name))
        self._launch(name, container)
        self._ended.discard(name)
        self.local.end(name)
        self._start_others()

    def wait_ready(self, name: str, timeout: float = PATIENCE) -> None:
        """Wait until the node's health check succeeds, or, without one, until the node runs. Raises LabError with its
        last output.

        A node that exits meanwhile is restarted if its policy says so.
        """
        deadline, left = time.monotonic() + timeout, timeout
        while True:
            try:
                wait(self._container(name), HEALTHY, left, name)
                break
            except LabError:
                left = deadline - time.monotonic()
                if left < 0 or self.state(name) is not NodeState.EXITED or not self.restart_by_policy(name):
                    raise
        self._start_others()

    def open_client(self, name: str, number: int = 0) -> LineChannel:
        """See Driver.open_client. The client runs beside the node, or on this machine."""
        if (spec := self.topology.client) is None:
            return super().open_client(name, number)
        self.need(name, NodeState.RUNNING, "start a client of")
        files = read_files(spec)
        if spec.where == HERE:
            argv, environment = client_call(spec, name, number, str(self.address(name)), spec.directory)
            return self.local.open(name, argv, environment, spec.directory)
        self.carry(name, FILES_DIR, files)
        argv, environment = client_call(spec, name, number, f"{LOOPBACK}:{spec.port}", FILES_DIR)
        return LineChannel(self._started(name, argv, stdin=True, environment=environment))

    def restart_by_policy(self, name: str) -> bool:
        """See Driver.restart_by_policy. The engine does it for containers that this run has not made."""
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
        self.start(name)
        self._restarts[name] = (times + 1, time.monotonic())
        return True

    def stop(self, name: str, grace: float = 10.0) -> int:
        self._ended.add(name)
        code = super().stop(name, grace)
        self.local.end(name)
        return code

    def kill(self, name: str) -> None:
        self._ended.add(name)
        super().kill(name)
        self.local.end(name)

    def address(self, name: str) -> NodeAddress:
        """See Driver.address. A node that is not laila's has the port of the topology's client, and no status page."""
        port, status = self._ports(name)
        host, reached = self._reached_at(name, port)
        return NodeAddress(host, reached, self._reached_at(name, status)[1] if status else 0)

    def reach(self, name: str, port: int) -> str:
        host, reached = self._reached_at(name, port)
        return f"{host}:{reached}"

    def _reached_at(self, name: str, port: int) -> tuple[str, int]:
        """The container's own address where the engine runs on this machine, else the port that the container publishes
        here. Raises LabError when it does not publish the port.
        """
        settings = self._container(name).attrs["NetworkSettings"]
        if not self._elsewhere or not port:
            addresses = (one.get("IPAddress") for _, one in sorted(settings["Networks"].items()))
            return next(filter(None, addresses), name), port
        published = (settings.get("Ports") or {}).get(f"{port}/tcp")
        if not published:
            raise LabError(
                f"port {port} of {name} is not reached from this machine, because {self._elsewhere}: it must be "
                "published, on a network that is not internal"
            )
        return LOOPBACK, int(published[0]["HostPort"])

    def inside(self, name: str) -> Inside:
        self.node(name)
        if self.topology.foreign:
            raise BadConfig(f"{name} is not a laila node: only the topology's [client] works on it")
        peer, status = self._ports(name)
        secret = self._settings(name).get("LAILA_SECRET_FILE", SECRET_FILE)
        return Inside(f"{LOOPBACK}:{peer}", f"{LOOPBACK}:{status}", secret)

    def door(self, name: str, seen_from: str = "") -> str:
        return self._settings(name).get("LAILA_ADVERTISE") or f"{self._service(name)}:{self._ports(name)[0]}"

    def state_path(self, name: str) -> str:
        node = self.node(name)
        if node.state or not self.topology.foreign:
            return node.state or self._settings(name).get("LAILA_STATE_DIR", STATE_DIR)
        if on_disk := self.run.facts.get(disks.FACT, {}).get("states", {}).get(name):
            return str(on_disk)
        mounts = [
            one["Destination"]
            for one in self._container(name).attrs["Mounts"]
            if one.get("RW") and one.get("Type") in ("volume", "bind") and one["Destination"] != CLOCKS_DIR
        ]
        if len(mounts) != 1:
            has = f"mounts {', '.join(sorted(mounts))}" if mounts else "mounts no volume"
            raise BadConfig(
                f"the state directory of {name} is unknown: it {has}; set `state` in its [[nodes]]"
            )
        return str(mounts[0])

    def describe(self) -> dict[str, str]:
        origin = f"attached to {self.topology.attach}" if self.topology.attach else self._file
        images = {str(one.attrs["Config"]["Image"]) for kind, one in self._made() if kind == "container"}
        return {
            "nodes are": "services of a compose project",
            "project": self.project,
            "file": origin,
            **self._engine_facts(sorted(images) or (() if self.topology.foreign else self.topology.images)),
        }

    # -- beside a node

    def carry(self, name: str, directory: str, files: Mapping[str, bytes]) -> None:
        """Put files into a directory of a running node, readable by all users, also when the node's root is
        read-only.
        """
        container = self._container(name)
        self._asking(
            f"copy files into {name}",
            lambda: containers.carry(self._engine, container, directory, files),
        )

    # -- services that wait for others

    def _start_others(self, *, patiently: bool = False) -> None:
        """Start the services that are not nodes and were never started, if their dependencies are ready. `patiently`
        waits for dependencies that were started.
        """
        nodes = {self._service(name) for name in self.topology.names}
        if not self.topology.foreign:
            nodes.add(STRANGER)
        for service in compose_file.in_order(self._services):
            if service not in nodes and (container := self._of_service(service)).status == "created":
                needs = compose_file.needs(self._services[service])
                if patiently and all(self._of_service(other).status != "created" for other in needs):
                    self._wait_for_needs(service)
                elif not self._met(needs):
                    continue
                self._asking(f"start {service}", container.start)

    def _met(self, needs: Mapping[str, str]) -> bool:
        """Whether all services are in their conditions now. False also when one of them has failed."""
        try:
            return all(met(self._of_service(service), how, service) for service, how in needs.items())
        except LabError:
            return False

    def _wait_for_needs(self, service: str) -> None:
        """Wait for the dependencies of a service before its first start, as compose does."""
        for other, how in compose_file.needs(self._services.get(service, {})).items():
            container = self._of_service(other)
            if container.status == "created":
                raise LabError(
                    f"{service} depends on {other}, which was not started; start {other} before it"
                )
            wait(container, how, PATIENCE, other)

    # -- a project that runs already

    def _adopt(self) -> None:
        services = services_running(self.topology.attach)
        if missing := [name for name in self.topology.names if self._service(name) not in services]:
            has = ", ".join(services)
            raise BadConfig(f"the project {self.project!r} has no service {', '.join(missing)}; it has {has}")
        self.note(found={name: self.state(name).value for name in self.topology.names})
        late = f"the project {self.project} was started without it, not by this lab"
        if self.topology.clocks:
            self.note(clocks=late)
        if self.topology.state_mib:
            self.note(disks={"kind": disks.DIRECTORY, "why": late})

    def _leave(self) -> list[str]:
        """Restore every node to the state in which it was found. Returns the failures; it is none when a container's
        owner has removed it.
        """
        left = []
        for name, was in self.run.facts.get("found", {}).items():
            try:
                state = self.state(name)
                if state is NodeState.PAUSED and was != state.value:
                    self.resume(name)
                elif state is NodeState.EXITED and was != state.value:
                    self.start(name)
                elif state is NodeState.RUNNING and was == NodeState.EXITED.value:
                    self.stop(name)
            except LabError as error:
                left.append(f"{name}: {error}")
        return left

    # -- inside

    def _ports(self, name: str) -> tuple[int, int]:
        """The port for clients or peers, and the port of the status page."""
        if self.topology.foreign:
            return (0 if self.topology.client is None else self.topology.client.port), 0
        return ports_of(self._settings(name))


def read_files(spec: ClientSpec) -> dict[str, bytes]:
    """The contents of the client's files, by plain name. Raises BadConfig when a file cannot be read, and when two have
    the same name.
    """
    found: dict[str, bytes] = {}
    for file in spec.files:
        path = Path(spec.directory) / file
        if path.name in found:
            raise BadConfig(f"two of the client's files are named {path.name}")
        try:
            found[path.name] = path.read_bytes()
        except OSError as error:
            raise BadConfig(f"the client's file {path} cannot be read: {error.strerror}") from error
    return found


def client_call(
    spec: ClientSpec, node: str, number: int, address: str, files: str
) -> tuple[list[str], dict[str, str]]:
    """The client's arguments, with their placeholders replaced (other braces stay as they are), and its environment."""
    known = {"node": node, "number": str(number), "address": address, "files": files}
    words = list(spec.argv)
    for name, value in known.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words, {f"LAB_{name.upper()}": known[name] for name in ("node", "number", "address")}


class LocalPrograms:
    """Clients on this machine. One ends when its node is killed or stopped, like a client beside the node, because a
    restarted node may have another address. The run's id is in their environment, where `laila lab gc` finds it.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._open: dict[str, list[LocalProgram]] = {}

    def open(
        self, node: str, argv: Sequence[str], environment: Mapping[str, str], directory: str = ""
    ) -> LineChannel:
        more = {supervisor.RUN: self._run_id, "PYTHONUNBUFFERED": "1"}
        program = LocalProgram(argv, {**os.environ, **environment, **more}, directory)
        alive = [one for one in self._open.get(node, []) if one.process.poll() is None]
        self._open[node] = [*alive, program]
        return LineChannel(program)

    def end(self, node: str) -> None:
        """SIGKILL all that work on this node."""
        for program in self._open.pop(node, []):
            program.end()

    def end_all(self) -> None:
        for node in list(self._open):
            self.end(node)
