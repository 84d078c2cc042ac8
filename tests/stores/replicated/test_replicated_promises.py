"""What the replicated pool and store promise their clients, on three real nodes that all tests share."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import laila
from laila import Manifest, ReplicatedPool, constant, variable
from laila.connection.opening import open_table
from laila.entries.memory_api import MemoryApi
from laila.errors import AccessDenied, ConditionFailed, Denied, HistoryCompacted, LailaError, Unreachable
from laila.replication import pool as replicated
from laila.replication import remote
from laila.replication.links import Links
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.stores.replicated.support import Cluster, artifact, url
from tests.support.children import in_child
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        yield cluster.start()


@pytest.fixture
def cluster(started: Cluster) -> Iterator[Cluster]:
    """The shared nodes with an empty pool. The clients of a test end with it."""
    with started.clients:
        started.pool().empty()
        yield started


@pytest.fixture
def pool(cluster: Cluster) -> ReplicatedPool:
    return cluster.pool()


def through(cluster: Cluster, way: str) -> MemoryApi:
    """Return a new program whose default pool is the cluster's."""
    if way == "node":
        return cluster.peer(cluster.by_role(cluster.admin())[-1])
    policy = cluster.policy()
    policy.memory.alpha_pool = cluster.pool(policy=policy)
    return policy


@pytest.fixture(params=["direct", "node"])
def api(request: pytest.FixtureRequest, cluster: Cluster) -> MemoryApi:
    return through(cluster, request.param)


@contextlib.contextmanager
def repeating(work: Callable[[int], object]) -> Iterator[list[int]]:
    """Call `work` with 1, 2, … during the block. The list has the numbers that are done, at least one."""
    done, stop = list[int](), threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            work(len(done) + 1)
            done.append(len(done) + 1)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(repeat)
        try:
            wait_until(lambda: done or running.done())
            yield done
        finally:
            stop.set()
        running.result()


def checkpoint(value: object) -> Manifest:
    leaves = {name: constant(value, nickname=name) for name in ("weights", "step")}
    return Manifest(leaves, nickname="checkpoint")


def test_racing_writers_neither_break_a_manifest_nor_leak(cluster: Cluster, pool: ReplicatedPool) -> None:
    def write(who: int) -> None:
        for number in range(amount(5, 50)):
            programs[who].memorize(checkpoint(f"{who} {number}")).wait()

    programs = [through(cluster, way) for way in ("direct", "direct", "node")]
    programs[0].memorize(checkpoint("first")).wait()
    rows = pool.count()
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(write, range(3)))
    stored = Manifest(laila.remember("checkpoint", pool=pool).data, nickname="checkpoint")
    assert len(set(stored.remember(pool=pool).data)) == 1
    assert pool.count() == rows
    laila.forget(stored, pool=pool).wait()
    assert pool.keys(include_index=True) == []


