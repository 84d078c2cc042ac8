"""The calls of a connection while no node answers at its address. The nodes are policies of this process."""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import laila
from laila import Connection, Limits, Policy, constant
from laila.errors import Busy, Closed, DeadlineExceeded, PeerLost, StorageError
from laila.net.network import Network
from laila.pools import SqlitePool
from tests.peering.support import SECRET
from tests.support.ports import free_port
from tests.support.waiting import wait_until

StartNode = Callable[..., Policy]


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def start_node(address: str, tmp_path: Path) -> Iterator[StartNode]:
    """A function that starts a node at the address. All of them serve the same file."""
    with ExitStack() as stack:

        def start(**limits: int) -> Policy:
            node = stack.enter_context(Policy(limits=Limits(**limits)))
            node.memory.extend(stack.enter_context(SqlitePool(tmp_path / "pool")), "cluster")
            node.listen(address, SECRET)
            return node

        yield start


@pytest.fixture
def connection(address: str) -> Iterator[Connection]:
    with laila.connect(f"laila://{address}/cluster", secret=SECRET, timeout=60) as opened:
        yield opened


def client_of(connection: Connection) -> Network:
    return connection._dispatcher().route.network


def test_calls_wait_for_the_first_node_and_reach_it_in_order(
    connection: Connection, start_node: StartNode
) -> None:
    writes = [connection.memorize(constant(value, nickname="last")) for value in (1, bytes(1 << 20), 3)]
    cancelled = connection.memorize(constant(4, nickname="last"))
    cancelled.abandon()
    read = connection.remember(nickname="last")
    start_node()
    assert read.data == 3
    assert [write.exception for write in writes] == [None] * 3
    assert isinstance(cancelled.exception, DeadlineExceeded)


def test_a_call_waits_only_until_the_timeout(address: str) -> None:
    with laila.connect(f"laila://{address}/cluster", secret=SECRET, timeout=0.2) as connection:
        with pytest.raises(PeerLost, match=rf"it has not run .*{address}") as raised:
            connection.memorize(constant(1)).wait()
        assert raised.value.executed == "no"


def test_closing_fails_the_held_calls(connection: Connection) -> None:
    read = connection.remember(nickname="anything")
    connection.close()
    with pytest.raises(Closed, match="the connection was closed before its answer; it has not run"):
        read.wait()
    with pytest.raises(Closed, match="connect again"):
        connection.remember(nickname="anything").wait()


def test_a_write_that_may_have_run_is_not_repeated(
    connection: Connection, start_node: StartNode, address: str
) -> None:
    release = threading.Event()
    node = start_node(workers=1)
    connection.memorize(constant(0)).wait()
    executor = node.executor()
    pool = node.memory.pool("cluster")
    wait_until(lambda: executor.backlog(pool) == 0, "the first write to end")
    executor.submit(lambda: release.wait(60), pool=pool)
    write = connection.memorize(constant(1))
    # The thread that sent the first write may send this one too, and then the ping could overtake it.
    wait_until(lambda: executor.backlog(pool) == 1, "the write to reach the node")
    read = connection.keys()
    client_of(connection).peers[node.global_id].ping(60)
    node.communication.remove_connection(node.communication.connections[0])
    release.set()
    node.listen(address, SECRET)
    assert isinstance(write.exception, PeerLost)
    assert write.exception.executed == "maybe"
    assert read.exception is None


