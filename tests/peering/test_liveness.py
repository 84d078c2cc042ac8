"""Peers that die, freeze, come back; calls in flight end as PeerLost or DeadlineExceeded, never wrong, never never."""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from pathlib import Path

import pytest

import laila
from laila.errors import Closed, DeadlineExceeded, PeerLost
from laila.macros.defaults import DefaultPolicy
from laila.net.limits import Limits
from laila.net.wire import session
from tests.peering.support import FAST, IMPATIENT, SECRET, child, node
from tests.support.pauses import pause
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_a_killed_peer_is_seen_at_once_and_calls_in_flight_fail() -> None:
    with node("a") as (a, _), child() as (process, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        pause(process.pid)
        calls = [peer.remember("x", pool_nickname="store") for _ in range(50)]
        assert peer.link is not None
        peer.link.flush()  # small calls are collected for some milliseconds, and would count as not sent
        process.kill()
        for call in calls:
            error = call.exception
            assert isinstance(error, PeerLost)
            assert error.executed == "maybe"
            assert "it may have run" in str(error)
            assert "silent" not in str(error)
        assert not peer.connected
        with pytest.raises(PeerLost) as caught:
            peer.remember("x", pool_nickname="store").wait()
        assert caught.value.executed == "no"


def test_a_frozen_peer_is_taken_for_dead_in_time() -> None:
    """The kernel keeps a stopped process' connection alive; the node does not wait for it."""
    with node("a", limits=IMPATIENT) as (a, _), child() as (process, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        pause(process.pid)
        started = time.monotonic()
        call = peer.remember("x", pool_nickname="store")
        assert isinstance(call.exception, PeerLost)
        assert "silent" in str(call.exception)
        assert time.monotonic() - started > IMPATIENT.ping_interval
        os.kill(process.pid, signal.SIGCONT)
        wait_until(lambda: peer.connected, what="the link heals when the process goes on")
        assert peer.keys("store").data == []


def test_a_link_heals_by_itself_and_acknowledged_entries_are_there(tmp_path: Path) -> None:
    """Killed under load with -9 and started anew: same identity, same proxy object, nothing acknowledged is lost."""
    port, state, durable = free_port(), str(tmp_path / "state"), str(tmp_path / "durable.sqlite")
    acknowledged: dict[str, int] = {}
    with node("a") as (a, _):
        for _ in range(3):
            with child(port=port, state=state, durable=durable) as (process, _):
                if not a.peers:
                    peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
                wait_until(lambda peer=peer: peer.connected)
                for number in range(100_000):
                    if number == 4:  # a busy disk may take all of that time for the first ones
                        threading.Timer(0.05, process.kill).start()
                    entry = laila.constant(number)
                    try:
                        peer.memorize(entry, pool_nickname="durable").wait(60)
                    except PeerLost:
                        break
                    acknowledged[entry.global_id] = number
                else:
                    pytest.fail("the peer was never lost")
                assert not peer.connected
        assert len(acknowledged) > 10
        with child(port=port, state=state, durable=durable):
            wait_until(lambda: peer.connected, what="the link comes back")
            ids = list(acknowledged)
            assert peer.remember(ids, pool_nickname="durable").data == list(acknowledged.values())


@pytest.mark.thorough(but=["epoll"] if hasattr(select, "epoll") else [])
def test_one_dead_peer_does_not_disturb_the_others() -> None:
    """Calls to others are answered while it is still waited for."""
    long_timeouts = Limits(request_timeout=3600.0, ping_interval=0.2, dead_after=3600.0)
    with node("a", limits=long_timeouts) as (a, _), child() as (dying, port_1), child() as (_, port_2):
        frozen = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port_1, SECRET)]
        healthy = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port_2, SECRET)]
        pause(dying.pid)
        waits = frozen.keys("store")
        for _ in range(1000):
            healthy.keys("store").wait(60)
        assert not waits.done
        os.kill(dying.pid, signal.SIGCONT)
        assert waits.wait(60) == []


