"""Nodes serve one replicated pool, which a client reaches through a single address."""

from __future__ import annotations

import itertools
import json
import shutil
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from laila import Limits, Policy, ReplicatedStore, constant
from laila.errors import BadConfig, PeerLost, QuorumLost
from laila.node.config import load
from laila.peering.peer import Peer
from laila.stores.replicated.model.timeouts import Timeouts
from tests.peering.slow_line import SlowLine
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

IMPATIENT = ("--limits", "request_timeout=6")
"""Such a node waits one second for a quorum."""


class Balancer(SlowLine):
    """A round-robin TCP load balancer without health checks."""

    def __init__(self, nodes: Sequence[Running]) -> None:
        self._ports = itertools.cycle(node.port for node in nodes)
        super().__init__(0)
        self.address = f"127.0.0.1:{self.port}"

    def next_target(self) -> int:
        return next(self._ports)


def configure(nodes: Nodes, count: int = 3, *, initial: int = 3) -> list[Running]:
    """Return nodes whose default pool is replicated. None is started yet."""
    cluster = [nodes.node(f"n{number}") for number in range(count)]
    addresses = [node.address for node in cluster]
    for node in cluster:
        node.flags = (
            *("--peers", ",".join(addresses)),
            *("--replicas", f"store={node.state}/replica"),
            *("--pools", f"alpha=replicated:store@{'+'.join(addresses[:initial])}"),
        )
    return cluster


@pytest.fixture
def cluster(nodes: Nodes) -> list[Running]:
    started = [node.start() for node in configure(nodes)]
    return [node.ready() for node in started]


@pytest.fixture
def client() -> Iterator[Policy]:
    with Policy(limits=Limits(linger=0.001, ping_interval=0.1)) as policy:
        yield policy


def connect(client: Policy, node: Running) -> Peer:
    wait_until(lambda: '"listen"' in node.log_text(), f"{node.name} to listen")
    return client.peers[client.add_peer(node.address, node.secret_file.read_text())]


def run(nodes: Nodes, *arguments: str, code: int = 0) -> str:
    settings = {
        "LAILA_SECRET_FILE": str(nodes.secret_file),
        "LAILA_STATE_DIR": str(nodes.folder / "operator"),
    }
    done = laila(*arguments, env=settings)
    assert done.returncode == code, done
    return done.stdout.decode()


@pytest.mark.real
@pytest.mark.thorough
def test_a_client_watches_the_updates_of_another_nodes_client(cluster: list[Running], client: Policy) -> None:
    writer, reader = connect(client, cluster[0]), connect(client, cluster[1])
    watching = reader.watch("count", timeout=60)
    with ThreadPoolExecutor(1) as thread:
        for count in range(1, 7):
            waiting = thread.submit(next, watching)
            if count == 4:
                cluster[2].kill()
            writer.update("count", lambda old: old + 1, default=0)
            assert waiting.result().data == count


