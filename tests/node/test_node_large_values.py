"""Every route through a node takes values beyond `max_body`, in a replicated pool and in a filesystem pool."""

from __future__ import annotations

import contextlib
import os
import re
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import laila
from laila import Policy, constant, variable
from laila.connection.node_table import NodeTable
from laila.errors import ConditionFailed
from laila.net.limits import MIB
from laila.peering.peer import RemoteMemory
from laila.pools.entries import MAX_HEAD
from laila.replication.addresses import NodesAddress
from tests.node.replicated_nodes import configure, leader_first, replica_of, start
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
NAMELESS = re.compile(r"(?<!-shm) \(deleted\)$")  # one such file belongs to SQLite
LIMITS = ("--limits", "max_body=1MiB")
SIZE = 4 * MIB


def large() -> bytes:
    return os.urandom(MIB + 100)


def use_entries(peer: RemoteMemory) -> None:
    layers = [np.full(600, number) for number in range(300)]
    assert np.array_equal(peer.remember(peer.memorize(constant(layers)).data).data, layers)
    text = "x" * MAX_HEAD
    assert peer.remember(peer.memorize(constant(text, ttl=600)).data).data == text
    shards = [b"small", *(os.urandom(200_000) for _ in range(8))]
    assert peer.remember(peer.memorize(list(map(constant, shards))).data).data == shards


def use_versions(peer: RemoteMemory) -> None:
    first = large()
    peer.memorize(variable(first, nickname="model"), if_absent=True).wait(60)
    with pytest.raises(ConditionFailed):
        peer.memorize(variable(large(), nickname="model"), if_absent=True).wait(60)
    peer.update("model", lambda weights: weights + b"!")
    assert peer.wait_for(nickname="model", timeout=60).data == first + b"!"


def use_manifests(peer: RemoteMemory) -> None:
    for value in large(), large():
        parts = {"named": constant(value, nickname="part"), "unnamed": constant(value[1:])}
        manifest = laila.Manifest(data=parts, nickname="set")
        peer.memorize(manifest).wait(60)
        assert peer.remember("part").data == value
    peer.forget(manifest).wait(60)
    assert not peer.exists("part").data


def use_table(table: NodeTable) -> None:
    version = None
    for value in large(), large():
        version = table.put("rows/large", version, value)
        (row,) = table.get(["rows/large"])
        assert (row.version, bytes(row.value)) == (version, value)


def nameless_files(node: Running) -> list[str]:
    """Return the node's open files that have no name, and so take space unseen. Only Linux tells."""
    targets = []
    for link in Path(f"/proc/{node.process.pid}/fd").glob("*"):
        with contextlib.suppress(FileNotFoundError):
            targets.append(str(link.readlink()))
    return [target for target in targets if target.startswith(str(node.state)) and NAMELESS.search(target)]


def use_every_route(node: Running, relay: Running, secret: str) -> None:
    with Policy() as app:
        peer = app.peers[app.add_peer(node.address, secret)]
        use_entries(peer)
        use_manifests(peer)
        use_versions(app.peers[app.add_peer(relay.address, secret)].at(node.name))
        with NodeTable.open(NodesAddress((node.address,), "alpha"), secret, app) as table:
            use_table(table)
        wait_until(lambda: not nameless_files(node) + nameless_files(relay), "all files to be closed")


@pytest.mark.disk  # a relay has no spool in memory
def test_a_filesystem_pool(nodes: Nodes) -> None:
    node = nodes.node("far", *LIMITS)
    node.start("--pools", f"alpha=filesystem:{node.state}/files").ready()
    relay = nodes.node("near", *LIMITS, "--peers", node.address).start().ready()
    wait_until(relay.links, "the link")
    use_every_route(node, relay, nodes.secret)


@pytest.mark.disk  # as above
def test_a_replicated_pool(nodes: Nodes) -> None:
    leader, follower, third = leader_first(start(configure(nodes), *LIMITS))
    use_every_route(follower, leader, nodes.secret)
    value = os.urandom(2 * MIB)

    def copies(node: Running) -> list[Path]:
        found = []
        for path in node.state.glob("replica/.laila/values/*"):
            with contextlib.suppress(FileNotFoundError):
                found += [path] if path.stat().st_size // MIB == 2 else []
        return found

    with Policy() as app:
        entry_id = app.peers[app.add_peer(leader.address, nodes.secret)].memorize(constant(value)).wait(60)
        wait_until(lambda: copies(third), "the third copy")
        for node in follower, leader:  # a damaged copy of its own is not served
            (path,) = wait_until(lambda node=node: copies(node), "its copy")
            with path.open("r+b") as file:
                file.seek(MIB)
                file.write(bytes(100))
            read = app.peers[app.add_peer(node.address, nodes.secret)].remember(entry_id).data
            assert zlib.crc32(read) == zlib.crc32(value)  # pytest would take minutes to show a difference


def cost_of(write: Callable[[], object], node: Running, other: Running) -> tuple[int, int]:
    """Return how often a node has written `SIZE` bytes for a call, and how often the other one has sent it as many."""

    def counters() -> tuple[int, int, int]:
        words = Path(f"/proc/{node.process.pid}/io").read_text().split()
        written = int(words[words.index("wchar:") + 1])  # it does not count `send`
        return replica_of(node)["term"], written, node.links()[other.name]["bytes_in"]

    def attempt() -> tuple[int, int] | None:
        before = counters()
        write()
        elections, written, received = (now - then for now, then in zip(counters(), before, strict=True))
        return None if elections else (round(written / SIZE), round(received / SIZE))

    return wait_until(attempt, "a write without an election")


@pytest.mark.linux
def test_a_node_s_replica_keeps_the_value_that_the_node_has_received(nodes: Nodes) -> None:
    def array(peer: RemoteMemory) -> None:
        value = os.urandom(SIZE)
        stored[peer.memorize(constant(value, ttl=600)).data] = value

    def layers(peer: RemoteMemory) -> None:
        value = ["x" * 50_000, *(os.urandom(SIZE // 30 + number) for number in range(30))]
        stored[peer.memorize(constant(value)).data] = value

    def conditional(peer: RemoteMemory) -> None:
        entry = constant(value := os.urandom(SIZE))
        peer.memorize(entry, if_absent=True).wait(60)
        stored[entry.global_id] = value

    def shards(peer: RemoteMemory) -> None:
        values = [os.urandom(SIZE // 2) for _ in range(2)]
        stored.update(zip(peer.memorize(list(map(constant, values))).data, values, strict=True))

    leader, follower, third = leader_first(start(configure(nodes), *LIMITS))
    third.stop()  # so each write waits for both others
    stored: dict[str, object] = {}
    with Policy() as app:
        for node, other in (follower, leader), (leader, follower):
            peer = app.peers[app.add_peer(node.address, nodes.secret)]
            costs = [
                cost_of(partial(write, peer), node, other) for write in (array, layers, conditional, shards)
            ]
            assert costs == [(1, 0), (1, 0), (1, 0), (2, 0)]  # the shards share a file, so they are copied
        for node in follower, leader:
            peer = app.peers[app.add_peer(node.address, nodes.secret)]
            assert all(peer.remember(entry_id).data == value for entry_id, value in stored.items())
            wait_until(lambda node=node: not nameless_files(node), "all files to be closed")
            assert "is damaged" not in node.log_text()
