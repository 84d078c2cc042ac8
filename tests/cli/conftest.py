"""The harness of tests/node serves here too."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.running_nodes import Nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """Nodes that share a secret; all are gone when the module's tests end."""
    found = Nodes(tmp_path_factory.mktemp("nodes"))
    yield found
    found.close()
