"""Counts the applications, the held locks and the tasks in a node's pools, for its page. It names none of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any

from laila.errors import LailaError
from laila.pools.base import Pool
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.runtime.clock import CachedGauge
from laila.system.runtime.concurrency import in_parallel

TIMEOUT = 2.0
"""Seconds for which a request waits for the counts of a pool. Without a quorum, a read takes much longer to fail."""


class PoolContents:
    """Counts only on request, and less often the longer it takes."""

    def __init__(self) -> None:
        self._gauges = defaultdict[str, CachedGauge](CachedGauge)
        self._calls = defaultdict[str, BoundedCalls](partial(BoundedCalls, "laila-count"))

    def of(self, pools: Mapping[str, Pool]) -> dict[str, dict[str, Any] | None]:
        """Return the counts of each pool, or None for one that has not answered in time."""
        return in_parallel(lambda name: self._of(name, pools[name]), pools)

    def _of(self, name: str, pool: Pool) -> dict[str, Any] | None:
        count = partial(self._gauges[name].take, name, partial(_count, pool))
        try:
            return self._calls[name].run(count, TIMEOUT)
        except NoResponse, LailaError, OSError:  # the status of the pool has the reason
            return None


def _count(pool: Pool) -> dict[str, Any]:
    from laila.agents.on_pool import TASKS  # an idle node does without these imports
    from laila.coordination.application_table import table_of
    from laila.coordination.held_locks import held_locks

    whole = pool.table
    applications = whole.application_names()
    tables = [table_of(whole, application) for application in ("", *applications)]
    return {
        "applications": len(applications),
        "locks": sum(1 for table in tables for _ in held_locks(table)),
        "tasks": sum(len(table.names(TASKS)) for table in tables),
    }
