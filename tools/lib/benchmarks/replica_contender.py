"""The interface for replica contenders: a put that is durable on a majority of three servers, and a get that sees it.

Each contender is tuned as its documentation recommends; its module's docstring lists the choices. `serve` runs in each
server process, which then executes the command that it returns. Everything else runs in the client processes.
"""

from __future__ import annotations

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from .facts import Facts

SERVERS = 3
SIZE = 1024  # bytes per value
BATCH = 1000  # values that are written together to fill the servers
LISTED = 11  # names that a listing finds
LOCK_TTL = 10  # seconds
LOCK_WORKS = ("handover", "standby", "watcher")  # of the group `locks`
RATES = ("newkeys", "onekey", "counter", "reads", "sequential", "concurrent")
SHARED_WORKS = (*RATES, "idle", "failover", "catchup", "backup")
ON_REQUEST = ("capacity", "verbs", "signed", "distant", "narrow")
# Only laila has these.
OWN_WORKS = ("listing", "rebuild", "restore", "array", "follower", "large", *ON_REQUEST)

# Keyed by the name on the command line, in table order.
CONTENDERS: dict[str, Facts] = {
    "laila": Facts("laila_replicas", "Laila", "laila", encrypted=True, environment="replicas", checkout=True),
    "etcd": Facts("etcd_replicas", "Etcd", "etcd", environment="replicas", works=SHARED_WORKS),
    # The bar of `concurrent` was set against Debian's etcd 3.4.
    "etcd-system": Facts(
        "etcd_replicas", "Etcd", "etcd on PATH", environment="replicas", works=("concurrent",)
    ),
}


@dataclass(frozen=True, slots=True)
class Sizes:
    """The sizes for which the bars were set. Tests use smaller ones."""

    processes: int = 8
    array: int = 128 << 20  # bytes
    large: int = 1 << 30  # bytes
    capacity: int = 1_000_000  # entries
    backed_up: int = 100_000  # entries
    missed: int = 400  # values
    idle: float = 3.0  # seconds
    crowd: int = 32  # processes that wait for one lock
    standbys: int = 10
    standing_by: float = 10.0  # seconds; a multiple of the interval between two renewals
    watched: int = 1000  # entries
    watching: float = 20.0  # seconds; a multiple of the time for which a node holds a long poll
    settle: float = 4.0  # seconds for a node's checkpoint, before its memory and disk are measured
    distant: int = 64 << 20  # bytes
    round_trip: float = 0.2  # seconds
    narrow: int = 1_000_000  # bytes per second


@dataclass(frozen=True, slots=True)
class Place:
    """The configuration of a contender's servers: a directory, two loopback ports per server, and a shared secret."""

    folder: Path
    ports: tuple[int, ...]
    secret: str

    def to_json(self) -> str:
        """Serialize this for use as a command-line argument."""
        return json.dumps([str(self.folder), self.ports, self.secret])

    @classmethod
    def from_json(cls, text: str) -> Place:
        folder, ports, secret = json.loads(text)
        return cls(Path(folder), tuple(ports), secret)

    def port(self, number: int) -> int:
        """Return a server's client port."""
        return self.ports[2 * number]

    def other(self, number: int) -> int:
        """Return a server's second port, whose use depends on the contender."""
        return self.ports[2 * number + 1]

    def own(self, number: int) -> Path:
        """Return a server's directory, creating it if necessary."""
        folder = self.folder / f"server-{number}"
        folder.mkdir(exist_ok=True)
        return folder


Update = Callable[[str, Callable[[bytes], bytes]], None]
"""Replaces the value of a name with a function of it, without losing the write of another client."""


class ReplicaContender(ABC):
    """A way to keep values on three servers."""

    def __init__(self, place: Place) -> None:
        self.place = place

    @abstractmethod
    def serve(self, number: int) -> Sequence[str]:
        """Return the command that runs one server. May modify `os.environ` for it."""

    @abstractmethod
    def connect(self) -> None:
        """Wait for the servers and connect to them. After that, the methods below work from any thread."""

    @abstractmethod
    def put(self, name: str, value: bytes) -> None:
        """Store a value under a name, replacing any previous value, and wait until it is durable."""

    @abstractmethod
    def get(self, name: str) -> bytes:
        """Return the latest value of a name."""

    @abstractmethod
    def updates(self) -> Sequence[Update]:
        """Return the reasonable ways to update a value. The fastest one counts."""

    @abstractmethod
    def leader(self) -> int | None:
        """Return the number of the server that leads, or None if the design has no leader."""

    @abstractmethod
    def lock(self, name: str) -> Callable[[], AbstractContextManager[object]]:
        """Return a function whose result holds an exclusive lock, on a lease of `LOCK_TTL`, during a `with` block."""

    @abstractmethod
    def watch(self, prefix: str, existing: int) -> Iterator[object]:
        """Connect anew, and return the later changes of the `existing` names that have this prefix."""

    @abstractmethod
    def put_many(self, values: Mapping[str, bytes]) -> None:
        """Store these values under their names, in few requests."""

    @abstractmethod
    def back_up(self, file: Path) -> None:
        """Write a backup of all values, in this process or in a child that it waits for."""

    def put_without(self, lost: int) -> Callable[[str, bytes], None]:
        """Return a `put` that succeeds as soon as possible after this server is killed."""
        return self.put


def load(name: str) -> type[ReplicaContender]:
    """Import a contender's class. Call this in a process that uses the contender's environment."""
    found: type[ReplicaContender] = CONTENDERS[name].load()
    return found


def become(command: Sequence[str]) -> None:
    """Replace this process with `command`, redirecting its stdout to stderr to keep it out of the harness's pipe."""
    os.dup2(2, 1)
    os.execvp(command[0], list(command))  # noqa: S606  # the server takes this pid
