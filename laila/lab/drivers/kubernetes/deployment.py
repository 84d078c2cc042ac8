"""The pods of a namespace as a deployment: their volumes, their limits, and the way in for applications."""

from __future__ import annotations

import base64
import importlib
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import PurePosixPath
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.deployment import (
    CLIENT_MEMORY,
    TIGHT_MEMORY,
    Application,
    Copy,
    Crash,
    Deployment,
    Entrance,
    NodeLimits,
    Storage,
    address_at,
)
from laila.lab.drivers.kubernetes import helpers, pod_status, references, rollouts, twins
from laila.lab.drivers.kubernetes.clients import restricted_pod
from laila.lab.drivers.kubernetes.cluster import spec_of
from laila.lab.drivers.kubernetes.entrances import (
    NodePort,
    OtherPod,
    blocked,
    is_own,
    past_policies,
    through_services,
)
from laila.lab.drivers.kubernetes.helpers import HelperPods
from laila.lab.drivers.kubernetes.manifests import NAMESPACE_NAME, Object, nested
from laila.lab.drivers.kubernetes.namespace import RUN_LABEL
from laila.lab.drivers.kubernetes.neighbours import Neighbours
from laila.lab.drivers.kubernetes.pods import NodePods, workload_of
from laila.lab.drivers.kubernetes.storage import missing_objects
from laila.system.files.text_files import decode
from laila.system.line_channel import LineChannel
from laila.system.runtime.concurrency import wait_until

_PURPOSE = "an application"
_ALONE = 3.0
"""Seconds for which a container without a startup probe runs within tight limits."""
_TIMEOUT = 30.0
"""Seconds to wait for a container to start up, and for its new limits."""


