"""Packet faults in pods. The fault agent runs in a debug container of the pod, with NET_ADMIN.

The run's namespace admits only restricted pods until the first debug container is needed.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from typing import Any

from laila.common.concurrency import wait_until
from laila.common.line_channel import LineChannel
from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, require_state, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Packets
from laila.lab.drivers.kubernetes import objects
from laila.lab.drivers.kubernetes.cluster import Cluster, PodProgram
from laila.lab.drivers.supervised import AGENT_LEASE

_DEBUG_PERMISSIONS = (("patch", "", "pods/ephemeralcontainers"), ("patch", "", "namespaces"))


class PodPackets(Packets):
    """`pod_ips` returns the addresses of a node's pod."""

    def __init__(self, cluster: Cluster, pod_ips: Callable[[str], tuple[str, ...]]) -> None:
        self._cluster = cluster
        self._pod_ips = pod_ips

    def why_unusable(self) -> str:
        if not self._denied:
            return ""
        return f"packet faults need a debug container with NET_ADMIN: {self._denied}, or use --driver docker"

    @cached_property
    def _denied(self) -> str:
        return self._cluster.denied(_DEBUG_PERMISSIONS)

    def ips(self, name: str) -> tuple[str, ...]:
        return self._pod_ips(name)


class PodAgents(Agents):
    """Agents with a lease of ten seconds, so that faults end if the controller dies. `get_pod` returns a node's pod."""

    def __init__(self, driver: Driver, cluster: Cluster, get_pod: Callable[[str], Any]) -> None:
        self._driver = driver
        self._cluster = cluster
        self._get_pod = get_pod
        self._namespace = objects.namespace_name(driver.run.run_id)
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def open(self, name: str) -> LineChannel:
        require_state(self._driver, name, ALIVE, "start a fault agent for")
        if reason := unsupported_reason(self._driver, Packets):
            raise LabError(f"no fault agent for {name}: {reason}")
        with self._locks[name]:
            container = self._debug_container(name)
        argv = ["python3", "-I", f"{objects.CODE_DIR}/agent.py", "--lease", f"{AGENT_LEASE:g}"]
        return LineChannel(
            PodProgram(self._cluster, (self._namespace, objects.pod_name(name), container), argv)
        )

    def can_reach(self, name: str) -> bool:
        return self._driver.state(name) in ALIVE

    def _debug_container(self, name: str) -> str:
        """Return the name of a running debug container in the node's pod, creating one if necessary."""
        cluster, pod = self._cluster, self._get_pod(name)
        existing = [container.name for container in pod.spec.ephemeral_containers or ()]
        for container in existing:
            if objects.is_running(pod, container):
                return str(container)
        label = {"metadata": {"labels": {objects.ENFORCE: "privileged"}}}
        cluster.request("admit a debug container", cluster.core.patch_namespace, self._namespace, label)
        created = f"{objects.AGENT}-{len(existing) + 1}"
        cluster.request(
            f"add a debug container to {name}",
            cluster.core.patch_namespaced_pod_ephemeralcontainers,
            objects.pod_name(name),
            self._namespace,
            {"spec": {"ephemeralContainers": [objects.agent(created)]}},
        )

        def is_running() -> bool:
            pod = self._get_pod(name)
            if failure := objects.start_failure(pod, created):
                raise LabError(
                    f"no fault agent for {name}: its image {objects.AGENT_IMAGE} failed: {failure}"
                )
            return objects.is_running(pod, created)

        wait_until(is_running, 120.0, interval=0.2, what=f"the debug container of {name}")
        return created
