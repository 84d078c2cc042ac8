"""Notices, by which running workers learn that somebody has removed a task or wants it to run again.

Both delete the task's log, and a worker could not tell that by itself:

    Ann has published "a", and later finds no log      a failover has lost the result, so she would repeat the task
    Ann has published "a", and never looks again       nobody would run it until a worker is given its name anew

So a *removal* is announced before the log goes, and Ann asks for it when a log that she has seen is gone. A *rerun* is
announced after the log has gone, and she takes the task up again if it is one of hers.

A notice is written once, as a heartbeat beside the leases. Its name has no dot, so nobody takes it for a lease. It is
not needed once the horizons of all workers (worker.py) have passed it.
"""

from __future__ import annotations

import base64
import contextlib
import uuid
from array import array
from collections.abc import Collection, Container
from itertools import batched

from laila.agents.liveness import Heartbeat, task_digest
from laila.agents.storage import AgentStorage
from laila.agents.tasks import Status
from laila.system.name_rules import is_name

MAX_ENDED = 1_000_000
"""The most tasks from an iterator that a worker would take up again. Each needs 8 bytes."""
_REMOVAL = "removal-"
"""Followed by an id. The heartbeat lists the digests of the tasks, so that their names do not outlast them."""
_RERUN = "rerun-"
"""Followed by an id, a hyphen, and the task's name in Base64."""
_TASKS_PER_NOTICE = 10_000


class Notices:
    """The notices in one storage. Thread-safe. All methods raise the errors of the storage."""

    def __init__(self, storage: AgentStorage) -> None:
        self._stored = storage.leases
        self._clock = storage.clock

    def announce_removal(self, task_ids: Collection[str]) -> None:
        for batch in batched(task_ids, _TASKS_PER_NOTICE, strict=False):
            notice = Heartbeat(uuid.uuid4().hex, 0, self._clock.refresh(), frozenset(map(task_digest, batch)))
            self._stored.write(_REMOVAL + notice.instance, notice)

    def announce_rerun(self, task_id: str) -> None:
        notice = Heartbeat(uuid.uuid4().hex, 0, self._clock.refresh())
        encoded = base64.urlsafe_b64encode(task_id.encode()).decode()
        self._stored.write(f"{_RERUN}{notice.instance}-{encoded}", notice)

    def removed(self, task_ids: Collection[str]) -> list[str]:
        """Return those of the tasks whose removal was announced. It may have been refused since."""
        notices = self._stored.read_many(self._names(_REMOVAL))
        digests = {digest for notice in notices if notice for digest in notice.held}
        return [task_id for task_id in task_ids if task_digest(task_id) in digests]

    def reruns(self) -> dict[str, str]:
        """Return the task of each rerun, by the name of its notice."""
        reruns = {}
        for name in self._names(_RERUN):
            with contextlib.suppress(ValueError):  # whoever may write can put any name there
                task_id = base64.urlsafe_b64decode(name.removeprefix(_RERUN).partition("-")[2]).decode()
                if is_name(task_id):
                    reruns[name] = task_id
        return reruns

    def withdraw_reruns(self, task_ids: Container[str]) -> None:
        for name, task_id in self.reruns().items():
            if task_id in task_ids:
                self._stored.remove(name)

    def remove_until(self, time: int) -> None:
        """Remove the notices that were written by this time, in milliseconds by the storage's clock."""
        names = self._names((_REMOVAL, _RERUN))
        for name, notice in zip(names, self._stored.read_many(names), strict=True):
            if notice is not None and notice.at <= time:
                self._stored.remove(name)

    def _names(self, kind: str | tuple[str, ...]) -> list[str]:
        return [name for name in self._stored.names() if name.startswith(kind) and "." not in name]


class EndedTasks:
    """The last `capacity` tasks that have ended in one run, as hashes.

    Workers with different functions may share a storage, so each must know whether a rerun is of one of its own tasks.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._hashes = array("q")
        self._count = 0

    def add(self, task_id: str, status: Status) -> None:
        if self._count < self._capacity:
            self._hashes.append(_hash_of(task_id, status))
        else:
            self._hashes[self._count % self._capacity] = _hash_of(task_id, status)
        self._count += 1

    def pop(self, task_id: str) -> Status | None:
        """Forget a task. Return FINISHED or FAILED, or None if it is unknown."""
        for status in Status.FINISHED, Status.FAILED:
            with contextlib.suppress(ValueError):
                self._hashes[self._hashes.index(_hash_of(task_id, status))] = 0
                return status
        return None


def _hash_of(task_id: str, status: Status) -> int:
    return hash((task_id, status is Status.FINISHED))
