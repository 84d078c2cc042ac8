"""The helpers that inject faults: one on each machine that runs a node.

A helper sees its machine's processes, and so can signal a container and enter the network of its pod, whatever the
image. The nodes' pods are not changed. Only the Pod Security level `privileged` admits such a helper.
"""

from __future__ import annotations

import contextlib
import threading
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.cluster import error_summary, helper_image, spec_of
from laila.lab.drivers.kubernetes.helpers import DIRECTORY, PERMISSIONS, HelperPods
from laila.lab.drivers.kubernetes.manifests import ClusterTools, Object
from laila.lab.drivers.kubernetes.namespace import ENFORCE, RUN_LABEL
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.drivers.remote_program import remote_program
from laila.lab.remote import program
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.system.runtime.concurrency import in_parallel, wait_until

PROCESS_AGENT = ("python3", program.OPTIONS, f"{DIRECTORY}/{program.ARCHIVE}", program.PROCESS_AGENT)
POLICY_PERMISSIONS = tuple((verb, "networking.k8s.io", "networkpolicies") for verb in ("list", "create"))
_CAPABILITIES = ["KILL", "SYS_PTRACE", "SYS_ADMIN", "NET_ADMIN", "NET_RAW"]
"""The Linux capabilities of a helper. SYS_ADMIN enters a network namespace. Older versions of iptables need NET_RAW."""
_POD_SECURITY = "violates PodSecurity"


