"""What a global connection holds is bounded by what is in use, however often a recipe of the docs has run on it."""

import asyncio
import gc
import itertools
import sys
import threading

import psutil
import pytest

from laila import constant, variable

pytestmark = pytest.mark.real
_numbers = itertools.count()


def new_name():
    return f"run-{next(_numbers)}"


def entry(connection):
    name = new_name()
    connection.memorize(constant({"n": 1}, nickname=name, ttl=30)).wait()
    connection.remember(name).wait()
    connection.forget(name).wait()


def counter(connection):
    connection.update(new_name(), lambda count: count + 1, default=0)


def compare_and_set(connection):
    name = new_name()
    connection.memorize(variable(1, nickname=name), if_absent=True).wait()
    current = connection.wait_for(name, timeout=60)
    connection.memorize(current.evolve(2), if_version=current.version).wait()


def watch(connection):
    name = new_name()
    connection.memorize(constant(1, nickname=f"{name}/a")).wait()
    next(connection.watch(f"{name}/a"))
    next(connection.watch(prefix=f"{name}/"))
    connection.forget(f"{name}/a").wait()


def cancelled_wait(connection):
    async def main():
        task = asyncio.ensure_future(connection.wait_for_async(new_name()))
        await connection.exists("anything")
        task.cancel()

    asyncio.run(main())


def lock(connection):
    with connection.lock(new_name(), ttl=600 + next(_numbers) / 1000):
        pass


def artifact(connection):
    name = new_name()
    connection.artifacts.create(name, "first")
    connection.artifacts.add(name, "second")
    connection.artifacts.remove(name)


def task(connection):
    name = new_name()
    with connection.agent(expiry=600) as agent:
        agent.publish_result(name, {"ok": True})
        agent.wait_result(name)


def held():
    """Return the blocks of Python's memory, the descriptors and the threads of this process."""
    gc.collect()
    return sys.getallocatedblocks(), psutil.Process().num_fds(), threading.active_count()


def growth(connection, recipe, runs):
    before = held()
    for _ in range(runs):
        recipe(connection)
    return [now - then for now, then in zip(held(), before, strict=True)]


every_recipe = pytest.mark.parametrize(
    "recipe", [entry, counter, compare_and_set, watch, cancelled_wait, lock, artifact, task]
)


@every_recipe
def test_a_recipe_leaves_nothing_behind(store, recipe):
    with store.connect() as connection:
        growth(connection, recipe, 30)  # threads start
        blocks, descriptors, threads = growth(connection, recipe, 30)
    assert blocks < 5000
    assert descriptors < 10
    assert threads < 10


@every_recipe
@pytest.mark.thorough
@pytest.mark.parametrize("store", ["replicas", "node", "postgres"], indirect=True)
def test_memory_stops_growing(store, recipe, monkeypatch):
    """Caches fill up, and views of a prefix stay for half a minute. But a leak takes a block in each run, for ever."""
    for limit in ("artifacts.signing._MAX_CACHED_SIGNATURES", "stores.rollback_guard._MAX_IN_MEMORY"):
        monkeypatch.setattr(f"laila.{limit}", 32)  # else these take over 10,000 runs to fill
    runs = 200
    with store.connect() as connection:
        rounds = (growth(connection, recipe, runs)[0] for _ in range(100))
        assert any(abs(blocks) < runs / 2 for blocks in rounds)
