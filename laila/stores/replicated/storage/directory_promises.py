"""The promises of a directory replica. That of a name is the later of those in the log and in the name table.

One flock makes updates atomic across processes. It is held until the new promises are on disk, so the updates of all
threads that arrive in the meantime are made together, with one fsync.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from laila.stores.replicated.model.ballots import Promise, later_promise
from laila.stores.replicated.model.versions import check_version_name
from laila.stores.replicated.storage.directory_layout import ShortLock
from laila.stores.replicated.storage.directory_storage import DirectoryStorage
from laila.stores.replicated.storage.replica_log import ReplicaLog


@dataclass(eq=False, slots=True)
class _Update:
    names: Sequence[str]
    change: Callable[[str, Promise], Promise]
    done: bool = False


class DirectoryPromises:
    """The `PromiseStorage` of a directory. Thread-safe. The caller has checked that the replica is open."""

    def __init__(self, storage: DirectoryStorage, log: ReplicaLog) -> None:
        self._storage, self._log = storage, log
        self._lock = ShortLock(storage.layout, "promises", storage.timeouts)
        self._waiting: list[_Update] = []

    def read(self, names: Sequence[str]) -> list[Promise]:
        logged = list(map(self._log.catch_up().promise, names))  # first: a checkpoint may move them
        table = self._storage.table
        table.refresh()
        return list(map(later_promise, logged, [table.row(name).promise for name in names]))

    def cached(self, name: str) -> Promise:
        """Return the promise of a name without looking for those that other processes have made since."""
        return later_promise(self._storage.wal.promise(name), self._storage.table.row(name).promise)

    def update(self, names: Sequence[str], change: Callable[[str, Promise], Promise]) -> None:
        update = _Update(list(map(check_version_name, names)), change)
        self._waiting.append(update)
        try:
            with self._lock:
                if not update.done:
                    self._apply([other for other in self._waiting.copy() if not other.done])
        finally:
            self._waiting.remove(update)

    def page(self, after: str, limit: int) -> list[tuple[str, int]]:
        segments = self._log.read_undamaged().segments.values()
        logged = {name for segment in segments for name in list(segment.promises) if name > after}
        self._storage.table.refresh()
        names = sorted(logged.union(self._storage.table.promised_names(after, limit)))[:limit]
        page = [(name, promise.ballot) for name, promise in zip(names, self.read(names), strict=True)]
        self._storage.require()
        return page

    def _apply(self, updates: Sequence[_Update]) -> None:
        names = [name for update in updates for name in update.names]
        promises, changed = dict(zip(names, self.read(names), strict=True)), {}
        for update in updates:
            for name in update.names:
                if (after := update.change(name, promises[name])) != promises[name]:
                    promises[name] = changed[name] = after
        if changed:
            self._log.save_promises(changed)
        for update in updates:
            update.done = True
