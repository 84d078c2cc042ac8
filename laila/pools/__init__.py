"""Pools store entries: one interface with several backends. Disk and server backends are imported on first use."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from laila.pooling.base import Pool, PoolCapabilities
from laila.pooling.listing import EntryKey
from laila.pooling.memory import DefaultPool, MemoryPool

if TYPE_CHECKING:
    from laila.pools.filesystem import FilesystemPool
    from laila.pools.key_value import KeyValuePool
    from laila.pools.postgres import PostgresPool
    from laila.pools.redis import RedisPool
    from laila.pools.replicated import ReplicatedPool
    from laila.pools.s3 import S3Pool
    from laila.pools.sqlite import SqlitePool

__all__ = [
    "DefaultPool",
    "EntryKey",
    "FilesystemPool",
    "KeyValuePool",
    "MemoryPool",
    "Pool",
    "PoolCapabilities",
    "PostgresPool",
    "RedisPool",
    "ReplicatedPool",
    "S3Pool",
    "SqlitePool",
]
_MODULES = {"KeyValuePool": ".key_value"}


def __getattr__(name: str) -> type[Pool]:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = _MODULES.get(name, "." + name.removesuffix("Pool").lower())
    pool_class: type[Pool] = getattr(import_module(module, __name__), name)
    return pool_class


def __dir__() -> list[str]:
    return __all__
