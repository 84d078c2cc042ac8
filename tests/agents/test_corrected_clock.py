"""The node's clock was eight hours fast while some agents registered, and has been set right."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from laila import Connection
from tests.node.replicated_nodes import connect, run
from tests.support.running_nodes import Nodes

pytestmark = pytest.mark.real

FAST_NODE = """
import os, time
real = time.time
time.time = lambda: real() + 8 * 3600 * os.path.exists("{flag}")
import laila.cli.main
laila.cli.main.program()
"""


@dataclass
class FastStore:
    nodes: Nodes
    connection: Connection
    flag: Path

    def correct(self) -> None:
        self.flag.unlink()

    def agents(self, *options: str) -> dict:
        return json.loads(run(self.nodes, "agents", "--store", self.connection.address, "--json", *options))


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FastStore]:
    monkeypatch.setattr("laila.servers.server_clock.MAX_AGE", 0.0)  # workers notice the correction at once
    with closing(Nodes(tmp_path)) as nodes:
        flag = nodes.file("fast", "")
        node = nodes.node("n1")
        node.program = (sys.executable, "-c", FAST_NODE.format(flag=flag))
        with connect(nodes, node.start().ready().address, "shop") as connection:
            yield FastStore(nodes, connection, flag)


def test_the_dead_are_listed_as_expired_and_removed(
    store: FastStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "laila.agents.keeper.client.Keeper.report", lambda *_: None
    )  # it would renew the lease
    dead = store.connection.agent("dead", expiry=1)
    survivor = store.connection.agent("survivor", expiry=600)
    dead.register()
    survivor.register()
    assert dead.claim_task("first")
    store.correct()
    survivor.heartbeat()
    store.connection.agent("newcomer", expiry=600).register()

    listed = store.agents()
    states = {agent["agent_id"]: agent["status"] for agent in listed["agents"]}
    assert states == {"dead": "expired", "newcomer": "active", "survivor": "active"}
    assert "8.0 h ahead" in listed["agents"][0]["problem"]
    assert [task["agent_id"] for task in listed["tasks"]] == [None]
    assert store.agents("--remove", "expired")["removed"] == {"expired": ["dead"]}


def test_an_agent_whose_next_heartbeat_is_not_due_is_not_removed(store: FastStore) -> None:
    store.connection.agent("patient", expiry=600).register()
    store.correct()
    assert store.agents("--remove", "expired")["removed"] == {"expired": []}
