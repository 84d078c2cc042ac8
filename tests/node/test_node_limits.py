"""A node at its limits of memory and of open files keeps serving what is within them."""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path

import pytest

from laila import Policy, constant
from laila.errors import Unreachable
from tests.node.replicated_nodes import configure, leader_first, start
from tests.support.running_nodes import Nodes

pytestmark = pytest.mark.real


@pytest.mark.parametrize("limit", [1, 8])
def test_a_value_within_max_body_passes_through_every_node(nodes: Nodes, limit: int) -> None:
    """The pieces that members exchange have up to 4 MiB, and must fit beside the value."""
    cluster = start(configure(nodes), "--limits", f"max_body={limit}MiB,body_budget={limit}MiB")
    *needed, stopped = leader_first(cluster)
    stopped.stop()
    with Policy() as app:
        peers = [app.peers[app.add_peer(node.address, nodes.secret)] for node in needed]
        for writer in peers:
            value = os.urandom((limit << 20) - 4096)
            writer.memorize(constant(value, nickname="model")).wait(60)
            assert all(reader.remember("model").wait(60).data == value for reader in peers)
    assert not any("max_body" in event.get("error", "") for node in cluster for event in node.events())


@pytest.mark.linux
def test_a_node_raises_its_limit_of_open_files_and_keeps_some_for_writing(
    nodes: Nodes, tmp_path: Path
) -> None:
    soft, hard, node = 32, 80, nodes.node("n1", "--pools", f"alpha=filesystem:{tmp_path}/files")
    node.fresh, node.program = True, ("prlimit", f"--nofile={soft}:{hard}", *node.program)
    node.start().ready()
    assert resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE) == (hard, hard)
    with contextlib.ExitStack() as stack:
        peers = []
        with contextlib.suppress(Unreachable):
            while len(peers) < hard:
                app = stack.enter_context(Policy())
                id = app.communication.add_tcpip_peer("127.0.0.1", node.port, nodes.secret, timeout=3)
                peers.append(app.peers[id])
        assert peers[0].memorize(constant(1)).wait(60)
        assert node.is_ready()
    assert "near its limit of open files" in node.log_text()
