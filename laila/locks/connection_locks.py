"""The locks of one connection, each of which may have a `ttl` of its own.

A service has one `ttl`. So there is one for each `ttl` that is in use, and they share their holds and their tables: a
lock is the same whatever its `ttl`, and a thousand different ones open no more connections than three.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

from laila.locks.base import Hold
from laila.locks.exiting import release_ended
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import TableService
from laila.system.runtime.forks import unlocked_in_child

_TABLE_TTLS = (30.0, 10.0, 6.0)
"""A request that is stuck must end well within a lease. A service uses the table for the first `ttl` up to its own."""
_KEPT = 16
"""How many services stay ready while no lock refers to them."""


class _Sibling(TableService):
    """A service on a table that is not its own."""

    def _disconnect(self) -> None:
        self.leases.close()


class ConnectionLocks:
    """Thread-safe. `connect` returns a service for a `ttl`, whose table and other settings are then shared."""

    def __init__(self, connect: Callable[[float | None], TableService], max_outage: float) -> None:
        self._connect = connect
        self._max_outage = max_outage
        self._mutex = unlocked_in_child(threading.RLock())
        self._owners: dict[float | None, TableService] = {}
        self._services: weakref.WeakValueDictionary[float | None, TableService] = (
            weakref.WeakValueDictionary()
        )
        self._recent: deque[TableService] = deque()
        self._holds: dict[tuple[str, object], Hold] = {}

    def service(self, ttl: float | None) -> TableService:
        """Return the service for a `ttl`, or with None for that of the address. Raises BadConfig."""
        with self._mutex:
            service = self._services.get(ttl)
            if service is None:
                service = self._new_service(ttl)
                self._services[ttl] = service
                self._recent.append(service)
                if len(self._recent) > _KEPT:
                    self._recent.popleft().leases.rest()
            return service

    def _new_service(self, ttl: float | None) -> TableService:
        table_ttl = None
        if ttl is not None:
            ttl = ServerSettings.parse("", {"ttl": ttl})[0].ttl
            table_ttl = next((step for step in _TABLE_TTLS if step <= ttl), _TABLE_TTLS[-1])
        if table_ttl not in self._owners:
            self._owners[table_ttl] = self._connect(table_ttl)
        owner = self._owners[table_ttl]
        settings = owner.settings if ttl is None else replace(owner.settings, ttl=ttl)
        service = _Sibling(owner.table, settings, clock=owner.clock)
        service.max_outage = self._max_outage
        service._holds = self._holds
        return service

    def release_at_exit(self) -> None:
        release_ended(self._holds)

    def close(self) -> None:
        """Release the locks, and then close the tables."""
        with self._mutex:
            services = [*self._owners.values(), *self._services.values()]
        with ExitStack() as stack:
            for service in services:
                stack.callback(service.close)
