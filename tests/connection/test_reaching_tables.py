"""Tables through nodes and across outages."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

import laila
from laila.connection.opening import open_pool, open_table
from laila.connection.retries import MAX_OUTAGE
from laila.entries.table_operations import TABLE_SERVICE
from laila.errors import AccessDenied, BadConfig, BadValue, Busy, StorageError, UnknownPool, Unreachable
from laila.locks import LockService, table_lock
from laila.net.long_poll import LongPolls
from laila.peering.peer import Peer
from laila.pools import FilesystemPool, MemoryPool, SqlitePool
from laila.pools.backends.s3_conditions import ConditionProbe
from laila.pools.pool_table import PoolTable
from laila.replication.links import Links, StillConnecting
from laila.system.files.extents import THRESHOLD
from laila.system.memory.spool import Spool
from laila.system.runtime.clock import PAUSE_FACTOR
from laila.system.runtime.jitter import jitter
from laila.trust.authorities import credential
from laila.trust.keyring import Keyring, Role
from tests.coordination.storages import POSTGRES, REDIS, S3, opened_storage, serving
from tests.peering.support import SECRET
from tests.peering.support import node as listening_node
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until


def test_calls_go_on_while_any_node_is_left(tmp_path: Path) -> None:
    pools = [SqlitePool(tmp_path / "pool") for _ in range(3)]
    with serving(*pools) as (address, nodes), open_table(address, SECRET) as table:
        version = None
        for node in nodes:
            version = table.put("tasks/a", version)
            assert version
            node.close()
        clock = ManualClock()
        with pytest.raises(laila.errors.LinkError):
            clock.run(partial(open_table, address, SECRET, clock=clock))


def test_calls_are_repeated_until_an_outage_has_lasted_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise Unreachable("the server is down")

    clock = ManualClock()
    with MemoryPool() as pool, open_table(pool, clock=clock) as table:
        names = partial(table.names, "tasks")
        for _ in range(2):
            with monkeypatch.context() as outage:
                outage.setattr(PoolTable, "names", fail)
                first = clock.submit(names)
                clock.advance(MAX_OUTAGE - 1)
                assert not first.done()
                clock.advance(2)
                assert isinstance(first.exception(0), Unreachable)
            assert names() == []


def test_nodes_with_pools_of_their_own_are_refused() -> None:
    with serving(MemoryPool(), MemoryPool()) as (address, _):
        for _ in range(10):  # either node may answer first
            with pytest.raises(BadConfig, match=r"not the same at \S+, \S+; use a pool that all nodes share"):
                open_table(address, SECRET)


def connect_to_all(nodes: list[laila.Policy]) -> None:
    for node in nodes:
        laila.add_peer(node.communication.connections[0].address, SECRET)


def busiest(nodes: list[laila.Policy], call: Callable[[], object]) -> int:
    """Return the index of the node that gets the most requests while `call` is repeated."""

    def counts() -> list[int]:
        return [sum(link.requests_in for link in node.communication.links()) for node in nodes]

    before = counts()
    for _ in range(5):
        call()
    growth = [now - then for now, then in zip(counts(), before, strict=True)]
    return growth.index(max(growth))


def test_clients_spread_over_the_nodes() -> None:
    pool = MemoryPool()
    with serving(pool, pool, pool) as (address, nodes):
        connect_to_all(nodes)
        used = set()
        for _ in range(80):
            with open_table(address, SECRET) as table:
                used.add(busiest(nodes, partial(table.get, ["tasks/a"])))
            if len(used) == len(nodes):
                break
        assert used == {0, 1, 2}


def test_a_large_value_goes_to_a_node_that_has_space_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = bytes(THRESHOLD + 1)
    monkeypatch.setattr(jitter, "randrange", lambda _: 0)
    pools = [FilesystemPool(tmp_path) for _ in range(2)]
    for pool in pools:
        pool.backend.spool = Spool(tmp_path, 0)
    limits = laila.Limits(max_body=THRESHOLD)
    with serving(*pools, limits=limits) as (address, _), open_table(address, SECRET) as table:
        monkeypatch.setattr(pools[0].backend.spool, "free_bytes", lambda: 0)
        assert table.put("tasks/a", None, value)
        monkeypatch.setattr(pools[1].backend.spool, "free_bytes", lambda: 0)
        with pytest.raises(StorageError, match="twice its size"):
            table.put("tasks/b", None, value)


def test_a_large_value_waits_for_a_node_that_is_still_connecting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pools = [FilesystemPool(tmp_path) for _ in range(2)]
    for pool in pools:
        pool.backend.spool = Spool(tmp_path, 0)
    monkeypatch.setattr(pools[0].backend.spool, "free_bytes", lambda: 0)
    with serving(*pools, limits=laila.Limits(max_body=THRESHOLD)) as (address, nodes):
        connected_peer = Links.peer
        with_space = nodes[1].communication.connections[0].port
        connects_at = time.monotonic() + 0.5

        def slow_peer(links: Links, node_address: str, **options: bool) -> Peer:
            if f":{with_space}/" in node_address and time.monotonic() < connects_at:
                raise StillConnecting(f"{node_address} does not answer")
            return connected_peer(links, node_address, **options)

        monkeypatch.setattr(Links, "peer", slow_peer)
        monkeypatch.setattr("laila.connection.pool_nodes.COMPARISON_TIMEOUT", 60.0)
        with open_table(address, SECRET) as table:
            assert table.put("tasks/a", None, bytes(THRESHOLD + 1))


def test_the_clients_of_a_lock_agree_on_a_node_and_locks_spread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def node_of(service: LockService, name: str) -> int:
        return busiest(nodes, lambda: service.lock(name).acquire(60).release())

    monkeypatch.setattr(table_lock, "MAX_PATIENCE", 600.0)
    with serving(*(FilesystemPool(tmp_path / "pool") for _ in range(3))) as (address, nodes):
        connect_to_all(nodes)
        connect = partial(laila.locks.connect, address, secret=SECRET, ttl=600, timeout=60)
        with connect() as one, connect() as other:
            # The ids of the nodes are random. With this many names, one gets none in fewer than 1 of 10**10 runs.
            used = [node_of(one, f"lock-{number}") for number in range(64)]
            assert used[:8] == [node_of(other, f"lock-{number}") for number in range(8)]
        assert set(used) == {0, 1, 2}


def test_a_node_applies_roles_and_access_rules() -> None:
    with serving(MemoryPool()) as (address, (node,)):
        with open_table(address, credential(SECRET, Role.READ)) as table:
            assert table.names("tasks") == []
            assert not table.wait("tasks/a", None, 0.01)
            for write in (table.put, table.delete):
                with pytest.raises(AccessDenied, match="read-only"):
                    write("tasks/a", "*")
        with open_table(address, SECRET) as table:
            with pytest.raises(BadValue, match="not a valid request"):
                laila.peers[node.global_id].ask(TABLE_SERVICE, {"do": "put"})
            with pytest.raises(UnknownPool):
                open_table(f"{address}2", SECRET)
            node.communication.access.add("deny * write cluster")
            with pytest.raises(AccessDenied, match="access rules"):
                table.put("tasks/a", None)
            node.communication.access.add("deny * cluster")
            with pytest.raises(AccessDenied, match="access rules"):
                table.get(["tasks/a"])
            with pytest.raises(AccessDenied, match="access rules"):
                table.wait("tasks/a", None, 60)


@pytest.mark.parametrize("kind", ["files", REDIS, POSTGRES])
def test_a_waiter_is_told_of_the_changes_of_another_user(kind: str, tmp_path: Path) -> None:
    with opened_storage(kind, tmp_path) as storage, open_table(storage) as writer:
        pool = open_pool(storage) if isinstance(storage, str) else storage.opener()
        pool.backend.recheck_interval = 3600
        with ThreadPoolExecutor(1) as thread, pool:  # closing the pool ends the wait
            version = None
            for removes in (False, True):
                waiting = thread.submit(pool.table.wait, "tasks/a", version, 3600)
                wait_until(lambda: pool.changes.feed_is_live and pool.changes.by_key)
                assert not pool.table.wait("tasks/a", version, 0.3)
                if removes:
                    writer.delete("tasks/a", version)
                else:
                    version = writer.put("tasks/a", None)
                assert waiting.result(60)


def test_one_slow_read_does_not_delay_a_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    def has_changed(table: PoolTable, key: str, version: str | None) -> bool:
        reads.append(clock.now())
        clock.sleep(next(durations))
        return len(reads) == 4

    reads: list[float] = []
    durations = iter([3, 3, 0, 0])
    monkeypatch.setattr(PoolTable, "has_changed", has_changed)
    with MemoryPool() as pool:
        clock = pool.backend.clock = ManualClock(0)
        pool.backend.recheck_interval = 0.01
        assert clock.run(lambda: pool.table.wait("tasks/a", None, 3600))
    assert reads == pytest.approx([0, 3, 6 + 3 * PAUSE_FACTOR, 6 + 3 * PAUSE_FACTOR], abs=0.1)


def test_a_wait_that_a_node_has_no_space_for_becomes_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> None:
        raise Busy("too many calls are waiting")

    with serving(MemoryPool()) as (address, _), open_table(address, SECRET) as table:
        monkeypatch.setattr(LongPolls, "add", refuse)
        assert not table.wait("tasks/a", None, 0.01)
        assert table.wait("tasks/a", "another version", 60)


def test_a_wait_goes_on_at_another_node() -> None:
    pool = MemoryPool()
    with ThreadPoolExecutor(1) as thread, serving(pool, pool) as (address, nodes):
        connect_to_all(nodes)
        with open_table(address, SECRET) as table:
            if busiest(nodes, partial(table.get, ["tasks/a"])) == 1:
                nodes.reverse()
            for node in nodes:
                waiting = thread.submit(table.wait, "tasks/a", None, 60)
                wait_until(lambda: pool.changes.by_key)
                if node is nodes[0]:
                    node.communication.stop()
                else:
                    table.put("tasks/a", None)
                assert waiting.result(60) is (node is nodes[1])


def test_a_table_does_not_depend_on_the_credential_of_an_earlier_one() -> None:
    accepted = Keyring([SECRET])
    new = laila.new_secret()
    with listening_node("node", accepted) as (node, listener), laila.Policy() as policy:
        opened = partial(open_table, f"laila://127.0.0.1:{listener.port}/store", policy=policy)
        with opened(credential(SECRET, Role.READ)) as reader, opened(SECRET) as writer:
            assert writer.put("tasks/a", None)
            assert reader.names("tasks") == ["a"]
            earlier = policy.peers[node.global_id].link
            accepted.replace([new, SECRET])
            with opened(new) as reopened:
                assert reopened.names("tasks") == ["a"]
                accepted.replace([new])
                wait_until(lambda: getattr(policy.peers.get(node.global_id), "link", None) is not earlier)
                assert reopened.put("tasks/b", None)


@pytest.mark.parametrize("kind", [S3])
def test_a_server_that_ignores_conditions_is_refused(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*arguments: object) -> None:
        raise StorageError("it does not know the header", reason="NotImplemented")

    monkeypatch.setattr(ConditionProbe, "probe_one_by_one", unsupported)
    with opened_storage(kind, tmp_path) as address, pytest.raises(StorageError, match="ignores If-Match"):
        open_table(address)


@pytest.mark.parametrize("kind", [S3])
def test_status_bytes_are_found_among_many_other_rows(kind: str, tmp_path: Path) -> None:
    with opened_storage(kind, tmp_path) as address, open_table(address) as table:
        for number in range(10, 75):
            table.put(f"tasks/{number}", None, summary=bytes([number]))
        assert table.status_bytes(["tasks/74", "tasks/10", "tasks/99"]) == [74, 10, None]
