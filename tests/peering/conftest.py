"""The tests of sockets and waiting run with the fastest poller of this system, and again with the portable one."""

from __future__ import annotations

import select
from collections.abc import Iterator

import pytest

from laila.net.transport.pollers import FORCE

BOTH_POLLERS = ("calls", "claims", "connections", "inbox", "liveness", "slow_links")
"""The other files test the layers above. They use the portable poller on macOS, and in tests/platforms."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "one_poller: does not depend on the poller, unlike the rest of its file"
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.definition
    both = test.path.stem.removeprefix("test_") in BOTH_POLLERS and not test.get_closest_marker("one_poller")
    if both and hasattr(select, "epoll"):
        metafunc.parametrize("poller", ["epoll", "selectors"], indirect=True)


@pytest.fixture(autouse=True)
def poller(request: pytest.FixtureRequest) -> Iterator[str]:
    """The poller of all nodes that the test starts, also in other processes."""
    chosen = getattr(request, "param", "epoll" if hasattr(select, "epoll") else "selectors")
    with pytest.MonkeyPatch.context() as patch:  # some tests undo their own `monkeypatch`
        patch.setenv(FORCE, "1" if chosen == "selectors" else "0")
        yield chosen
