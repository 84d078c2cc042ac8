"""Where a replicated store is checked, and how its client opens it."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from laila.errors import QuorumLost
from laila.selfcheck.clients.replicas import ReplicasClient
from laila.selfcheck.steps import MEMBERSHIP_STEPS, REPLICA_STEPS
from laila.selfcheck.topologies import replicated
from tests.support.labs import (
    check_steps,
    with_node,
)

pytestmark = pytest.mark.real

KEYS = tuple(step.key for step in (*REPLICA_STEPS, *MEMBERSHIP_STEPS))


def test_replicas_are_checked_where_three_nodes_serve_them() -> None:
    keys = [step.key for step in check_steps(replicated())]
    assert keys[keys.index(KEYS[0]) :][: len(KEYS)] == [*KEYS]
    assert keys[-1] == "inside"
    assert not set(KEYS) & {step.key for step in check_steps(replicated(2))}
    assert not set(KEYS) & {step.key for step in check_steps(with_node(replicated(), "node2", replicas=()))}


@pytest.mark.real
def test_a_client_that_creates_the_store_waits_for_its_last_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It opens the store as soon as it has links to a majority."""
    joined: list[int] = []

    def open_store(places: list[str], **options: object) -> nullcontext[None]:
        if joined[-1] < len(places):
            raise QuorumLost("to create a store, every listed node must answer", needed=len(places))
        return nullcontext()

    monkeypatch.setattr("laila.stores.replicated.store.ReplicatedStore", open_store)
    monkeypatch.setattr(ReplicasClient, "_join", lambda self, nodes, count: joined.append(count))
    client = object.__new__(ReplicasClient)
    with ExitStack() as client.resources:
        client.open({"nodes": "a=a:1,b=b:1,c=c:1", "replicas": "a,b,c", "directory": str(tmp_path)})
    assert joined == [2, 3]
