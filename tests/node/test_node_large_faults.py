"""Large values on real nodes whose disk hangs, or that are stopped while a value travels."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from laila import Limits, Policy, ReplicatedPool, constant
from tests.node.replicated_nodes import (
    Balancer,
    configure,
    connect,
    hide,
    leader_first,
    places,
    start,
    wait_for_reason,
)
from tests.peering.slow_line import slow_line
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.linux]
SPOOLED = 17 << 20
FAULTY = """
import os, sys, time
import laila.node.stopping
laila.node.stopping.MIN_UPTIME = laila.node.stopping.RECONNECT_TIMEOUT = 0
state = sys.argv[sys.argv.index("--state-dir") + 1]

def held(call):
    '''While the file STATE.hold exists, writes hang on the paths that contain its text.'''
    def wait(descriptor, *arguments):
        while os.path.exists(state + ".hold"):
            try:
                with open(state + ".hold") as file:
                    if file.read() not in os.readlink(f"/proc/self/fd/{descriptor}"):
                        break
            except FileNotFoundError:
                break
            open(state + ".held", "w").close()
            time.sleep(0.1)
        return call(descriptor, *arguments)
    return wait

os.fsync, os.fdatasync, os.write = map(held, (os.fsync, os.fdatasync, os.write))
import laila.cli.main
laila.cli.main.program()
"""


@pytest.fixture
def cluster(nodes: Nodes) -> list[Running]:
    """Three nodes with a short grace, the leader first."""
    configured = configure(nodes)
    for node in configured:
        node.program = sys.executable, "-c", FAULTY
    return leader_first(start(configured, "--grace", "0.2"))


@pytest.fixture
def client() -> Iterator[Policy]:
    with Policy(limits=Limits(max_body=64 << 20)) as policy:
        yield policy


def hold(node: Running, part: str = "") -> None:
    """Make the writes hang that go to this part of a node's replica."""
    node.state.with_suffix(".new").write_text(f"{node.state}/replica/{part}")
    node.state.with_suffix(".new").rename(node.state.with_suffix(".hold"))


def await_held(node: Running) -> None:
    wait_until(node.state.with_suffix(".held").exists, f"a write of {node.name} to hang")


def release(node: Running) -> None:
    node.state.with_suffix(".hold").unlink()


@pytest.mark.long
def test_a_node_whose_disk_hangs_is_not_counted_on_and_fails_no_call(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    leader, follower, _ = cluster
    value = os.urandom(SPOOLED)
    with closing(Balancer(cluster)) as balancer, connect(nodes, balancer.address) as peer:
        wait_until(lambda: follower.get("/may-stop").json()["may_stop"], "a spare member")
        hold(leader)
        peer.memorize(constant(value, nickname="spooled")).wait()
    wait_for_reason(leader, "does not respond")
    wait_until(lambda: places(cluster)[0] in follower.get("/may-stop").json()["reason"], "a refusal to stop")

    direct = client.peers[client.add_peer(leader.address, nodes.secret)]
    wait_until(lambda: direct.exists(nickname="spooled").exception is None, "its client to find the leader")
    first = direct.memorize(constant(value, nickname="first")).exception  # it finds that the spool hangs
    assert first is None or (first.reason, first.executed) == ("hung", "no")
    direct.memorize(constant(value[::-1], nickname="in memory")).wait()
    assert direct.remember(nickname="spooled").data == value
    release(leader)
    leader.ready()


@pytest.mark.thorough
@pytest.mark.long
def test_a_client_behind_a_balancer_leaves_a_leader_whose_disk_hangs(
    nodes: Nodes, cluster: list[Running], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(cluster, monkeypatch)
    with closing(Balancer(cluster)) as balancer, connect(nodes, balancer.address) as connection:
        connection.memorize(constant(1, nickname="before")).wait()
        hold(cluster[0])
        try:
            connection.memorize(constant(2, nickname="after")).wait()
        finally:
            release(cluster[0])


@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=pytest.mark.thorough)])
def test_a_stop_fails_no_write_that_waits_for_the_other_members(
    nodes: Nodes, cluster: list[Running], victim: int
) -> None:
    node = cluster.pop(victim)
    value = os.urandom(1 << 20)
    with closing(Balancer([node, *cluster])) as balancer, connect(nodes, balancer.address) as peer:
        for other in cluster:
            hold(other, ".laila/incoming")
        call = peer.memorize(constant(value, nickname="checkpoint"))
        call.detach()
        await_held(cluster[0])
        assert node.stop() == 0
        for other in cluster:
            release(other)
        call.wait()
        assert peer.remember(nickname="checkpoint").data == value


