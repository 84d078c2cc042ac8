"""Links whose other side is slow: it reads little, has no memory for a body, or takes few requests at once."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

import laila
from laila.codec import Encoded
from laila.entries.call_future import CallFuture
from laila.errors import DeadlineExceeded, EntryNotFound, LailaError, LimitExceeded
from laila.macros.defaults import DefaultPolicy
from laila.net.limits import MIB
from laila.net.transport.link import Link
from laila.net.wire import frames as wire
from laila.net.wire.messages import Opcode, pack, pack_call
from laila.pools import FilesystemPool, MemoryPool
from tests.peering.hand_moved import QUIET, HandMovedPeer, hand_moved, let_time_pass
from tests.peering.support import SECRET, node
from tests.support.waiting import wait_until


def ask_much(hub: DefaultPolicy, reader: HandMovedPeer, calls: int) -> Link:
    """Let the node answer so many calls with 15 KB each. Nothing of them is read yet."""
    hub.memorize([laila.constant(n, nickname=str(n)) for n in range(400)], pool_nickname="store").wait()
    [link] = hub.communication._links
    asked = link.requests_in + calls
    for _ in range(calls):
        reader.session.request(pack_call(Opcode.KEYS, "store", None))
    reader.send()
    wait_until(lambda: link.requests_in == asked and not link.serving)
    return link


@pytest.mark.parametrize("closes", [False, True], ids=["stays", "closes"])
def test_a_slow_reader_gets_the_end_of_the_answers_too(closes: bool) -> None:
    """They are far more than the socket takes at once. A node that closes waits until it has sent them."""
    with ThreadPoolExecutor(1) as helper, node("hub", limits=QUIET) as (hub, port):
        with hand_moved(port.port) as reader:
            ask_much(hub, reader, 600)
            link = ask_much(hub, reader, 600)  # these answers wait behind the others
            if closes:
                helper.submit(hub.close, 60.0)
                wait_until(lambda: link.retired_as)
            reader.read_until(wire.Reply, 1200)


def test_a_node_that_closes_waits_for_those_who_still_read() -> None:
    """It has sent everything. Data from the other side does not make the system drop the answers meanwhile."""
    with ThreadPoolExecutor(1) as helper, node("hub", limits=QUIET) as (hub, port):
        with hand_moved(port.port) as reader:
            link = ask_much(hub, reader, 60)
            helper.submit(hub.close, 60.0)
            wait_until(lambda: link.retired_as)
            time.sleep(0.1)  # a node that does not wait closes the link now
            reader.session.ping(b"")
            reader.send()
            reader.read_until(wire.Reply, 60)


def test_a_call_whose_answer_is_still_coming_does_not_run_out_of_time() -> None:
    keys = ["k" * 1000] * 200
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port) as slow:
        peer = hub.peers[slow.node_id]
        call = peer.keys("store")
        slow.session.reply(slow.read_until(wire.Request).request_id, pack(keys))
        slow.meet()  # the node has granted the body
        slow.send_piece()
        slow.meet()
        let_time_pass(peer.link)
        slow.send()
        assert call.wait(30) == keys


def test_a_peer_that_takes_no_answers_does_not_hold_up_the_calls_of_others(tmp_path: Path) -> None:
    """Its large answers wait for memory, and no worker thread waits with them."""
    limits = replace(QUIET, max_body=4 * MIB, body_budget=8 * MIB)
    names = [str(number) for number in range(3 * limits.workers)]
    with node("hub", limits=limits) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        hub.memory.extend(FilesystemPool(tmp_path), "disk")
        for name in names:
            hub.memorize(laila.constant(bytes(3 * MIB), nickname=name), pool_nickname="disk").wait()
        hub.memorize(laila.constant("here", nickname="small"), pool_nickname="disk").wait()
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        with hand_moved(port.port) as slow:
            for name in names:
                entry = laila.constant(0, nickname=name).global_id
                slow.session.request(pack_call(Opcode.REMEMBER, "disk", [entry], None))
            slow.meet()
            assert peer.remember(nickname="small", pool_nickname="disk").wait(30).data == "here"


def test_a_write_whose_time_is_up_is_never_done_and_its_memory_is_free() -> None:
    """It waited for memory at the peer. A newer write on the same entry stays."""
    limits = replace(QUIET, body_budget=4 * MIB, max_body=4 * MIB)
    with node("hub", limits=limits) as (hub, port):
        budget = hub.communication._budgets.calls
        claim = budget.take(budget.size, "another link", None)
        with node("guest", limits=QUIET) as (guest, _):
            peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
            late = peer.memorize(laila.constant(bytes(3 * MIB), nickname="x"), pool_nickname="store")
            let_time_pass(peer.link)
            assert isinstance(late.exception, DeadlineExceeded)
            peer.memorize(laila.constant("new", nickname="x"), pool_nickname="store").wait(30)
            claim.release()
            peer.memorize(laila.constant(bytes(3 * MIB), nickname="y"), pool_nickname="store").wait(30)
            assert hub.remember(nickname="x", pool_nickname="store").data == "new"
            assert not any(link.reserved for link in hub.communication._links)
        wait_until(lambda: not hub.communication._links)
        assert budget.used == 0


def test_a_large_request_that_cannot_be_read_keeps_no_memory() -> None:
    with node("hub", limits=QUIET) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        call = CallFuture(Opcode.KEYS, (), True)
        peer.link.submit(pack("not a call"), [bytes(MIB)], call, 60.0)
        assert isinstance(call.exception, LailaError)
        wait_until(lambda: hub.communication._budgets.calls.used == 0, "the memory to be free")


@pytest.mark.parametrize("error", [MemoryError(), LimitExceeded("too large", limit="max_body")])
def test_a_body_that_cannot_be_allocated_keeps_no_memory(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(wire, "allocate_each", mock.Mock(side_effect=error))
    with node("hub", limits=QUIET) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        with pytest.raises(LailaError):
            peer.memorize(laila.constant(bytes(MIB)), pool_nickname="store").wait(60)
        wait_until(lambda: hub.communication._budgets.calls.used == 0, "the memory to be free")


def test_calls_keep_their_order_when_another_link_takes_over() -> None:
    """The next calls wait until the old link has all its answers."""
    gate = threading.Event()

    class Slow(MemoryPool):
        capabilities = replace(MemoryPool.capabilities, blocking=True)

        def put(self, key: str, record: Encoded) -> None:
            gate.wait(60)
            super().put(key, record)

    with node("hub", limits=QUIET) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        hub.memory.extend(Slow(), "slow")
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        old = peer.link
        values = bytes(MIB), "behind", "last"
        calls = [
            peer.memorize(laila.constant(value, nickname="x"), pool_nickname="slow") for value in values[:2]
        ]
        guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)
        assert peer.link is not old
        calls.append(peer.memorize(laila.constant(values[2], nickname="x"), pool_nickname="slow"))
        gate.set()
        assert [call.exception for call in calls] == [None] * 3
        assert hub.remember(nickname="x", pool_nickname="slow").data == "last"
        assert peer.link_for_calls is peer.link


def test_calls_behind_a_large_one_are_not_too_many_for_the_peer() -> None:
    """The I/O thread sends them when its answer has come; it cannot wait until the peer takes more."""
    with (
        node("hub", limits=replace(QUIET, max_requests=2)) as (_, port),
        node("guest", limits=QUIET) as (guest, _),
    ):
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        entry = laila.constant(bytes(MIB), nickname="x")
        calls = [peer.memorize(entry, pool_nickname="store")]
        calls += [peer.exists(entry, pool_nickname="store") for _ in range(8)]
        wait_until(lambda: all(call.done for call in calls))
        assert [call.exception for call in calls] == [None] * 9


def test_a_peer_that_takes_few_requests_at_once_refuses_none() -> None:
    """The caller waits before it sends the next one. Requests that failed count no longer."""

    class Slow(MemoryPool):
        capabilities = replace(MemoryPool.capabilities, blocking=True)

        def get(self, key: str) -> None:
            time.sleep(0.005)

    few = replace(QUIET, max_requests=2)
    with node("hub", limits=few) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        hub.memory.extend(Slow(), "slow")
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        calls = [peer.remember(str(number), pool_nickname="slow") for number in range(40)]
        assert {type(call.exception) for call in calls} == {EntryNotFound}
