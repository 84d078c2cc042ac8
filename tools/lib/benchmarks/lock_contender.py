"""The interface for lock contenders: `acquire` and `release` for one lock that is shared with other processes.

A contender is given the directory for its lock files (and the port of a redis-server). It is used as its documentation
recommends for a lock that is acquired repeatedly, with timeouts that the benchmarks never reach.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from .facts import Facts


@dataclass(frozen=True, slots=True)
class Place:
    """The directory and the port that the processes share."""

    folder: Path
    port: int | None

    @property
    def file(self) -> Path:
        """The lock file, for contenders that use one."""
        return self.folder / "bench.lock"


# Keyed by the name on the command line, in table order.
CONTENDERS: dict[str, Facts] = {
    "bare": Facts("flock_locks", "Bare", "bare flock", environment="locks"),
    "reopen": Facts("flock_locks", "Reopen", "flock, file opened each time", environment="locks"),
    "laila": Facts("laila_locks", "Laila", "laila.locks, flock", environment="locks", checkout=True),
    "portalocker": Facts("library_locks", "PortalockerFunction", "portalocker.lock()", environment="locks"),
    "portalocker-lock": Facts("library_locks", "PortalockerLock", "portalocker.Lock", environment="locks"),
    "fasteners": Facts("library_locks", "Fasteners", "fasteners", environment="locks"),
    "filelock": Facts("library_locks", "FileLock", "filelock", environment="locks"),
    "redis": Facts("library_locks", "Redis", "redis-py Lock", environment="locks"),
}


class LockContender(ABC):
    """One lock, in one process."""

    @abstractmethod
    def __init__(self, place: Place) -> None:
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
