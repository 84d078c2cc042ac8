"""Keeps the output of the nodes' containers, which a cluster deletes with their pods."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.kubernetes.pods import NodePods


class PodLogs:
    """Streams the log of each container to a file in the run's directory, from the start of the run.

    The same line can arrive several times, also through other commands. Its timestamp identifies and orders it.
    """

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._run = driver.run
        self._names = driver.topology.names
        self._pods = pods
        self._streams: dict[str, Any] = {}
        """By container id, the response that is being read; None while it is being opened."""
        self._closed = False
        pods.listeners.append(self._follow_new_containers)

    def read(self, name: str, *, timestamps: bool) -> bytes:
        parts = [self._file(name).read_bytes()] if self._file(name).exists() else []
        for previous in (True, False):  # a container can exit before its stream is open
            with contextlib.suppress(LabError):  # there is no such container
                parts.append(self._pods.cluster.request("return a log", self._fetch, name, previous=previous))
        # For a container that was just removed, the kubelet sends an error as the log, without a timestamp.
        lines = dict.fromkeys(line for part in parts for line in part.split(b"\n") if line[:4].isdigit())
        ordered = sorted(lines, key=lambda line: line.partition(b" ")[0])
        return b"".join((line if timestamps else line.partition(b" ")[2]) + b"\n" for line in ordered)

    def close(self) -> None:
        self._closed = True
        for response in self._streams.copy().values():
            with contextlib.suppress(AttributeError, OSError):  # it is not open
                response.connection.sock.shutdown(socket.SHUT_RDWR)

    def _file(self, name: str) -> Path:
        return self._run.path / f"{name}.log"

    def _open(self, name: str, **options: Any) -> Any:
        namespace, pod, container = self._pods.location(name)
        return self._pods.cluster.core.read_namespaced_pod_log(
            pod,
            namespace,
            container=container,
            timestamps=True,
            since_seconds=max(1, math.ceil(time.time() - self._run.created)),
            _preload_content=False,
            **options,
        )

    def _fetch(self, name: str, **options: Any) -> bytes:
        return bytes(self._open(name, **options).data)

    def _follow_new_containers(self) -> None:
        for name in () if self._closed else self._names:
            if (container := self._pods.container_id(name)) and container not in self._streams:
                self._streams[container] = None
                self._pods.cluster.in_background(self._follow, name, container)

    def _follow(self, name: str, container: str) -> None:
        # After any error of the client or its transport, the next change of a pod opens the stream again.
        with contextlib.suppress(Exception), self._file(name).open("ab", buffering=0) as file:
            response = self._open(name, follow=True)
            self._streams[container] = response
            with contextlib.closing(response):
                for line in () if self._closed else response:
                    file.write(line.removesuffix(b"\n") + b"\n")
        del self._streams[container]
