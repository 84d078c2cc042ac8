"""The interface for lock contenders: `acquire` and `release` for one lock that is shared with other processes.

A contender is given the directory for its lock files.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path

from .facts import Facts
from .replica_contender import LOCK_WORKS

FILE_WORKS = ("alone", "held20us", "held1ms")

# Keyed by the name on the command line, in table order.
CONTENDERS: dict[str, Facts] = {
    "bare": Facts("flock_locks", "Bare", "bare flock", environment="locks", works=FILE_WORKS),
    "laila": Facts("laila_locks", "Laila", "laila.locks", environment="locks", checkout=True),
    "etcd": Facts("etcd_replicas", "Etcd", "etcd", environment="replicas", works=LOCK_WORKS),
}


class LockContender(ABC):
    """One lock, in one process."""

    @abstractmethod
    def __init__(self, folder: Path) -> None:
        """Prepare the lock without acquiring it."""

    @abstractmethod
    def acquire(self) -> object:
        """Block until this process holds the lock."""

    @abstractmethod
    def release(self) -> object:
        """Release the lock."""


def load(name: str) -> type[LockContender]:
    """Import a contender's class. Call this in a process that uses the contender's environment."""
    found: type[LockContender] = CONTENDERS[name].load()
    return found