class PodDeployment(Deployment):
    """The pods of the kubernetes driver. Those of an attached namespace keep their limits."""

    def __init__(
        self, driver: Driver, pods: NodePods, helper_pods: HelperPods, neighbours: Neighbours
    ) -> None:
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self._helpers = helper_pods
        self._neighbours = neighbours
        self._copies: dict[str, Object] = {}
        """The spec of each pod of an application, by its name. An event may have replaced the pod since."""
        self._limits: dict[str, NodeLimits] = {}
        """By the UID of each pod whose limits the lab has tried to raise, the former ones."""

    def storage(self, name: str) -> Mapping[str, Storage]:
        spec = self._pods.get(name).spec
        container = self._pods.container_spec(name)
        volumes = {volume.name: volume for volume in spec.volumes or ()}
        system = self._driver.topology.system
        program = "" if system is None else system.name
        cron_jobs = []
        if not self._pods.denied([("list", "batch", "cronjobs")]):
            cron_jobs = self._list("CronJobs", self._cluster.batch.list_namespaced_cron_job)
        return {
            mount.mount_path: Storage(
                ephemeral=self._ephemeral(volumes[mount.name]),
                hooks=tuple(_hooks(spec, container, mount.name, program)),
                schedules=tuple(_schedules(cron_jobs, volumes[mount.name])),
            )
            for mount in container.volume_mounts or ()
        }

    def _ephemeral(self, volume: Any) -> str:
        if volume.empty_dir is not None:
            return "an emptyDir"
        if volume.ephemeral is not None:
            return f"the ephemeral volume {volume.name}, whose claim is deleted with its pod"
        return ""

    # -- applications

    def start_failure(self, *, allows_one_shots: bool = False) -> str:
        if failure := rollouts.failure(self._pods):
            return failure
        self._neighbours.watch()
        # The rollout of a CronJob succeeds without its credential.
        for title, pod in () if allows_one_shots or self._driver.borrowed else self._other_pods.items():
            volumes = [one for one in pod["spec"].get("volumes") or () if references.has_credential(one)]
            spec = {"containers": [], "volumes": volumes}
            for missing in missing_objects(
                self._cluster, self._pods.namespace, spec, spec_of(self._driver.topology)
            ):
                return f"{title} cannot get its credential: {missing}"
        return ""

    def crashes(self) -> Sequence[Crash]:
        return self._neighbours.crashes()

    def applications(self) -> Sequence[Application]:
        """Return each container of each other workload. The system's own jobs, such as backups, are none."""
        if self._driver.borrowed:
            return ()
        return [
            Application(
                title,
                title,
                container["image"],
                tuple(container.get("command") or ()),
                tuple(container.get("args") or ()),
                references.environment(container, self._config_map),
                tuple(mount["mountPath"] for mount in container.get("volumeMounts") or ()),
                tuple(references.mounted_secrets(pod["spec"], container)),
                is_running="name" in pod["metadata"],
                copies=tuple(self._copies_of(title, container["name"])),
                working_dir=container.get("workingDir", ""),
            )
            for title, pod in self._other_pods.items()
            for container in pod["spec"]["containers"]
        ]

    def _copies_of(self, title: str, container: str) -> Iterator[Copy]:
        for pod in self._neighbours.pods():
            name = pod.metadata.name
            if title == (workload_of(pod) or f"pod/{name}"):
                spec = self._plain_spec(pod)
                self._copies[name] = spec
                for own in (one for one in spec["containers"] if one["name"] == container):
                    yield Copy(name, twins.volumes_of(spec, own), self._why_private(spec))

    def _why_private(self, pod: Object) -> str:
        """A helper would tie such a claim to its machine, where the application's next pod may not run."""
        if reason := self._pods.denied([("get", "", "persistentvolumeclaims")]):
            return reason
        read = self._cluster.core.read_namespaced_persistent_volume_claim
        for name in twins.claims_of(pod).values():
            claim = self._cluster.find(f"read the claim {name}", read, name, self._pods.namespace)
            if claim is None or "ReadWriteMany" not in claim.spec.access_modes:
                return f"the claim {name} is not ReadWriteMany"
        return ""

    def volumes(self, name: str) -> Mapping[str, PurePosixPath]:
        container = self._cluster.api.sanitize_for_serialization(self._pods.container_spec(name))
        return twins.volumes_of(self._plain_spec(self._pods.get(name)), container)

    def read(self, application: Application, path: str) -> str:
        pod = self._other_pods[application.key]["spec"]
        keys = (key for container in pod["containers"] for key in references.secrets_at(pod, container, path))
        return next(filter(None, (self.secret(*key) for key in keys)), "")

    @cached_property
    def _other_pods(self) -> dict[str, Object]:
        """One pod of each other workload, by its title. For one that has no pod yet, this is its template."""
        cluster = self._cluster
        pods = {}
        for group, kind, request in (
            ("apps", "deployment", cluster.apps.list_namespaced_deployment),
            ("apps", "statefulset", cluster.apps.list_namespaced_stateful_set),
            ("apps", "daemonset", cluster.apps.list_namespaced_daemon_set),
            ("batch", "job", cluster.batch.list_namespaced_job),
            ("batch", "cronjob", cluster.batch.list_namespaced_cron_job),
        ):
            if self._pods.denied([("list", group, f"{kind}s")]):
                continue
            for workload in self._list(f"each {kind}", request, label_selector=f"!{RUN_LABEL}"):
                template = workload["spec"].get("jobTemplate", workload)["spec"]["template"]
                metadata = {"labels": template.get("metadata", {}).get("labels", {})}
                pods[f"{kind}/{workload['metadata']['name']}"] = {**template, "metadata": metadata}
        for pod in self._pods.all():
            if RUN_LABEL not in (pod.metadata.labels or {}):
                title = workload_of(pod) or f"pod/{pod.metadata.name}"
                pods[title] = cluster.api.sanitize_for_serialization(pod)
        nodes = [self._pods.get(name) for name in self._driver.topology.system_names]
        own = {workload_of(node) for node in nodes}
        for title, pod in pods.items():
            is_job = title.startswith(("job/", "cronjob/"))
            if is_job and is_own(pod["metadata"].get("labels", {}), nodes[0].metadata.labels):
                own.add(title)
        return {title: pod for title, pod in pods.items() if title not in own}

    def _config_map(self, name: str) -> Mapping[str, str]:
        read = self._cluster.core.read_namespaced_config_map
        found = self._cluster.find(f"read the ConfigMap {name}", read, name, self._pods.namespace)
        return {} if found is None else found.data or {}

    def _plain_spec(self, pod: Any) -> Object:
        return dict(self._cluster.api.sanitize_for_serialization(pod.spec))

    def access(self, application: Application, node: str, path: str) -> str:
        container = self._cluster.api.sanitize_for_serialization(self._pods.container_spec(node))
        secrets = references.secrets_at(self._plain_spec(self._pods.get(node)), container, path)
        pod = self._other_pods[application.key]["spec"]
        contents = [words[0] for one in secrets if (words := self.secret(*one).split())]
        copies = [one for one in secrets if self.secret(*one)] or secrets
        for name, key in [*copies, *self._secrets_with(contents)]:
            if way := references.secret_access(pod, name, key):
                return f"{way}; give it a credential instead"
        for name, value in application.environment.items():
            if any(content in value for content in contents):
                return f"has it in the variable {name}; give it a credential instead"
        for source in nested(pod.get("volumes"), "configMap"):
            name = source["configMap"]["name"]
            if any(content in value for value in self._config_map(name).values() for content in contents):
                return f"mounts the ConfigMap {name}, which has it; give it a credential instead"
        return ""

    def _secrets_with(self, contents: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield the name and the key of each Secret that contains one of these texts."""
        if not contents or self._pods.denied([("list", "", "secrets")]):
            return
        for secret in self._list("Secrets", self._cluster.core.list_namespaced_secret):
            for key, value in (secret.get("data") or {}).items():
                if any(content.encode() in base64.b64decode(value or "") for content in contents):
                    yield secret["metadata"]["name"], key

    def entrance_of(self, application: Application, ports: Mapping[str, int], copy: int = 0) -> Entrance:
        """The lab's pod has only the labels that the policies ask for, so that no Service of the user's selects it."""
        (entrance,) = self.entrances(ports)
        if entrance.problem or entrance.not_checked:
            return entrance
        port = self._node_port(*next(iter(ports.items())))
        pod = OtherPod(application.title, self._other_pods[application.key]["metadata"].get("labels", {}))
        problem = blocked(port, self._policies(), self._namespace_labels(), pod)
        return replace(
            entrance, problem=problem, copy=application.copies[copy].name if application.copies else ""
        )

    def entrances(self, ports: Mapping[str, int]) -> Sequence[Entrance]:
        needed = [
            ("list", "", "services"),
            ("list", "networking.k8s.io", "networkpolicies"),
            *helpers.PERMISSIONS,
        ]
        if reason := self._pods.denied(needed):
            return [Entrance("a pod of its own", not_checked=reason)]
        names = list(ports)
        cluster = self._cluster
        node_port = self._node_port(names[0], ports[names[0]])
        services = self._list("Services", cluster.core.list_namespaced_service)
        nodes = {self._pods.get(name).metadata.name for name in names}
        pods = [
            _other_pod(pod) for pod in self._pods.all() if pod.metadata.name not in nodes and _can_serve(pod)
        ]
        by_node = [through_services(self._node_port(name, ports[name]), services, pods) for name in names]
        addresses = {address: title for one in by_node for address, title in one.addresses.items()}
        addresses = addresses or {address_at(self._driver, name, ports[name]): name for name in names}
        entrance = replace(by_node[0], addresses=addresses)
        return [past_policies(entrance, node_port, self._policies(), self._namespace_labels(), pods)]

    def _node_port(self, name: str, number: int) -> NodePort:
        pod = self._pods.get(name)
        ports = {
            port.container_port: port.name or "" for one in pod.spec.containers for port in one.ports or ()
        }
        own_name = ports.pop(number, "")
        return NodePort(number, own_name, pod.metadata.labels, frozenset((*ports, *ports.values())))

    def _policies(self) -> list[Object]:
        request = self._cluster.networking.list_namespaced_network_policy
        return self._list("policies", request, label_selector=f"!{RUN_LABEL}")

    def _namespace_labels(self) -> Mapping[str, str]:
        name = self._pods.namespace
        with suppress(LabError):  # a user of an attached namespace may not read it
            return dict(
                self._cluster.request("read", self._cluster.core.read_namespace, name).metadata.labels
            )
        return {NAMESPACE_NAME: name}

    def _list(self, what: str, request: Any, **options: str) -> list[Object]:
        items = self._pods.list_objects(what, request, **options)
        return list(map(self._cluster.api.sanitize_for_serialization, items))

    def open_application(self, entrance: Entrance, argv: Sequence[str]) -> LineChannel:
        purpose = f"the volumes of {entrance.copy}" if entrance.has_volumes else _PURPOSE
        pod = self._helpers.ensure(purpose, partial(self._create_application, entrance, purpose), {})
        return LineChannel(self._helpers.spawn(pod, argv))

    def _create_application(self, entrance: Entrance, purpose: str) -> None:
        name = self._driver.topology.system_names[0]
        node = self._pods.get(name).spec
        container = self._pods.container_spec(name)
        users = (
            context.run_as_user for context in (container.security_context, node.security_context) if context
        )
        user = next(filter(None, users), self._driver.topology.user)
        pod = restricted_pod(self._helpers, purpose, container.image, entrance.place, user)
        # The image may exist only for the nodes' machines.
        pod["spec"] |= {"nodeSelector": node.node_selector, "tolerations": node.tolerations}
        if entrance.has_volumes:
            twins.imitate(pod["spec"], self._copies[entrance.copy])
        self._helpers.create(pod)

    def secret(self, name: str, key: str) -> str:
        if self._pods.denied([("get", "", "secrets")]):
            return ""
        read = self._cluster.core.read_namespaced_secret
        secret = self._cluster.find(f"read the Secret {name}", read, name, self._pods.namespace)
        data = {} if secret is None else secret.data or {}
        return decode(base64.b64decode(data.get(key, "")), "replace")

    def is_inside(self, host: str, *, with_volume: bool = False) -> bool:
        pods = [] if self._driver.borrowed else self._pods_at(host)
        if with_volume:
            volumes = (volume for pod in pods for volume in pod.spec.volumes or ())
            return any(
                one.persistent_volume_claim or one.ephemeral or one.empty_dir is not None for one in volumes
            )
        return bool(pods)

    def _pods_at(self, host: str) -> list[Any]:
        """Return the pods of the namespace that a host name or an IP address leads to."""
        pods = [pod for pod in self._pods.all() if not pod.spec.host_network]
        namespace = self._pods.namespace
        local = host.rstrip(".").partition(f".{namespace}.svc")[0].removesuffix(f".{namespace}")
        pod_name, _, service_name = local.rpartition(".")
        for service in self._list("Services", self._cluster.core.list_namespaced_service):
            # A Service without a selector leads to an external name, or to addresses that somebody has listed.
            if service["metadata"]["name"] == service_name and (selector := service["spec"].get("selector")):
                selected = [pod for pod in pods if selector.items() <= (pod.metadata.labels or {}).items()]
                return [pod for pod in selected if pod_name in ("", pod.metadata.name)]
        return [pod for pod in pods if host in pod_status.ips(pod)]

    # -- limits

    def raise_limits(self, name: str, *, has_started: bool) -> NodeLimits:
        pod = self._pods.get(name)
        if self._driver.borrowed or pod.metadata.uid in self._limits:
            return self._limits.get(pod.metadata.uid, NodeLimits())
        container = self._pods.container_spec(name)
        limits = container.resources.limits or {}
        memory = int(_quantity(limits.get("memory", "0")))
        raised = {"memory": str(memory + CLIENT_MEMORY)} if memory else {}
        if 0 < _quantity(limits.get("cpu", "0")) < 1:
            raised["cpu"] = "1"
        if not has_started:
            if not (0 < memory < TIGHT_MEMORY or "cpu" in raised):
                return NodeLimits()
            self._let_run_alone(name)
        restarts = any(policy.restart_policy != "NotRequired" for policy in container.resize_policy or ())
        is_raised = raised and not restarts and self._resize(name, raised)
        self._limits[pod.metadata.uid] = NodeLimits(memory) if is_raised else NodeLimits()
        return self._limits[pod.metadata.uid]

    def _let_run_alone(self, name: str) -> None:
        """Wait until a node has exited, or has passed its startup probe."""
        began = time.monotonic()
        container = self._pods.container_id(name)

        def is_tested() -> bool:
            if self._pods.container_id(name) != container:
                return True
            return bool(self._status(name).started) and time.monotonic() > began + _ALONE

        wait_until(is_tested, _TIMEOUT, interval=0.1)

    def _resize(self, name: str, limits: Mapping[str, str]) -> bool:
        """Resize a pod in place, which Kubernetes can do since 1.33. Returns whether it has the new limits."""
        pod = self._pods.get(name)
        resources = {"limits": limits}
        if pod.status.qos_class == "Guaranteed":  # a resize must keep the class
            resources["requests"] = limits
        body = {"spec": {"containers": [{"name": self._pods.container(name), "resources": resources}]}}
        if (resize := getattr(self._cluster.core, "patch_namespaced_pod_resize", None)) is None:
            return False
        try:
            self._cluster.request(f"resize {name}", resize, pod.metadata.name, self._pods.namespace, body)
        except LabError:
            return False

        def is_resized() -> bool:
            status = self._status(name)
            actual = (status and status.resources and status.resources.limits) or {}
            return all(_quantity(actual.get(key, "0")) == _quantity(value) for key, value in limits.items())

        return wait_until(lambda: is_resized() or not self._pods.container_id(name), _TIMEOUT, interval=0.1)

    # -- causes

    def hints(self, name: str) -> list[str]:
        if (pod := self._pods.find(name)) is None or pod_status.is_ready(pod):
            return []
        spec = self._plain_spec(pod)
        hints = missing_objects(
            self._cluster, self._pods.namespace, spec, spec_of(self._driver.topology), optional=True
        )
        has_files = any(volume.secret or volume.persistent_volume_claim for volume in pod.spec.volumes or ())
        if has_files and not hints and "fsGroup" not in spec.get("securityContext", {}):
            status = self._status(name)
            if status is not None and (status.restart_count or status.state.terminated):
                hints.append("the pods have no `fsGroup`, so their volumes and Secrets belong to root")
        return hints

    def _status(self, name: str) -> Any:
        return pod_status.status_of(self._pods.find(name), self._pods.container(name))


def _can_serve(pod: Any) -> bool:
    return not pod_status.is_ending(pod) and RUN_LABEL not in (pod.metadata.labels or {})


def _other_pod(pod: Any) -> OtherPod:
    ports = [port for container in pod.spec.containers for port in container.ports or ()]
    names = frozenset(one for port in ports for one in (port.container_port, port.name))
    return OtherPod(pod.metadata.name, pod.metadata.labels or {}, names)


def _hooks(pod: Any, node: Any, volume: str, node_program: str) -> Iterator[str]:
    """Name what a pod runs at its start or its end, and what can write to one of its volumes."""
    yield from (f"the init container {one.name}" for one in pod.init_containers or () if _writes(one, volume))
    yield from (
        f"the container {one.name}"
        for one in pod.containers
        if one.name != node.name and _writes(one, volume)
    )
    if node.command:
        yield "the command"
    if node.lifecycle and node.lifecycle.post_start:
        yield "the postStart hook"
    stop = (node.lifecycle and node.lifecycle.pre_stop and node.lifecycle.pre_stop.to_dict()) or {}
    # A hook that calls the system's own program, as laila's does, is part of the system.
    if any(one["command"][0] != node_program for one in nested(stop, "command")):
        yield "the preStop hook"


def _schedules(cron_jobs: Sequence[Object], volume: Any) -> Iterator[str]:
    for job in cron_jobs if volume.persistent_volume_claim else ():
        claims = [source for source in nested(job["spec"], "claimName") if not source.get("readOnly")]
        if volume.persistent_volume_claim.claim_name in [source["claimName"] for source in claims]:
            yield f"the CronJob {job['metadata']['name']}"


def _writes(container: Any, volume: str) -> bool:
    return any(mount.name == volume and not mount.read_only for mount in container.volume_mounts or ())


def _quantity(text: str) -> Any:
    """Parse a quantity such as `512Mi` to a Decimal."""
    return importlib.import_module("kubernetes.utils").parse_quantity(text)
