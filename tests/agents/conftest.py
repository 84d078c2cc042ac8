"""Agents in temporary directories, with identities of their own: nobody's key is touched."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.agents import DistributedAgent
from laila.pools import Pool
from tests.agents.support import Nodes
from tests.agents.workers import Make
from tests.coordination.storages import opened_storage
from tests.peering.support import SECRET
from tests.support.clock import ManualClock
from tests.support.signers import own_state  # noqa: F401  # a fixture


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where this test's default identity is, also for its child processes."""
    directory = tmp_path / "state"
    monkeypatch.setenv("LAILA_STATE_DIR", str(directory))
    monkeypatch.delenv("LAILA_SECRET_FILE", raising=False)
    # For child processes. Some of them fork beside their threads on purpose.
    monkeypatch.setenv("PYTHONWARNINGS", "error,ignore:This process:DeprecationWarning")
    return directory


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    """The shared directory; the first agent makes it."""
    return tmp_path / "shared"


@pytest.fixture
def clock() -> Iterator[ManualClock]:
    clock = ManualClock()
    yield clock
    clock.advance(1)  # the threads that have polled a volume for a worker end after their last pause


@pytest.fixture
def make(shared: Path, clock: ManualClock) -> Iterator[Callable[..., DistributedAgent]]:
    """Makes agents in `shared`, or elsewhere; closes them in the end. None expires on a slow machine by default.

    It requires `clock`, so that this outlives the agents that are given it.
    """
    with contextlib.ExitStack() as stack:

        def make_one(agent_id: str, path: Path | None = None, **options: Any) -> DistributedAgent:
            return stack.enter_context(
                DistributedAgent(agent_id, path or shared, **{"expiry": 3600, **options})
            )

        yield make_one


@pytest.fixture
def nodes() -> Nodes:
    return Nodes(3)


@pytest.fixture
def storage(request: pytest.FixtureRequest, shared: Path) -> Iterator[Pool | str]:
    if request.param == "volume":
        yield str(shared)
    else:
        with opened_storage(request.param, shared.parent) as opened:
            yield opened


@pytest.fixture
def agent_in(storage: Pool | str) -> Iterator[Make]:
    with contextlib.ExitStack() as stack:
        yield lambda agent_id, **options: stack.enter_context(
            DistributedAgent(agent_id, storage, **{"expiry": 3600, "secret": SECRET, **options})
        )
