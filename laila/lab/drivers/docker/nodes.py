"""Nodes that are containers: their lifecycle, addresses, programs and files.

The docker and compose drivers differ in where the containers come from, and share everything in this module.
"""

from __future__ import annotations

import abc
import re
import tarfile
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import (
    ALIVE,
    Driver,
    ExitStatus,
    Files,
    NodeChange,
    NodeState,
    announce,
    require_state,
    starting_node,
    unsupported_reason,
)
from laila.lab.drivers.capabilities import Disks, StateDisks
from laila.lab.drivers.clients import LocalPrograms
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.engine import archive
from laila.lab.drivers.docker.run_engine import RunEngine
from laila.lab.drivers.node_cache import NodeCache
from laila.lab.drivers.run_registry import Run
from laila.lab.topology import Topology
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output, Program, run_to_end
from laila.system.runtime.concurrency import wait_until

_STATES = {
    "running": NodeState.RUNNING,
    "stopping": NodeState.RUNNING,
    "paused": NodeState.PAUSED,
    "created": NodeState.ABSENT,
}
_NOT_STARTED = re.compile(rb"OCI runtime exec failed.*|Error: .*: OCI .*")
"""What Docker and podman print when a program could not be started."""


_MAX_AGE = 10.0
"""Seconds for which a container counts as running while its process lives. Only a pause by somebody else ends that."""


