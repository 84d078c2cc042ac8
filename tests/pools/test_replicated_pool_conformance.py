"""The replicated pool is a pool like any other. tests/stores/replicated has the tests of its replication."""

from __future__ import annotations

from pathlib import Path

from pool_conformance import PoolConformance

from laila.pools import Pool, ReplicatedPool


class TestReplicatedPool(PoolConformance):
    each_counts = 5
    many = 70

    def make(self, directory: Path) -> Pool:
        return ReplicatedPool([directory / name for name in "abc"], state=directory / "state")
