"""Lists the outside addresses that pods try to reach. A cluster reports no drops, so the lab looks at their sockets.

A dropped connection stays in the state SYN_SENT until its client gives up, and the kernel lists it in /proc/net. The
lab reads that with `cat` in the pod: every second in Jobs and in pods that have not come up yet, and in all when it is
asked. So it misses an attempt that ends between two looks, and those of a pod that has no `cat` or does not answer.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers import confinement
from laila.lab.drivers.base import Driver
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.cluster import PodProgram
from laila.lab.drivers.kubernetes.pods import NodePods, workload_of
from laila.lab.topology.destinations import Destination
from laila.system.line_channel import run_to_end
from laila.system.runtime.concurrency import in_parallel

Passes = Callable[[Any, Destination], bool]
"""Whether the lab lets a pod reach an address outside the namespace."""
_READ = ("cat", *(f"/proc/net/{table}" for table in ("tcp", "tcp6", "udp", "udp6")))
_SOCKET = re.compile(r"\s*\d+: \S+ (?P<address>\w+):(?P<port>\w+) (?P<state>\w+) \S+ \S+ (?P<repeats>\w+) ")
_CONNECTED = "01"
_SYN_SENT = "02"
_INTERVAL = 1.0
_READ_TIMEOUT = 5.0


class Attempts:
    """Follows the pods of a confined namespace, from before the first of them exists. Thread-safe."""

    def __init__(self, driver: Driver, pods: NodePods, passes: Passes, own_label: str) -> None:
        """The lab's own pods have the label `own_label`."""
        self._driver = driver
        self._pods = pods
        self._passes = passes
        self._own_label = own_label
        self._inside: set[str] = set()
        """Every address that a pod or a Service has had. One that is gone leaves connections unanswered too."""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        pods.listeners.append(self._note_pods)
        pods.cluster.in_background(self._follow_start)

    def look(self) -> None:
        """Add what all pods are trying now to the run's list."""
        with contextlib.suppress(LabError):  # it would hide the error that it should explain
            self._look_at(self._users_pods())

    def close(self) -> None:
        self._closed.set()
        with self._lock:  # nothing may be recorded for a run that is being removed
            pass

    def _follow_start(self) -> None:
        """Once the nodes are up they are left alone, so that no fault meets a program of the lab. A Job may go on."""
        topology = self._driver.topology
        spared: set[str] = set()
        while not self._closed.wait(_INTERVAL):
            with contextlib.suppress(LabError):
                if all(pod_status.is_ready(self._pods.find(name)) for name in topology.names):
                    spared = {node.workload for node in topology.nodes}
                starting = filter(_is_starting, self._users_pods())
                self._look_at([pod for pod in starting if workload_of(pod) not in spared])

    def _users_pods(self) -> list[Any]:
        return [pod for pod in self._pods.all() if self._own_label not in (pod.metadata.labels or {})]

    def _note_pods(self) -> None:
        with contextlib.suppress(LabError):
            self._inside.update([address for pod in self._pods.all() for address in pod_status.ips(pod)])

    def _look_at(self, pods: list[Any]) -> None:
        tried: list[Destination] = []

        def read(number: int) -> None:
            pod = pods[number]
            tried.extend([one for one in unanswered(self._sockets(pod)) if not self._passes(pod, one)])

        in_parallel(read, range(len(pods)))
        if not tried:
            return
        self._note_pods()
        for service in self._pods.list_objects("Services", self._pods.cluster.core.list_namespaced_service):
            spec = self._pods.cluster.api.sanitize_for_serialization(service.spec)
            self._inside.update(spec.get("clusterIPs") or ())
        with self._lock:
            if not self._closed.is_set():
                confinement.note_blocked(
                    self._driver, [str(one) for one in tried if one.host not in self._inside]
                )

    def _sockets(self, pod: Any) -> str:
        """The containers of a pod share their network, so one with `cat` is enough."""
        if pod.spec.host_network:
            return ""
        for status in pod_status.statuses(pod):
            if pod_status.is_running(pod, status.name):
                where = self._pods.namespace, pod.metadata.name, status.name
                # It has just ended, has no `cat`, or is paused or too busy to answer.
                with contextlib.suppress(LabError, DeadlineExceeded):
                    program = PodProgram(self._pods.cluster, where, _READ, stdin=False)
                    if output := run_to_end(program, _READ_TIMEOUT, "cat").stdout:
                        return output.decode("ascii", "replace")
        return ""


def _is_starting(pod: Any) -> bool:
    return not pod_status.is_ready(pod) or workload_of(pod).startswith("job/")


def unanswered(tables: str) -> Iterator[Destination]:
    """Yield the peers of the connections that have had to repeat their first packet, and those of UDP sockets."""
    is_udp = False
    for line in tables.splitlines():
        if "local_address" in line:
            is_udp = "drops" in line
        elif socket := _SOCKET.match(line):
            is_waiting = socket["state"] == _SYN_SENT and int(socket["repeats"], 16) > 0
            if is_waiting or (is_udp and socket["state"] == _CONNECTED):
                address = _address(socket["address"])
                if not (address.is_loopback or address.is_multicast):
                    yield Destination(str(address), int(socket["port"], 16))


def _address(digits: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """The kernel prints an address as words of 32 bits."""
    words = (int(word, 16).to_bytes(4, sys.byteorder) for word in re.findall(".{8}", digits))
    address = ipaddress.ip_address(b"".join(words))
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
