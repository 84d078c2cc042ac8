"""Real nodes for the tests of this directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.node.replicated_nodes import configure, start
from tests.support.running_nodes import Nodes, Running


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """Nodes that share a secret; all are gone when the test ends."""
    found = Nodes(tmp_path)
    yield found
    found.close()


@pytest.fixture
def cluster(nodes: Nodes) -> list[Running]:
    """Three ready nodes with a replicated pool."""
    return start(configure(nodes))
