"""Lists the named locks that are held. It only reads their rows, so it needs no right to write and delays nobody."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import batched
from typing import NamedTuple

from laila.coordination.lock_queue import NAMED_LOCKS, LockRequest
from laila.coordination.lock_rows import queue_in
from laila.coordination.table import Table

_BATCH = 256


class HeldLock(NamedTuple):
    """A lock whose holders and waiters had leases at the Unix time `seen_at`, by the table's clock."""

    name: str
    holders: list[LockRequest]
    waiters: list[LockRequest]
    seen_at: float


def held_locks(table: Table) -> Iterator[HeldLock]:
    """Yield the held locks in the order of their names. Raises the errors of the table."""
    for names in batched(table.names(NAMED_LOCKS), _BATCH, strict=False):
        now = table.time()  # first, so that a slow read does not make a lease look expired
        for name, row in zip(names, table.get([f"{NAMED_LOCKS}/{name}" for name in names]), strict=True):
            queue = queue_in(row)
            if queue is None:
                continue
            alive = [request for request in queue.requests if request.expires > now]
            holders = [request for request in alive if request.token is not None]
            if holders:
                yield HeldLock(name, holders, [request for request in alive if request.token is None], now)
