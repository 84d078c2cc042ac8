"""Keeps a process with the store that it has used in a server.

A database may come back empty, and its name may come to lead to another one. Its client library would just reconnect,
and the next ticket sold would be number 1 again. So the id of the pool's table is read again before a request: on each
new connection to PostgreSQL, after a failure, and whenever the last reading is older than `MAX_AGE`. With another id,
requests fail as during an outage, until that store records a restore (coordination/succession.py).

A pool gets its id before its first record. The id belongs to the store, not to its content: the pool neither lists nor
counts it, and keeps it when it is emptied.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence

from laila.codec import Encoded
from laila.coordination.succession import other_store, restore_keys
from laila.errors import StorageError
from laila.pools.pool_table import IDENTITY, record_key, table_id
from laila.system.runtime.clock import SYSTEM

log = logging.getLogger("laila.connection")

MAX_AGE = 1.0
"""Seconds. A busy client pays one more request in this time."""
ID_KEY = record_key(IDENTITY)
Read = Callable[[Sequence[str]], list[Encoded | None]]


class _Checking(threading.local):
    is_running = False
    """Set while this thread reads the id, since that is a request too."""


class StoreBinding:
    """The store that one process uses at an address. Thread-safe.

    Attributes:
        id: That of the store's table, or "" until it is known.
        application: The only part that the process uses, or "" for the whole store.
    """

    def __init__(self, where: Callable[[], str]) -> None:
        self.id = ""
        self.application = ""
        self._former_ids: set[str] = set()
        self._where = where
        self._checked_at = -math.inf
        self._checking = _Checking()

    @property
    def is_checking(self) -> bool:
        """Whether this thread is reading the id."""
        return self._checking.is_running

    def note(self, found: str) -> None:
        """Take the id that a request has read or created, unless one is known."""
        self.id = self.id or found

    def doubt(self) -> None:
        """Check before the next request."""
        self._checked_at = -math.inf

    def check_if_due(self, read: Read) -> None:
        if SYSTEM.now() - self._checked_at < MAX_AGE or self._checking.is_running:
            return
        try:
            self._checking.is_running = True
            self.check(read)
        finally:
            self._checking.is_running = False

    def check(self, read: Read) -> None:
        """Raise StorageError unless `read` reads the records of this store, or of its successor."""
        began = SYSTEM.now()
        own = self.id
        found = table_id(*read([ID_KEY]))
        if own and found != own:
            keys = restore_keys({own, *self._former_ids}, found, self.application)
            # One key at a time: S3 reads several in threads of their own, and each of those would start a check.
            if not any(read([record_key(key)])[0] for key in keys):
                self.doubt()
                raise StorageError(other_store(self._where()), reason="ESTALE", executed="no")
            log.info("%s has a new store, restored from a backup; going on with that one", self._where())
            self._former_ids.add(own)
            self.id = found
        self.note(found)
        self._checked_at = began
