"""Every kind of pool in which stores and agents can keep their rows, as their constructors take it."""

from __future__ import annotations

import atexit
import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.pools import FilesystemPool, MemoryPool, Pool, RedisPool, SqlitePool
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.peering.support import node
from tests.pools.s3_server import shared_server
from tests.pools.seaweedfs import shared_seaweed
from tests.support.session_resources import for_the_session

POSTGRES = pytest.param("postgres", marks=pytest.mark.real)
S3 = pytest.param("s3", marks=[pytest.mark.real, pytest.mark.xdist_group("s3")])
SEAWEEDFS = pytest.param("seaweedfs", marks=[pytest.mark.real, pytest.mark.xdist_group("seaweedfs")])
REDIS = pytest.param("redis", marks=pytest.mark.real)


@for_the_session
def postgres_server() -> DurablePostgresServer:
    server = started(DurablePostgresServer)
    atexit.register(server.close)
    return server


def new_pool_at(url: str) -> str:
    return f"{url}{'&' if '?' in url else '?'}pool={uuid.uuid4().hex}"


@contextlib.contextmanager
def serving(*pools: Pool, **options: Any) -> Iterator[tuple[str, list[laila.Policy]]]:
    """Yield the address of nodes that each serve one of these pools as `cluster`, and the nodes."""
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node(f"node{number}", **options)) for number in range(len(pools))]
        for (policy, _), pool in zip(nodes, pools, strict=True):
            policy.memory.extend(pool, "cluster")
        laila.activate_policy(stack.enter_context(laila.Policy()))
        hosts = ",".join(f"127.0.0.1:{listener.port}" for _, listener in nodes)
        yield f"laila://{hosts}/cluster", [policy for policy, _ in nodes]


@contextlib.contextmanager
def opened_storage(kind: str, directory: Path) -> Iterator[Pool | str]:
    with contextlib.ExitStack() as stack:
        match kind:
            case "postgres":
                yield new_pool_at(postgres_server().url)
            case "s3":
                yield new_pool_at(shared_server().url)
            case "seaweedfs":
                yield new_pool_at(shared_seaweed().url)
            case "nodes":
                yield stack.enter_context(serving(SqlitePool(directory / "pool")))[0]
            case "application":
                yield stack.enter_context(serving(SqlitePool(directory / "pool")))[0] + "/shop"
            case "redis":
                server = stack.enter_context(contextlib.closing(started(RedisServer)))
                yield stack.enter_context(RedisPool(server.url))
            case "replicas":
                yield stack.enter_context(laila.ReplicatedPool([directory / name for name in "abc"]))
            case "embedded":
                laila.connect(directory / "store").close()
                yield str(directory / "store")
            case "memory":
                yield stack.enter_context(MemoryPool())
            case _:
                yield stack.enter_context(
                    {"files": FilesystemPool, "sqlite": SqlitePool}[kind](directory / "pool")
                )
