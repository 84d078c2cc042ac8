"""Counting pools: always fresh where it is quick, seldom where it is slow."""

from __future__ import annotations

from laila.node.status import pool_problems, pool_usage
from laila.pools import MemoryPool
from laila.system.runtime.clock import CachedGauge
from tests.support.clock import ManualClock


class Counted(MemoryPool):
    """A pool that takes `seconds` to count, and says how often it was."""

    def __init__(self, clock: ManualClock, seconds: float) -> None:
        super().__init__()
        self.clock, self.seconds, self.times = clock, seconds, 0

    def count(self) -> int:
        self.times += 1
        self.clock.advance(self.seconds)
        return super().count()


def test_quick_pool_is_counted_each_time() -> None:
    """A change shows at once."""
    clock = ManualClock()
    pool, gauge = Counted(clock, 0.001), CachedGauge(clock)
    assert pool_usage("p", pool, gauge)["count"] == 0
    pool["a"] = 1
    assert pool_usage("p", pool, gauge) == {
        "name": "p",
        "kind": "memory",
        "durable": False,
        "count": 1,
        "bytes": pool.backend.measure(sizes=True).nbytes,
        "error": None,
        "replica": None,
    }


def test_slow_pool_rests_twenty_times_as_long_as_it_took() -> None:
    """A store that must be walked is walked for a twentieth of the time. One slow count may be a busy machine."""
    clock = ManualClock()
    pool, gauge = Counted(clock, 2.0), CachedGauge(clock)
    for _ in range(2):
        pool_usage("p", pool, gauge)
    pool["a"] = 1
    clock.advance(39.0)
    assert (pool_usage("p", pool, gauge)["count"], pool.times) == (0, 2)
    clock.advance(2.0)
    assert (pool_usage("p", pool, gauge)["count"], pool.times) == (1, 3)


def test_closed_pool_is_unusable_even_while_its_count_is_known() -> None:
    """Usability is asked each time, and each broken pool is named."""
    clock = ManualClock()
    pool, good, gauge = Counted(clock, 2.0), MemoryPool(), CachedGauge(clock)
    pools = {"p": pool, "good": good}
    assert pool_problems(pools) == []
    for _ in range(2):
        pool_usage("p", pool, gauge)
    pool.close()
    assert pool_problems(pools) == [f"pool p: {pool!r} was closed"]
    errors = [pool_usage(name, one, gauge)["error"] for name, one in pools.items()]
    assert errors == [f"{pool!r} was closed", None]
