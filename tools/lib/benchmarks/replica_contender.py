"""The interface for replica contenders: a put that is durable on a majority of three servers, and a get that sees it.

Each contender is tuned as its documentation recommends; its module's docstring lists the choices. `serve` runs in each
server process, which then executes the command that it returns. Everything else runs in the single client process.
"""

from __future__ import annotations

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from .facts import Facts

SERVERS = 3
DIFFERING = 3  # names that are repaired
SHARED_WORKS = ("durable", "concurrent", "conditional")
ON_REQUEST = ("capacity", "verbs", "stream", "verify", "repair", "catchup")
OWN_WORKS = ("signed", "history", "footprint", "idle", *ON_REQUEST)  # only laila has these

# Keyed by the name on the command line, in table order.
CONTENDERS: dict[str, Facts] = {
    "laila": Facts(
        "laila_replicas",
        "Laila",
        "laila",
        encrypted=True,
        environment="replicas",
        works=(*SHARED_WORKS, *OWN_WORKS),
        checkout=True,
    ),
    "etcd": Facts("etcd_replicas", "Etcd", "etcd, grpcio", environment="replicas", works=SHARED_WORKS),
    "redis": Facts(
        "redis_replicas", "Redis", "redis-py, WAIT 1", environment="replicas", works=("durable", "concurrent")
    ),
}


@dataclass(frozen=True, slots=True)
class Sizes:
    """The sizes for which the bars were set. Tests use smaller ones."""

    footprint: int = 100_000  # names
    idle: int = 15_000  # names
    versions: int = 2000
    pause: float = 4.0  # seconds between a node's comparisons of the replicas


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


class Conditional(Protocol):
    """Compare-and-set on a name's version. None is the version of a name that does not exist."""

    def version(self, name: str) -> Any:
        """Read a name's value and version, and return the version."""

    def put_if(self, name: str, value: bytes, version: Any) -> Any:
        """Store a value if the name still has this version. Return the new version, or None if it has not."""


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

    def conditional(self) -> Conditional | None:
        """Return the contender's conditional writes, if it has them."""
        return None


def load(name: str) -> type[ReplicaContender]:
    """Import a contender's class. Call this in a process that uses the contender's environment."""
    found: type[ReplicaContender] = CONTENDERS[name].load()
    return found


def become(command: Sequence[str]) -> None:
    """Replace this process with `command`, redirecting its stdout to stderr to keep it out of the harness's pipe."""
    os.dup2(2, 1)
    os.execvp(command[0], list(command))  # noqa: S606  # the server takes this pid
