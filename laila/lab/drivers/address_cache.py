"""Caches the addresses at which this machine reaches running nodes, because clients ask before every operation.

An address is valid for as long as the node's main process lives. If that process is not visible from here, it is valid
for `MAX_AGE` seconds. A driver also drops the addresses of a node that it stops, kills or starts.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from laila.lab.remote.supervisor import stat_of

MAX_AGE = 0.5
"""Seconds."""


@dataclass(frozen=True, slots=True)
class _Cached:
    address: str
    at: float
    pid: int
    started: str
    """The start time of the process `pid`; empty if it had already exited."""

    @property
    def valid(self) -> bool:
        if self.pid:
            return bool(self.started) and _started(self.pid) == self.started
        return time.monotonic() < self.at + MAX_AGE


class AddressCache:
    """Addresses by node and port. Thread-safe."""

    def __init__(self) -> None:
        self._nodes: dict[str, dict[int, _Cached]] = {}

    def get(
        self, node: str, port: int, look_up: Callable[[str, int], str], pid_of: Callable[[str], int]
    ) -> str:
        """Return the cached address, or else call `look_up`, whose errors are not cached.

        `pid_of` returns the pid of the node's main process on this machine, or 0.
        """
        ports = self._nodes.setdefault(node, {})  # a concurrent `drop` discards this table
        if (cached := ports.get(port)) is None or not cached.valid:
            at, pid = time.monotonic(), pid_of(node)
            # Read before the lookup, so that a restart in between invalidates the address.
            started = _started(pid) if pid else ""
            cached = ports[port] = _Cached(look_up(node, port), at, pid, started)
        return cached.address

    def drop(self, node: str) -> None:
        """Forget the addresses of a node."""
        self._nodes.pop(node, None)


def _started(pid: int) -> str:
    return (stat_of(pid) or ("", ""))[1]
