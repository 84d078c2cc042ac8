"""Shows that a cluster enforces NetworkPolicies. Every cluster accepts them, and many ignore them.

One pod listens, and a second one connects to it again and again. Once that has worked, the lab forbids all egress, and
it must stop working. A third pod then connects as soon as it starts, because some clusters apply a policy to a new pod
only after a while. That is enough for a backup to be uploaded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.confinement import WAIVER
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.manifests import Object
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.system.runtime.concurrency import wait_until

_START_TIMEOUT = 180.0
EFFECT_TIMEOUT = 30.0
_NOBODY = 65534
_LISTEN = """
import socket
server = socket.create_server(("", 8000), family=socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET,
                              dualstack_ipv6=socket.has_dualstack_ipv6())
print(open("/etc/resolv.conf").read(), "\\nlistening", flush=True)
while True:
    server.accept()[0].close()
"""
_CONNECTS = """
import socket, sys, time
def connects():
    try:
        socket.create_connection((sys.argv[1], 8000), 1).close()
    except OSError:
        return False
    return True
"""
_WATCH = f"""{_CONNECTS}
while not connects():
    time.sleep(0.1)
print("open", flush=True)
while connects() or connects():
    time.sleep(0.1)
print("closed", flush=True)
"""
_AT_ONCE = f"""{_CONNECTS}
print("tried:", "open" if connects() else "closed", flush=True)
"""


class EnforcementProof:
    """The three pods, in a namespace that has no others yet. Their image needs Python."""

    def __init__(
        self, pods: NodePods, image: str, labels: Mapping[str, str], pull_secrets: Sequence[Object]
    ) -> None:
        self._pods = pods
        self._cluster = pods.cluster
        self._image = image
        self._labels = labels
        self._pull_secrets = pull_secrets

    def run(self, forbid_egress: Callable[[], None]) -> str:
        """Call `forbid_egress`, and see its effect. Returns the `resolv.conf` of a pod. Raises LabError."""
        try:
            return self._run(forbid_egress)
        except LabError as error:
            advice = ""
            if "ImagePull" in str(error):
                advice = (
                    "; `laila lab image faults` builds its image, and `helper_image` in [kubernetes] names it"
                )
            raise LabError(
                f"the lab cannot keep the copy from reaching your real systems, so it has installed nothing: {error}"
                f"{advice}; {WAIVER}"
            ) from error

    def _run(self, forbid_egress: Callable[[], None]) -> str:
        listener = self._start("laila-lab-listener", _LISTEN)
        resolver = self._require_output(listener, "listening", "a pod of the lab did not listen")
        address = listener.status.pod_ip
        watcher = self._start("laila-lab-watcher", _WATCH, address)
        self._require_output(watcher, "open", "two pods do not reach each other even without a NetworkPolicy")
        forbid_egress()
        self._require_output(
            watcher, "closed", "the cluster does not enforce NetworkPolicies; use one that does"
        )
        newcomer = self._start("laila-lab-newcomer", _AT_ONCE, address)
        if "open" in self._require_output(newcomer, "tried:", "a pod of the lab did not try to connect"):
            raise LabError(
                "the cluster lets a new pod connect before it applies NetworkPolicies; use one that applies them first"
            )
        if not pod_status.is_running(self._pods.named(listener.metadata.name), "probe"):
            raise LabError("the pod that should accept connections has ended")
        for pod in (listener, watcher, newcomer):
            delete = self._cluster.core.delete_namespaced_pod
            self._cluster.find(
                "delete a pod", delete, pod.metadata.name, self._pods.namespace, grace_period_seconds=0
            )
        return resolver

    def _start(self, name: str, program: str, *arguments: str) -> Any:
        """Start a pod that the restricted Pod Security level admits, and return it once its program has begun."""
        container = {
            "name": "probe",
            "image": self._image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["python3", "-BISc", program, *arguments],
            "resources": {"limits": {"cpu": "1", "memory": "64Mi"}, "requests": {"cpu": "10m"}},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        }
        spec = {
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "imagePullSecrets": self._pull_secrets,
            "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}],
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": _NOBODY,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "containers": [container],
        }
        self._create({"metadata": {"name": name, "labels": self._labels}, "spec": spec})
        return self._pods.wait(
            lambda: self._pods.named(name),
            lambda pod: pod.status.phase != "Pending" and bool(pod.status.pod_ip),
            name,
            "the pod that tests the cluster's NetworkPolicies did not start",
            _START_TIMEOUT,
        )

    def _create(self, pod: Object) -> None:
        """A new namespace admits no pod until it has its service account."""
        core = self._cluster.core
        namespace = self._pods.namespace
        wait_until(
            lambda: self._cluster.find(
                "find an account", core.read_namespaced_service_account, "default", namespace
            ),
            EFFECT_TIMEOUT,
            interval=0.1,
        )
        self._cluster.request("create a pod", core.create_namespaced_pod, namespace, pod)

    def _require_output(self, pod: Any, word: str, problem: str) -> str:
        def output() -> str:
            read = self._cluster.core.read_namespaced_pod_log
            return str(self._cluster.request("read a log", read, pod.metadata.name, self._pods.namespace))

        if not wait_until(lambda: word in output(), EFFECT_TIMEOUT, interval=0.2):
            raise LabError(problem)
        return output()
