"""Agents that have come and gone make no call on the others slower."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.agents.signatures import Signatures
from laila.connection.opening import Storage, open_pool
from laila.pools import MemoryPool
from laila.pools.backends.s3 import S3Backend
from laila.pools.pool_table import PoolTable
from tests.agents.support import counted, ids
from tests.coordination.storages import S3, SEAWEEDFS, opened_storage
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

Make = Callable[..., DistributedAgent]
FORMER = 12


def after_restarts(make: Make, storage: Storage) -> DistributedAgent:
    """Return a new agent. Before it, others have died, were closed, or have deregistered. "patient" is still active."""
    clock = ManualClock()
    make("patient", storage, clock=clock).register()
    for number in range(FORMER):
        former = make(f"former-{number}", storage, expiry=10, clock=clock)
        former.register()
        former.publish_result(f"task-{number}", {})
        (former.heartbeat, former.close, former.deregister)[number % 3]()
    current = make("current", storage, clock=clock)
    current.register()
    clock.advance(60)
    current.heartbeat()
    return current


@pytest.mark.parametrize("in_pool", [False, True])
def test_only_the_registrations_of_active_agents_are_verified(
    make: Make, shared: Path, monkeypatch: pytest.MonkeyPatch, in_pool: bool
) -> None:
    with MemoryPool() as pool, after_restarts(make, pool if in_pool else shared) as current:
        calls = counted(monkeypatch, Signatures, "verify")
        assert ids(current.get_active_agents()) == ["current", "patient"]
        assert calls["verify"] == (2 if in_pool else 3)  # a directory also has the summary
        assert Counter(agent["status"] for agent in current.agents()) == {
            "active": 2,
            "expired": 8,
            "gone": 4,
        }


def test_listings_of_agents_take_three_requests(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    with MemoryPool() as pool, after_restarts(make, pool) as current:
        calls = counted(monkeypatch, PoolTable, "get", "names")
        for listing in (current.get_active_agents, current.agents):
            listing()
            assert calls == {"names": 1, "get": 2}
            calls.clear()
        assert sum(result["registered"] for result in current.results()) == FORMER
        assert calls["get"] <= FORMER + 1
        assert len(current.remove_expired_agents()) == FORMER


@pytest.mark.parametrize("kind", [S3, SEAWEEDFS])
@pytest.mark.thorough(but=["s3"])
def test_on_s3_old_heartbeats_are_not_read(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def reads() -> int:
        calls.clear()
        active = ids(reader.get_active_agents())
        assert {"patient", long_id} <= set(active)

        return calls["_entry"]

    long_id = "ä" * 60  # its row is named by a hash
    with opened_storage(kind, tmp_path) as address, open_pool(str(address)) as pool:
        with (
            make("patient", pool) as reader,
            make(long_id, pool) as other,
            make("dead", pool, expiry=0.1) as dead,
        ):
            for agent in (reader, other, dead):
                agent.register()
            calls = counted(monkeypatch, S3Backend, "_entry")
            wait_until(lambda: reads() == 4, "reads of two heartbeats and two registrations")
