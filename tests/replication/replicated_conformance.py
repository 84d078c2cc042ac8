"""The suite of pool_conformance.py for pools whose members decide what has expired."""

import pytest

from laila.pools import Pool
from laila.pools.entries import constant
from tests.pools.pool_conformance import PoolConformance
from tests.support.effort import amount, left_out
from tests.support.waiting import wait_until


class ReplicatedConformance(PoolConformance):
    each_counts = amount(3, 5)
    many = 70

    # These move the client's clock, which is not used. tests/stores/replicated tests the members' expiry.
    test_reclaiming_spares_a_write_that_overtakes_it = left_out(
        "it moves the client's clock, which is not used"
    )
    test_neither_expiry_nor_the_bound_removes_what_a_manifest_names = left_out(
        "it moves the client's clock, which is not used"
    )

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
