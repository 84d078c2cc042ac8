"""Calls on one entry keep their order on every route, and other calls do not wait for each other."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from laila import Limits, Policy, constant
from laila.peering.wire.frames import MAX_INLINE
from laila.pools import MemoryPool, Pool, SqlitePool
from tests.peering.support import connect


@contextmanager
def stuck(pool: Pool, method: str) -> Iterator[threading.Event]:
    """Make a method of the pool's backend wait until the block ends. The event tells that it was called."""
    called, released, original = threading.Event(), threading.Event(), getattr(pool.backend, method)

    def wait(*arguments: Any) -> Any:
        called.set()
        released.wait(120)
        return original(*arguments)

    setattr(pool.backend, method, wait)
    try:
        yield called
    finally:
        released.set()


@pytest.mark.parametrize("condition", [{}, {"if_absent": True}], ids=["plain", "conditional"])
def test_the_newer_write_wins_through_a_relay_at_every_size(condition: dict[str, bool]) -> None:
    """The relay adds the caller's name, so a request that arrived in one frame may leave as a body."""
    with Policy(name="s") as server, Policy() as relay, Policy(name="client") as client:
        connect(relay, server)
        target = connect(client, relay).at("s")
        for size in range(MAX_INLINE - 400, MAX_INLINE, 10):
            with relay.communication.paused():
                older = target.memorize(constant("x" * size, nickname=str(size)), **condition)
                newer = target.memorize(constant("newer", nickname=str(size)))
                target.via.link.flush()
            older.wait(30)
            newer.wait(30)
            assert server.remember(str(size)).data[:5] == "newer", size


@pytest.mark.parametrize("versioned", [False, True])
@pytest.mark.parametrize("remote", [False, True])
def test_a_stuck_pool_does_not_delay_another(tmp_path: Path, remote: bool, versioned: bool) -> None:
    with Policy() as server, Policy() as client:
        slow = server.memory.extend(SqlitePool(tmp_path / "slow"), "slow")
        server.memory.extend(SqlitePool(tmp_path / "healthy"), "healthy")
        memory = connect(client, server) if remote else server
        keys = memory.memorize(list(map(constant, range(3 * server.limits.workers))), pool="slow").wait()
        with stuck(slow, "read"):
            calls = [memory.remember(key, pool="slow", versioned=versioned) for key in keys]
            key = memory.memorize(constant(1), pool="healthy").wait(30)
            assert memory.remember(key, pool="healthy", versioned=versioned).wait(30).data == 1
        assert [call.data for call in calls] == list(range(len(keys)))


@pytest.mark.parametrize("method", ["keys", "find"])
def test_a_long_call_on_a_memory_pool_does_not_delay_others(method: str) -> None:
    with Policy() as server, Policy() as client:
        pool, peer = server.memory.extend(MemoryPool(), "large"), connect(client, server)
        keys = peer.memorize(list(map(constant, range(3000))), pool="large").wait()
        other = peer.memorize(constant(1), pool="large").wait()
        with stuck(pool, method) as called:
            call = peer.keys(pool="large") if method == "keys" else peer.exists(keys, pool="large")
            assert called.wait(30)
            assert peer.remember(other, pool="large").wait(30).data == 1
        assert call.data == (sorted([*keys, other]) if method == "keys" else [True] * len(keys))


def test_a_relayed_answer_does_not_wait_for_the_memory_of_its_own_request() -> None:
    with Policy(name="s") as server, Policy(limits=Limits(body_budget=1000)) as relay, Policy() as client:
        connect(relay, server)
        keys = server.memorize(list(map(constant, range(3000)))).wait()
        assert len(connect(client, relay).at("s").remember(keys).wait(30)) == len(keys)
