"""The simulator's seeds. `LAILA_TEST_SEEDS` sets their number, and gives each its full length."""

from __future__ import annotations

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila.system.runtime.jitter import jitter
from tests.replication.cluster import Cluster
from tests.replication.invariants import Violation
from tests.replication.simulator import simulate
from tests.support.effort import THOROUGH, amount

pytestmark = pytest.mark.linux

SEEDS = int(os.environ.get("LAILA_TEST_SEEDS") or amount(12, 1000))
"""A seed of full length takes over a second. The rarest faults of tests/mutants.toml show in one of a hundred."""
SECONDS = amount(1.5, 6.0) if "LAILA_TEST_SEEDS" not in os.environ else 6.0
PARTS = amount(1, 4)


@pytest.mark.parametrize(
    "part", [pytest.param(part, marks=[pytest.mark.long] * THOROUGH) for part in range(PARTS)]
)
def test_the_store_stays_safe_and_recovers(part: int, tmp_path: Path) -> None:
    totals = Counter[str]()
    for seed in range(part, SEEDS, PARTS):
        try:
            totals += simulate(seed, tmp_path, SECONDS).cluster.counts
        except Violation as violation:
            raise AssertionError(f"seed {seed}: {violation}") from violation
    if SEEDS >= 50 * PARTS:
        reached = (
            "snapshots",
            "hedges",
            "memberships",
            "power lost during an fsync",
            "lost disk",
            "flipped bit",
        )
        assert all(totals[name] for name in reached), totals


def test_a_seed_repeats_its_run(tmp_path: Path) -> None:
    first, second = (simulate(7, tmp_path, SECONDS) for _ in range(2))
    assert first.programs.history == second.programs.history
    assert first.cluster.invariants.committed == second.cluster.invariants.committed


def test_other_threads_do_not_draw_from_the_seed(world: Cluster) -> None:
    state = world.chance.getstate()
    with ThreadPoolExecutor(1) as other:
        other.submit(os.urandom, 16).result()
        other.submit(jitter.random).result()
    assert world.chance.getstate() == state