class ContainerDriver(Driver):
    """Runs each node in a container. Subclasses create the containers or attach to them, and start them."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self.engine = RunEngine(self)
        self._local_clients = LocalPrograms(run.run_id)
        self._addresses = NodeCache[str]()
        self._containers = NodeCache[Any](max_age=_MAX_AGE, remote_age=0.0)

    @abc.abstractmethod
    def find(self, name: str) -> Any | None:
        """Return the SDK's object for the container of a node, or None if there is none."""

    @abc.abstractmethod
    def state_path(self, name: str) -> str:
        """Return the state directory of a node. Raises BadConfig for an unknown node."""

    def leftovers(self) -> list[str]:
        return self.engine.leftovers()

    def close(self) -> None:
        self.engine.client.close()

    def container(self, name: str) -> Any:
        """Return the container of a node. Raises LabError if there is none."""
        if (container := self.find(name)) is None:
            raise LabError(f"{name} has no container: it was never started, or has been removed")
        return container

    def recent(self, name: str) -> Any | None:
        """Find a node's container, but ask the engine only now and then about one that runs on this machine.

        The watches of a trial ask so often that this took half of a campaign's processor time.
        """

        def look_up() -> tuple[int, Any]:
            container = self.find(name)
            is_running = container is not None and container.status == "running"
            return containers.local_pid(container) if is_running else 0, container

        return self._containers.get(name, None, look_up)

    def refresh(self, name: str) -> None:
        self._containers.drop(name)

    def state(self, name: str) -> NodeState:
        container = self.recent(name)
        return NodeState.ABSENT if container is None else _STATES.get(container.status, NodeState.EXITED)

    def exit_status(self, name: str) -> ExitStatus:
        require_state(self, name, NodeState.EXITED, "read the exit code of")
        state = self.container(name).attrs["State"]
        if state["Status"] == "running":  # starting resets the exit code
            raise LabError(f"cannot read the exit code of {name}: it has just been restarted")
        return ExitStatus(int(state["ExitCode"]), bool(state["OOMKilled"]))

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        return self.engine.request(
            f"read the log of {name}", lambda: containers.output_of(self.find(name), timestamps=timestamps)
        )

    # -- lifecycle

    def launch(self, name: str, start: Callable[[], None]) -> None:
        """Start a node by calling `start`, inside the driver's start hooks."""
        self._addresses.drop(name)
        with starting_node(self, name):
            self.engine.request(f"start {name}", start)
            self._require_own_disk(name)
        self._local_clients.kill(name)

    def _require_own_disk(self, name: str) -> None:
        if unsupported_reason(self, StateDisks) or self.state(name) is not NodeState.RUNNING:
            return  # there are no disks, or the node has already exited
        disks = self.require(Disks)
        if not disks.devices.holds(name, disks.host_path(name)):
            raise LabError(
                f"the state of {name} is not on its disk; if this machine was rebooted, start a new run"
            )

    def stop_container(self, name: str, grace: float, stop_with: Callable[[int], None] | None = None) -> int:
        """Stop a node. `stop_with` replaces the engine's own call, and gets the grace period in whole seconds."""
        self.refresh(name)
        if self.state(name) is NodeState.PAUSED:
            self.resume(name)
        require_state(self, name, NodeState.RUNNING, "stop")
        container = self.container(name)
        seconds = max(1, round(grace))
        if stop_with is None:
            self.engine.request(f"stop {name}", lambda: container.stop(timeout=seconds))
        else:
            stop_with(seconds)
        code = int(container.wait(timeout=30)["StatusCode"])
        announce(self, name, NodeChange.STOPPED)
        self._addresses.drop(name)
        self._local_clients.kill(name)
        return code

    def kill_container(self, name: str) -> None:
        require_state(self, name, ALIVE, "kill")
        container = self.container(name)
        self.engine.request(f"kill {name}", lambda: container.kill("SIGKILL"))
        announce(self, name, NodeChange.KILLED)
        what = f"{name} to exit after SIGKILL"
        wait_until(lambda: self.state(name) is NodeState.EXITED, 10.0, interval=0.02, what=what)
        self._addresses.drop(name)
        self._local_clients.kill(name)

    def pause(self, name: str) -> None:
        require_state(self, name, NodeState.RUNNING, "pause")
        container = self.container(name)
        if self._has_network_volume(name) and self._exec_as_root(name, containers.STOP_PROGRAMS):
            raise LabError(f"cannot pause {name}: one of its programs is blocked on the volume")
        # The freezer of cgroup v1 sometimes needs another attempt.
        self.engine.request(f"pause {name}", container.pause, attempts=5)
        self._containers.drop(name)

    def resume(self, name: str) -> None:
        self.refresh(name)
        require_state(self, name, NodeState.PAUSED, "resume")
        self.engine.request(f"resume {name}", self.container(name).unpause, attempts=5)
        if self._has_network_volume(name):
            self._exec_as_root(name, containers.CONTINUE_PROGRAMS)

    # -- addresses

    def host(self, name: str) -> str:
        """Return the IP address of a running or paused node."""
        require_state(self, name, ALIVE, "reach")
        return containers.host_of(self.engine.client, self.container(name))

    def reach(self, name: str, port: int) -> str:
        """Use the container's own address if the engine is local or runs the lab too, or else a published port."""

        def look_up() -> tuple[int, str]:
            # Check this first, because clients keep asking while a node is down.
            require_state(self, name, ALIVE, "reach")
            return self.local_pid(name), self._resolve(name, port)

        return self._addresses.get(name, port, look_up)

    def _resolve(self, name: str, port: int) -> str:
        container = self.container(name)
        engine = self.engine
        if engine.job is not None and port:
            return format_address(self.connect_job(name), port)
        if not engine.remote_reason or not port:
            return format_address(containers.host_of(engine.client, container), port)
        if address := containers.published(container, port, engine.client.endpoint.machine):
            return address
        raise LabError(
            f"port {port} of {name} is not reachable from this machine, because {engine.remote_reason}: publish it "
            f'(`ports: ["{port}"]`) on a network that is not internal, or run the client on the node'
        )

    def connect_job(self, name: str) -> str:
        """Connect the lab's own container to a running node's network if necessary. Returns the node's address."""
        if (job := self.engine.job) is None:
            raise LabError("the lab is not running in a container of this engine")
        connect = partial(job.address_of, self.container(name))
        return self.engine.request(f"connect the lab's own container to {name}", connect)

    def local_pid(self, name: str) -> int:
        return 0 if (container := self.find(name)) is None else containers.local_pid(container)

    def host_pid(self, name: str) -> int:
        """Return the pid of a running node's main process on the engine's machine."""
        if not (pid := int(self.container(name).attrs["State"]["Pid"])):
            raise LabError(f"{name} is not running, and is visible from outside only while it runs")
        return pid

    # -- programs

    def spawn(self, name: str, argv: Sequence[str], *, stdin: bool, **options: Any) -> Program:
        """Start a program on a running node. `options` are passed to `ContainerProgram`."""
        require_state(self, name, NodeState.RUNNING, "run a program on")
        options = {"stdin": stdin, "user": self.user(name), **options}
        start = partial(containers.ContainerProgram, self.engine.client.api, self.container(name).id, argv)
        return self.engine.request(f"run {argv[0]!r} on {name}", lambda: start(**options))

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        output = run_to_end(self.spawn(name, argv, stdin=False), timeout, f"`{' '.join(argv)}` on {name}")
        if output.code in (126, 127) and (error := _NOT_STARTED.match(output.stdout or output.stderr)):
            raise LabError(f"cannot run {argv[0]!r}: {error[0].decode('utf-8', 'replace').strip()}")
        return output

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return LineChannel(self.spawn(name, argv, stdin=True))

    @property
    def files(self) -> Files:
        return ContainerFiles(self)

    def user(self, name: str) -> str:
        """Return the node's user if its container runs as root to mount a network volume, else an empty string."""
        return f"{self.topology.user}:0" if self._has_network_volume(name) else ""

    def _exec_as_root(self, name: str, argv: Sequence[str]) -> int:
        program = self.spawn(name, argv, stdin=False, user=containers.ROOT)
        return run_to_end(program, 30.0, f"`{' '.join(argv)}` on {name}").code

    def _has_network_volume(self, name: str) -> bool:
        return self.topology.network_volume_of(name) is not None