@pytest.mark.real
def test_a_client_of_a_load_balancer_outlives_its_node(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    with closing(Balancer(cluster)) as balancer:
        peer_id = client.add_peer(balancer.address, nodes.secret, failover=True)
        peer = client.peers[peer_id]
        peer.memorize(constant(1, nickname="before")).wait()
        assert run(nodes, "remember", "--nickname", "before", "--node", balancer.address) == "1\n"
        run(nodes, "memorize", "2", "--nickname", "command", "--node", balancer.address)

        cluster[0].kill()  # the client's node, and the balancer's next choice
        wait_until(lambda: peer.memorize(constant(3, nickname="after")).exception is None, "a failover")
        assert [peer.remember(nickname=name).data for name in ("before", "command", "after")] == [1, 2, 3]
        peer.forget(nickname="before").wait()
        assert len(connect(client, cluster[2]).keys().data) == 2

        client.communication.remove_peer(peer_id)
        assert [peer.name for peer in client.peers.values()] == [cluster[2].name]
        with pytest.raises(PeerLost):
            peer.keys().wait()


@pytest.mark.real
def test_a_rolling_restart_fails_no_call_of_a_load_balancers_client(
    nodes: Nodes, cluster: list[Running]
) -> None:
    def restart_in_turn() -> None:
        for node in cluster:
            assert node.stop() == 0
            node.start().ready()

    with ThreadPoolExecutor() as threads, closing(Balancer(cluster)) as balancer, Policy() as client:
        peer = client.peers[client.add_peer(balancer.address, nodes.secret, failover=True)]
        count = peer.update("count", lambda old: old, default=0).data
        waiting = threads.submit(peer.wait_for, "end", timeout=120)
        restarts = threads.submit(restart_in_turn)
        while not restarts.done():
            count += 1
            writes = [peer.memorize(constant([count, step], nickname="last")) for step in range(5)]
            assert peer.remember(nickname="last").data == [count, 4]
            assert [write.exception for write in writes] == [None] * 5
            assert peer.update("count", lambda old: old + 1).data == count
        restarts.result()
        peer.memorize(constant(True, nickname="end")).wait()
        assert waiting.result().data


@pytest.mark.real
@pytest.mark.thorough
def test_an_entry_expires_and_is_reclaimed_although_its_node_restarts(
    cluster: list[Running], client: Policy
) -> None:
    def is_large(path: Path) -> bool:
        with suppress(FileNotFoundError):
            return path.stat().st_size >= 5 << 20
        return False

    entries = [constant(1, nickname="run/kept"), constant(bytes(5 << 20), nickname="run/brief", ttl=3)]
    connect(client, cluster[0]).memorize(entries).wait()
    cluster[0].kill()
    cluster[0].start().ready()
    wait_until(lambda: not any(is_large(path) for node in cluster for path in node.state.rglob("*")))
    assert [key.nickname for key in connect(client, cluster[1]).keys(prefix="run/").data] == ["run/kept"]


@pytest.mark.real
def test_first_calls_create_one_store_which_opens_despite_a_slow_connection(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    peers = [connect(client, node) for node in cluster]
    calls = [peer.memorize(constant(peer.name)) for peer in peers]
    ids = sorted(call.wait() for call in calls)
    assert [sorted(peer.keys().data) for peer in peers] == [ids] * 3

    places, timeouts = [f"laila://{node.address}/store" for node in cluster], Timeouts(connect=1e-6)
    with ReplicatedStore(
        places, secret=nodes.secret, create=False, background=False, timeouts=timeouts
    ) as store:
        assert len(store.members) == 3


@pytest.mark.real
def test_no_store_is_created_while_a_silent_peer_may_have_one(nodes: Nodes, client: Policy) -> None:
    """As when a cluster has grown, and its initial members have lost their disks."""
    first, second, silent = configure(nodes, initial=2)
    connect(client, second.start())
    peer = connect(client, first.start(*IMPATIENT))
    with pytest.raises(QuorumLost, match=f"nothing was read or written.*{silent.address} does not answer"):
        peer.memorize(constant(1)).wait()
    assert first.status()["replicas"][0]["state"] == "blank"
    silent.start()
    wait_until(lambda: peer.memorize(constant(1)).exception is None, "the store")


@pytest.mark.real
def test_without_initial_members_no_store_is_created(nodes: Nodes, client: Policy) -> None:
    (node,) = configure(nodes, 1, initial=0)
    with pytest.raises(QuorumLost, match="set the pool's initial_members"):
        connect(client, node.start(*IMPATIENT).ready()).keys().wait()


@pytest.mark.real
def test_a_node_without_a_quorum_starts_and_reports_it(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    first, second, third = cluster
    entry_id = connect(client, second).memorize(constant(1)).wait()
    for node in cluster:
        node.kill()
    peer = connect(client, first.start(*IMPATIENT).ready())
    wait_until(lambda: "no quorum" in (first.status()["pools"][0]["error"] or ""), "the pool's error")
    with pytest.raises(QuorumLost) as caught:
        peer.remember(entry_id).wait()
    assert caught.value.needed == 2
    assert f"laila://{second.address}/store" in caught.value.reasons
    assert first.is_ready()
    assert b'laila_pool_usable{kind="replicated",pool="alpha"} 0.0' in first.get("/metrics").body
    third.start()
    wait_until(lambda: peer.remember(entry_id).exception is None, "a quorum")


@pytest.mark.real
@pytest.mark.thorough
def test_a_node_that_lost_its_disk_serves_the_old_entries(cluster: list[Running], client: Policy) -> None:
    entry_id = connect(client, cluster[0]).memorize(constant(1)).wait()
    for node in cluster:
        node.kill()
        shutil.rmtree(node.state)
        assert connect(client, node.start().ready()).remember(entry_id).data == 1


@pytest.mark.real
def test_a_stopping_node_finishes_its_calls(cluster: list[Running], client: Policy) -> None:
    first, *others = cluster
    peer = connect(client, first)
    peer.memorize(constant(0)).wait()
    for node in others:
        node.signal(signal.SIGSTOP)
    call = peer.memorize(constant(1))
    peer.ping(60)  # the call has arrived
    first.signal(signal.SIGTERM)
    wait_until(lambda: "draining" in first.log_text(), "the drain")
    for node in others:
        node.signal(signal.SIGCONT)
    assert connect(client, others[0]).remember(call.wait()).data == 1
    assert first.wait() == 0


@pytest.mark.real
def test_the_replicas_commands_cover_entries(nodes: Nodes, cluster: list[Running], client: Policy) -> None:
    def replicas(*arguments: str, code: int = 0) -> Any:
        place = f"laila://{cluster[0].address}/store"
        return json.loads(run(nodes, "replicas", *arguments, "--replica", place, "--json", code=code))

    peer, value = connect(client, cluster[0]), bytes(200_000)
    entry_id = peer.memorize(constant(value)).wait()
    name = f"entry:{entry_id}"
    replicas("repair", name)
    assert [row["names"] for row in replicas("status")["replicas"]] == [1, 1, 1]
    assert list(replicas("verify", "--all")["names"]) == [name]

    for node in cluster[1:]:
        (file,) = node.state.glob("replica/.laila/values/*")
        file.write_bytes(file.read_bytes()[:-1] + b"!")
    assert replicas("verify", "--all", code=1)["agree"] == 0
    replicas("scrub", code=1)
    assert replicas("accept", name) == {"name": name, "version": 1}
    replicas("verify", name)
    assert peer.remember(entry_id).data == value


@pytest.mark.parametrize(
    ("pools", "replicas", "message"),
    [
        ("p=replicated", "store=/r", "needs the name of one of the node's replicas"),
        ("p=replicated:other", "store=/r", "does not serve; add other=PATH"),
        ("p=replicated:store@service:7400", "store=/r", "only one initial member"),
        ("p=replicated:store@a:1+a:1", "store=/r", "an initial member twice"),
        ("p=replicated:store@a+b", "store=/r", "node1:7400"),
        ("p=replicated:store,q=replicated:store", "store=/r", "two pools use the replica"),
        ("p=replicated:store", "store=pool:p", "itself replicated"),
    ],
)
def test_invalid_settings_are_refused(pools: str, replicas: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        load({"secret_file": "secret", "pools": pools, "replicas": replicas}, {})
