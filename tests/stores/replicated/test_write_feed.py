"""Waiting for writes, and `update`, on replicas that nodes serve. No periodic read helps the watchers here."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import errors
from laila.artifacts import TrustSet, create_maif
from laila.common.concurrency import wait_until
from laila.peering import versioned_calls, versioned_operations
from laila.pools import ReplicatedPool
from laila.stores.replicated.remote import replica_service
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.peering.support import SECRET, node
from tests.support.effort import amount
from tests.support.forked import Forked

KEY = laila.resolve_global_id("k")


class Cluster:
    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self.stack = root, stack
        self.threads = stack.enter_context(ThreadPoolExecutor(2))
        self.nodes: list[laila.Policy] = []
        self.replicas: list[DirectoryReplica] = []
        self.places = [self.start_node() for _ in range(3)]
        self.client = stack.enter_context(laila.Policy())
        self.writer = self.pool()

    def start_node(self) -> str:
        name, trust = f"node{len(self.nodes)}", TrustSet([], secret=SECRET)
        replica = DirectoryReplica(self.root / name, trust)
        self.stack.callback(replica.close)
        service = replica_service.ReplicaService(replica, trust)
        self.stack.callback(service.close)
        policy, listener = self.stack.enter_context(node(name))
        policy.services.offer("replica/store", service)
        self.nodes.append(policy)
        self.replicas.append(replica)
        return f"laila://{listener.address}/store"

    def pool(self, places: list[Any] | None = None, policy: laila.Policy | None = None) -> ReplicatedPool:
        policy = policy or self.stack.enter_context(laila.Policy())
        pool = ReplicatedPool(places or self.places, secret=SECRET, policy=policy, background=False)
        pool._recheck_interval = 3600
        return self.stack.enter_context(pool)

    def expect(
        self,
        watching: Iterator[laila.Entry],
        pool: ReplicatedPool,
        *values: int,
        before: Callable[[], object] = object,
    ) -> None:
        """Write each value once the watcher of `pool` has found nothing new, and check that it gets the value."""

        def asleep() -> bool:
            return any(not wake.__self__._running for wake in list(pool._subscriptions.by_key.get(KEY, ())))

        for value in values:
            waiting = self.threads.submit(next, watching)
            wait_until(asleep, 30, interval=0.005, what="the watcher")
            before()
            self.writer[KEY] = value
            assert waiting.result(30).data == value


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    for module in (versioned_calls, versioned_operations, replica_service):
        monkeypatch.setattr(module, "MAX_HOLD", 3600.0)
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def test_a_watcher_outlives_all_first_members_and_a_dead_one(cluster: Cluster) -> None:
    pool = cluster.pool()
    watching = cluster.client.watch(KEY, pool=pool)
    cluster.expect(watching, pool, 0, 1, 1)

    def replace_a_member() -> None:
        cluster.writer.store.replace_replica(cluster.places.pop(0), cluster.start_node())

    cluster.expect(watching, pool, 2, 3, 4, before=replace_a_member)
    cluster.expect(watching, pool, 5, 6, before=lambda: cluster.nodes[3].close(grace=60))
    pool.close()
    wait_until(lambda: not any(one.subscriptions.by_key for one in cluster.replicas), 30, what="the release")


@pytest.mark.filterwarnings("ignore:.*members not listed")
@pytest.mark.parametrize("own", ["directory", "address"])
def test_a_write_through_one_node_wakes_the_client_of_another(cluster: Cluster, own: str) -> None:
    cluster.writer, pool = (
        cluster.pool([cluster.replicas[n].borrowed()] if own == "directory" else None, cluster.nodes[n])
        for n in range(2)
    )
    cluster.nodes[1].memory.extend(pool, "shared", own=False)
    peer = cluster.client.add_peer(cluster.nodes[1].communication.connections[0].address, SECRET)
    cluster.nodes[2].close()
    cluster.expect(cluster.client.watch(KEY, pool="shared", policy=peer), pool, 0, 1, 2)


def test_a_save_wakes_the_watcher_of_an_artifact(cluster: Cluster) -> None:
    watching = cluster.pool().store.watch("plan", interval=3600)
    for sequence in (1, 2, 3):
        waiting = cluster.threads.submit(next, watching)
        wait_until(lambda: any(one.subscriptions.by_key for one in cluster.replicas), 30, what="a wait")
        cluster.writer.store.save("plan", create_maif("planner"))
        assert waiting.result(30).sequence == sequence


def test_a_value_that_came_back_fails_the_condition(cluster: Cluster) -> None:
    client, pool = cluster.client, cluster.writer
    pool[KEY] = "a"
    seen = client.remember(KEY, pool=pool, versioned=True).result
    pool[KEY] = "b"
    pool[KEY] = "a"
    with pytest.raises(errors.ConditionFailed):
        client.memorize(seen, pool=pool, if_version=seen.version).wait()


APPEND = """
import sys, laila
from laila.pools import ReplicatedPool
name, count, secret, *places = sys.argv[1:]
with ReplicatedPool(places, secret=secret, background=False) as pool:
    for number in range(int(count)):
        try:
            laila.update("k", lambda items: [*items, f"{name}{number}"], default=[], pool=pool)
        except laila.errors.OutcomeUnknown:
            continue
        print(f"{name}{number}")
"""


@pytest.mark.real
def test_updates_of_several_processes_are_stored_once_each(cluster: Cluster) -> None:
    count = amount(8, 60)
    processes = [
        Forked(
            [sys.executable, "-c", APPEND, name, count, SECRET, *cluster.places],
            stdout=subprocess.PIPE,
            text=True,
        )
        for name in "abcd"
    ]
    acknowledged = {item for process in processes for item in process.communicate(timeout=300)[0].split()}
    assert [process.returncode for process in processes] == [0] * 4
    stored = cluster.writer[KEY]
    assert len(stored) == len(set(stored))
    assert acknowledged <= set(stored)
    assert len(acknowledged) > 3 * count
