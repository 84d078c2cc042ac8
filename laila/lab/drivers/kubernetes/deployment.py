"""The pods of a namespace as a deployment: their volumes, their limits, and the way in for applications."""

from __future__ import annotations

import base64
import importlib
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.deployment import (
    CLIENT_MEMORY,
    TIGHT_MEMORY,
    Deployment,
    Entrance,
    NodeLimits,
    Storage,
    address_at,
)
from laila.lab.drivers.kubernetes import helpers, pod_status
from laila.lab.drivers.kubernetes.clients import restricted_pod
from laila.lab.drivers.kubernetes.cluster import spec_of
from laila.lab.drivers.kubernetes.entrances import NodePort, past_policies, through_services
from laila.lab.drivers.kubernetes.helpers import HelperPods
from laila.lab.drivers.kubernetes.manifests import NAMESPACE_NAME, Object
from laila.lab.drivers.kubernetes.namespace import RUN_LABEL
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.drivers.kubernetes.storage import missing_objects
from laila.system.concurrency import wait_until
from laila.system.line_channel import LineChannel

_PURPOSE = "an application"
_ALONE = 3.0
"""Seconds for which a container without a startup probe runs within tight limits."""
_TIMEOUT = 30.0
"""Seconds to wait for a container to start up, and for its new limits."""


class PodDeployment(Deployment):
    """The pods of the kubernetes driver. Those of an attached namespace keep their limits."""

    def __init__(self, driver: Driver, pods: NodePods, helper_pods: HelperPods) -> None:
        self._driver = driver
        self._pods = pods
        self._cluster = pods.cluster
        self._helpers = helper_pods
        self._limits: dict[str, NodeLimits] = {}
        """By the UID of each pod whose limits the lab has tried to raise, the former ones."""

    def storage(self, name: str) -> Mapping[str, Storage]:
        spec = self._pods.get(name).spec
        volumes = {volume.name: volume for volume in spec.volumes or ()}
        return {
            mount.mount_path: Storage(
                ephemeral=self._ephemeral(volumes[mount.name]),
                init_containers=tuple(
                    init.name for init in spec.init_containers or () if _writes(init, mount.name)
                ),
            )
            for mount in self._container(name).volume_mounts or ()
        }

    def _ephemeral(self, volume: Any) -> str:
        if volume.empty_dir is not None:
            return "an emptyDir"
        if volume.ephemeral is not None:
            return f"the ephemeral volume {volume.name}, whose claim is deleted with its pod"
        return ""

    # -- applications

    def entrances(self, ports: Mapping[str, int]) -> Sequence[Entrance]:
        needed = [
            ("list", "", "services"),
            ("list", "networking.k8s.io", "networkpolicies"),
            *helpers.PERMISSIONS,
        ]
        if reason := self._pods.denied(needed):
            return [Entrance("a pod of its own", not_checked=reason)]
        names = self._driver.topology.names
        cluster = self._cluster
        node_port = self._node_port(names[0], ports[names[0]])
        services = self._list("Services", cluster.core.list_namespaced_service)
        pods = [pod.metadata.labels or {} for pod in self._pods.all()]
        by_node = [through_services(self._node_port(name, ports[name]), services, pods) for name in names]
        addresses = {address: title for one in by_node for address, title in one.addresses.items()}
        addresses = addresses or {address_at(self._driver, name, ports[name]): name for name in names}
        entrance = replace(by_node[0], addresses=addresses)
        return [past_policies(entrance, node_port, self._policies(), self._namespace_labels())]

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
        items = self._cluster.request(f"list {what}", request, self._pods.namespace, **options).items
        return list(map(self._cluster.api.sanitize_for_serialization, items))

    def open_application(self, entrance: Entrance, argv: Sequence[str]) -> LineChannel:
        pod = self._helpers.ensure(_PURPOSE, partial(self._create_application, entrance.place), {})
        return LineChannel(self._helpers.spawn(pod, argv))

    def _create_application(self, labels: Mapping[str, str]) -> None:
        name = self._driver.topology.names[0]
        node = self._pods.get(name).spec
        container = self._container(name)
        users = (
            context.run_as_user for context in (container.security_context, node.security_context) if context
        )
        user = next(filter(None, users), self._driver.topology.user)
        pod = restricted_pod(self._helpers, _PURPOSE, container.image, labels, user)
        # The image may exist only for the nodes' machines.
        pod["spec"] |= {"nodeSelector": node.node_selector, "tolerations": node.tolerations}
        job = self._helpers.create(pod)
        if any("Egress" in policy["spec"]["policyTypes"] for policy in self._policies()):
            # Where an application may connect to is up to its own policy, which the nodes' deployment need not have.
            selector = {"matchLabels": {"batch.kubernetes.io/job-name": job.metadata.name}}
            with suppress(
                LabError
            ):  # without the permission, the attempt shows whether the policy was needed
                self._helpers.add_policy(
                    job, {"podSelector": selector, "policyTypes": ["Egress"], "egress": [{}]}
                )

    def secret(self, name: str, key: str) -> str:
        if self._pods.denied([("get", "", "secrets")]):
            return ""
        read = self._cluster.core.read_namespaced_secret
        secret = self._cluster.find(f"read the Secret {name}", read, name, self._pods.namespace)
        data = {} if secret is None else secret.data or {}
        return base64.b64decode(data.get(key, "")).decode("utf-8", "replace")

    def is_inside(self, host: str) -> bool:
        if self._driver.borrowed:
            return False
        if any(host in pod_status.ips(pod) for pod in self._pods.all() if not pod.spec.host_network):
            return True
        local = (
            host.rstrip(".")
            .partition(f".{self._pods.namespace}.svc")[0]
            .removesuffix(f".{self._pods.namespace}")
        )
        *pod_name, service_name = local.split(".")
        # A Service without a selector leads to an external name, or to addresses that somebody has listed.
        return any(
            service["metadata"]["name"] == service_name
            and service["spec"].get("selector")
            and (not pod_name or self._pods.named(".".join(pod_name)) is not None)
            for service in self._list("Services", self._cluster.core.list_namespaced_service)
        )

    # -- limits

    def make_room(self, name: str, *, has_started: bool) -> NodeLimits:
        pod = self._pods.get(name)
        if self._driver.borrowed or pod.metadata.uid in self._limits:
            return self._limits.get(pod.metadata.uid, NodeLimits())
        container = self._container(name)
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
        spec = self._cluster.api.sanitize_for_serialization(pod.spec)
        hints = missing_objects(
            self._cluster, self._pods.namespace, spec, spec_of(self._driver.topology), optional=True
        )
        has_files = any(volume.secret or volume.persistent_volume_claim for volume in pod.spec.volumes or ())
        if has_files and not hints and "fsGroup" not in spec.get("securityContext", {}):
            status = self._status(name)
            if status is not None and (status.restart_count or status.state.terminated):
                hints.append("the pods have no `fsGroup`, so their volumes and Secrets belong to root")
        return hints

    def _container(self, name: str) -> Any:
        return next(
            one for one in self._pods.get(name).spec.containers if one.name == self._pods.container(name)
        )

    def _status(self, name: str) -> Any:
        return pod_status.status_of(self._pods.find(name), self._pods.container(name))


def _writes(container: Any, volume: str) -> bool:
    return any(mount.name == volume and not mount.read_only for mount in container.volume_mounts or ())


def _quantity(text: str) -> Any:
    """Parse a quantity such as `512Mi` to a Decimal."""
    return importlib.import_module("kubernetes.utils").parse_quantity(text)
