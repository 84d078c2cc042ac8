"""The lab's own pods in the nodes' namespace. They remove themselves if the lab dies.

Each is the pod of a Job that the cluster deletes as soon as it has finished. Its first process only counts the seconds
since the lab's last heartbeat. Programs run next to it, as with `kubectl exec`. The Jobs own whatever else the lab
adds, so that is deleted with them.

Faults come from one helper pod per machine, not from debug containers. Both need the privileged Pod Security level. But
the roles `edit` and `admin` may not add debug containers, a debug container stays in its pod's spec, it cannot send
SIGKILL to PID 1, and it dies with the container whose processes it sees. The price is a pod that is as powerful as root
on its machine.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.cluster import PodProgram, write_file
from laila.lab.drivers.kubernetes.manifests import Object
from laila.lab.drivers.kubernetes.namespace import RUN_LABEL, run_labels
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.system.line_channel import run_to_end
from laila.system.runtime.concurrency import in_parallel, wait_until

PERMISSIONS = tuple((verb, "batch", "jobs") for verb in ("create", "list", "patch", "delete"))
CONTAINER = "helper"
DIRECTORY = "/laila-lab"
LEASE = 25
"""Seconds without a heartbeat after which a helper exits. By then, fault agents have undone their faults."""
START_TIMEOUT = 180.0
_LIMITS = {"cpu": "500m", "memory": "512Mi"}
_PURPOSE = "laila.lab/purpose"
_COUNTDOWN = f"""
cd {DIRECTORY}; trap ': > stop; exit 0' TERM; idle=0
while [ $idle -lt {LEASE} ]; do
  sleep 1; idle=$((idle + 1))
  if [ -s alive ] || [ -e persistent ]; then : > alive; idle=0; fi
