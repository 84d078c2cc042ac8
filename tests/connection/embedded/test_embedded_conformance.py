"""An embedded store passes the suites of pools, locks and prefixes. Those of tables and connections list it too."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import laila
from laila.connection.opening import open_pool
from laila.pools import Pool
from tests.entries.prefix_conformance import Prefixes
from tests.locks.lock_conformance import ExpiringLeases
from tests.locks.table_locks import OnTable
from tests.replication.replicated_conformance import ReplicatedConformance


def new_store(directory: Path) -> str:
    directory.mkdir(exist_ok=True)
    with laila.connect(directory / "store") as connection:
        return connection.address


class TestPool(ReplicatedConformance):
    def make(self, directory: Path) -> Pool:
        return open_pool(new_store(directory))


@pytest.mark.real
@pytest.mark.thorough(but=["kept_out", "never_overlap"])
class TestLocks(ExpiringLeases, OnTable):
    @pytest.fixture
    def address(self, tmp_path: Path) -> str:
        return new_store(tmp_path)


class TestPrefixes(Prefixes):
    @pytest.fixture
    def api(self, tmp_path: Path) -> Iterator[laila.Connection]:
        with laila.connect(f"{tmp_path}/store?application=shop") as connection:
            yield connection
