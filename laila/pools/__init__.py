"""Entries, and the pools that store them: one `Pool` in front of several backends.

It also owns ids, histories, expiry and listings. It may import `coordination`, `system` and `codec`. Start reading
at `entries.py`, and then at `base.py`. The names below are imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from laila.system.lazy import lazy_names

if TYPE_CHECKING:
    from laila.pools.backends.filesystem import FilesystemPool
    from laila.pools.backends.key_value import KeyValuePool
    from laila.pools.backends.memory import DefaultPool, MemoryPool
    from laila.pools.backends.postgres import PostgresPool
    from laila.pools.backends.redis import RedisPool
    from laila.pools.backends.s3 import S3Pool
    from laila.pools.backends.sqlite import SqlitePool
    from laila.pools.base import Pool, PoolCapabilities
    from laila.pools.listing import EntryKey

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
    "S3Pool",
    "SqlitePool",
]
__getattr__ = lazy_names(
    __name__,
    {
        ".backends.filesystem": "FilesystemPool",
        ".backends.key_value": "KeyValuePool",
        ".backends.memory": "DefaultPool MemoryPool",
        ".backends.postgres": "PostgresPool",
        ".backends.redis": "RedisPool",
        ".backends.s3": "S3Pool",
        ".backends.sqlite": "SqlitePool",
        ".base": "Pool PoolCapabilities",
        ".listing": "EntryKey",
    },
)


def __dir__() -> list[str]:
    return __all__
