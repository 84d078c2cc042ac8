"""The lifecycle of the nodes' containers. `laila.lab.remote.process_agent` explains how they are held down or paused.

The kubelet reports a held container as running, so each hold is noted in the run's directory, under the container's id.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, ExitStatus, NodeState, require_state
from laila.lab.drivers.capabilities import Killing, Pausing, Restarts
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.machines import PROCESS_AGENT, MachineHelpers
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.system.files.durable_files import replace_durably
from laila.system.runtime.concurrency import wait_until

START_TIMEOUT = 180.0
"""Seconds that a pod may take to start: it needs a machine, its images and its volumes."""
_LONGEST_BACKOFF = 300.0
"""The kubelet restarts a container at once, then after 10 s, and doubles that delay up to this many seconds."""
_QUICK_RESTARTS = 2


@dataclass(frozen=True, slots=True)
class _Hold:
    container: str
    helper: str
    code: int | None = None
    """The exit code of the container; None if it is paused."""


class PodContainers(Restarts):
    """Starts, stops and pauses the nodes' containers. Methods that `Driver` has too behave as documented there."""

    def __init__(self, driver: Driver, pods: NodePods, machines: MachineHelpers) -> None:
        self._driver = driver
        self._pods = pods
        self._machines = machines
        self._helpers = machines.helpers
        self._directory = driver.run.path

    def state(self, name: str) -> NodeState:
        if not (container := self._pods.container_id(name)):
            return NodeState.EXITED
        if (hold := self._hold_of(container)) is None:
            return NodeState.RUNNING
        if hold.code is not None:
            return NodeState.EXITED
        return NodeState.PAUSED if self._helpers.is_running(hold.helper) else NodeState.RUNNING

    def exit_status(self, name: str) -> ExitStatus:
        if hold := self._hold_of(self._pods.container_id(name)):
            return ExitStatus(hold.code)
        status = pod_status.status_of(self._pods.find(name), self._pods.container(name))
        ended = status and (status.state.terminated or (status.last_state and status.last_state.terminated))
        return ExitStatus(ended.exit_code, ended.reason == "OOMKilled") if ended else ExitStatus()

    def started_at(self, name: str) -> str:
        container = self._pods.container_id(name)
        return f"container {container[:12]}" if container and self.state(name) in ALIVE else ""

    def restart_by_policy(self, name: str) -> bool:
        self._wait_until_running(name, START_TIMEOUT)
        return True

    def start(self, name: str) -> None:
        """Let the kubelet restart a container that is held down, and wait until the node runs."""
        hold = self._hold_of(self._pods.container_id(name))
        if hold is None or hold.code is None:
            self._wait_until_running(name, START_TIMEOUT)
            return
        pod = self._pods.get(name)
        cluster = self._pods.cluster
        replace = self._should_replace(name, pod)
        self._release(name, hold)
        if replace:
            # The container stays for as long as its preStop hook runs.
            wait_until(lambda: self._pods.container_id(name) != hold.container, 10.0)
            where = pod.metadata.name, self._pods.namespace
            cluster.find(
                f"replace the pod of {name}",
                cluster.core.delete_namespaced_pod,
                *where,
                grace_period_seconds=1,
            )
            self._wait(
                name, lambda new: new.metadata.uid != pod.metadata.uid, "got no new pod", START_TIMEOUT
            )
        self._wait_until_running(name, START_TIMEOUT + _LONGEST_BACKOFF)

    def _should_replace(self, name: str, pod: Any) -> bool:
        """Whether to avoid a long back-off with a new pod. That must lose no data, and the pod must come at once."""
        status = pod_status.status_of(pod, self._pods.container(name))
        if self._driver.borrowed or status is None or status.restart_count < _QUICK_RESTARTS:
            return False
        volumes = pod.spec.volumes or ()
        has_claim = any(volume.persistent_volume_claim for volume in volumes)
        if not has_claim and any(volume.empty_dir is not None or volume.ephemeral for volume in volumes):
            return False
        kind, _, owner = self._driver.topology.node(name).workload.partition("/")
        if kind == "deployment" or all(
            self._is_ready(other) for other in self._driver.topology.names if other != name
        ):
            return True
        cluster = self._pods.cluster
        workload = cluster.request(
            f"find {owner}", cluster.apps.read_namespaced_stateful_set, owner, self._pods.namespace
        )
        return bool(workload.spec.pod_management_policy == "Parallel")

    def wait_ready(self, name: str, timeout: float) -> None:
        self._wait_until_running(name, START_TIMEOUT)
        timeout += pod_status.probe_time(self._pods.get(name))
        self._wait(name, lambda pod: self._is_ready(name), "did not become ready", timeout)

    def _is_ready(self, name: str) -> bool:
        return self.state(name) is NodeState.RUNNING and pod_status.is_ready(self._pods.find(name))

    def _wait_until_running(self, name: str, timeout: float) -> None:
        self._wait(
            name,
            lambda pod: not pod_status.is_ending(pod) and self.state(name) in ALIVE,
            "did not start",
            timeout,
        )

    def _wait(self, name: str, done: Callable[[Any], bool], problem: str, timeout: float) -> None:
        owner = self._driver.topology.node(name).workload.partition("/")[2]
        try:
            self._pods.wait(lambda: self._pods.find(name), done, owner, f"{name} {problem}", timeout)
        except LabError as error:
            if last := self._driver.logs(name).decode("utf-8", "replace").strip().rpartition("\n")[2]:
                raise LabError(f"{error}; its last output: {last[-300:]}") from error
            raise

    def stop(self, name: str, grace: float) -> int:
        """Stop a node's container. With a `grace` of 0, the container gets only SIGKILL."""
        require_state(self._driver, name, ALIVE, "stop" if grace else "kill")
        return int(self._hold(name, "stop", grace))

    def pause(self, name: str) -> None:
        require_state(self._driver, name, NodeState.RUNNING, "pause")
        self._hold(name, "pause")

    def resume(self, name: str) -> None:
        require_state(self._driver, name, NodeState.PAUSED, "resume")
        if hold := self._hold_of(self._pods.container_id(name)):
            self._release(name, hold)
            (self._directory / f"{hold.container}.hold").unlink(missing_ok=True)

    def _hold(self, name: str, action: str, grace: float = 0.0) -> Any:
        helper = self._machines.of(name)
        container = self._pods.container_id(name)
        argv = [*PROCESS_AGENT, action, container, str(grace)]
        try:
            code = json.loads(self._helpers.run(helper, argv, f"{action} {name}", grace + 60))
        except LabError:
            # It may have worked, and nothing would end a hold without a note.
            with contextlib.suppress(LabError):
                self._release(name, _Hold(container, helper))
                (self._directory / f"{container}.hold").unlink(missing_ok=True)
            raise
        note = json.dumps(asdict(_Hold(container, helper, code)))
        replace_durably(self._directory / f"{container}.hold", note.encode())
        return code

    def _hold_of(self, container: str) -> _Hold | None:
        try:
            return _Hold(**json.loads((self._directory / f"{container}.hold").read_bytes()))
        except FileNotFoundError:
            return None

    def _release(self, name: str, hold: _Hold) -> None:
        try:
            self._helpers.run(hold.helper, [*PROCESS_AGENT, "release", hold.container], f"release {name}")
        except LabError:
            # A hold ends with its helper.
            if not wait_until(lambda: not self._helpers.is_running(hold.helper), 5.0):
                raise


class PodSignals(Killing, Pausing):
    """Killing and pausing the containers of pods, both of which need the helper pods."""

    def __init__(self, containers: PodContainers, machines: MachineHelpers) -> None:
        self._containers = containers
        self._machines = machines

    def why_unusable(self) -> str:
        return self._machines.why_unusable()

    def pause(self, name: str) -> None:
        self._containers.pause(name)

    def resume(self, name: str) -> None:
        self._containers.resume(name)
