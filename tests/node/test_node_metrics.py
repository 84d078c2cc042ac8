"""Metrics that the alerts rely on."""

from __future__ import annotations

from contextlib import closing

import pytest

from laila.node.config import load
from laila.node.daemon import Daemon
from laila.node.metrics import Metrics
from laila.node.secrets import NodeSecrets
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until


@pytest.mark.real
def test_a_link_to_a_peer_counts_although_a_replica_dials_it_too(nodes: Nodes) -> None:
    """After a restart, a replica dials its members while the node dials the same addresses as its peers."""
    peer = nodes.node("peer").start().ready()
    ports = {"listen": "127.0.0.1:0", "status": "127.0.0.1:0"}
    files = {"secret_file": str(nodes.secret_file), "state_dir": str(nodes.folder / "n1")}
    config = load({"name": "n1", "peers": peer.address} | files | ports, {})
    with closing(Daemon(config, NodeSecrets(config))) as node:
        node.start()
        (first,) = node.state.discovery.dialers()
        wait_until(lambda: first.peer_id, "the link")
        second = node.state.policy.communication.maintain("127.0.0.1", peer.port, nodes.secret)
        wait_until(lambda: second.peer_id, "the second link")
        sample = f'laila_peer_links{{peer="{peer.address}"}} 1.0'.encode()
        wait_until(lambda: sample in Metrics(node.state).exposition(), "the link to be counted")
        assert not first.closed
