"""The part of a pool that belongs to one application is a pool like any other."""

from __future__ import annotations

from pathlib import Path

from laila.pools import FilesystemPool, Pool, SqlitePool
from tests.pools.pool_conformance import PoolConformance, crowded


class TestInSqlite(PoolConformance):
    def make(self, directory: Path) -> Pool:
        return crowded(SqlitePool(directory / "pool")).only_application("shop")


class TestInFiles(PoolConformance):
    def make(self, directory: Path) -> Pool:
        return crowded(FilesystemPool(directory / "pool")).only_application("shop")
