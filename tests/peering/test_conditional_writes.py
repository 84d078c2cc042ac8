"""Conditional writes, `update`, `wait_for` and `watch`: in this process, at a peer, and through a relay."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import anyio
import numpy as np
import pytest

import laila
from laila import errors
from laila.entries import versioned_calls, versioned_operations
from laila.entries.memory_api import MemoryApi
from laila.pools import KeyValuePool, MemoryPool, Pool, SqlitePool, prefix_view
from laila.system.runtime.concurrency import wait_until
from tests.peering.support import FAST, SECRET, node
from tests.support.effort import amount


@dataclass
class Setup:
    api: MemoryApi
    pool: Pool
    server: laila.Policy
    client: laila.Policy
    threads: ThreadPoolExecutor

    def await_waiters(self, count: int) -> None:
        """Return when exactly this many calls have read the pool, and wait."""

        def reached() -> bool:
            wakes = set().union(*list(self.pool.changes.by_key.values()))
            wakes = {wake for wake in wakes if hasattr(wake, "__self__")}  # the others are those of views
            return len(wakes) == count and not any(wake.__self__._running for wake in wakes)

        wait_until(reached, 30, interval=0.002, what=f"{count} waiters")


@pytest.fixture
def limits() -> laila.Limits:
    return FAST


@pytest.fixture(params=["local memory", "local sqlite", "peer memory", "peer sqlite", "relay memory"])
def at(
    request: Any, tmp_path: Path, limits: laila.Limits, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Setup]:
    way, kind = request.param.split()
    pool = MemoryPool() if kind == "memory" else SqlitePool(tmp_path / "pool")
    # Only a write can end a wait.
    pool.backend.recheck_interval = 3600
    for module in (versioned_calls, versioned_operations):
        monkeypatch.setattr(module, "MAX_HOLD", 3600.0)
    with ThreadPoolExecutor(8) as threads, ExitStack() as stack:
        server, listener = stack.enter_context(node("server", limits=limits))
        server.memory.alpha_pool = pool
        api = client = server
        for name in {"local": [], "peer": ["client"], "relay": ["relay", "client"]}[way]:
            address = listener.address
            client, listener = stack.enter_context(node(name, limits=limits))
            api = client.peers[client.add_peer(address, SECRET)]
        yield Setup(api.at("server") if way == "relay" else api, pool, server, client, threads)


def only(*setups: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("at", setups, indirect=True)


local, linked = only("local memory"), only("peer memory", "relay memory")


def named(value: object) -> laila.Entry:
    return laila.constant(value, nickname="k")


def increment(value: int) -> int:
    return value + 1


# ---- conditions ----


def test_a_write_happens_only_on_its_condition(at: Setup) -> None:
    assert at.api.memorize(named(1), if_absent=True).data == named(1).global_id
    with pytest.raises(errors.ConditionFailed, match="exists already"):
        at.api.memorize(named(2), if_absent=True).wait()
    first = at.api.remember("k", versioned=True).result
    assert (first, first.version) == (named(1), at.pool.get_versioned(first.global_id)[1])
    at.api.memorize(named(3), if_version=first.version).wait()
    with pytest.raises(errors.ConditionFailed, match="changed or removed"):
        at.api.memorize(named(4), if_version=first.version).wait()
    last = at.api.remember(nickname="k", versioned=True).result
    assert last.data == 3
    at.api.forget("k").wait()
    with pytest.raises(errors.ConditionFailed), laila.guarantee:
        at.api.memorize(named(5), if_version=last.version)
    with pytest.raises(errors.EntryNotFound, match="nickname 'k'"):
        at.api.remember(nickname="k", versioned=True).wait()


def test_a_removal_happens_only_on_its_condition(at: Setup) -> None:
    old, new = (at.api.update("k", increment, default=0).version for _ in range(2))
    for missing_ok in (False, True):
        with pytest.raises(errors.ConditionFailed, match="nothing was removed"):
            at.api.forget(nickname="k", if_version=old, missing_ok=missing_ok).wait()

    async def forget() -> int:
        return await at.api.forget("k", if_version=new)

    assert asyncio.run(forget()) == 1
    with pytest.raises(errors.ConditionFailed):
        at.api.forget("k", if_version=new).wait()
    assert at.api.forget("k", if_version=new, missing_ok=True).data == 0


@only("local sqlite")
def test_a_conditional_removal_spares_the_history_of_the_next_writer(at: Setup) -> None:
    def remove_and_let_in(key: str, version: str) -> bool:
        del at.pool.delete_if
        assert at.pool.delete_if(key, version)
        with laila.Policy() as other:
            other.memorize(laila.variable("next", nickname="k"), if_absent=True, pool=at.pool).wait()
        return True

    at.api.memorize(laila.variable("old", nickname="k")).wait()
    at.pool.delete_if = remove_and_let_in
    at.api.forget("k", if_version=at.api.remember("k", versioned=True).result.version).wait()
    assert at.api.remember(["k", "k@evolution=0", "k@evolution=-1"]).data == ["next"] * 3


def test_a_loser_leaves_the_history_alone(at: Setup) -> None:
    at.api.memorize(laila.variable("first", nickname="k"), if_absent=True).wait()
    winner, loser = (at.api.remember("k", versioned=True).result for _ in range(2))
    winner.data, loser.data = "winner", "loser"
    at.api.memorize(winner, if_version=winner.version).wait()
    with pytest.raises(errors.ConditionFailed):
        at.api.memorize(loser, if_version=loser.version).wait()
    assert [at.api.remember("k", evolution=n).data for n in (0, 1, -1)] == ["first", "winner", "winner"]


def test_a_loser_whose_number_is_free_adds_no_version(at: Setup) -> None:
    at.api.memorize(laila.variable("first", nickname="k"), if_absent=True).wait()
    stale = at.api.remember("k", versioned=True).result.version
    at.api.update("k", lambda text: "winner")
    loser = at.api.remember("k", versioned=True).result
    loser.data = "loser"
    with pytest.raises(errors.ConditionFailed):
        at.api.memorize(loser, if_version=stale).wait()
    with pytest.raises(errors.EntryNotFound):
        at.api.remember("k", evolution=2).wait()
    assert at.api.remember("k", evolution=-1).data == "winner"


def test_large_values_keep_the_order_of_calls_and_are_copied(at: Setup) -> None:
    def add_in_place(array: np.ndarray) -> np.ndarray:
        array += 1
        return array

    at.api.memorize(named(np.zeros(100_000)))
    at.api.remember("k", versioned=True).data[:] = 7
    assert at.api.update("k", add_in_place).data.sum() == at.api.remember("k").data.sum() == 100_000


@only("local memory", "peer sqlite")
def test_an_expired_entry_counts_as_absent(at: Setup) -> None:
    at.api.memorize(laila.constant(7, nickname="k", ttl=0.01)).wait()
    wait_until(lambda: not at.api.exists("k").data, 30, interval=0.005, what="the expiry")
    assert list(at.api.watch("k", timeout=0)) == []
    assert at.api.update("k", increment, default=0, timeout=0).data == 1


@local
def test_manifests_keep_what_they_name(at: Setup) -> None:
    step = laila.variable(1, nickname="k")
    at.api.memorize(step).wait()
    manifest = laila.manifest({"by content": step, "by number": step.reference})
    at.api.memorize(manifest).wait()
    version = at.api.update("k", increment).version
    with pytest.raises(errors.Immutable):
        at.api.memorize(laila.variable(9, nickname="k"), if_version=version).wait()
    assert (at.api.remember(manifest).data, at.api.remember("k").data) == ([1, 1], 2)


@local
def test_what_cannot_be_atomic_is_refused(at: Setup) -> None:
    class Custom(KeyValuePool):
        _read = _write = _delete = _keys = None

    cache = MemoryPool()
    cache.upstream = at.pool
    api, entry = at.api, named(1)
    for text, call in {
        "replicated pool": lambda: api.memorize([entry, laila.constant(2)], if_absent=True).wait(),
        "other than a manifest": lambda: api.memorize(laila.manifest({"a": entry}), if_absent=True).wait(),
        "distinct entries": lambda: api.memorize([entry, entry], if_absent=True),
        "one version or None for each": lambda: api.memorize([entry], if_version=["1", "2"]),
        "not a version": lambda: api.memorize(entry, if_version=None),
        "not both": lambda: api.memorize(entry, if_absent=True, if_version="1"),
        "src_pool": lambda: api.memorize(entry, if_absent=True, src_pool="store"),
        "reads through": lambda: api.update("k", increment, default=0, pool=cache),
        "override `_swap`": lambda: api.memorize(entry, if_absent=True, pool=Custom()).wait(),
        "255": lambda: api.memorize(laila.variable(1, global_id="x" * 256), if_absent=True).wait(),
        "versioned=True": lambda: entry.version,
        "single id": lambda: api.remember(["k"], versioned=True),
        "leave out evolution": lambda: api.watch("k@evolution=1"),
        "one entry or prefix": lambda: api.watch("k", prefix="k"),
        "beginning of a nickname": lambda: api.watch(prefix=1),
        "None is not a version": lambda: api.forget("k", if_version=None),
        "one version for each": lambda: api.forget(["k"], if_version="1"),
        "no transactions": lambda: api.forget(["k", "l"], if_version=["1", "2"]).wait(),
        "latest version": lambda: api.forget("k", evolution=0, if_version="1"),
        "timeout": lambda: api.watch("k", timeout=-1),
        "a function": lambda: api.update("k", 1),
    }.items():
        with pytest.raises(errors.BadValue, match=text):
            call()
    assert at.pool.count() == cache.count() == 0


@linked
def test_the_access_rules_of_the_pool_apply(at: Setup) -> None:
    access = at.server.communication.access
    access.add("deny client *", "allow * read alpha", "allow * write store")
    for pool in ("alpha", "store"):
        with pytest.raises(errors.AccessDenied):
            at.api.memorize(named(1), if_absent=True, pool=pool).wait()
        with pytest.raises(errors.AccessDenied):
            at.api.forget("k", if_version="1", pool=pool).wait()
    with pytest.raises(errors.AccessDenied):
        next(at.api.watch(prefix="", pool="store"))
    with pytest.raises(errors.AccessDenied):  # already its read, which could delay the updates of others
        at.api.update("k", pytest.fail, default="the read was allowed")
    waiting = at.threads.submit(at.api.wait_for, "k")
    at.await_waiters(1)
    watching = at.threads.submit(next, at.api.watch(prefix=""))
    at.await_waiters(2)
    access.add("deny client alpha")
    at.server.memorize(named("secret")).wait()
    assert isinstance(waiting.exception(30), errors.AccessDenied)
    assert isinstance(watching.exception(30), errors.AccessDenied)


@only("peer memory")
def test_invalid_requests_are_refused(at: Setup) -> None:
    valid = {"do": "wait", "pool": None, "key": "k", "version": None, "seconds": 0.0}
    wrong = [{"seconds": float("nan")}, {"do": "write"}, {"key": "k" * 70_000}, {"version": "v" * 2000}]
    for change in (*wrong, *({field: [1]} for field in valid)):
        with pytest.raises(errors.BadValue):
            at.api.ask(versioned_operations.SERVICE, valid | change)
    for do in ("wait", "next"):
        assert at.api.ask(versioned_operations.SERVICE, valid | {"do": do})["version"] is None
    write = {
        "do": "write",
        "pool": None,
        "conditions": {"k": None},
        "items": [["k"], [named(1).record.head], [0]],
    }
    conditions = [{}, {"other": None}, {"k": 1}, {"k": ""}, ["k"]]
    for change in (*({"conditions": one} for one in conditions), {"items": None}, {"items": [["k"], [], []]}):
        with pytest.raises(errors.BadValue):
            at.api.ask(versioned_operations.SERVICE, write | change)
    assert at.pool.count() == 0
    version = at.api.ask(versioned_operations.SERVICE, write)["version"]
    forget = {"do": "forget", "pool": None, "conditions": {"k": version}, "keys": ["k"], "missing_ok": False}
    wrong = [{"conditions": one} for one in (*conditions, {"k": None})]
    for change in (*wrong, {"keys": ["k", 1]}, {"keys": ["k", "other"]}):
        with pytest.raises(errors.BadValue):
            at.api.ask(versioned_operations.SERVICE, forget | change)
    assert at.api.ask(versioned_operations.SERVICE, forget)["forgotten"] == 1


# ---- update ----


def test_concurrent_updates_lose_nothing(at: Setup) -> None:
    count = amount(16, 40)
    entries = at.threads.map(lambda _: at.api.update("k", increment, default=0), range(count))
    assert sorted(entry.data for entry in entries) == list(range(1, count + 1))
    assert at.api.remember(nickname="k").data == count


def test_update_starts_again_after_a_conflict_until_its_timeout(at: Setup) -> None:
    rivals = [200, 100]

    def disturbed(value: int) -> int:
        if rivals:
            at.api.memorize(named(rivals.pop())).wait()
        return value + 1

    with pytest.raises(errors.EntryNotFound):
        at.api.update("k", disturbed)
    with pytest.raises(errors.ConditionFailed, match="kept changing"):
        at.api.update("k", disturbed, default=0, timeout=0)
    with laila.guarantee:
        assert at.api.update("k", disturbed).data == 201


@local
def test_update_keeps_the_key_and_refuses_a_constant_with_a_random_id(at: Setup) -> None:
    at.pool["plain key"] = 1
    at.api.update("plain key", increment)
    assert (at.pool["plain key"], at.pool.count()) == (2, 1)
    with pytest.raises(errors.Immutable):
        at.api.update(at.api.memorize(laila.constant(1)).data, increment)


@linked
@pytest.mark.parametrize("fault", ["link", "backend"])
def test_a_write_whose_answer_is_lost_is_not_repeated(at: Setup, fault: str) -> None:
    def store_and_fail(*arguments: Any) -> str | None:
        del at.pool.put_if
        version = at.pool.put_if(*arguments)
        if fault == "backend":
            raise errors.StorageError("no answer", reason="ETIMEDOUT")
        (peer,) = at.server.peers.values()
        peer.link.fail(errors.PeerLost("cut"), "broken")
        return version

    at.pool.put_if = store_and_fail
    with pytest.raises(errors.OutcomeUnknown) as caught:
        at.api.update("k", increment, default=0)
    assert not caught.value.retryable
    assert at.server.remember("k").data == 1


@only("peer memory")
def test_a_removal_whose_answer_is_lost_says_so(at: Setup) -> None:
    def cut(key: str, version: str) -> bool:
        (peer,) = at.server.peers.values()
        peer.link.fail(errors.PeerLost("cut"), "broken")
        return True

    version = at.api.update("k", increment, default=0).version
    at.pool.delete_if = cut
    with pytest.raises(errors.OutcomeUnknown):
        at.api.forget("k", if_version=version).wait()


@local
def test_a_failure_after_the_commit_does_not_look_like_a_refusal(at: Setup) -> None:
    at.api.memorize(laila.variable(0, nickname="k")).wait()
    at.pool.max_entries = at.pool.count()
    with pytest.raises(errors.OutcomeUnknown, match="was stored"):
        at.api.update("k", increment)


# ---- waiting ----


def test_every_kind_of_write_wakes_a_watcher(at: Setup) -> None:
    watching = at.api.watch("k")
    writes = [
        lambda: at.api.memorize(named(0)).wait(),
        lambda: at.api.memorize([named(1), laila.constant(None)]).wait(),
        lambda: at.api.update("k", increment),
        lambda: at.server.memorize(laila.variable(3, nickname="k")).wait(),
    ]
    for number, write in enumerate(writes):
        waiting = at.threads.submit(next, watching)
        at.await_waiters(1)
        write()
        assert waiting.result(30).data == number
    at.await_waiters(0)


@only("local sqlite")
def test_a_write_during_the_read_is_not_missed(at: Setup) -> None:
    def miss_and_write(key: str) -> None:
        del at.pool.get_versioned
        at.pool[key] = 1

    at.pool.get_versioned = miss_and_write
    assert at.threads.submit(at.api.wait_for, nickname="k").result(30).data == 1


def test_a_wait_ends_at_its_timeout(at: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versioned_calls, "MAX_HOLD", 0.005)
    with pytest.raises(errors.DeadlineExceeded, match="a write of 'k'"):
        at.api.wait_for(nickname="k", timeout=0.02)
    at.api.memorize(named(1))
    entry = at.api.wait_for(nickname="k", timeout=0)
    assert list(at.api.watch("k", timeout=0)) == [entry]
    assert list(at.api.watch("k", after=entry.version, timeout=0)) == []


@pytest.mark.thorough
@linked
@pytest.mark.parametrize("limits", [replace(FAST, request_timeout=2)])
def test_a_wait_may_be_longer_than_the_request_timeout(at: Setup) -> None:
    assert list(at.api.watch("k", timeout=5)) == []


@local
def test_a_write_upstream_wakes_the_watcher_of_a_cache(at: Setup) -> None:
    cache = MemoryPool()
    cache.upstream = at.pool
    watches = [at.api.watch("k", pool=cache), at.api.watch(prefix="k", pool=cache)]
    for number in range(2):
        waits = [at.threads.submit(next, watch) for watch in watches]
        at.await_waiters(2)
        at.api.memorize(named(number)).wait()
        assert [wait.result(30).data for wait in waits] == [number] * 2


def test_a_watch_of_a_prefix_takes_any_number_of_entries(at: Setup) -> None:
    async def watch() -> dict[str | None, int]:
        return {entry.nickname: len(entry.data) async for entry in at.api.watch_async(prefix="w/", timeout=0)}

    sizes = {f"w/{number}": number for number in range(250)} | {"w/large": 2 << 20}
    at.server.memorize([laila.constant(bytes(size), nickname=name) for name, size in sizes.items()]).wait()
    assert asyncio.run(watch()) == sizes
    with pytest.raises(errors.HistoryCompacted, match="no history"):
        next(at.api.watch(prefix="w/", after="1"))


@only("local memory")
def test_a_watcher_whose_view_is_gone_misses_nothing(at: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    """So it is after a failover, and after more changes than a view keeps."""
    monkeypatch.setattr(prefix_view, "MAX_BACKLOG", 2)
    monkeypatch.setattr(prefix_view, "PAGE_ENTRIES", 2)
    for name in "abcdef":
        at.pool[name] = 0
    watched = at.api.watch(prefix="", timeout=0)
    assert len(list(itertools.islice(watched, 6))) == 6
    at.pool.delete_many(list("abcd"))
    at.pool["f"] = at.pool["g"] = 1
    changes = sorted((entry.global_id, entry.data) for entry in watched)
    assert changes == [*((name, None) for name in "abcd"), ("f", 1), ("g", 1)]


@only("local sqlite")
@pytest.mark.parametrize("first_read", ["peek", "read_tagged"])
def test_a_watcher_learns_that_an_entry_was_put_back(at: Setup, first_read: str) -> None:
    """Another program replaces the entry after the view has listed it, and restores it after the watcher's read."""

    def replace_and_read(keys: list[str]) -> Any:
        other[on.global_id] = named("off")
        return read(keys)

    at.api.memorize(on := named("on")).wait()
    read = getattr(at.pool.backend, first_read)
    watched = at.api.watch(prefix="k", timeout=0)
    with at.pool.opener() as other:
        setattr(at.pool.backend, first_read, replace_and_read)
        assert next(watched).data == "off"
        delattr(at.pool.backend, first_read)
        other[on.global_id] = on
    assert [entry.data for entry in watched] == ["on"]


