"""Nicknames mean pools; mistakes are told at once; closing closes what is owned."""

from __future__ import annotations

import threading

import pytest

from laila import errors
from laila.codec import Encoded
from laila.pools import MemoryPool
from laila.pools.pool_registry import PoolRegistry


def test_the_default_is_a_fresh_memory_pool_called_alpha() -> None:
    with_default = PoolRegistry()
    assert isinstance(with_default.alpha_pool, MemoryPool)
    assert (
        with_default.pool()
        is with_default.pool(None)
        is with_default.pool("alpha")
        is with_default.alpha_pool
    )
    assert PoolRegistry().alpha_pool is not with_default.alpha_pool


def test_extend_takes_the_pool_and_its_nickname_by_keyword_and_returns_the_pool() -> None:
    router, pool = PoolRegistry(), MemoryPool()
    assert router.extend(pool=pool, pool_nickname="scratch") is pool
    assert router.pool("scratch") is pool
    assert dict(router.pools) == {"alpha": router.alpha_pool, "scratch": pool}
    router.extend(pool)  # without a nickname, it is known by its id
    assert router.pool(pool.global_id) is pool


def test_a_nickname_that_means_another_pool_is_refused_unless_replaced() -> None:
    router, first, second = PoolRegistry(), MemoryPool(), MemoryPool()
    router.extend(first, "p")
    router.extend(first, "p")
    with pytest.raises(errors.BadValue, match=r"'p' already refers to .*replace=True"):
        router.extend(second, "p")
    assert router.pool("p") is first
    router.extend(second, "p", replace=True)
    assert router.pool("p") is second


def test_an_unknown_nickname_lists_what_there_is_the_closest_first() -> None:
    router = PoolRegistry()
    router.extend(MemoryPool(), "durable")
    router.extend(MemoryPool(), "zeta")
    with pytest.raises(errors.UnknownPool) as caught:
        router.pool("durabel")
    assert str(caught.value) == (
        "no pool is called 'durabel'; did you mean 'durable'? Pools here: durable, alpha, zeta"
    )
    with pytest.raises(KeyError, match="Pools here: alpha, durable, zeta"):
        router.pool("qqq")
    with pytest.raises(errors.UnknownPool):
        router.pool(["unhashable"])


def test_a_long_list_of_pools_is_cut() -> None:
    router = PoolRegistry()
    for number in range(50):
        router.extend(MemoryPool(), f"p{number:02}")
    with pytest.raises(errors.UnknownPool, match=r"p18 and 31 more$"):
        router.pool("qqq")


@pytest.mark.parametrize("nickname", ["", "*", 5, "a\nb", "x" * 256])
def test_what_cannot_be_a_nickname_is_refused(nickname: object) -> None:
    with pytest.raises(errors.BadValue):
        PoolRegistry().extend(MemoryPool(), nickname)


@pytest.mark.parametrize("pool", [None, {}, MemoryPool])
def test_an_object_that_is_not_a_pool_is_refused(pool: object) -> None:
    router = PoolRegistry()
    with pytest.raises(errors.BadValue, match=r"pool must be a pool such as MemoryPool\(\)"):
        router.extend(pool)
    with pytest.raises(errors.BadValue):
        router.alpha_pool = pool


def test_another_alpha_pool_can_be_assigned() -> None:
    router, pool = PoolRegistry(), MemoryPool()
    before = router.alpha_pool
    router.alpha_pool = pool
    assert router.pool() is router.pool("alpha") is pool
    router.close()
    assert before.closed
    assert pool.closed


def test_close_closes_every_pool_also_when_one_fails() -> None:
    class Failing(MemoryPool):
        def close(self) -> None:
            if self.closed:
                return
            super().close()
            raise errors.StorageError("the disk is gone", reason="EIO")

    router, pool = PoolRegistry(), MemoryPool()
    router.extend(Failing(), "failing")
    router.extend(pool, "pool")
    with pytest.raises(errors.StorageError, match="the disk is gone"):
        router.close()
    router.close()
    assert pool.closed
    assert router.alpha_pool.closed
    with pytest.raises(errors.Closed):
        router.extend(MemoryPool())


def test_pools_is_a_snapshot_that_cannot_be_changed() -> None:
    router = PoolRegistry()
    before = router.pools
    router.extend(MemoryPool(), "later")
    assert list(before) == ["alpha"]
    with pytest.raises(TypeError):
        before["x"] = MemoryPool()  # type: ignore[index]  # that it is refused is the point


def test_lookups_go_on_while_pools_are_added() -> None:
    router, stop, failures = PoolRegistry(), threading.Event(), []
    router.extend(MemoryPool(), "steady").put("k", Encoded(b"x"))

    def read() -> None:
        while not stop.is_set():
            try:
                assert router.pool("steady").get("k") == Encoded(b"x")
                assert router.pool().get("k") is None
            except Exception as error:
                failures.append(error)
                return

    def change(number: int) -> None:
        for step in range(200):
            router.extend(MemoryPool(), f"{number}-{step}")

    readers = [threading.Thread(target=read) for _ in range(2)]
    writers = [threading.Thread(target=change, args=(number,)) for number in range(3)]
    for thread in readers + writers:
        thread.start()
    for thread in writers:
        thread.join()
    stop.set()
    for thread in readers:
        thread.join()
    assert failures == []
    assert len(router.pools) == 2 + 3 * 200
