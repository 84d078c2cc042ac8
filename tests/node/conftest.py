"""Real nodes for the tests of this directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.browser import Browser, missing
from tests.support.running_nodes import Nodes


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """Nodes that share a secret; all are gone when the test ends."""
    found = Nodes(tmp_path)
    yield found
    found.close()


@pytest.fixture
def browser(window: Browser) -> Iterator[Browser]:
    """An empty, light window."""
    yield window
    window.open("about:blank")
    window.dark(False)
    window.errors()


@pytest.fixture(scope="session")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """One browser for the tests of the xdist group `browser`. In CI there must be one."""
    if (reason := missing()) is not None:
        if os.environ.get("CI"):
            pytest.fail(reason)
        pytest.skip(reason)
    found = Browser(tmp_path_factory.mktemp("browser"))
    yield found
    found.close()