def test_a_peer_hears_that_a_stop_has_prevented_its_writes(
    nodes: Nodes, cluster: list[Running], client: Policy
) -> None:
    """One waits for the other members, and the value of another is still arriving. Both may be sent elsewhere."""
    node, *others = cluster
    value = os.urandom(4 << 20)
    with slow_line(node.port) as line, Policy() as slow_client:
        fast = client.peers[client.add_peer(node.address, nodes.secret)]
        slow = slow_client.peers[slow_client.add_peer(f"127.0.0.1:{line.port}", nodes.secret)]
        for other in others:
            hold(other, ".laila/incoming")
        waiting = fast.memorize(constant(value, nickname="waiting"))
        waiting.detach()
        await_held(others[0])
        sent = line.forwarded["up"]
        line.up = 30_000
        arriving = slow.memorize(constant(value, nickname="arriving"))
        arriving.detach()
        wait_until(lambda: line.forwarded["up"] > sent + 30_000, "the transfer")
        assert node.stop() == 0
        line.up = None
        for other in others:
            release(other)
        assert (waiting.exception.executed, arriving.exception.executed) == ("no", "no")


@pytest.mark.parametrize(
    ("victim", "size"), [(1, 4 << 20), pytest.param(0, SPOOLED, marks=pytest.mark.thorough)]
)
def test_a_stop_fails_no_call_whose_value_is_on_its_way(
    nodes: Nodes, cluster: list[Running], victim: int, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(cluster, monkeypatch)
    node = cluster.pop(victim)
    value = os.urandom(size)
    with ExitStack() as stack:
        up, down = (stack.enter_context(closing(Balancer([node, *cluster]))) for _ in range(2))
        writing = stack.enter_context(connect(nodes, up.address))
        reading = stack.enter_context(connect(nodes, down.address))
        writing.memorize(constant(value, nickname="old")).wait()
        sent = up.forwarded["up"]
        up.up = down.down = 30_000
        write = writing.memorize(constant(value[::-1], nickname="new"))
        read = reading.remember(nickname="old")
        write.detach()
        read.detach()
        wait_until(lambda: min(up.forwarded["up"] - sent, down.forwarded["down"]) > 30_000, "both transfers")
        assert node.stop() == 0
        up.up = down.down = None
        write.wait()
        assert read.data == value
        assert reading.remember(nickname="new").data == value[::-1]


@pytest.mark.thorough
@pytest.mark.parametrize("victim", [0, 1])
def test_a_stop_fails_no_call_of_a_replicated_pool(nodes: Nodes, cluster: list[Running], victim: int) -> None:
    value = os.urandom(4 << 20)
    with ExitStack() as stack:
        lines = [stack.enter_context(slow_line(node.port)) for node in cluster]
        addresses = [f"laila://127.0.0.1:{line.port}/store" for line in lines]
        pool = stack.enter_context(closing(ReplicatedPool(addresses, secret=nodes.secret)))
        policy = stack.enter_context(Policy())
        threads = stack.enter_context(ThreadPoolExecutor(2))
        policy.memorize(constant(value, nickname="old"), pool=pool).wait()
        for line in lines:
            line.up = line.down = 200_000
        before = sum(line.forwarded["down"] for line in lines)
        write = threads.submit(
            lambda: policy.memorize(constant(value[::-1], nickname="new"), pool=pool).wait()
        )
        read = threads.submit(lambda: policy.remember(nickname="old", pool=pool).data)
        # The pool may have learned the leader's own address, and then uses no line.
        wait_until(lambda: read.done() or sum(line.forwarded["down"] for line in lines) > before + 300_000)
        cluster[victim].signal(signal.SIGTERM)
        assert cluster[victim].wait() == 0
        for line in lines:
            line.up = line.down = None
        write.result()
        assert read.result() == value
        assert policy.remember(nickname="new", pool=pool).data == value[::-1]
