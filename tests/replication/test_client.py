"""How long a client waits, against a scripted leader."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import QuorumLost
from laila.replication import client, protocol
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import Status
from tests.replication import programs

TIMEOUT = 1.0
SIZE = 30_000_000
"""A slow follower needs five seconds to verify this many bytes, and reports no progress meanwhile."""


class Leader(programs.SimulatedTransport):
    """Has a value on a quorum after `seconds` by its own clock."""

    def __init__(self, seconds: float) -> None:
        self.listed = ["laila://n1:7400/store"]
        self.store = ""
        self.now = 0.0
        self._seconds = seconds

    def to_leader(self, request: protocol.Request, deadline: float) -> Any:
        if isinstance(request, protocol.Spread):
            return True if self.now >= self._seconds else 0
        return True if isinstance(request, protocol.Upload) else (Status.COMMITTED, 1, 0)

    def send_ahead(self, request: protocol.Request) -> None: ...

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def write_through(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "time", SimpleNamespace(monotonic=lambda: leader.now, sleep=leader.sleep))
    batch = Batch()
    batch.put(b"ekey", Value([bytes(SIZE)]))
    assert Client(leader, TIMEOUT).commit(batch)


def test_followers_get_time_to_verify_a_large_value(monkeypatch: pytest.MonkeyPatch) -> None:
    write_through(Leader(4 * TIMEOUT), monkeypatch)


def test_that_time_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(QuorumLost, match="do not take the value"):
        write_through(Leader(10 * TIMEOUT), monkeypatch)
