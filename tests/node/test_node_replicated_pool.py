"""Nodes serve one replicated pool, which a client reaches through a single address."""

from __future__ import annotations

import importlib.util
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from laila import Connection, Limits, Policy, constant
from laila.errors import BadConfig, QuorumLost
from laila.node.config import load
from laila.peering.peer import Peer
from tests.node.replicated_nodes import (
    IMPATIENT,
    Balancer,
    configure,
    leader_first,
    lose_disk,
    places,
    run,
    start,
    wait_for_reason,
)
from tests.support.running_nodes import Nodes, Running, laila_with
from tests.support.waiting import wait_until


@pytest.fixture
def client() -> Iterator[Policy]:
    with Policy(limits=Limits(linger=0.001, ping_interval=0.1)) as policy:
        yield policy


def connect(client: Policy, node: Running) -> Peer:
    wait_until(lambda: '"listen"' in node.log_text(), f"{node.name} to listen")
    return client.peers[client.add_peer(node.address, node.secret_file.read_text())]


@pytest.mark.real
def test_a_client_watches_the_updates_of_another_nodes_client(cluster: list[Running], client: Policy) -> None:
    leader, *others = leader_first(cluster)
    writer, reader = (connect(client, node) for node in others)
    watching = reader.watch("count", timeout=60)
    with ThreadPoolExecutor(1) as thread:
        for count in range(1, 7):
            waiting = thread.submit(next, watching)
            if count == 4:
                leader.kill()
            writer.update("count", lambda old: old + 1, default=0)
            assert waiting.result().data == count


BUSY_CLIENT = """
import os, pathlib, sys, threading, time
import laila

def count():
    for _ in range(10):
        laila.update(name, lambda old: old + 1, default=0, pool=pool)
    unawaited = laila.memorize(laila.constant(1), pool=pool)
    while not unawaited.done:
        time.sleep(0.005)

name = str(os.getpid())
pool = laila.ReplicatedPool(sys.argv[2:], secret=pathlib.Path(sys.argv[1]))
threads = [threading.Thread(target=count) for _ in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
count()
laila.remember(nickname=name, pool=pool).wait()
in_flight = laila.memorize(laila.constant(1), pool=pool)
child = os.fork()
count()
if not child:
    os._exit(0)
in_flight.wait()
print(os.waitpid(child, 0)[1], laila.remember(nickname=name, pool=pool).data)
"""


