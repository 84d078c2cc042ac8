"""The memory pool keeps the conformance suite, and its bounds."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import laila
from laila import errors
from laila.codec import Encoded
from laila.errors import LimitExceeded
from laila.pools import DefaultPool, MemoryPool, Pool
from laila.pools.entries import constant
from laila.system.memory.buffers import allocate
from tests.pools.pool_conformance import PoolConformance, content, record


class TestMemoryPool(PoolConformance):
    """The suite, and the behaviour of `Pool` that is the same for every store."""

    def make(self, directory: Path) -> MemoryPool:
        return MemoryPool()

    def test_an_empty_pool_is_true(self, pool: Pool) -> None:
        assert pool

    def test_values_and_entries_come_back_as_payloads(self, pool: Pool) -> None:
        pool["v"] = {"a": [1, 2.5, None]}
        pool["e"] = constant(("x", b"y"))
        assert pool["v"] == {"a": [1, 2.5, None]}
        assert pool["e"] == ("x", b"y")
        del pool["v"]
        assert "v" not in pool
        assert "e" in pool

    def test_exists_cascades_and_fills_nothing(self, pool: Pool) -> None:
        last = MemoryPool()
        pool << last
        last.put("k", record())
        assert ("k" in pool, pool.exists("k")) == (True, False)
        assert pool.contains_many(["x", "k"]) == [False, True]
        assert pool.count() == 0

    def test_writes_and_deletes_are_local(self, pool: Pool) -> None:
        last = MemoryPool()
        pool << last
        pool.put("k", record(b"near"))
        assert last.get("k") is None
        last.put("k", record(b"far"))
        assert pool.delete("k")
        assert content(pool.get("k")) == content(record(b"far"))  # it came back from upstream
        pool.empty()
        assert last.count() == 1

    def test_a_chain_that_would_be_a_cycle_is_refused(self, pool: Pool) -> None:
        second, third = MemoryPool(), MemoryPool()
        pool << second << third
        for last in (pool, second, third):
            with pytest.raises(errors.BadValue, match="cycle"):
                third << pool if last is third else last << last
        assert third.upstream is None
        pool.upstream = None
        third << pool


def test_the_default_pool_is_in_memory() -> None:
    assert DefaultPool is MemoryPool


def test_buffers_are_kept_without_a_copy() -> None:
    buffer = bytearray(b"0123")
    pool = MemoryPool()
    pool.put("k", record(buffer))
    assert pool.get("k").buffers[0].obj is buffer


@pytest.mark.parametrize("bound", [{"max_entries": 2}, {"max_bytes": 1732}])
def test_a_bound_is_an_error_that_names_it_and_changes_nothing(bound: dict[str, int]) -> None:
    pool = MemoryPool(**bound)
    pool.put_many([("a", record(b"0123456789")), ("b", record(b"0123456789"))])
    with pytest.raises(LimitExceeded, match=next(iter(bound))):
        pool.put("c", record(b"0123456789"))
    with pytest.raises(LimitExceeded):
        pool.put_many([("a", record(b"new")), ("c", record()), ("d", record(b"01234567890123456789"))])
    assert sorted(pool) == ["a", "b"]
    assert content(pool.get("a")) == content(record(b"0123456789"))
    pool.put("a", record(b"012345678"))
    pool.delete("b")
    pool.put("c", record(b"0123456789"))


def test_the_byte_count_stays_true_under_threads() -> None:
    pool, interval = MemoryPool(), sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:

        def work(number: int) -> None:
            for step in range(4000):
                pool.put("k", record(bytes((step * 7 + number) % 97)))
                if step % 5 == 0:
                    pool.delete("k")

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(work, range(4)))
    finally:
        sys.setswitchinterval(interval)
    pool.delete_many(list(pool))
    assert pool.nbytes() == 0


def test_a_fill_that_does_not_fit_leaves_the_read_its_answer() -> None:
    pool, upstream = MemoryPool(max_entries=0), MemoryPool()
    pool << upstream
    upstream.put("k", record(b"far"))
    assert content(pool.get("k")) == content(record(b"far"))
    assert pool.fill_failures == 1
    assert isinstance(pool.last_fill_failure, LimitExceeded)
    assert pool.count() == 0


SHAPES: dict[str, Callable[[int], laila.Entry]] = {
    "small": laila.constant,
    "named, with a ttl": lambda number: laila.constant(number, nickname=f"{number:0200}", ttl=3600),
    "long ids": lambda number: laila.constant(number, global_id=f"{number:020000}"),
    "wide ids": lambda number: laila.constant(number, global_id=f"{number:02000}\U00010000"),
    "many buffers": lambda number: laila.Entry.from_record(
        str(number), Encoded(laila.constant(0).record.head, tuple(allocate(1) for _ in range(50)))
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_full_pool_takes_about_its_limit(shape: str) -> None:
    with MemoryPool(max_bytes=1_000_000) as pool:
        tracemalloc.start()
        try:
            with pytest.raises(errors.LimitExceeded):
                for entry in map(SHAPES[shape], range(5000)):
                    pool.put_if(entry.global_id, entry.record, None)
            taken = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert 400_000 < taken < 2_000_000
        pool.delete_many(pool.keys())
        assert pool.nbytes() == 0
