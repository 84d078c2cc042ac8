"""The replicated pool is a pool like any other. tests/stores/replicated has the tests of its replication."""

from __future__ import annotations

from pathlib import Path

import pytest
from pool_conformance import PoolConformance

import laila
from laila.errors import Busy
from laila.pools import Pool, ReplicatedPool
from tests.support.effort import amount
from tests.support.waiting import wait_until


class TestReplicatedPool(PoolConformance):
    each_counts = amount(3, 5)
    many = 70

    @pytest.fixture(autouse=True)
    def _replicas(self, request: pytest.FixtureRequest) -> None:
        """The pool makes the same calls with any number of replicas. That number matters where writers compete."""
        self.replicas = "abc" if "threads" in request.node.name else amount("a", "abc")

    def make(self, directory: Path) -> Pool:
        return ReplicatedPool([directory / name for name in self.replicas], state=directory / "state")

    def test_a_listing_fetches_a_large_entry_only_if_its_preview_is_stale(
        self, pool: ReplicatedPool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def interrupted(name: str) -> str:
            raise Busy("the writer got no further")

        pool["k"] = first = laila.constant(bytes(1 << 20), nickname="first")
        with monkeypatch.context() as patch:
            patch.setattr(pool._entries, "beginning", None)
            patch.setattr(pool, "_read", None)
            assert [(key.nickname, key.size) for key in pool.keys(prefix="")] == [
                ("first", first.record.nbytes)
            ]
            patch.setattr("laila.stores.replicated.pool._preview_of", interrupted)
            pool["k"] = laila.constant(bytes(1 << 20), nickname="second")
        assert [key.nickname for key in pool.keys(prefix="")] == ["second"]
        del pool["k"]
        assert pool._entries.names() == []

    def test_an_expired_entry_leaves_the_disks(self, pool: Pool, tmp_path: Path) -> None:
        def is_large(path: Path) -> bool:
            try:
                return path.stat().st_size >= 5 << 20
            except FileNotFoundError:
                return False

        pool["k"] = laila.constant(bytes(5 << 20), ttl=3600)
        assert any(map(is_large, tmp_path.rglob("*")))
        pool["k"] = laila.constant(bytes(5 << 20), ttl=0.05)
        wait_until(lambda: not any(map(is_large, tmp_path.rglob("*"))))
