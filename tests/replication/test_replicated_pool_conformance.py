"""The replicated pool is a pool like any other. tests/stores/replicated has the tests of its replication."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import ReplicatedPool
from laila.pools import Pool
from tests.pools.pool_conformance import crowded
from tests.replication.replicated_conformance import ReplicatedConformance
from tests.stores.replicated.support import Cluster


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