class MachineHelpers:
    """Starts the helpers when the first fault needs one. Thread-safe. Methods raise LabError."""

    def __init__(self, driver: Driver, pods: NodePods, helpers: HelperPods) -> None:
        self.helpers = helpers
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self._spec = spec_of(driver.topology)
        self._admitting = threading.Lock()
        self._obstacle: str | None = None
        self._started = False

    def why_unusable(self) -> str:
        """Say why the cluster would not run a helper, and what to do; empty if it would. Changes nothing."""
        reason = self._pods.denied([*PERMISSIONS, ("create", "", "pods")])
        if not reason and (self._driver.borrowed or self._driver.run.facts.get("installed")):
            if self._obstacle is None:
                self._obstacle = self._admission_obstacle()
            reason = self._obstacle
        return reason and f"it needs a privileged helper pod, but {reason}"

    def _admission_obstacle(self) -> str:
        refusal = self._refusal()
        if _POD_SECURITY not in refusal:
            return refusal and f"the cluster refuses that: {refusal}"
        namespace = self._pods.namespace
        forbids = f"the Pod Security level of the namespace {namespace} forbids that"
        if self._pods.denied([("patch", "", "namespaces")]):
            return (
                f"{forbids}: ask for `kubectl label --overwrite namespace {namespace} {ENFORCE}=privileged`"
            )
        if self._driver.borrowed and not self._spec.relabel:
            return (
                f"{forbids}: set `relabel = true` in [kubernetes] to lift the level while a helper is created"
            )
        return ""

    def _refusal(self) -> str:
        """Ask for a helper in a dry run, because the cluster's defaults and webhooks decide too, not only labels."""
        pod = self._template("")
        create = self._cluster.core.create_namespaced_pod
        pod["metadata"]["generateName"] = "laila-lab-"
        try:
            self._cluster.request("admit a helper", create, self._pods.namespace, pod, dry_run="All")
        except LabError as error:
            if self._cluster.status(error) not in (400, 403, 422):
                raise
            return error_summary(error.__cause__ or error)
        return ""

    def of(self, name: str) -> str:
        """Return the helper on the machine of a node."""
        if reason := self.why_unusable():
            raise Unsupported(f"cannot inject a fault into {name}: {reason}")
        if not self._started:  # all at once, so that a fault hits several nodes in quick succession
            pods = filter(pod_status.is_ready, map(self._pods.find, self._driver.topology.names))
            in_parallel(self.on, {pod.spec.node_name for pod in pods if pod})
            self._started = True
        if not (machine := self._pods.get(name).spec.node_name):
            raise LabError(f"the pod of {name} has no machine yet")
        return self.on(machine)

    def on(self, machine: str) -> str:
        """Return the helper on a machine."""
        try:
            return self.helpers.ensure(
                f"faults on {machine}",
                partial(self._create, machine),
                {program.ARCHIVE: remote_program(relay=True)},
            )
        except LabError as error:
            if "ImagePull" not in str(error):
                raise
            advice = "`laila lab image faults` builds it, and `helper_image` in [kubernetes] names it"
            raise LabError(f"{error}; {advice}") from error

    def _template(self, machine: str) -> Object:
        pod = self.helpers.template(f"faults on {machine}", helper_image(self._spec))
        pod["spec"] |= {"nodeName": machine, "hostPID": True, "tolerations": [{"operator": "Exists"}]}
        pod["spec"]["containers"][0]["securityContext"] = {
            "runAsUser": 0,
            "capabilities": {"drop": ["ALL"], "add": _CAPABILITIES},
            "appArmorProfile": {"type": "Unconfined"},  # the default one may trace only its like
        }
        return pod

    def _create(self, machine: str) -> None:
        with self._admitting, contextlib.ExitStack() as undo:
            if (self._spec.relabel or not self._driver.borrowed) and _POD_SECURITY in self._refusal():
                self._lift_level(undo)
            job = self.helpers.create(self._template(machine))
        if not self._pods.denied(POLICY_PERMISSIONS):
            self._admit_probes(job)

    # -- Pod Security, which is checked only when a pod is created

    def _lift_level(self, undo: contextlib.ExitStack) -> None:
        namespace = self._cluster.request(
            "find the namespace", self._cluster.core.read_namespace, self._pods.namespace
        )
        level = (namespace.metadata.labels or {}).get(ENFORCE)
        if level != "privileged":  # otherwise another run has just lifted it, and will restore it
            record(self._driver, original_labels={ENFORCE: level})
            label = f"{ENFORCE}={level}" if level else f"{ENFORCE}-"
            restore = "label", "--overwrite", "namespace", self._pods.namespace, label
            undo.callback(ClusterTools(self._cluster).kubectl_after_crash(*restore).close)
            undo.callback(self.restore_level)
            self._label({ENFORCE: "privileged"})
        wait_until(lambda: not self._refusal(), 10.0)

    def restore_level(self) -> None:
        """Give the namespace its own Pod Security level again, if this run has lifted it."""
        if labels := self._driver.run.facts.get("original_labels"):
            self._label(labels)
            record(self._driver, original_labels={})

    def _label(self, labels: dict[str, str | None]) -> None:
        body = {"metadata": {"labels": labels}}
        self._cluster.find(
            "label the namespace", self._cluster.core.patch_namespace, self._pods.namespace, body
        )

    # -- network policies

    def _admit_probes(self, job: Any) -> None:
        """Let the proofs of network faults pass the namespace's policies, for as long as this Job exists.

        Each new policy selects the same pods and directions as an existing one, so it isolates no further pod.
        """
        cluster = self._cluster
        ports = [
            {"protocol": protocol, "port": PROBE_PORTS[0], "endPort": PROBE_PORTS[-1]}
            for protocol in ("TCP", "UDP")
        ]
        request = cluster.networking.list_namespaced_network_policy
        for policy in self._pods.list_objects("policies", request, label_selector=f"!{RUN_LABEL}"):
            spec = {
                "podSelector": cluster.api.sanitize_for_serialization(policy.spec.pod_selector) or {},
                "policyTypes": policy.spec.policy_types,
                "ingress": [{"from": [{"podSelector": {}}], "ports": ports}],
                "egress": [{"to": [{"podSelector": {}}], "ports": ports}],
            }
            self.helpers.add_policy(job, spec)
