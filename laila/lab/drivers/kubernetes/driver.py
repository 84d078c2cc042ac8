"""The kubernetes driver: nodes are the pods of a chart or manifests that it installs, or of an existing namespace.

Probes, budgets and hooks decide whether data survives, so the lab runs the user's own manifests, through `helm` and
`kubectl`. The cluster starts and restarts the pods. Whatever else the lab needs there runs in helper pods.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import (
    ALIVE,
    Capabilities,
    Driver,
    ExitStatus,
    Files,
    NodeAddress,
    NodeChange,
    NodeState,
    announce,
    record,
    require_state,
    starting_node,
)
from laila.lab.drivers.capabilities import (
    Agents,
    Clients,
    Clocks,
    Disks,
    DiskThrottling,
    Killing,
    Mounts,
    Packets,
    Pausing,
    Pods,
    Relays,
    ResourceLimits,
    Restarts,
    SdkOutput,
    Shells,
    StateDisks,
)
from laila.lab.drivers.clients import LocalPrograms
from laila.lab.drivers.confinement import Confinement
from laila.lab.drivers.deployment import Deployment
from laila.lab.drivers.kubernetes.capabilities import PodAgents, PodPackets, PodRelays
from laila.lab.drivers.kubernetes.clients import ClientPod, PodClients
from laila.lab.drivers.kubernetes.cluster import Cluster, PodProgram, spec_of, write_file
from laila.lab.drivers.kubernetes.containers import PodContainers, PodSignals
from laila.lab.drivers.kubernetes.deployment import PodDeployment
from laila.lab.drivers.kubernetes.forwarding import PortForwards
from laila.lab.drivers.kubernetes.helpers import HelperPods
from laila.lab.drivers.kubernetes.life import PodLife
from laila.lab.drivers.kubernetes.logs import PodLogs
from laila.lab.drivers.kubernetes.machines import MachineHelpers
from laila.lab.drivers.kubernetes.namespace import RunNamespace, default_name
from laila.lab.drivers.kubernetes.neighbours import Neighbours
from laila.lab.drivers.kubernetes.placement import PodPlacement
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.drivers.kubernetes.sdk_output import PodSdkOutput
from laila.lab.drivers.life import Life
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.services import Services
from laila.lab.remote import supervisor
from laila.lab.topology import BESIDE, POD, Topology
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output, run_to_end

CONFIRM_VARIABLE = "LAILA_LAB_CONFIRM_NAMESPACE"
_OWN_NAMESPACE = tuple((verb, "", "namespaces") for verb in ("create", "get", "delete"))
_USE_PODS = (
    ("list", "", "pods"),
    ("watch", "", "pods"),
    ("get", "", "pods/log"),
    ("get", "", "pods/exec"),
    ("get", "", "pods/portforward"),
)
_USE_COMPOSE = "test that with a compose file"
_NO_DISKS = f"the disk behind a claim cannot be filled, slowed or lose power for one node; {_USE_COMPOSE}"
_UNSUPPORTED: Capabilities = {
    Mounts: f"the lab does not change the mounts of a pod; {_USE_COMPOSE}",
    Disks: _NO_DISKS,
    StateDisks: _NO_DISKS,
    DiskThrottling: _NO_DISKS,
    Clocks: f"a pod uses its machine's clock, which the lab does not change; {_USE_COMPOSE}",
    ResourceLimits: f"the limits of a pod are set by its manifest; {_USE_COMPOSE}",
}


def check(topology: Topology) -> None:
    """Raise BadConfig or LabError if the topology has no pods, the cluster is unreachable, or the user lacks rights."""
    spec = spec_of(topology)
    _check_topology(topology)
    with contextlib.closing(Cluster(spec.context, spec.kubeconfig)) as cluster:
        cluster.version()
        if spec.attach and (spec.confirmed or os.environ.get(CONFIRM_VARIABLE)) != spec.attach:
            raise BadConfig(
                f"the lab would write to the system in the namespace {spec.attach} on {cluster.where}, and inject "
                f"faults: allow that with --confirm-namespace {spec.attach}, or {CONFIRM_VARIABLE}={spec.attach}"
            )
        if not spec.attach and (reason := cluster.denied(_OWN_NAMESPACE)):
            raise LabError(f"{reason}, or install the system yourself and `attach` to its namespace")
        if reason := cluster.denied(_USE_PODS, spec.attach):
            raise LabError(f"the kubernetes driver cannot work here: {reason}")


def _check_topology(topology: Topology) -> None:
    for node in topology.nodes:
        if node.command or node.environment or node.files:
            raise BadConfig(
                f"node {node.name!r} is a pod, and cannot have a `command`, an `environment` or `files`"
            )
        if not re.fullmatch(r"(statefulset|deployment)/.+", node.workload):
            raise BadConfig(
                f'node {node.name!r} needs `workload = "statefulset/NAME"` or "deployment/NAME"; or omit [[nodes]], '
                "and choose the pods with `selector`"
            )
    client = topology.client
    if topology.source.borrowed and client and client.where == BESIDE and client.files:
        raise BadConfig('the lab copies no files into attached pods: give the client where = "pod" or "here"')


class KubernetesDriver(Driver):
    """Uses the pods of StatefulSets and Deployments as nodes."""

    name = "kubernetes"
    needs_watchdog = True

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        spec = spec_of(self.topology)
        client = self.topology.client
        self.cluster = Cluster(
            run.facts.get("context") or spec.context, run.facts.get("kubeconfig") or spec.kubeconfig
        )
        self.namespace = spec.attach or spec.namespace or default_name(run.run_id)
        self.borrowed = bool(spec.attach)
        pods = NodePods(self, self.cluster, self.namespace)
        self.pods = pods
        self._own_namespace = RunNamespace(self, pods)
        self._logs = PodLogs(self, pods)
        self._neighbours = Neighbours(self, pods)
        self._sdk_output = PodSdkOutput(self, pods)
        self._forwards = PortForwards(pods)
        self._helpers = HelperPods(self, pods)
        self._machines = MachineHelpers(self, pods, self._helpers)
        self._containers = PodContainers(self, pods, self._machines)
        self._placement = PodPlacement(self, pods)
        self._local_clients = LocalPrograms(run.run_id)
        self._client_pod = (
            ClientPod(self, client, pods, self._helpers) if client and client.where == POD else None
        )
        signals = PodSignals(self._containers, self._machines)
        packets = PodPackets(self.topology, pods, self._machines, self._forwards, self._client_pod)
        self._capabilities = {
            Clients: self._client_pod or PodClients(self, self._local_clients, pods),
            Restarts: self._containers,
            Killing: signals,
            Pausing: signals,
            Shells: PodShells(self),
            Pods: self._placement,
            Services: self._neighbours,
            Deployment: PodDeployment(self, pods, self._helpers, self._neighbours),
            Agents: PodAgents(self.topology.test_name, pods, self._machines, self._client_pod),
            SdkOutput: self._sdk_output,
            Packets: packets,
            Relays: PodRelays(packets),
            **_UNSUPPORTED,
        }
        if not self.borrowed:
            self._capabilities[Confinement] = self._own_namespace.egress
            self._capabilities[Life] = PodLife(self, pods, self._neighbours)

    # -- the run

    def prepare(self) -> None:
        """Install the manifests, upon which the cluster starts the nodes."""
        record(self, context=self.cluster.context, kubeconfig=self.cluster.paths())
        if not self.borrowed:
            self._own_namespace.install()
            record(self, installed=True)
        if self._client_pod is not None:
            self._client_pod.ensure()

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        self._logs.close()
        # Helm and clients may still be running if their controller was killed.
        supervisor.end(lambda: supervisor.marked((supervisor.RUN, self.run.run_id)))
        failures = self._placement.release()
        if self.borrowed:
            self._machines.restore_level()
            self._helpers.remove()  # which ends their holds
        else:
            self._own_namespace.remove()
        return failures + self.leftovers()

    def leftovers(self) -> list[str]:
        created = self._helpers.leftovers() if self.borrowed else self._own_namespace.leftovers()
        return created + self._placement.leftovers()

    def describe(self) -> dict[str, str]:
        spec = spec_of(self.topology)
        pods = [pod for pod in map(self.pods.find, self.topology.names) if pod is not None]
        facts = {
            "nodes are": "pods",
            "cluster": f"{self.cluster.where}, Kubernetes {self.cluster.version()}",
            "namespace": f"attached to {self.namespace}" if self.borrowed else self.namespace,
            "file": ", ".join(filter(None, (*spec.manifests, spec.kustomize, spec.chart, *spec.values))),
            "image": ", ".join(
                sorted({container.image for pod in pods for container in pod.spec.containers})
            ),
        }
        return {key: value for key, value in facts.items() if value}

    def close(self) -> None:
        self._own_namespace.egress.close()
        for part in (self._helpers, self._forwards, self._logs, self.pods, self.cluster):
            part.close()

    # -- nodes

    def start(self, name: str) -> None:
        """Start a node. It may already be running, because the cluster starts pods by itself."""
        with starting_node(self, name):
            self._containers.start(name)

    def wait_ready(self, name: str, timeout: float = 60.0) -> None:
        """Wait until a node's pod is ready. The time that the pod's probes allow is added to `timeout`."""
        self._containers.wait_ready(name, timeout)

    def stop(self, name: str, grace: float = 10.0) -> int:
        self._sdk_output.save(name)
        code = self._containers.stop(name, grace)
        announce(self, name, NodeChange.STOPPED if grace else NodeChange.KILLED)
        self._local_clients.kill(name)
        return code

    def kill(self, name: str) -> None:
        self.stop(name, grace=0.0)

    def state(self, name: str) -> NodeState:
        self.topology.node(name)
        return (
            self._containers.state(name)
            if self.borrowed or self.run.facts.get("installed")
            else NodeState.ABSENT
        )

    def exit_status(self, name: str) -> ExitStatus:
        return self._containers.exit_status(name)

    def main_pid(self, name: str) -> int:
        spec = self.pods.get(name).spec
        return 0 if spec.share_process_namespace or spec.host_pid else 1

    def logs(self, name: str, *, timestamps: bool = False) -> bytes:
        return self._logs.read(self.topology.node(name).name, timestamps=timestamps)

    def other_logs(self) -> dict[str, bytes]:
        if self.borrowed or not self.run.facts.get("installed"):
            return {}
        nodes = {pod.metadata.name for pod in map(self.pods.find, self.topology.names) if pod is not None}
        return {name: log for name, log in self._neighbours.logs().items() if name not in nodes}

    def address(self, name: str) -> NodeAddress:
        client = self.topology.client
        ports = self.topology.node(name).ports or ({"client": client.port} if client else {})
        return NodeAddress(self.pods.ips(name)[0], ports)

    def peer_address(self, name: str, seen_from: str = "") -> str:
        node = self.topology.node(name)
        return node.advertise or format_address(self.pods.dns_name(name) or self.pods.ips(name)[0], node.port)

    def reach(self, name: str, port: int) -> str:
        """Return a port of this process that leads to a node. It stays the same when the node gets another pod."""
        require_state(self, name, ALIVE, "reach")
        return self._forwards.address(name, port)

    def take_client_hint(self) -> str:
        return self._forwards.take_hint()

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        require_state(self, name, NodeState.RUNNING, "run a program on")
        return _exec(self.pods, name, argv, timeout)

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        require_state(self, name, NodeState.RUNNING, "run a program on")
        return LineChannel(PodProgram(self.cluster, self.pods.location(name), argv))

    @property
    def files(self) -> Files:
        return PodFiles(self, self.pods)


class PodShells(Shells):
    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def why_missing(self, names: Sequence[str]) -> str:
        running = [
            self._driver.topology.node(name)
            for name in names
            if self._driver.state(name) is NodeState.RUNNING
        ]
        for node in {node.workload: node for node in running}.values():
            with contextlib.suppress(LabError):
                if self._driver.exec(node.name, ["env", "sh", "-c", ":"]).code == 0:
                    continue
            return f"it runs a script in the node's container, and {node.workload} has no shell"
        return ""


class PodFiles(Files):
    """Files in pods. They are reached with the programs of the node's image, and only while its container exists."""

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        super().__init__(driver)
        self._pods = pods

    def state_path(self, name: str) -> str:
        if state := self._driver.topology.node(name).state:
            return state
        spec = self._pods.get(name).spec
        claims = {volume.name for volume in spec.volumes or () if volume.persistent_volume_claim}
        container = self._pods.container_spec(name)
        paths = [str(mount.mount_path) for mount in container.volume_mounts or () if mount.name in claims]
        if len(paths) != 1:
            mounts = ", ".join(paths) or "no claim"
            raise BadConfig(
                f"the state directory of {name} is unknown: it mounts {mounts}; set `state` in its [[nodes]]"
            )
        return paths[0]

    def read(self, name: str, path: str) -> bytes:
        output = self.exec_offline(name, ["cat", f"{self.state_path(name)}/{path}"])
        if output.code:
            raise LabError(
                f"cannot read {path} of {name}: {output.stderr.decode('utf-8', 'replace').strip()}"
            )
        return output.stdout

    def write(self, name: str, path: str, data: bytes) -> None:
        write_file(self._pods.cluster, self._pods.location(name), f"{self.state_path(name)}/{path}", data)

    def exec_offline(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        if self._driver.state(name) not in ALIVE:
            raise LabError(
                f"cannot reach the files of {name} while its container is down; to start it on a damaged file, kill "
                f"it afterwards: flip@{name}+kill@{name}:delay=5"
            )
        return _exec(self._pods, name, argv, timeout)


def _exec(pods: NodePods, name: str, argv: Sequence[str], timeout: float) -> Output:
    program = PodProgram(pods.cluster, pods.location(name), argv, stdin=False)
    return run_to_end(program, timeout, f"`{' '.join(argv)}` on {name}")
