"""The replicated pool is a pool like any other. tests/stores/replicated has the tests of its replication."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import ReplicatedPool
from laila.pools import Pool
from laila.pools.entries import constant
from tests.pools.pool_conformance import PoolConformance, crowded
from tests.stores.replicated.support import Cluster
from tests.support.effort import amount
from tests.support.waiting import wait_until


class ReplicatedConformance(PoolConformance):
    each_counts = amount(3, 5)
    many = 70

    # These move the client's clock, which is not used. tests/stores/replicated tests the members' expiry.
    test_reclaiming_spares_a_write_that_overtakes_it = None
    test_neither_expiry_nor_the_bound_removes_what_a_manifest_names = None

    def test_an_expired_entry_is_absent_before_it_is_reclaimed(self, pool: Pool) -> None:
        old, new = constant("old", ttl=1e-6).record, constant("new").record
        version = pool.put_if("k", old, None)
        wait_until(lambda: "k" not in pool)
        assert (pool.get("k"), pool.keys(), pool.keys(prefix="")) == (None, [], [])
        assert not pool.put_if("k", new, version)
        assert pool.put_if("k", new, None)

    @pytest.fixture(autouse=True)
    def _indexes_expire_with_their_versions(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("laila.replication.timeouts.HISTORY", 0.05)


class TestOnDirectories(ReplicatedConformance):
    def make(self, directory: Path) -> Pool:
        return ReplicatedPool([directory / name for name in "abc"])


class TestOfAnApplication(ReplicatedConformance):
    def make(self, directory: Path) -> Pool:
        return crowded(ReplicatedPool([directory / name for name in "abc"])).only_application("shop")


@pytest.mark.real
@pytest.mark.thorough(but=["byte_for_byte", "swap", "expired"])
class TestOnNodes(ReplicatedConformance):
    @pytest.fixture(scope="class")
    @staticmethod
    def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
        with Cluster(tmp_path_factory.mktemp("nodes")) as cluster:
            yield cluster.start()

    @pytest.fixture(autouse=True)
    def _nodes(self, cluster: Cluster) -> None:
        self.urls, self.secret = cluster.urls, cluster.secret

    def make(self, directory: Path) -> Pool:
        pool = ReplicatedPool(self.urls, secret=self.secret)
        pool.empty()
        return pool
