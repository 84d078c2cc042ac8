"""The in-memory caches with which tests replace Redis. They hold sessions, rate limits and locks.

A fork is made after its request, so each trial resets them. The caches have no public way to list their entries.
"""

from __future__ import annotations

import copy
import sys
import weakref
from typing import TYPE_CHECKING, Any

from . import tracing

if TYPE_CHECKING:
    from collections.abc import Callable

_simple_caches: weakref.WeakSet[Any] = weakref.WeakSet()
_fake_servers: weakref.WeakSet[Any] = weakref.WeakSet()
_rate_limits: weakref.WeakSet[Any] = weakref.WeakSet()


def hook_cachelib(module: Any) -> None:
    """Track cachelib's in-memory caches, which Flask-Caching and Flask-Session use."""
    tracing.collect_instances(module.SimpleCache, _simple_caches)


def hook_fakeredis(module: Any) -> None:
    tracing.collect_instances(module.FakeServer, _fake_servers)


def hook_limits(module: Any) -> None:
    """Track the in-memory rate limits of `limits`, which Flask-Limiter and SlowApi use."""
    tracing.collect_instances(module.MemoryStorage, _rate_limits)


def save() -> Callable[[], None]:
    """Return a function that brings back the current entries, and resets the rate limiters."""

    def restore() -> None:
        for store in _stores():
            store.clear()
            store.update(saved.get(id(store), {}))
        for database in _fake_databases():
            database.clear()
            database.update(copy.deepcopy(saved[id(database)]) if id(database) in saved else {})
        for storage in _rate_limits:
            storage.reset()

    saved = {id(store): store.copy() for store in _stores()}
    saved.update({id(database): copy.deepcopy(dict(database)) for database in _fake_databases()})
    return restore


def _fake_databases() -> list[Any]:
    return [database._dict for server in _fake_servers for database in server.dbs.values()]


def _stores() -> list[Any]:
    stores = [cache._cache for cache in _simple_caches]
    if django := sys.modules.get("django.core.cache.backends.locmem"):
        stores += [*django._caches.values(), *django._expire_info.values()]
    return stores
