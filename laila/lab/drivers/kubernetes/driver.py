"""Nodes as pods of a Kubernetes cluster: one namespace for each run, and in it one StatefulSet for each node.

The first process of a pod is the lab's supervisor, and the node is its child. So a node can be killed, paused
and started again on its own files, without the kubelet's restarts and their growing delays. Programs beside a node run
as with `kubectl exec`. Everything of a run is in its namespace, which is removed as a whole. Faults in packets are done
by an agent in a debug container of the pod, with NET_ADMIN. The namespace admits only restricted pods until the first
of these containers is needed.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar

from laila.common.line_channel import LineChannel, Program, started
from laila.errors import DeadlineExceeded, LabError
from laila.lab import run_registry
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    PEER_PORT,
    STATUS_PORT,
    DriverCapabilities,
    FaultCapability,
    NodeAddress,
    NodeState,
)
from laila.lab.drivers.kubernetes import objects
from laila.lab.drivers.kubernetes.cluster import Cluster, PodProgram
from laila.lab.drivers.kubernetes.objects import CODE_DIR, CONTAINER
from laila.lab.drivers.kubernetes.placing import PodPlacement
from laila.lab.drivers.supervised import (
    AGENT_LEASE,
    SupervisedDriver,
    SupervisorClient,
    SupervisorGone,
    programs,
    with_marks,
)
from laila.lab.polling import wait_until
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import Topology

POD_STARTS = 180.0
"""Seconds that a pod may take until it runs: it needs a machine, the image and its volumes."""
NO_MACHINE = 45.0
"""Seconds that a pod may be without a machine. A cluster that adds machines by itself can take longer; then the start
fails with that reason.
"""
GOES = 120.0
"""Seconds that the removal of a namespace may take."""
_NO = {
    FaultCapability.MOUNTS: "no debug container sees the mounts of a node's own container; use --driver docker",
    FaultCapability.DISK: "no disk of a claim can be cut off or filled for one node; use --driver docker or process",
    FaultCapability.CLOCK: "a pod has the clock of its machine, which is left alone; use --driver docker or process",
    FaultCapability.LIMITS: "limits of a pod that runs are left to its StatefulSet; use --driver docker or process",
}


class KubernetesDriver(SupervisedDriver):
    """See the top of this file."""

    name: ClassVar[str] = "kubernetes"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities(pods=True)
    places: ClassVar[Mapping[str, str]] = objects.PLACES

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        spec, facts = topology.cluster, run.facts
        self.cluster = Cluster(
            str(facts.get("context") or spec.context), str(facts.get("kubeconfig") or spec.kubeconfig)
        )
        self.namespace = objects.namespace_name(run.run_id)
        self._supervisors = {
            name: SupervisorClient(name, partial(self._supervise, name)) for name in topology.all_names
        }
        self._debugging: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def close(self) -> None:
        """Close the connections. The nodes go on."""
        self._disconnect(*self.topology.all_names)
        self.cluster.close()

    # -- the run

    @classmethod
    def check(cls, topology: Topology) -> None:
        spec = topology.cluster
        with contextlib.closing(Cluster(spec.context, spec.kubeconfig)) as cluster:
            if why := cluster.hindrance():
                raise LabError(f"the kubernetes driver cannot work here: {why}")
            if topology.volumes and not spec.shared_class:
                raise LabError(
                    "the nodes share a volume, and no cluster says which of its storage classes can do that: name one "
                    "with ReadWriteMany by --shared-class (`kubectl get storageclass` lists them all)"
                )

    def prepare(self) -> None:
        make, run, spec = self.cluster.create, self.run, self.topology.cluster
        self.note(context=self.cluster.context, kubeconfig=self.cluster.paths(), namespace=self.namespace)
        make(objects.namespace(run, run_registry.home_id(make=True)))
        for name, text in self._new_secrets().items():
            make(objects.secret(run, name, text))
        make(objects.code(run, {name: text.encode() for name, text in programs().items()}))
        for shared in (objects.service_account, objects.service, objects.policy, objects.budget):
            make(shared(run))
        state_class = self._state_class()
        for node in self.topology.all_nodes if state_class else ():
            make(objects.claim(run, f"state-{node.name}", "ReadWriteOnce", objects.STATE_SIZE, state_class))
        unlimited = {}
        for volume in self.topology.volumes:
            if volume.read_only_of:
                continue
            size = f"{volume.size_mib}Mi" if volume.size_mib else "1Gi"
            make(objects.claim(run, f"volume-{volume.name}", "ReadWriteMany", size, spec.shared_class))
            if volume.size_mib:
                unlimited[volume.name] = "most clusters do not hold a claim to its size"
        self.note(claimed=bool(state_class), hindrances=unlimited)

    def remove(self) -> list[str]:
        self._disconnect(*self.topology.all_names)
        self.placement.uncordon()
        if self._found_namespace() is None:
            return self.remains()
        mine = {"label_selector": f"{objects.RUN_LABEL}={self.run.run_id}"}
        gone = partial(self.cluster.find, "remove the objects of this run")
        gone(self.cluster.apps.delete_collection_namespaced_stateful_set, self.namespace, **mine)
        gone(
            self.cluster.core.delete_collection_namespaced_pod, self.namespace, grace_period_seconds=0, **mine
        )
        gone(self.cluster.core.delete_namespace, self.namespace)
        with contextlib.suppress(DeadlineExceeded):
            wait_until(lambda: self._found_namespace() is None, GOES, f"{self.namespace} to go", every=0.3)
        return self.remains()

    def remains(self) -> list[str]:
        closed = [f"cordoned machine {machine}" for machine in self.placement.cordoned()]
        if self._found_namespace() is None:
            return closed
        core, found = self.cluster.core, [f"namespace {self.namespace}", *closed]
        kinds: dict[str, Callable[..., Any]] = {
            "pod": core.list_namespaced_pod,
            "StatefulSet": self.cluster.apps.list_namespaced_stateful_set,
            "secret": core.list_namespaced_secret,
            "claim": core.list_namespaced_persistent_volume_claim,
        }
        for kind, ask in kinds.items():
            mine = f"{objects.RUN_LABEL}={self.run.run_id}"
            listed = self.cluster.find(f"list each {kind}", ask, self.namespace, label_selector=mine)
            found += [
                f"{kind} {self.namespace}/{one.metadata.name}" for one in (listed.items if listed else ())
            ]
        return sorted(found)

    # -- one node

    def start(self, name: str) -> None:
        if self.need(name, DOWN, "start") is NodeState.ABSENT:
            claimed = bool(self.run.facts.get("claimed"))
            self.cluster.create(objects.stateful_set(self.run, self.topology, name, claimed=claimed))
        self._wait_pod(name)
        with self._starting():
            if NodeState(self._ask(name, "state")["state"]) in DOWN:  # a new pod starts its node itself
                self._ask(name, "start", environment={})

    def _wait_pod(self, name: str) -> None:
        """Wait until the pod's container runs. Raises LabError with the reason when it does not start."""
        began = time.monotonic()
        while True:
            pod = self._pod(name)
            if objects.runs(pod, CONTAINER):
                return
            why = "" if pod is None else objects.trouble(pod, CONTAINER)
            waited, said = time.monotonic() - began, objects.progress(pod)
            if why:
                raise LabError(f"{name} does not start: {why}")
            if waited > POD_STARTS or (waited > NO_MACHINE and said.startswith("it has no machine")):
                raise LabError(f"{name} did not start within {waited:.0f} s: {said}")
            time.sleep(0.2)

    def state(self, name: str) -> NodeState:
        self.node(name)
        if "namespace" not in self.run.facts:
            return NodeState.ABSENT
        for _ in range(2):  # a connection can end while its pod goes on
            if not self._supervisor(name).connected and not objects.runs(self._pod(name), CONTAINER):
                break
            with contextlib.suppress(SupervisorGone):
                return NodeState(self._ask(name, "state")["state"])
        find = self.cluster.apps.read_namespaced_stateful_set
        there = self.cluster.find(f"find {name}", find, name, self.namespace)
        return NodeState.ABSENT if there is None else NodeState.EXITED

    def logs(self, name: str) -> bytes:
        """See Driver.logs. Includes the logs of pods that this run has replaced."""
        self.node(name)
        return self.placement.logs(name) if "namespace" in self.run.facts else b""

    def address(self, name: str) -> NodeAddress:
        """See Driver.address. The address is in the cluster's own network, which this machine may not reach."""
        return NodeAddress(self.ips(name)[0], PEER_PORT, STATUS_PORT)

    def door(self, name: str, seen_from: str = "") -> str:
        self.node(name)
        return objects.door(name)

    def reach(self, name: str, port: int) -> str:
        """Always raises LabError, with the command that forwards the port."""
        pod = objects.pod_name(self.node(name).name)
        forward = f"kubectl -n {self.namespace} port-forward {pod} {port}"
        raise LabError(f"{name} is reached inside the cluster alone; let `{forward}` bring its port here")

    # -- for faults

    @cached_property
    def placement(self) -> PodPlacement:
        return PodPlacement(self.cluster, self.run, self.namespace, self._claimed, self._disconnect)

    def _claimed(self) -> bool:
        """Whether the nodes' states are on claims, which outlive pods; before `prepare`, whether they will be."""
        known = self.run.facts.get("claimed")
        return bool(self._state_class() if known is None else known)

    def _state_class(self) -> str:
        return self.topology.cluster.storage_class or self.cluster.default_class()

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        return {FaultCapability.PACKETS: lambda: self._no_packets, **_NO}

    @cached_property
    def _no_packets(self) -> str:
        """Why this user may not make debug containers; empty when that is allowed."""
        why = self.cluster.denied([("patch", "", "pods/ephemeralcontainers"), ("patch", "", "namespaces")])
        return (
            why and f"faults in packets need a debug container with NET_ADMIN: {why}, or use --driver docker"
        )

    def ips(self, name: str) -> tuple[str, ...]:
        """See Driver.ips. The addresses of the node's pod."""
        found = objects.ips(self._living(name))
        if not found:
            raise LabError(f"{name} has no address yet: {objects.progress(self._pod(name))}")
        return found

    def agent(self, name: str) -> LineChannel:
        """See Driver.agent. The agent has a lease of ten seconds, so its faults also end when the controller is
        gone.
        """
        self.need(name, ALIVE, "start a fault agent for")
        if why := self.lever(FaultCapability.PACKETS):
            raise LabError(f"no fault agent for {name}: {why}")
        with self._debugging[name]:
            container = self._debug(name)
        argv = ["python3", "-I", f"{CODE_DIR}/agent.py", "--lease", f"{AGENT_LEASE:g}"]
        return LineChannel(
            PodProgram(self.cluster, (self.namespace, objects.pod_name(name), container), argv)
        )

    def _debug(self, name: str) -> str:
        """The name of a running debug container in the node's pod. It is made when there is none."""
        pod = self._living(name)
        known = [one.name for one in pod.spec.ephemeral_containers or ()]
        for one in known:
            if objects.runs(pod, one):
                return str(one)
        label = {"metadata": {"labels": {objects.ENFORCE: "privileged"}}}
        self.cluster.ask("admit a debug container", self.cluster.core.patch_namespace, self.namespace, label)
        made = f"{objects.AGENT}-{len(known) + 1}"
        body = {"spec": {"ephemeralContainers": [objects.agent(made)]}}
        self.cluster.ask(
            f"put a debug container beside {name}",
            self.cluster.core.patch_namespaced_pod_ephemeralcontainers,
            objects.pod_name(name),
            self.namespace,
            body,
        )

        def works() -> bool:
            pod = self._living(name)
            if why := objects.trouble(pod, made):
                raise LabError(f"no fault agent for {name}, because its image {objects.AGENT_IMAGE}: {why}")
            return objects.runs(pod, made)

        wait_until(works, 120.0, f"the debug container of {name}", every=0.2)
        return made

    # -- beside a node

    def _beside(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        return started(self._program(name, marks, ["beside", name, *argv], stdin))

    def _program(self, name: str, marks: Mapping[str, str], words: Sequence[str], stdin: bool) -> Program:
        """Start the supervisor's program in the node's pod."""
        argv = with_marks(marks, ["python3", "-BIS", f"{CODE_DIR}/supervisor.py", *words])
        end = partial(self._supervisor(name).ask, "end", token=marks.get(supervisor.TOKEN, ""))
        where = (self.namespace, objects.pod_name(name), CONTAINER)
        return PodProgram(self.cluster, where, argv, end, stdin=stdin)

    def describe(self) -> dict[str, str]:
        listed = self.cluster.find("list its machines", self.cluster.core.list_node)
        facts = [one.status.node_info for one in (listed.items if listed else ())]
        kept = "claims" if self.run.facts.get("claimed") else "directories that go with their pods"
        return {
            "nodes are": "pods",
            "cluster": f"{self.cluster.where}, Kubernetes {self.cluster.version()}",
            "machines": f"{len(facts)}: {', '.join(sorted({one.container_runtime_version for one in facts}))}",
            "image": ", ".join(self.topology.images),
            "kernel": ", ".join(sorted({one.kernel_version for one in facts})),
            "state lies on": kept if "claimed" in self.run.facts else "claims where there is a storage class",
        }

    # -- inside

    def _ask(self, name: str, op: str, **words: Any) -> dict[str, Any]:
        return self._supervisor(name).ask(op, node=name, **words)

    def _supervisor(self, name: str) -> SupervisorClient:
        return self._supervisors[self.node(name).name]

    def _supervise(self, name: str) -> Program:
        if not objects.runs(pod := self._pod(name), CONTAINER):
            raise LabError(objects.progress(pod))
        return self._program(name, {}, ["serve"], stdin=True)

    def _disconnect(self, *names: str) -> None:
        """Close the connections to these nodes' supervisors. The next request connects again."""
        for name in names:
            self._supervisor(name).close()

    def _pod(self, name: str) -> Any | None:
        return self.placement.read_pod(self.node(name).name)

    def _living(self, name: str) -> Any:
        """The pod of a node. Raises LabError when there is none."""
        if (pod := self._pod(name)) is None:
            if self.state(name) is NodeState.ABSENT:
                raise LabError(f"{name} was never started")
            raise LabError(f"{name} has no pod now")
        return pod

    def _found_namespace(self) -> Any | None:
        return self.cluster.find("find its namespace", self.cluster.core.read_namespace, self.namespace)
