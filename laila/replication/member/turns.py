"""Lets the clients that update one row take turns, instead of all writing and all but one failing.

Each revision of a row is one turn. The leader gives it to the first client that reads the row for an update, and holds
such reads of other clients until the row has changed. A turn is not a lock: anybody may write meanwhile, and only the
comparison in a transaction keeps an update safe. So turns are not replicated, and may be forgotten at any time.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from dataclasses import dataclass, field

from laila.replication import timeouts
from laila.replication.commands import ABSENT
from laila.replication.member.host import Host
from laila.replication.member.tasks import Tasks
from laila.replication.storage.table import TableFile

_TURN = timeouts.TICK
"""The seconds after which a client that has not written holds up nobody. It may have died, or decided not to."""
_MAX_WAIT = timeouts.RETRY
_MAX_QUEUES = 1024


@dataclass(slots=True)
class _Queue:
    """The latest turn at a row, and the reads that wait for a later one."""

    revision: int | None = None
    client: bytes = b""
    ends: float = -math.inf
    waiting: deque[object] = field(default_factory=deque)


class Turns:
    """The queues of the rows that were most recently read for an update."""

    def __init__(self, table: TableFile, tasks: Tasks, host: Host) -> None:
        self._table = table
        self._tasks = tasks
        self._host = host
        self._queues = OrderedDict[int, _Queue]()
        """The queues by the hash of their key, which may be long. A collision only causes a conflict or a wait."""

    async def take(self, key: bytes, client: bytes, seconds: float) -> None:
        """Wait for a client's turn, but at most this long. Begins and ends between transactions."""
        revision = self._revision(key)
        if revision == ABSENT or not self._host.node:  # in directories, nobody can write while a call waits
            return
        queue = self._queue(key)
        if (queue.revision, queue.client) == (revision, client):
            return  # the write of another thread may be ordered behind this read
        if queue.waiting or queue.revision == revision:
            await self._wait(queue, key, seconds)
            revision = self._revision(key)
        if queue.revision != revision:
            queue.revision = revision
            queue.client = client
            queue.ends = self._host.now() + _TURN

    async def _wait(self, queue: _Queue, key: bytes, seconds: float) -> None:
        def is_next() -> bool:
            if queue.waiting[0] is not ticket:
                return False
            return self._host.now() >= queue.ends or self._revision(key) != queue.revision

        queue.waiting.append(ticket := object())
        await self._tasks.until(is_next, min(seconds, _MAX_WAIT))
        queue.waiting.remove(ticket)

    def _queue(self, key: bytes) -> _Queue:
        queue = self._queues.setdefault(hash(key), _Queue())
        self._queues.move_to_end(hash(key))
        if len(self._queues) > _MAX_QUEUES:
            self._queues.popitem(last=False)
        return queue

    def _revision(self, key: bytes) -> int:
        row = self._table.get(key, value=False)
        return ABSENT if row is None else row.revision