@only("local memory")
def test_a_prefix_with_too_many_entries_is_refused(
    at: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_view, "MAX_WATCHED", 1)
    monkeypatch.setattr("laila.replication.member.label_changes.MAX_LABELLED", 1)
    with laila.ReplicatedPool([tmp_path / "replica"]) as replicated:
        for pool in (at.pool, replicated):
            pool["a"] = pool["b"] = 1
            assert next(at.api.watch(prefix="a", pool=pool)).data == 1
            with pytest.raises(errors.LimitExceeded, match="longer prefix"):
                next(at.api.watch(prefix="", pool=pool))


@only("peer sqlite", "relay memory")
@pytest.mark.parametrize("limits", [replace(FAST, max_requests=128, workers=2)])
def test_waiters_take_no_threads_and_leave_capacity_for_other_calls(at: Setup) -> None:
    async def main() -> None:
        before = set(threading.enumerate())
        tasks = [asyncio.create_task(at.api.wait_for_async("k")) for _ in range(64)]
        await asyncio.sleep(0)
        at.await_waiters(64)
        assert len(set(threading.enumerate()) - before) <= 3
        with pytest.raises(errors.Busy, match="prefix=.*max_requests"):
            await at.api.wait_for_async("k")
        calls = at.threads.submit(lambda: laila.FutureGroup(at.api.exists("k") for _ in range(300)).data)
        assert not any(calls.result(30))
        await at.api.memorize(named(1))
        assert {entry.data for entry in await asyncio.gather(*tasks)} == {1}

    asyncio.run(main())


