"""laila on three `laila node` processes, each serving a directory. The client has one link to each.

A value is encoded and stored as an entry of a `ReplicatedPool`. For the workload `signed`, and in an older build that
has no such pool, it is a new artifact in the `ReplicatedStore`, which the client signs and each reader verifies.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from laila import codec, pools

from .replica_contender import SERVERS, Conditional, Place, ReplicaContender

STORE = "store"
CALL_TIMEOUT = 60.0


class Laila(ReplicaContender):
    """The store as a user would open it."""

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.policy: Any = None
        self.peers: list[Any] = []
        self.wheres: list[str] = []
        self.peer_ids: list[str] = []

    def serve(self, number: int) -> Sequence[str]:
        place, own = self.place, self.place.own(number)
        secret = own / "secret"
        secret.touch(mode=0o600)
        secret.write_text(place.secret)
        os.environ |= {
            "LAILA_NAME": f"bench{number}",
            "LAILA_LISTEN": f"127.0.0.1:{place.port(number)}",
            "LAILA_STATUS": f"127.0.0.1:{place.other(number)}",
            "LAILA_SECRET_FILE": str(secret),
            "LAILA_STATE_DIR": str(own / "state"),
            "LAILA_REPLICAS": f"{STORE}={self.directory(number)}",
            "LAILA_LOG_LEVEL": "warning",
        }
        return [sys.executable, "-m", "laila.cli.main", "node"]

    def directory(self, number: int) -> Path:
        """Return the directory of a node's replica."""
        return self.place.own(number) / "replica"

    def connect(self) -> None:
        from laila.macros.defaults import DefaultPolicy

        self.policy = DefaultPolicy()
        ports = [self.place.port(number) for number in range(SERVERS)]
        self.peer_ids = [self._peering(port) for port in ports]
        self.peers = [self.policy.peers[each] for each in self.peer_ids]
        self.wheres = [f"laila://127.0.0.1:{port}/{STORE}" for port in ports]

    def isolate_nodes(self) -> None:
        """Name the replicas without addresses, so that the nodes cannot reach and repair each other."""
        self.wheres = [f"laila://{each}/{STORE}" for each in self.peer_ids]

    @cached_property
    def store(self) -> Any:
        """The store, created on first use. Until then, a workload may change the replica addresses."""
        from laila import ReplicatedStore

        return ReplicatedStore(self.wheres, secret=self.place.secret, policy=self.policy)

    @cached_property
    def pool(self) -> Any:
        """The store's entries, or None if values are stored as artifacts."""
        kind = getattr(pools, "ReplicatedPool", None)
        return None if kind is None else kind(self.store)

    def put(self, name: str, value: bytes) -> None:
        if self.pool is None:
            self.store.save(name, artifact_of(value))
        else:
            self.pool.put(name, codec.encode(value))

    def get(self, name: str) -> bytes:
        if self.pool is None:
            return bytes(self.store.load(name).get_content_list()[0]["content"])
        return bytes(codec.decode(self.pool.get(name)))

    def conditional(self) -> Conditional | None:
        return None if self.pool is None else self

    def version(self, name: str) -> Any:
        return self.pool.get_versioned(name)[1]

    def put_if(self, name: str, value: bytes, version: Any) -> Any:
        return self.pool.put_if(name, codec.encode(value), version)

    def _peering(self, port: int) -> str:
        from laila.errors import LailaError

        deadline = time.monotonic() + CALL_TIMEOUT
        while True:
            try:
                peer: str = self.policy.communication.add_tcpip_peer("127.0.0.1", port, self.place.secret)
                return peer
            except LailaError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)


class Artifacts(Laila):
    """Stores each value as an artifact, in every build."""

    pool = None


def artifact_of(value: bytes) -> Any:
    """Return a new artifact that contains `value`."""
    from laila.maif import create_maif

    artifact = create_maif("bench")
    artifact.add_binary(value)
    return artifact
