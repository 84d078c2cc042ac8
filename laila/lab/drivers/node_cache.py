"""Caches facts about running nodes, such as the addresses that clients ask for before every operation.

A fact is valid for as long as the node's main process lives. A driver also drops the facts of a node that it changes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from laila.lab.remote.proc import start_time

REMOTE_AGE = 0.5
"""The default number of seconds for which a fact stays valid if the node's process is not on this machine."""


@dataclass(frozen=True, slots=True)
class _Cached[T]:
    value: T
    at: float
    pid: int
    started: str
    """The start time of the process `pid`; empty if it had already exited."""


class NodeCache[T]:
    """Values by node and key. Thread-safe.

    Args:
        max_age: The seconds for which a value is valid although the node's process lives.
        remote_age: The seconds for which it is valid if that process is not visible from here.
    """

    def __init__(self, *, max_age: float = math.inf, remote_age: float | None = None) -> None:
        self._max_age = max_age
        self._remote_age = remote_age
        self._nodes: dict[str, dict[Hashable, _Cached[T]]] = {}

    def get(self, node: str, key: Hashable, look_up: Callable[[], tuple[int, T]]) -> T:
        """Return the cached value, or else call `look_up`, whose errors are not cached.

        `look_up` returns the pid of the node's main process on this machine, or 0, and the value. It must not read the
        pid after the value, or a restart in between would go unnoticed.
        """
        values = self._nodes.setdefault(node, {})  # a concurrent `drop` discards this table
        if (cached := values.get(key)) is None or not self._is_valid(cached):
            at = time.monotonic()
            pid, value = look_up()
            cached = _Cached(value, at, pid, start_time(pid) if pid else "")
            values[key] = cached
        return cached.value

    def drop(self, node: str) -> None:
        """Forget the values of a node."""
        self._nodes.pop(node, None)

    def _is_valid(self, cached: _Cached[T]) -> bool:
        age = time.monotonic() - cached.at
        if not cached.pid:
            return age < (REMOTE_AGE if self._remote_age is None else self._remote_age)
        return age < self._max_age and bool(cached.started) and start_time(cached.pid) == cached.started