@pytest.mark.real
def test_a_busy_client_and_its_forked_child_work_with_threads_and_with_gevent(
    nodes: Nodes, cluster: list[Running]
) -> None:
    for prelude in ("", "import gevent.monkey; gevent.monkey.patch_all()"):
        if prelude and importlib.util.find_spec("gevent") is None:
            pytest.skip("gevent is not installed")
        command = [sys.executable, "-c", prelude + BUSY_CLIENT, nodes.secret_file, *places(cluster)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert done.stdout == "0 50\n", done.stderr
        assert "/laila/" not in done.stderr


@pytest.mark.real
def test_a_client_of_a_load_balancer_outlives_its_node(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    with (
        closing(Balancer(cluster)) as balancer,
        Connection(f"laila://{balancer.address}/alpha", secret=nodes.secret) as peer,
    ):
        peer.memorize(constant(1, nickname="before")).wait()
        assert run(nodes, "remember", "--nickname", "before", "--node", balancer.address) == "1\n"
        run(nodes, "memorize", "2", "--nickname", "command", "--node", balancer.address)

        cluster[0].kill()  # the client's node, and the balancer's next choice
        peer.memorize(constant(3, nickname="after")).wait()
        assert [peer.remember(nickname=name).data for name in ("before", "command", "after")] == [1, 2, 3]
        peer.forget(nickname="before").wait()
        assert len(connect(client, cluster[2]).keys().data) == 2


@pytest.mark.real
@pytest.mark.thorough
def test_an_entry_expires_and_is_reclaimed_although_its_node_restarts(nodes: Nodes, client: Policy) -> None:
    def is_large(path: Path) -> bool:
        with suppress(FileNotFoundError):
            return path.stat().st_size >= 5 << 20
        return False

    cluster = configure(nodes)
    for node in cluster:
        node.program = laila_with({"laila.replication.timeouts.HISTORY": 1.0})
    start(cluster)
    entries = [constant(1, nickname="run/kept"), constant(bytes(5 << 20), nickname="run/brief", ttl=3)]
    connect(client, cluster[0]).memorize(entries).wait()
    cluster[0].kill()
    cluster[0].start().ready()
    wait_until(lambda: not any(is_large(path) for node in cluster for path in node.state.rglob("*")))
    assert [key.nickname for key in connect(client, cluster[1]).keys(prefix="run/").data] == ["run/kept"]


@pytest.mark.real
def test_without_initial_members_no_store_is_created(nodes: Nodes, client: Policy) -> None:
    (node,) = configure(nodes, 1, initial=0)
    with pytest.raises(QuorumLost, match="it is blank"):
        connect(client, node.start(*IMPATIENT).ready()).keys().wait()
    assert "set the pool's initial_members" in node.status()["pools"][0]["error"]


@pytest.mark.real
def test_one_node_of_three_starts_but_is_not_ready(cluster: list[Running], client: Policy) -> None:
    first, second, third = cluster
    entry_id = connect(client, second).memorize(constant(1)).wait()
    for node in cluster:
        node.kill()
    wait_for_reason(first.start(*IMPATIENT), "it reaches no majority of the 3 members")
    peer = connect(client, first)
    with pytest.raises(QuorumLost) as caught:
        peer.remember(entry_id).wait()
    assert places(cluster)[1] in caught.value.reasons
    assert b'laila_pool_usable{kind="replicated",pool="alpha"} 0.0' in first.get("/metrics").body
    third.start()
    assert connect(client, first.ready()).remember(entry_id).data == 1


@pytest.mark.real
@pytest.mark.thorough
def test_a_node_that_lost_its_disk_serves_the_old_entries(cluster: list[Running], client: Policy) -> None:
    entry_id = connect(client, cluster[0]).memorize(constant(1)).wait()
    for node in cluster:
        lose_disk(node)
        assert connect(client, node.start().ready()).remember(entry_id).data == 1


@pytest.mark.real
def test_a_stopping_node_finishes_its_calls(cluster: list[Running], client: Policy) -> None:
    *others, first = leader_first(cluster)
    peer = connect(client, first)
    peer.memorize(constant(0)).wait()
    for node in others:
        node.signal(signal.SIGSTOP)
    call = peer.memorize(constant(1))
    peer.ping(60)  # the call has arrived
    first.signal(signal.SIGTERM)
    later = [peer.keys()]
    wait_until(lambda: any(one.done for one in later) or later.append(peer.keys()), "a call to be refused")
    for node in others:
        node.signal(signal.SIGCONT)
    assert connect(client, others[0]).remember(call.wait()).data == 1
    assert first.wait() == 0


@pytest.mark.parametrize(
    ("pools", "replicas", "message"),
    [
        ("p=replicated", "store=/r", "needs the name of one of the node's replicas"),
        ("p=replicated:other", "store=/r", "does not serve; add other=PATH"),
        ("p=laila://service:7400/store", "store=/r", "only one initial member"),
        ("p=laila://a:1,a:1/store", "store=/r", "an initial member twice"),
        ("p=laila://a,b/store", "store=/r", "node1:7400"),
        ("p=laila://a:1,b:1/store/shop", "store=/r", "remove /shop"),
        ("p=laila://a:1,b:1/store,q=laila://a:1,b:1/store", "store=/r", "two pools use the replica"),
        ("p=replicated:store,q=replicated:store", "store=/r", "two pools use the replica"),
    ],
)
def test_invalid_settings_are_refused(pools: str, replicas: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        load({"secret_file": "secret", "pools": pools, "replicas": replicas}, {})
