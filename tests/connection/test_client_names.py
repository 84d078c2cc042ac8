"""Clients in two containers have the same process id, and must still be told apart."""

from __future__ import annotations

import os
from contextlib import ExitStack

import pytest

from tests.node.replicated_nodes import connect, run
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_clients_are_named_after_their_containers(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    node = nodes.node("n1").start().ready()
    monkeypatch.setattr("socket.gethostname", lambda: "web")
    with ExitStack() as stack:
        for name in ("", "sidecar"):
            monkeypatch.setenv("LAILA_NAME", name)
            connection = stack.enter_context(connect(nodes, node.address))
            stack.enter_context(connection.lock(f"of-{name or 'web'}"))
        names = {f"laila-client-{name}-{os.getpid()}" for name in ("web", "sidecar")}
        assert {link["peer_name"] for link in node.status()["peers"]} == names
        wait_until(lambda: all(name in node.log_text() for name in names), "the names in the log")
        _, *rows = run(nodes, "locks", "--store", f"laila://{node.address}/alpha").splitlines()
    assert [row.split()[:4] for row in rows] == [
        ["of-sidecar", "exclusive", "web", "(sidecar)"],
        ["of-web", "exclusive", "web", str(os.getpid())],
    ]
