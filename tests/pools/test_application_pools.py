"""The part of a pool that belongs to one application is a pool like any other."""

from __future__ import annotations

from pathlib import Path

from laila import constant
from laila.pools import FilesystemPool, Pool, SqlitePool
from tests.pools.pool_conformance import PoolConformance, crowded
from tests.support.waiting import wait_until


class TestInSqlite(PoolConformance):
    def make(self, directory: Path) -> Pool:
        return crowded(SqlitePool(directory / "pool")).only_application("shop")


class TestInFiles(PoolConformance):
    def make(self, directory: Path) -> Pool:
        return crowded(FilesystemPool(directory / "pool")).only_application("shop")


def test_a_node_reclaims_the_expired_entries_of_an_application_that_has_ended(tmp_path: Path) -> None:
    entry = constant(1, nickname="session", ttl=0.01)
    with SqlitePool(tmp_path / "pool").only_application("shop") as shop:
        shop.expiry.in_background = False
        shop.put(entry.global_id, entry.record)
    with SqlitePool(tmp_path / "pool") as whole:
        whole.expiry.supervise()
        wait_until(lambda: not any(entry.global_id in key for key in whole.backend.keys()))  # noqa: SIM118
