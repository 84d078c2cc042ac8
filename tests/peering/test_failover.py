"""The calls of a peer with `failover=True` while no node answers at its address."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from laila import Limits, Policy, constant
from laila.errors import DeadlineExceeded, PeerLost
from laila.peering.peer import Peer
from laila.pools import SqlitePool
from laila.system.secret import new_secret
from tests.support.ports import free_port
from tests.support.waiting import wait_until

SECRET = new_secret()


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def client() -> Iterator[Policy]:
    with Policy() as policy:
        yield policy


def lost_peer(client: Policy, address: str) -> Peer:
    with Policy() as server:
        server.listen(address, SECRET)
        peer = client.peers[client.add_peer(address, SECRET, failover=True)]
    wait_until(lambda: not peer.connected, "the loss")
    return peer


def test_held_calls_reach_the_next_node_in_order(client: Policy, address: str) -> None:
    peer = lost_peer(client, address)
    writes = [peer.memorize(constant(value, nickname="last")) for value in (1, bytes(1 << 20), 3)]
    cancelled = peer.memorize(constant(4, nickname="last"))
    cancelled.abandon()
    read = peer.remember(nickname="last")
    with Policy() as server:
        server.listen(address, SECRET)
        assert read.data == 3
        assert [write.exception for write in writes] == [None] * 3
    assert isinstance(cancelled.exception, DeadlineExceeded)


def test_held_calls_are_limited_in_time_and_number(address: str) -> None:
    with Policy(limits=Limits(request_timeout=0.2, max_requests=2)) as client:
        peer = lost_peer(client, address)
        writes = [peer.memorize(constant(value)) for value in range(3)]
        assert writes[0].done
        for write in writes:
            with pytest.raises(PeerLost, match="it has not run") as raised:
                write.wait()
            assert raised.value.executed == "no"


def test_removing_the_peer_fails_its_held_calls(client: Policy, address: str) -> None:
    peer = lost_peer(client, address)
    write = peer.memorize(constant(1))
    client.communication.remove_peer(peer.global_id)
    with pytest.raises(PeerLost, match="before the peer was closed"):
        write.wait()


def test_a_write_that_may_have_run_is_not_repeated(client: Policy, address: str, tmp_path: Path) -> None:
    release = threading.Event()
    with Policy(limits=Limits(workers=1)) as server:
        server.memory.extend(SqlitePool(tmp_path / "pool"), "kept")
        listener = server.listen(address, SECRET)
        peer = client.peers[client.add_peer(address, SECRET, failover=True)]
        server.executor().submit(lambda: release.wait(60), pool=server.memory.pool("kept"))
        write, read = peer.memorize(constant(1), pool="kept"), peer.keys(pool="kept")
        peer.ping(60)
        server.communication.remove_connection(listener)
        release.set()
        server.listen(address, SECRET)
        assert isinstance(write.exception, PeerLost)
        assert write.exception.executed == "maybe"
        assert read.exception is None


def test_a_call_that_crosses_the_goodbye_is_answered(
    client: Policy, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.peering.communication.GOODBYE_TIMEOUT", 60.0)
    server, release = Policy(), threading.Event()
    server.listen(address, SECRET)
    peer = client.peers[client.add_peer(address, SECRET, failover=True)]
    link = server.peers[client.global_id].link
    blocked = threading.Event()  # the client does not read the goodbye
    client.communication.reactor.call_soon(lambda: (blocked.set(), release.wait(60)))
    blocked.wait(60)
    stopping = threading.Thread(target=server.close, args=(60,))
    stopping.start()
    wait_until(lambda: link.retired_as, "the goodbye")
    stopping.join(0.2)
    write = peer.memorize(constant(1))
    release.set()
    stopping.join()
    assert write.exception is None


def test_a_writer_that_waits_for_room_does_not_block_the_held_calls(
    client: Policy, address: str, tmp_path: Path
) -> None:
    with Policy(limits=Limits(max_requests=2)) as server, ThreadPoolExecutor(1) as thread:
        server.memory.extend(SqlitePool(tmp_path / "pool"), "kept")
        server.listen(address, SECRET)
        peer = client.peers[client.add_peer(address, SECRET, failover=True)]
        link, blocked, release = peer.link, threading.Event(), threading.Event()
        server.executor().drain(0)
        server.communication.reactor.call_soon(lambda: (blocked.set(), release.wait(60)))
        blocked.wait(60)
        writes = thread.submit(
            lambda: [peer.memorize(constant(value, nickname="last"), pool="kept") for value in range(3)]
        )
        wait_until(lambda: link._driver, "the third write waits for the first")
        release.set()
        server.close(60)
        with Policy() as successor:
            successor.memory.extend(SqlitePool(tmp_path / "pool"), "kept")
            successor.listen(address, SECRET)
            assert [write.exception for write in writes.result()] == [None] * 3
            assert peer.remember(nickname="last", pool="kept").data == 2


def test_a_wait_gets_the_whole_timeout_in_each_failover(
    client: Policy, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr("laila.peering.failover.time", clock)
    peer = lost_peer(client, address)
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(peer.wait_for, "awaited", timeout=60)
        wait_until(lambda: peer._failover._held, "the wait is held")
        with Policy() as server:
            server.listen(address, SECRET)
            wait_until(lambda: peer._failover._sent, "the wait is sent")
            clock.monotonic = lambda: time.monotonic() + 3600
        with Policy() as server:
            server.memorize(constant(1, nickname="awaited")).wait()
            server.listen(address, SECRET)
            assert waiting.result().data == 1
