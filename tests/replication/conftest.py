from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.replication.cluster import Cluster
from tests.replication.simulator import no_unexpected_errors


@pytest.fixture
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """A simulated store with the real limits, and no faults. It has three members, or as many as the parameter."""
    chance, size = random.Random(1), getattr(request, "param", 3)  # noqa: S311  # it must repeat
    with no_unexpected_errors(), Cluster(chance, tmp_path.resolve(), size).running() as cluster:
        yield cluster
