"""Each test runs with the fastest poller of this system, and again with the portable one forced on."""

from __future__ import annotations

import select
from collections.abc import Iterator

import pytest

from laila.peering.transport.pollers import FORCE

ALWAYS = ("calls", "claims", "connections", "liveness", "peering", "slow_links")
"""The other files run with the portable poller only with `--thorough`."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if hasattr(select, "epoll"):
        marks = () if metafunc.definition.path.stem.removeprefix("test_") in ALWAYS else pytest.mark.thorough
        metafunc.parametrize("poller", ["epoll", pytest.param("selectors", marks=marks)], indirect=True)


@pytest.fixture(autouse=True)
def poller(request: pytest.FixtureRequest) -> Iterator[str]:
    """The poller of all nodes that the test starts, also in other processes."""
    chosen = getattr(request, "param", "selectors")
    with pytest.MonkeyPatch.context() as patch:  # some tests undo their own `monkeypatch`
        patch.setenv(FORCE, "1" if chosen == "selectors" else "0")
        yield chosen