done
: > stop
"""
_HEARTBEAT = f'cd {DIRECTORY}; while read -r file; do echo > "$file"; done'


class HelperPods:
    """Starts helpers on demand, and keeps them alive. Thread-safe. Methods raise LabError.

    A helper has a `purpose`, such as "the clients", by which other commands of the same run find it.
    """

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self._in_use: dict[str, str] = {}
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        self._closed = threading.Event()

    def template(self, purpose: str, image: str) -> Object:
        """Return the pod of a helper, for the caller to add its privileges and mounts."""
        container = {
            "name": CONTAINER,
            "image": image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-c", _COUNTDOWN],
            "workingDir": DIRECTORY,
            "env": [{"name": "HOME", "value": DIRECTORY}],
            "volumeMounts": [{"name": "lab", "mountPath": DIRECTORY}],
            "resources": {"requests": {"cpu": "100m", "memory": "32Mi"}, "limits": self._required_limits()},
        }
        nodes = filter(None, map(self._pods.find, self._driver.topology.names))
        pull_secrets = {reference.name for pod in nodes for reference in pod.spec.image_pull_secrets or ()}
        return {
            "metadata": {"labels": run_labels(self._driver.run), "annotations": {_PURPOSE: purpose}},
            "spec": {
                "restartPolicy": "Never",
                "automountServiceAccountToken": False,
                "enableServiceLinks": False,
                "terminationGracePeriodSeconds": 2,
                "imagePullSecrets": [{"name": name} for name in sorted(pull_secrets)],
                "containers": [container],
                "volumes": [{"name": "lab", "emptyDir": {}}],
            },
        }

    def _required_limits(self) -> dict[str, str]:
        """Return the limits that a quota demands, and for which the namespace has no default."""
        if self._pods.denied([("list", "", "resourcequotas"), ("list", "", "limitranges")]):
            return {}
        quotas = self._pods.list_objects("quotas", self._cluster.core.list_namespaced_resource_quota)
        ranges = self._pods.list_objects("limit ranges", self._cluster.core.list_namespaced_limit_range)
        counted = {name for quota in quotas for name in quota.spec.hard or ()}
        defaults = {name for item in ranges for limit in item.spec.limits for name in limit.default or ()}
        return {name: _LIMITS[name] for name in _LIMITS.keys() - defaults if f"limits.{name}" in counted}

    def create(self, template: Object) -> Any:
        """Create a helper's Job, and return it once the cluster has admitted its pod.

        Until the lab takes the pod into use, the Job has a deadline: a pod that never starts cannot count down.
        """
        record(self._driver, helpers=True)
        name = f"laila-lab-{secrets.token_hex(4)}"
        body = {
            "metadata": {"name": name, "labels": run_labels(self._driver.run)},
            "spec": {
                "backoffLimit": 0,
                "ttlSecondsAfterFinished": 0,
                "activeDeadlineSeconds": int(START_TIMEOUT) + LEASE,
                "template": template,
            },
        }
        create = self._cluster.batch.create_namespaced_job
        job = self._cluster.request("create a helper's Job", create, self._pods.namespace, body)
        purpose = template["metadata"]["annotations"][_PURPOSE]
        self._pods.wait(
            lambda: self._find(purpose), bool, name, f"the pod for {purpose} was not admitted", 30
        )
        return job

    def add_policy(self, job: Any, spec: Object) -> None:
        """Create a NetworkPolicy that is deleted with a helper's Job."""
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": job.metadata.name, "uid": job.metadata.uid}
        metadata = {
            "generateName": f"{job.metadata.name}-",
            "labels": run_labels(self._driver.run),
            "ownerReferences": [{**owner, "blockOwnerDeletion": True}],
        }
        create = self._cluster.networking.create_namespaced_network_policy
        body = {"metadata": metadata, "spec": spec}
        self._cluster.request("add a policy for a helper", create, self._pods.namespace, body)

    def ensure(self, purpose: str, create: Callable[[], object], files: Mapping[str, bytes]) -> str:
        """Return the name of a running helper that has these files. Calls `create` if the run has none."""
        with self._locks[purpose]:
            if not self.is_running(self._in_use.get(purpose, "")):
                if self._find(purpose) is None:
                    create()
                pod = self._pods.wait(
                    lambda: self._find(purpose),
                    lambda pod: pod_status.is_running(pod, CONTAINER),
                    "laila-lab-",
                    f"the pod for {purpose} did not start",
                    START_TIMEOUT,
                )
                self._take_into_use(pod, files)
                self._in_use[purpose] = pod.metadata.name
            return self._in_use[purpose]

    def _take_into_use(self, pod: Any, files: Mapping[str, bytes]) -> None:
        name = pod.metadata.name
        namespace = self._pods.namespace
        self._pods.cluster.in_background(self._send_heartbeats, name)
        job = pod.metadata.owner_references[0].name
        no_deadline = {"spec": {"activeDeadlineSeconds": None}}
        self._cluster.request(
            "keep a helper", self._cluster.batch.patch_namespaced_job, job, namespace, no_deadline
        )
        if self._driver.run.state == "persistent":  # its faults outlive this command
            files = {**files, "persistent": b""}
        where = namespace, name, CONTAINER
        in_parallel(lambda file: write_file(self._cluster, where, f"{DIRECTORY}/{file}", files[file]), files)

    def is_running(self, pod: str) -> bool:
        return pod_status.is_running(self._pods.named(pod), CONTAINER)

    def spawn(self, pod: str, argv: Sequence[str], end: Callable[[], object] = lambda: None) -> PodProgram:
        return PodProgram(self._cluster, (self._pods.namespace, pod, CONTAINER), argv, end)

    def run(self, pod: str, argv: Sequence[str], action: str, timeout: float = 60.0) -> bytes:
        """Run a program in a helper, and return its output. The error reads "cannot `action`"."""
        program = PodProgram(self._cluster, (self._pods.namespace, pod, CONTAINER), argv, stdin=False)
        output = run_to_end(program, timeout, f"{pod} to {action}")
        if output.code:
            raise LabError(f"cannot {action}: {output.stderr.decode('utf-8', 'replace').strip()[-300:]}")
        return output.stdout

    def remove(self) -> None:
        """Delete the run's helpers with everything that they own, and wait until they are gone."""
        delete = self._cluster.batch.delete_namespaced_job
        for job in self._jobs():
            self._cluster.find(
                "delete a helper", delete, job, self._pods.namespace, propagation_policy="Foreground"
            )
        wait_until(lambda: not self._jobs(), 60.0, interval=0.3)

    def leftovers(self) -> list[str]:
        return [f"Job {self._pods.namespace}/{job}" for job in self._jobs()]

    def close(self) -> None:
        self._closed.set()

    def _jobs(self) -> list[str]:
        if not self._driver.run.facts.get("helpers"):  # the user need not be allowed to list Jobs
            return []
        request = self._cluster.batch.list_namespaced_job
        selector = f"{RUN_LABEL}={self._driver.run.run_id}"
        jobs = self._pods.list_objects("its helpers", request, label_selector=selector)
        return [job.metadata.name for job in jobs]

    def _find(self, purpose: str) -> Any | None:
        for pod in self._pods.all():
            ours = (pod.metadata.labels or {}).get(RUN_LABEL) == self._driver.run.run_id
            if (
                ours
                and (pod.metadata.annotations or {}).get(_PURPOSE) == purpose
                and not pod_status.is_ending(pod)
            ):
                return pod
        return None

    def _send_heartbeats(self, pod: str) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(LabError, OSError):  # the connection was lost
                if not self.is_running(pod):
                    return
                with contextlib.closing(self.spawn(pod, ["sh", "-c", _HEARTBEAT])) as program:
                    while not self._closed.is_set():
                        program.send(b"alive\n")
                        self._closed.wait(LEASE / 10)
            self._closed.wait(1.0)