@only("local sqlite", "relay memory")
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_tasks_update_watch_and_are_cancelled(at: Setup, backend: str) -> None:
    async def main() -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(at.api.wait_for_async, "never")
            for _ in range(5):
                tasks.start_soon(at.api.update_async, "k", increment)
            watching = at.api.watch_async("k", timeout=30)
            while (await anext(watching)).data < 5:
                pass
            await watching.aclose()
            at.await_waiters(1)
            tasks.cancel_scope.cancel()

    at.api.memorize(named(0)).wait()
    anyio.run(main, backend=backend)
    at.await_waiters(0)


@pytest.mark.parametrize("closed", ["client", "server", "pool"])
def test_closing_ends_a_wait_and_is_not_delayed_by_it(at: Setup, closed: str) -> None:
    waiting = at.threads.submit(at.api.wait_for, "k")
    at.await_waiters(1)
    grace = {} if closed == "pool" else {"grace": 60}
    at.threads.submit(getattr(at, closed).close, **grace).result(30)
    assert isinstance(waiting.exception(30), errors.Closed | errors.PoolClosed)
    at.await_waiters(0)


@only("peer memory")
def test_a_lost_link_ends_the_wait_on_both_sides(at: Setup) -> None:
    waiting = at.threads.submit(at.api.wait_for, "k")
    at.await_waiters(1)
    at.api.link.fail(errors.PeerLost("cut"), "broken")
    assert isinstance(waiting.exception(30), errors.PeerLost)
    at.await_waiters(0)