def test_a_transaction_does_not_commit_after_what_it_read_has_changed(
    cluster: Cluster, pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program writes between the reads and the commit, which racing writers do only by luck."""

    def overtaken(transaction: replicated._Transaction, *, writes: bool) -> Any:
        monkeypatch.undo()
        other.memorize(constant("theirs", nickname="b")).wait()
        return transaction.batch(writes=writes)

    program, other = through(cluster, "direct"), through(cluster, "node")
    monkeypatch.setattr(replicated._Transaction, "batch", overtaken)
    with pytest.raises(ConditionFailed):
        program.memorize([constant("ours", nickname=name) for name in "ab"], if_absent=True).wait()
    assert laila.remember("b", pool=pool).data == "theirs"


def test_a_list_with_conditions_is_one_transaction(api: MemoryApi) -> None:
    def entries(value: int, names: str) -> list[laila.Entry]:
        return [constant(value, nickname=name) for name in names]

    assert len(api.memorize(entries(1, "ab"), if_absent=True).data) == 2
    a, b = (api.remember(name, versioned=True).result.version for name in "ab")
    with pytest.raises(ConditionFailed):
        api.memorize(entries(2, "cb"), if_absent=True).wait()
    api.memorize(entries(3, "ac"), if_version=[a, None]).wait()
    with pytest.raises(ConditionFailed):
        api.memorize(entries(4, "ba"), if_version=[b, a]).wait()
    assert api.remember(list("abc")).data == [3, 1, 3]


def test_a_manifest_with_a_condition_is_one_transaction(api: MemoryApi, pool: ReplicatedPool) -> None:
    api.memorize(checkpoint(1), if_absent=True).wait()
    version = api.remember("checkpoint", versioned=True).result.version
    api.memorize(second := checkpoint(2), if_version=version).wait()
    rows = pool.keys(include_index=True)
    for condition in ({"if_absent": True}, {"if_version": version}):
        with pytest.raises(ConditionFailed):
            api.memorize(checkpoint(3), **condition).wait()
    assert (api.remember(second).data, api.remember("weights").data) == ([2, 2], 2)
    assert pool.keys(include_index=True) == rows


def test_a_watch_gets_every_change_in_order(api: MemoryApi, pool: ReplicatedPool) -> None:
    laila.memorize(constant("first", nickname="k"), pool=pool).wait()
    watched = api.watch("k", timeout=60)
    assert next(watched).data == "first"
    values = [*range(30), os.urandom(100_000), None, "again", "again"]
    with ThreadPoolExecutor(1) as thread:
        seen = thread.submit(list, itertools.islice(watched, len(values) + 2))
        for value in values:
            entry = constant(value, nickname="k")
            (laila.forget if value is None else laila.memorize)(entry, pool=pool).wait()
        laila.memorize(constant("expires", nickname="k", ttl=0.05), pool=pool).wait()
    changes = seen.result()
    assert [(one.data, one.removed) for one in changes] == [
        (one, one is None) for one in (*values, "expires", None)
    ]
    versions = [int(one.version) for one in changes]
    assert versions == sorted(set(versions))
    assert [one.version for one in api.watch("k", after=changes[-3].version, timeout=0)] == [
        one.version for one in changes[-2:]
    ]


def test_a_list_and_a_manifest_are_forgotten_on_their_conditions(
    api: MemoryApi, pool: ReplicatedPool
) -> None:
    api.memorize([manifest := checkpoint(1), variable(1, nickname="k")]).wait()
    first = api.remember("checkpoint", versioned=True).result.version
    second = api.update("k", lambda old: old + 1).version
    rows = pool.count()
    with pytest.raises(ConditionFailed):
        api.forget([manifest, "k"], if_version=[first, first]).wait()
    assert pool.count() == rows
    api.forget([manifest, "k"], if_version=[first, second]).wait()
    assert pool.keys(include_index=True) == []


def test_a_watch_of_a_prefix_gets_every_change_in_order(api: MemoryApi, pool: ReplicatedPool) -> None:
    def changes(watch: Iterator[laila.Entry]) -> list[tuple[str | None, object]]:
        return [(entry.nickname, entry.data) for entry in watch]

    existing = {f"w/{number}": number for number in range(1100)}  # one transaction, and more than one page
    laila.memorize([constant(value, nickname=name) for name, value in existing.items()], pool=pool).wait()
    watched = api.watch(prefix="w/", timeout=0)
    first = next(watched)
    later = [
        ("w/new", 1),
        ("w/new", os.urandom(100_000)),
        ("w/new", None),
        *((f"w/{n}", -1) for n in range(30)),
    ]
    for name, value in later:
        entry = constant(value, nickname=name)
        (laila.forget if value is None else laila.memorize)(entry, pool=pool).wait()
        pool["unrelated"] = 1
    version = laila.remember("w/28", versioned=True, pool=pool).result.version
    laila.memorize(constant(0, nickname="renamed", global_id=entry.global_id), pool=pool).wait()
    later.append(("w/29", None))
    seen = changes(itertools.chain([first], watched))
    assert (dict(seen[:1100]), seen[1100:]) == (existing, later)
    assert changes(api.watch(prefix="w/", after=version, timeout=0)) == later[-2:]
    assert changes(api.watch(prefix="w/", after=first.version, timeout=0)) == seen


def test_a_watch_whose_history_is_gone_says_so(cluster: Cluster, pool: ReplicatedPool) -> None:
    def is_compacted(api: MemoryApi, **what: str) -> bool:
        try:
            assert next(api.watch(**what, after=first, timeout=0)).data == "second"
        except HistoryCompacted:
            return True
        return False

    pool["k"] = "first"
    first = pool.get_versioned("k")[1]
    pool["k"], pool["k"] = "second", "third"
    pool.admin.recover()  # it skips more revisions than the history has
    for way in ("direct", "node"):
        wait_until(partial(is_compacted, through(cluster, way), key="k"))
        assert is_compacted(through(cluster, way), prefix="k")


def test_idle_waits_send_no_requests(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(node: Any, store: str, request: Any) -> Any:
        sent.append(request.__struct_config__.tag)
        return submit(node, store, request)

    api, other, sent, submit = through(cluster, "direct"), cluster.peer(cluster.members[0]), [], remote.Call
    # A new client changes its route once it has heard from the leader. A watch then uses the feed for 20 s.
    wait_until(lambda: len(api.memory.alpha_pool.backend.client.transport._views) == len(cluster.members))
    monkeypatch.setattr(remote, "Call", record)
    names = [f"k{number}" for number in range(20)]
    with ThreadPoolExecutor(len(names) + 1) as threads:
        waits = [threads.submit(api.wait_for, name, timeout=60) for name in names]
        watch = threads.submit(next, api.watch(prefix="k", timeout=60))

        def reads_during_other_writes() -> int:
            sent.clear()
            other.memorize(constant(1, nickname="unrelated")).wait()
            time.sleep(0.3)  # a fault could only add requests
            return len([name for name in sent if name not in ("view", "changes")]) + (len(sent) > 6)

        try:
            wait_until(lambda: len(api.memory.alpha_pool.changes.by_key) >= len(names))
            wait_until(lambda: not reads_during_other_writes(), "the first reads to end", timeout=40)
        finally:
            other.memorize([constant(name, nickname=name) for name in names]).wait()
        assert [wait.result().data for wait in waits] == names
        assert watch.result().data in names


@pytest.mark.parametrize("polls", [128, 0], ids=["at the leader", "on the feed"])
def test_a_change_of_a_row_wakes_only_its_waiter(
    cluster: Cluster, pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch, polls: int
) -> None:
    def record(node: Any, store: str, request: Any) -> Any:
        sent.append(request)
        return submit(node, store, request)

    def requests_about(name: str) -> int:
        return len([request for request in sent if name in repr(request)])

    sent = []
    submit = remote.Call
    monkeypatch.setattr(remote, "Call", record)
    monkeypatch.setattr(remote, "MAX_LEADER_POLLS", polls)
    reader = credential(cluster.secret, Role.READ)
    follower = cluster.by_role(cluster.admin())[-1]
    with ThreadPoolExecutor(3) as threads, cluster.pool(secret=reader).table as direct:
        with open_table(f"laila://{follower.address}/alpha", reader, cluster.policy()) as through_node:
            idle = threads.submit(direct.wait, "tasks/idle", None, 3600)
            wait_until(lambda: requests_about("idle"))

            def change_leaves_idle_alone() -> bool:
                before = requests_about("idle")
                version = pool.table.put("tasks/busy", None)
                waits = [
                    threads.submit(one.wait, "tasks/busy", version, 60) for one in (direct, through_node)
                ]
                assert not through_node.wait("tasks/busy", version, 0.05)
                pool.table.delete("tasks/busy", version)
                assert [wait.result(60) for wait in waits] == [True, True]
                return requests_about("idle") == before

            # The idle waiter also asks again after an election, and when its long poll ends.
            wait_until(lambda: all(change_leaves_idle_alone() for _ in range(3)), "three quiet changes")
            assert not idle.done()


@pytest.mark.parametrize("seconds", [1800, -1800], ids=["fast", "slow"])
def test_a_clients_clock_deletes_nothing(
    cluster: Cluster, pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch, seconds: int
) -> None:
    pool["before"], node = constant(1, ttl=1200), through(cluster, "node")
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: time.time_ns() / 1e9 + seconds)
        skewed = cluster.pool()
        skewed["during"], skewed["short"] = constant(2, ttl=1200), constant(3, ttl=0.05)
        wait_until(lambda: "short" not in skewed)
        assert (skewed.remove_expired(), skewed["before"], len(skewed.keys(prefix=""))) == (0, 1, 2)
        node.memorize(constant(4, nickname="through a node", ttl=1200)).wait()
        left = [key.expires.timestamp() - time.time_ns() / 1e9 for key in skewed.keys(prefix="")]
        assert left == [pytest.approx(1200, abs=600)] * 3
    assert node.remember(["before", "during", "through a node"]).data == [1, 2, 4]


def test_expiry_leaves_no_rows(
    cluster: Cluster, pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "laila.replication.timeouts.HISTORY", 0.05
    )  # for which an index outlasts its versions
    first = variable(0, nickname="v", ttl=0.05)
    by_id = constant("by id", ttl=0.05)
    manifest = Manifest({"leaves": [first.reference, by_id.global_id, constant("own", ttl=0.05)]})
    laila.memorize(
        [first, by_id, manifest, first.evolve(1), constant("marker", nickname="marker", ttl=0.1)], pool=pool
    ).wait()
    wait_until(lambda: not laila.exists("marker", pool=pool).data)
    assert laila.exists(["v", "v@evolution=1"], pool=pool).data == [False, False]
    assert laila.remember(manifest, pool=pool).data == [0, "by id", "own"]
    laila.forget(manifest, pool=pool).wait()
    wait_until(lambda: not pool.count(), "no rows")


def test_a_variable_keeps_only_the_rows_of_its_history(pool: ReplicatedPool) -> None:
    counts, loss = [], variable(0, nickname="loss", history=3)
    for step in range(12):
        laila.memorize(loss := loss.evolve(step), pool=pool).wait()
        counts.append(pool.count())
    assert len(set(counts[4:])) == 1
    laila.forget(loss.global_id, pool=pool).wait()
    assert pool.count() == 0


@pytest.mark.parametrize("kind", ["entry", "variable", "artifact"])
@pytest.mark.thorough
def test_a_large_write_and_small_ones_of_the_same_name_do_not_starve(cluster: Cluster, kind: str) -> None:
    def writer() -> Callable[[bytes], object]:
        if kind == "artifact":
            store = cluster.store()
            return lambda data: store.save("k", artifact("text", data))
        api, make = through(cluster, "direct"), constant if kind == "entry" else variable
        return lambda data: api.memorize(make(data, nickname="k")).wait()

    small, large = writer(), writer()
    with repeating(lambda number: small(b"%d" % number)) as done:
        large(os.urandom(20 << 20))
        count = len(done)
        wait_until(lambda: len(done) > count)


def test_a_client_that_reaches_only_a_follower_is_relayed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def peer(links: Links, address: str, **options: bool) -> Any:
        if address != url(follower):
            raise Unreachable("there is no route")
        return reachable(links, address, **options)

    follower, reachable = cluster.by_role(cluster.admin())[-1], Links.peer
    monkeypatch.setattr(Links, "peer", peer)
    policy, large = cluster.policy(), os.urandom(1 << 20)
    pool = cluster.pool([url(follower)], policy=policy, secret=credential(cluster.secret, Role.WRITE))
    watched = policy.watch("k", pool=pool, timeout=60)
    for value in (1, large):
        pool["k"] = value
        assert pool["k"] == next(watched).data == value
    assert len(policy.peers) == 1


def test_a_pool_uses_the_active_policy(cluster: Cluster) -> None:
    before, older, active = laila.active_policy, cluster.policy(), cluster.policy()
    laila.activate_policy(active)
    try:
        cluster.pool(policy=None)["k"] = 1
    finally:
        laila.activate_policy(before)
    assert (len(older.peers), len(active.peers) > 0) == (0, True)


def test_a_forked_child_opens_its_own_links(pool: ReplicatedPool) -> None:
    pool["k"] = "parent"
    in_child(lambda: pool.put("k", constant([pool["k"], "child"]).record))
    assert pool["k"] == ["parent", "child"]


def test_credentials_limit_what_a_program_may_do(cluster: Cluster) -> None:
    read, write = (credential(cluster.secret, role) for role in (Role.READ, Role.WRITE))
    writer, reader = cluster.pool(secret=write), cluster.pool(secret=read)
    saver, loader = cluster.store(secret=write), cluster.store(secret=read)
    writer["k"] = large = os.urandom(100_000)
    saver.save("plan", artifact("one"))
    assert (reader["k"], reader.keys(), reader.admin.status()["quorum"]) == (large, ["k"], True)
    assert loader.load("plan").texts == cluster.store().load("plan").texts == ["one"]
    assert all(row["valid"] for row in loader.verify_replicas("plan").values())
    policy = cluster.policy()
    node = policy.peers[policy.add_peer(cluster.members[0].address, read)]
    (entry,) = node.watch(prefix="", timeout=0)
    refused = [
        lambda: node.forget("k", if_version=entry.version).wait(),
        lambda: reader.put("k", constant(1).record),
        lambda: reader.put("k", constant(large).record),
        lambda: reader.delete("k"),
        lambda: loader.edit("plan").__enter__(),
        *(lambda one=one: one.admin.remove_member(cluster.urls[0]) for one in (writer, reader, saver)),
        writer.admin.recover,
    ]
    for call in refused:
        with pytest.raises(AccessDenied):
            call()
    with pytest.raises(Denied, match="read-only"):
        loader.remove("plan")
    with pytest.raises(LailaError):
        loader.save("plan", artifact("two"))
    assert (writer["k"], saver.load("plan").texts, len(writer.admin.members())) == (large, ["one"], 3)


@pytest.mark.parametrize("size", [60_000, 100_000], ids=["several pages", "large values"])
@pytest.mark.thorough(but=["node-large"])
def test_a_long_list_is_read_at_one_revision(cluster: Cluster, api: MemoryApi, size: int) -> None:
    names, writer = (
        [f"layer-{number}" for number in range(40 if size < 1 << 16 else 4)],
        through(cluster, "direct"),
    )

    def write(step: int) -> None:
        writer.memorize([constant([step, name, bytes(size)], nickname=name) for name in names]).wait()

    with repeating(write) as done:
        while len(done) < amount(3, 100):
            assert len({value[0] for value in api.remember(names).data}) == 1