def test_a_callers_timeout_leaves_the_link_alone() -> None:
    with node("a") as (a, _), child() as (process, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        pause(process.pid)
        call = peer.keys("store")
        with pytest.raises(DeadlineExceeded, match="keys: no answer within 0.1 s"):
            call.wait(0.1)
        os.kill(process.pid, signal.SIGCONT)
        assert call.wait(60) == []
        assert isinstance(DeadlineExceeded("x"), TimeoutError)


def test_a_request_that_never_ends_is_given_up(tmp_path: Path) -> None:
    """The node's own deadline, without any from the caller; the link stays."""
    limits = Limits(request_timeout=0.5, ping_interval=0.2, dead_after=5.0)
    gate = threading.Event()

    from laila.pools import SqlitePool

    class Stuck(SqlitePool):
        def get(self, key: str) -> None:
            gate.wait(60)

    with DefaultPolicy(limits=limits) as a, node("b") as (b, at_b):
        b.memory.extend(Stuck(tmp_path / "s.sqlite"), "stuck")
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        call = peer.remember("x", pool_nickname="stuck")
        assert isinstance(call.exception, DeadlineExceeded)
        assert peer.keys("store").data == []
        gate.set()


def test_starting_in_any_order() -> None:
    """A node that is dialed before it exists is found when it comes."""
    port = free_port()
    with node("a") as (a, _):
        dialer = a.communication.maintain("127.0.0.1", port, SECRET)
        wait_until(lambda: dialer.attempts > 2)
        assert "cannot be reached" in str(dialer.last_error)
        with child(port=port):
            wait_until(lambda: dialer.state.value == "up")
            assert a.peers[dialer.peer_id].connected


def test_closing_says_goodbye() -> None:
    """The other side knows at once and loses nothing that was under way."""
    with node("a") as (a, at_a), DefaultPolicy(name="b", limits=FAST) as b:
        b.communication.add_tcpip_peer("127.0.0.1", at_a.port, SECRET)
        lost = []
        a.communication.events.subscribe(
            lambda kind, fields: kind == "link_lost" and lost.append(fields["error"])
        )
        b.close(grace=2.0)
        wait_until(lambda: lost and not dict(a.peers))  # the event comes after the peer is gone
        assert "goodbye" in lost[0]


@pytest.mark.one_poller
@pytest.mark.thorough
def test_calls_flat_in_memory() -> None:
    """10,000 calls leave nothing behind: not six bytes each."""
    import gc
    import tracemalloc

    with node("a") as (a, _), node("b") as (b, at_b):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        entry = laila.constant("x")
        peer.memorize(entry, pool_nickname="store").wait()

        def work(count: int) -> None:
            for _ in range(count // 100):
                with laila.guarantee:
                    for _ in range(100):
                        peer.remember(entry, pool_nickname="store")

        # The pool of receive buffers is bounded, but grows whenever more threads than before happen to read at once.
        session._spare.extend(memoryview(bytearray(session.SCRATCH)) for _ in range(4))
        work(1000)
        gc.collect()
        tracemalloc.start()
        held = []
        for count in (1000, 10_000):
            work(count)
            gc.collect()
            held.append(tracemalloc.get_traced_memory()[0])
        tracemalloc.stop()
        # Each of the two I/O threads holds 12 KB while it waits in epoll, so shorter parts would be too noisy.
        assert held[1] - held[0] < 60_000


def test_a_forked_child_leaves_its_parents_links_alone() -> None:
    """The child gets a clear error and can make a policy of its own; the parent's link goes on."""
    with node("a") as (a, _), child() as (_, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        assert peer.keys("store").data == []
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                with pytest.raises(Closed):
                    peer.keys("store").wait(60)
                with DefaultPolicy(limits=FAST) as own:
                    again = own.peers[own.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
                    assert again.keys("store").wait(60) == []
                code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert peer.keys("store").wait(60) == []
