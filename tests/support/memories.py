"""The ways in which a program reaches a pool with the verbs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import laila
from laila.entries.memory_api import MemoryApi
from laila.pools import MemoryPool, Pool, SqlitePool
from tests.peering.support import SECRET, node


@contextlib.contextmanager
def memory_at(way: str, directory: Path) -> Iterator[MemoryApi]:
    """Yield a policy on "memory", "sqlite" or "replicas", or a "peer" or a "connection" with a SQLite pool."""
    with contextlib.ExitStack() as stack:
        pool: Pool
        if way == "memory":
            pool = MemoryPool()
        elif way == "replicas":
            pool = laila.ReplicatedPool([directory / name for name in "abc"])
        else:
            pool = SqlitePool(directory / "pool")
        stack.enter_context(pool)
        owner, listener = stack.enter_context(node("owner"))
        owner.memory.alpha_pool = pool
        if way == "peer":
            client, _ = stack.enter_context(node("client"))
            yield client.peers[client.add_peer(listener.address, SECRET)]
        elif way == "connection":
            address = f"laila://127.0.0.1:{listener.port}/alpha"
            yield stack.enter_context(laila.connect(address, secret=SECRET))
        else:
            yield owner
