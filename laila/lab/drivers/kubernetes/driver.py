"""The kubernetes driver: one namespace per run, and in it one StatefulSet per node.

The first process of a pod is the lab's supervisor, and the node is its child. A node can therefore be killed, paused
and restarted on its own files, without the kubelet's restarts and their growing backoff. Programs on a node run as with
`kubectl exec`. Everything that belongs to a run is in its namespace, which is removed as a whole.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from laila.common.concurrency import wait_until
from laila.common.line_channel import LineChannel, Output, Program, started
from laila.errors import LabError
from laila.lab import run_registry
from laila.lab.drivers import launch
from laila.lab.drivers.base import (
    DOWN,
    Capabilities,
    Driver,
    ExitStatus,
    Files,
    NodeAddress,
    NodeState,
    record,
    require_state,
    starting_node,
)
from laila.lab.drivers.capabilities import (
    Agents,
    Clocks,
    Disks,
    DiskThrottling,
    Mounts,
    Packets,
    Pausing,
    Pods,
    ResourceLimits,
    StateDisks,
)
from laila.lab.drivers.kubernetes import objects
from laila.lab.drivers.kubernetes.capabilities import PodAgents, PodPackets
from laila.lab.drivers.kubernetes.cluster import Cluster, PodProgram
from laila.lab.drivers.kubernetes.objects import CODE_DIR, CONTAINER
from laila.lab.drivers.kubernetes.placement import PodPlacement
from laila.lab.drivers.supervised import (
    SupervisedFiles,
    SupervisedNodes,
    SupervisorClient,
    SupervisorGone,
    programs,
    with_marks,
)
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import Topology

POD_START_TIMEOUT = 180.0
"""Seconds that a pod may take to start: it needs a machine, the image and its volumes."""
SCHEDULING_TIMEOUT = 45.0
"""Seconds that a pod may remain unscheduled. An autoscaling cluster can take longer; the start then fails."""
NAMESPACE_REMOVAL_TIMEOUT = 120.0
_NO_DISKS = (
    "the disk behind a claim cannot be filled or lose power for one node; use --driver docker or process"
)
_UNSUPPORTED: Capabilities = {
    Mounts: "a debug container cannot see the mounts of the node's container; use --driver docker",
    Disks: _NO_DISKS,
    StateDisks: _NO_DISKS,
    DiskThrottling: _NO_DISKS,
    Clocks: "a pod uses its machine's clock, which the lab does not change; use --driver docker or process",
    ResourceLimits: "the limits of a running pod are set by its StatefulSet; use --driver docker or process",
}


def check(topology: Topology) -> None:
    """Raise LabError if the cluster is unreachable, permissions are missing, or a shared volume has no class."""
    spec = topology.cluster
    with contextlib.closing(Cluster(spec.context, spec.kubeconfig)) as cluster:
        if reason := cluster.unavailable_reason():
            raise LabError(f"the kubernetes driver cannot work here: {reason}")
        if topology.volumes and not spec.shared_class:
            raise LabError(
                "the nodes share a volume, and a cluster does not say which of its storage classes can do that: pass "
                "one that supports ReadWriteMany to --shared-class (`kubectl get storageclass` lists them all)"
            )


class KubernetesDriver(Driver):
    """Runs each node in a pod of a Kubernetes cluster."""

    name = "kubernetes"

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        spec, facts = topology.cluster, run.facts
        self.cluster = Cluster(
            str(facts.get("context") or spec.context), str(facts.get("kubeconfig") or spec.kubeconfig)
        )
        self.namespace = objects.namespace_name(run.run_id)
        self._supervisors = {
            name: SupervisorClient(name, partial(self._start_supervisor, name)) for name in topology.all_names
        }
        self._nodes = SupervisedNodes(self, self._request, self._spawn)
        self._placement = PodPlacement(self.cluster, run, self.namespace, self._has_claims, self._disconnect)
        self._capabilities = {
            Pausing: self._nodes,
            Pods: self._placement,
            Agents: PodAgents(self, self.cluster, self._get_pod),
            Packets: PodPackets(self.cluster, self._pod_ips),
            **_UNSUPPORTED,
        }

    # -- the run

    def prepare(self) -> None:
        create, run, spec = self.cluster.create, self.run, self.topology.cluster
        record(self, context=self.cluster.context, kubeconfig=self.cluster.paths(), namespace=self.namespace)
        create(objects.namespace(run, run_registry.home_id(make=True)))
        contents = launch.RunFiles()
        for node in self.topology.all_nodes:
            create(objects.node_files(run, node.name, contents.of(node)))
        create(objects.service(run, self.topology))
        create(objects.code(run, {name: text.encode() for name, text in programs().items()}))
        for shared in (objects.service_account, objects.policy, objects.budget):
            create(shared(run))
        state_class = self._state_class()
        for node in self.topology.all_nodes if state_class else ():
            create(objects.claim(run, f"state-{node.name}", "ReadWriteOnce", objects.STATE_SIZE, state_class))
        caveats = {}
        for volume in self.topology.volumes:
            if volume.read_only_of:
                continue
            size = f"{volume.size_mib}Mi" if volume.size_mib else "1Gi"
            create(objects.claim(run, f"volume-{volume.name}", "ReadWriteMany", size, spec.shared_class))
            if volume.size_mib:
                caveats[volume.name] = "most clusters do not enforce the size of a claim"
        record(self, claimed=bool(state_class), volume_caveats=caveats)

    def _has_claims(self) -> bool:
        """Whether the nodes' state is on claims, which outlive pods; before `prepare`, whether it will be."""
        claimed = self.run.facts.get("claimed")
        return bool(self._state_class() if claimed is None else claimed)

    def _state_class(self) -> str:
        return self.topology.cluster.storage_class or self.cluster.default_class()

    def remove(self) -> list[str]:
        self._disconnect(*self.topology.all_names)
        self._placement.uncordon()
        if self._find_namespace() is None:
            return self.leftovers()
        core, selector = self.cluster.core, {"label_selector": f"{objects.RUN_LABEL}={self.run.run_id}"}
        delete = partial(self.cluster.find, "remove the objects of this run")
        delete(self.cluster.apps.delete_collection_namespaced_stateful_set, self.namespace, **selector)
        delete(core.delete_collection_namespaced_pod, self.namespace, grace_period_seconds=0, **selector)
        delete(core.delete_namespace, self.namespace)
        wait_until(lambda: self._find_namespace() is None, NAMESPACE_REMOVAL_TIMEOUT, interval=0.3)
        return self.leftovers()

    def leftovers(self) -> list[str]:
        cordoned = [f"cordoned machine {machine}" for machine in self._placement.cordoned()]
        if self._find_namespace() is None:
            return cordoned
        core, found = self.cluster.core, [f"namespace {self.namespace}", *cordoned]
        kinds: dict[str, Callable[..., Any]] = {
            "pod": core.list_namespaced_pod,
            "StatefulSet": self.cluster.apps.list_namespaced_stateful_set,
            "secret": core.list_namespaced_secret,
            "claim": core.list_namespaced_persistent_volume_claim,
        }
        selector = f"{objects.RUN_LABEL}={self.run.run_id}"
        for kind, list_objects in kinds.items():
            listed = self.cluster.find(
                f"list each {kind}", list_objects, self.namespace, label_selector=selector
            )
            found += [
                f"{kind} {self.namespace}/{item.metadata.name}" for item in (listed.items if listed else ())
            ]
        return sorted(found)

    def _find_namespace(self) -> Any | None:
        return self.cluster.find("find its namespace", self.cluster.core.read_namespace, self.namespace)

    def describe(self) -> dict[str, str]:
        listed = self.cluster.find("list its machines", self.cluster.core.list_node)
        machines = [machine.status.node_info for machine in (listed.items if listed else ())]
        runtimes = ", ".join(sorted({machine.container_runtime_version for machine in machines}))
        storage = (
            "claims" if self.run.facts.get("claimed") else "directories that are deleted with their pods"
        )
        return {
            "nodes are": "pods",
            "cluster": f"{self.cluster.where}, Kubernetes {self.cluster.version()}",
            "machines": f"{len(machines)}: {runtimes}",
            "image": ", ".join(self.topology.images),
            "kernel": ", ".join(sorted({machine.kernel_version for machine in machines})),
            "state is on": storage if "claimed" in self.run.facts else "claims, if there is a storage class",
        }

    def close(self) -> None:
        self._disconnect(*self.topology.all_names)
        self.cluster.close()

    # -- nodes

    def start(self, name: str) -> None:
        if require_state(self, name, DOWN, "start") is NodeState.ABSENT:
            claimed = bool(self.run.facts.get("claimed"))
            self.cluster.create(objects.stateful_set(self.run, self.topology, name, claimed=claimed))
        self._wait_for_pod(name)
        with starting_node(self):
            if NodeState(self._request(name, "state")["state"]) in DOWN:  # a new pod starts its node itself
                self._request(name, "start", command=[], environment={})

    def stop(self, name: str, grace: float = 10.0) -> int:
        return self._nodes.stop(name, grace)

    def kill(self, name: str) -> None:
        self._nodes.kill(name)

    def state(self, name: str) -> NodeState:
        self.topology.node(name)
        if "namespace" not in self.run.facts:
            return NodeState.ABSENT
        for _ in range(2):  # a connection can be lost while its pod keeps running
            if not self._supervisor(name).connected and not objects.is_running(
                self._find_pod(name), CONTAINER
            ):
                break
            with contextlib.suppress(SupervisorGone):
                return NodeState(self._request(name, "state")["state"])
        read = self.cluster.apps.read_namespaced_stateful_set
        stateful_set = self.cluster.find(f"find {name}", read, name, self.namespace)
        return NodeState.ABSENT if stateful_set is None else NodeState.EXITED

    def exit_status(self, name: str) -> ExitStatus:
        return self._nodes.exit_status(name)

    def main_pid(self, name: str) -> int:
        return self._nodes.main_pid(name)

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        """Includes the logs of the pods that this run has replaced. There are never timestamps."""
        self.topology.node(name)
        return self._placement.logs(name) if "namespace" in self.run.facts else b""

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(self._pod_ips(name)[0], self.topology.node(name).ports)

    def peer_address(self, name: str, seen_from: str = "") -> str:
        self.topology.node(name)
        return objects.peer_address(self.topology, name)

    def reach(self, name: str, port: int) -> str:
        """Always raises LabError, with the command that forwards the port."""
        pod = objects.pod_name(self.topology.node(name).name)
        forward = f"kubectl -n {self.namespace} port-forward {pod} {port}"
        raise LabError(f"{name} is reachable only inside the cluster; forward its port with `{forward}`")

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        return self._nodes.exec(name, argv, timeout)

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return self._nodes.open(name, argv)

    @property
    def files(self) -> Files:
        return SupervisedFiles(
            self, self._request, lambda name: launch.container_state(self.topology.node(name))
        )

    # -- pods

    def _find_pod(self, name: str) -> Any | None:
        return self._placement.read_pod(self.topology.node(name).name)

    def _get_pod(self, name: str) -> Any:
        """The pod of a node. Raises LabError if there is none."""
        if (pod := self._find_pod(name)) is None:
            if self.state(name) is NodeState.ABSENT:
                raise LabError(f"{name} was never started")
            raise LabError(f"{name} currently has no pod")
        return pod

    def _pod_ips(self, name: str) -> tuple[str, ...]:
        if not (ips := objects.ips(self._get_pod(name))):
            raise LabError(f"{name} has no address yet: {objects.progress(self._find_pod(name))}")
        return ips

    def _wait_for_pod(self, name: str) -> None:
        """Wait until the pod's container is running. Raises LabError with the reason if it does not start."""
        began = time.monotonic()
        while True:
            pod = self._find_pod(name)
            if objects.is_running(pod, CONTAINER):
                return
            if failure := "" if pod is None else objects.start_failure(pod, CONTAINER):
                raise LabError(f"{name} does not start: {failure}")
            waited, progress = time.monotonic() - began, objects.progress(pod)
            unscheduled = progress.startswith("it has no machine")
            if waited > (SCHEDULING_TIMEOUT if unscheduled else POD_START_TIMEOUT):
                raise LabError(f"{name} did not start within {waited:.0f} s: {progress}")
            time.sleep(0.2)

    # -- supervisors

    def _supervisor(self, name: str) -> SupervisorClient:
        return self._supervisors[self.topology.node(name).name]

    def _request(self, name: str, op: str, **fields: Any) -> dict[str, Any]:
        return self._supervisor(name).request(op, node=name, **fields)

    def _spawn(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        return started(self._run_supervisor(name, marks, ["beside", name, *argv], stdin))

    def _start_supervisor(self, name: str) -> Program:
        if not objects.is_running(pod := self._find_pod(name), CONTAINER):
            raise LabError(objects.progress(pod))
        return self._run_supervisor(name, {}, ["serve"], stdin=True)

    def _run_supervisor(
        self, name: str, marks: Mapping[str, str], arguments: Sequence[str], stdin: bool
    ) -> Program:
        """Start the supervisor script in the node's pod."""
        argv = with_marks(marks, ["python3", "-BIS", f"{CODE_DIR}/supervisor.py", *arguments])
        kill = partial(self._supervisor(name).request, "end", token=marks.get(supervisor.TOKEN, ""))
        container = (self.namespace, objects.pod_name(name), CONTAINER)
        return PodProgram(self.cluster, container, argv, kill, stdin=stdin)

    def _disconnect(self, *names: str) -> None:
        """Close the connections to these nodes' supervisors. The next request reconnects."""
        for name in names:
            self._supervisor(name).close()