class ContainerFiles(Files):
    """Files in containers."""

    _driver: ContainerDriver

    def state_path(self, name: str) -> str:
        return self._driver.state_path(name)

    def read(self, name: str, path: str) -> bytes:
        target = self._absolute(name, path)
        container = self._driver.container(name)
        _, data = self._driver.engine.request(
            f"read {path} of {name}", lambda: containers.fetch(container, target)
        )
        if data is None:
            raise LabError(f"cannot read {path} of {name}: it is not a file")
        return data

    def write(self, name: str, path: str, data: bytes) -> None:
        """Write a file in a node's state directory.

        An existing file keeps its owner and mode. A new file belongs to the topology's `user`, if it has one.
        """
        target = self._absolute(name, path)
        container = self._driver.container(name)
        parent, _, file = target.rpartition("/")

        def put() -> None:
            try:
                info, _ = containers.fetch(container, target)
            except self._driver.engine.errors.NotFound:
                info = tarfile.TarInfo(file)
                if uid := self._driver.topology.user:
                    info.uid = uid
                    info.gid = uid
                    info.mode = 0o600
            container.put_archive(parent, archive(info, data))

        self._driver.engine.request(f"write {path} of {name}", put)

    def exec_offline(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """Run a program in a temporary container with the node's image and volumes."""
        container = self._driver.container(name)
        directory = self.state_path(name)
        if not containers.on_volume(container, directory):
            raise LabError(
                f"{directory} of {name} is not on a volume, so it can be changed only while the node runs; "
                "mount one there"
            )
        engine = self._driver.engine
        user = self._driver.user(name)
        run = partial(
            containers.run_on_volumes, engine.client, container, argv, timeout, user, engine.labels()
        )
        return engine.request(f"run {argv[0]!r} on the volumes of {name}", run)

    def _absolute(self, name: str, path: str) -> str:
        if path.startswith("/") or ".." in path.split("/"):
            raise LabError(f"{path!r} is not inside the state directory of {name}")
        return f"{self.state_path(name)}/{path}"
