"""The pools under the names of the public LAILA library. docs/reference/coming-from.md has the table.

For a local kind of pool that laila does not have, an equivalent one is substituted with a warning. A kind that needs
an unsupported service raises BadConfig, which names the pool to use instead.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from laila.errors import BadConfig
from laila.pools import FilesystemPool, Pool, PostgresPool, RedisPool, S3Pool
from laila.pools import SqlitePool as SQLitePool

__all__ = [
    "AzurePool",
    "BackblazePool",
    "CloudflarePool",
    "DuckDBPool",
    "FilesystemPool",
    "GCSPool",
    "HDF5Pool",
    "HuggingFacePool",
    "MongoPool",
    "PostgresPool",
    "RedisPool",
    "S3Pool",
    "SQLitePool",
]


def _replaced(name: str, by: type[FilesystemPool | SQLitePool]) -> Callable[..., Pool]:
    def make(*, nickname: str | None = None, **others: Any) -> Pool:
        if others:
            raise BadConfig(f"laila has no {name}, and cannot open its files; use {by.__name__}(path)")
        pool = by(nickname=nickname)
        warnings.warn(f"laila has no {name}; {by.__name__} does its job, here in {pool.path}", stacklevel=2)
        return pool

    return make


def _missing(name: str, advice: str) -> Callable[..., NoReturn]:
    def make(*arguments: Any, **options: Any) -> NoReturn:
        raise BadConfig(f"laila has no {name}; {advice}")

    return make


_BY_S3 = "use S3Pool with the service's S3 address as endpoint_url="
HDF5Pool = _replaced("HDF5Pool", FilesystemPool)
DuckDBPool = _replaced("DuckDBPool", SQLitePool)
MongoPool = _missing("MongoPool", "PostgresPool keeps entries in a database server")
BackblazePool = _missing("BackblazePool", _BY_S3)
CloudflarePool = _missing("CloudflarePool", _BY_S3)
GCSPool = _missing("GCSPool", _BY_S3)
AzurePool = _missing(
    "AzurePool", "use FilesystemPool on a mounted share, or subclass laila.pools.KeyValuePool"
)
HuggingFacePool = _missing("HuggingFacePool", "use S3Pool, or subclass laila.pools.KeyValuePool")