def test_a_call_that_crosses_the_goodbye_is_answered(
    connection: Connection, start_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.net.network.GOODBYE_TIMEOUT", 60.0)
    node = start_node()
    connection.memorize(constant(0)).wait()
    client = client_of(connection)
    link = node.peers[client.identity.node_id].link
    blocked = threading.Event()  # the client does not read the goodbye
    release = threading.Event()
    client.reactor.call_soon(lambda: (blocked.set(), release.wait(60)))
    blocked.wait(60)
    stopping = threading.Thread(target=node.close, args=(60,))
    stopping.start()
    wait_until(lambda: link.retired_as, "the goodbye")
    stopping.join(0.2)
    (own_link,) = (peer.link for peer in client.peers.values())
    sent = own_link.requests_out
    write = connection.memorize(constant(1))
    wait_until(lambda: own_link.requests_out > sent, "the write to be sent")
    release.set()
    stopping.join()
    assert write.exception is None


def test_calls_beyond_the_capacity_of_a_link_wait_without_blocking_their_caller(
    connection: Connection, start_node: StartNode
) -> None:
    node = start_node(max_requests=2)
    connection.memorize(constant(0)).wait()
    link = client_of(connection).peers[node.global_id].link
    node.executor().drain(0)
    with node.communication.paused():
        writes = [connection.memorize(constant(0, nickname=name)) for name in "abc"]
        wait_until(lambda: len(link.pending) == 2, "the link to be full")
    node.close(60)
    start_node()
    assert [write.exception for write in writes] == [None] * 3
    assert connection.remember(nickname="c").data == 0


def test_a_refused_write_of_a_waiting_caller_is_sent_again_once(connection, start_node, monkeypatch):
    stored = []
    put = SqlitePool.put

    def refuse_every_other(pool, key, record):
        stored.append(key)
        if len(stored) % 2:
            raise Busy("not now")
        put(pool, key, record)

    start_node()
    connection.memorize(constant(0)).wait()
    monkeypatch.setattr(SqlitePool, "put", refuse_every_other)
    ids = [connection.memorize(constant(number)).wait() for number in range(20)]
    assert stored == [key for key in ids for _ in range(2)]


def test_a_watch_outlasts_an_outage_that_is_longer_than_the_timeout(
    address: str, start_node: StartNode
) -> None:
    with (
        laila.connect(f"laila://{address}/cluster", secret=SECRET, timeout=0.05) as connection,
        ThreadPoolExecutor(1) as thread,
    ):
        waiting = thread.submit(next, connection.watch("plan", timeout=60))
        for _ in range(3):
            assert isinstance(connection.exists("plan").exception, PeerLost)
        start_node().memorize(constant(1, nickname="plan"), pool="cluster").wait()
        assert waiting.result().data == 1


def test_a_prefix_watch_resumes_at_the_next_node(connection: Connection, start_node: StartNode) -> None:
    with start_node():
        connection.memorize(constant(1, nickname="jobs/a")).wait()
        jobs = connection.watch(prefix="jobs/", timeout=60)
        assert next(jobs).nickname == "jobs/a"
    start_node()
    connection.memorize(constant(2, nickname="jobs/b")).wait()
    assert next(jobs).nickname == "jobs/b"


@pytest.mark.real
def test_an_agent_may_be_created_before_its_nodes(connection: Connection, start_node: StartNode) -> None:
    with connection.agent() as worker, ThreadPoolExecutor(1) as thread:
        running = thread.submit(worker.run, lambda task: {"done": task}, ["a"])
        start_node()
        assert running.result().finished == 1


@pytest.mark.parametrize("first", ["forget", "memorize"])
def test_a_call_that_is_sent_again_keeps_its_place(
    connection: Connection, start_node: StartNode, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    def refuse_once(*arguments: object, **options: object) -> None:
        monkeypatch.undo()
        raise StorageError("the server is restarting", reason="ECONNREFUSED", executed="no")

    backend = start_node().memory.pool("cluster").backend
    connection.memorize(constant("old", nickname="k")).wait()
    monkeypatch.setattr(backend, "read" if first == "forget" else "write", refuse_once)
    if first == "forget":
        calls = [connection.forget("k"), connection.memorize(constant("new", nickname="k"))]
    else:
        calls = [connection.memorize(constant("new", nickname="k"))]
    assert connection.remember("k").data == "new"
    assert [call.exception for call in calls] == [None] * len(calls)


def test_a_wait_ends_with_its_own_timeout_while_no_node_answers(address: str) -> None:
    with (
        laila.connect(f"laila://{address}/cluster", secret=SECRET, timeout=3600) as connection,
        pytest.raises(PeerLost, match="within its timeout"),
    ):
        connection.wait_for("k", timeout=0.01)


def test_a_connection_that_is_dropped_closes_its_links(address: str, start_node: StartNode) -> None:
    start_node()
    before = set(threading.enumerate())
    laila.connect(f"laila://{address}/cluster", secret=SECRET).keys().wait()

    def is_closed() -> bool:
        gc.collect()
        return not any(thread.name.startswith("laila-io") for thread in set(threading.enumerate()) - before)

    wait_until(is_closed, "its thread to end")
