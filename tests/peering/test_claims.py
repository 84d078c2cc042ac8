"""A caller's claim on a link outlasts its wait, unless something needs the I/O thread; and when a thread polls.

Most tests turn the patrol off, because it would end every claim some milliseconds later.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import laila
from laila.entries.call_future import CallFuture
from laila.errors import DeadlineExceeded, PeerLost
from laila.macros.defaults import DefaultPolicy
from laila.net.transport import reactor
from laila.net.transport.link import Link
from laila.net.transport.reactor import Patrol, Reactor, Spinner
from laila.net.wire import frames as wire
from laila.net.wire.messages import pack
from laila.peering.peer import Peer
from tests.peering.hand_moved import QUIET, HandMovedPeer, hand_moved
from tests.peering.support import SECRET, node
from tests.support.waiting import wait_until

Pair = tuple[DefaultPolicy, DefaultPolicy, Peer]


@pytest.fixture
def no_patrol(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reactor, "patrol", lambda self, handler: None)


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Two nodes, and the second as a peer of the first."""
    with node("a", limits=QUIET) as (a, _), node("b", limits=QUIET) as (b, port):
        yield a, b, a.peers[a.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]


def claim(peer: Peer) -> None:
    """Call until a claim outlasts the wait. At first the I/O thread may still read, because of the hello."""
    wait_until(lambda: peer.keys("store").wait(30) == [] and peer.link._claimed)


def answer(slow: HandMovedPeer, request_id: int, value: object) -> None:
    slow.session.reply(request_id, pack(value))
    slow.send()


@pytest.mark.usefixtures("no_patrol")
def test_calls_in_a_row_do_not_change_what_the_io_thread_watches(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _, peer = pair
    claim(peer)
    with monkeypatch.context() as patch:
        patch.setattr(a.communication.reactor, "modify", lambda *_: pytest.fail("a system call"))
        for _ in range(5):
            assert [call.wait(30) for call in [peer.keys("store") for _ in range(20)]] == [[]] * 20


def test_the_first_request_of_a_peer_is_answered_after_a_claim(pair: Pair) -> None:
    a, b, peer = pair
    for _ in range(10):
        peer.keys("store").wait(30)
    assert b.peers[a.global_id].keys("store").wait(30) == []


@pytest.mark.usefixtures("no_patrol")
def test_a_peer_that_has_asked_once_is_answered_without_a_patrol(pair: Pair) -> None:
    a, b, peer = pair
    back = b.peers[a.global_id]

    async def first() -> object:  # a task leaves no claim
        return await back.keys("store")

    assert asyncio.run(first()) == []
    for _ in range(10):
        assert peer.keys("store").wait(30) == []
        assert back.keys("store").wait(30) == []


@pytest.mark.usefixtures("no_patrol")
def test_the_end_of_a_claimed_link_is_seen_and_the_next_call_is_not_sent(pair: Pair, poller: str) -> None:
    _, b, peer = pair
    claim(peer)
    link = peer.link
    b.close()
    if poller == "selectors":  # they cannot watch for the end alone, so it takes the patrol
        wait_until(lambda: link.patrol() is not Patrol.BUSY)
    wait_until(lambda: not peer.connected)
    error = peer.keys("store").exception
    assert isinstance(error, PeerLost)
    assert error.executed == "no"


@pytest.mark.usefixtures("no_patrol")
def test_a_call_is_relayed_over_a_claimed_link(pair: Pair) -> None:
    a, _, peer = pair
    with node("guest", limits=QUIET) as (guest, _):
        port = a.communication.connections[0].port
        relay = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        claim(peer)
        assert relay.at("b").keys("store").wait(30) == []


@pytest.mark.usefixtures("no_patrol")
@pytest.mark.parametrize("seconds", [0.0, 0.05], ids=["a task", "a thread"])
def test_a_caller_that_does_not_read_gets_its_answer_after_the_reader_has_left(seconds: float) -> None:
    with (
        ThreadPoolExecutor(1) as helper,
        node("hub", limits=QUIET) as (hub, port),
        hand_moved(port.port) as slow,
    ):
        peer = hub.peers[slow.node_id]
        wait_until(lambda: peer.connected and peer.link._reading.acquire(blocking=False))
        peer.link._reading.release()  # the I/O thread has finished with the hello
        first = helper.submit(peer.keys("store").wait, 30)
        wait_until(lambda: peer.link._driver)
        second = peer.keys("store")
        with pytest.raises(DeadlineExceeded):
            second.wait(seconds)
        answer(slow, 1, ["first"])
        assert first.result() == ["first"]
        answer(slow, 2, ["second"])
        wait_until(lambda: second.done)


@pytest.mark.usefixtures("no_patrol")
def test_a_large_body_goes_on_after_the_wait_for_a_small_call() -> None:
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port) as slow:
        peer = hub.peers[slow.node_id]
        wait_until(lambda: peer.connected and peer.link._reading.acquire(blocking=False))
        peer.link._reading.release()  # as above
        large, small = peer.memorize(laila.constant(bytes(100_000))), peer.keys()
        slow.read_until(wire.BodyOffered)
        answer(slow, 2, [])
        assert small.wait(30) == []
        slow.session.accept_body(wire.FrameKind.REQUEST_BODY, 1)
        slow.send()
        slow.read_until(wire.BodyReceived)
        answer(slow, 1, 1)
        wait_until(lambda: large.done)


def test_a_call_just_after_the_last_patrol_gets_another_one(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The I/O thread has not yet removed the link from those that it patrols."""
    _, _, peer = pair
    calls: list[CallFuture] = []
    plain = Link.patrol

    def patrol(link: Link) -> Patrol:
        found = plain(link)
        if link is peer.link and found is not Patrol.BUSY and not calls:
            with ThreadPoolExecutor(1) as caller:
                calls.append(caller.submit(peer.keys, "store").result())
        return found

    monkeypatch.setattr(Link, "patrol", patrol)
    peer.keys("store").wait(30)
    wait_until(lambda: calls and calls[0].done)


def test_a_wake_up_does_not_put_off_the_next_patrol() -> None:
    ended = Reactor("test", failed=lambda error: None)
    ended.close()
    timeouts: list[float] = []
    ended._poll = SimpleNamespace(poll=timeouts.append)
    ended._patrolled, ended._pause, ended._next_patrol = {object()}, 1000.0, time.monotonic() + 1
    ended._wait(False)
    assert 0 <= timeouts[0] < 2


def polls_in_vain(pattern: list[int | None], monkeypatch: pytest.MonkeyPatch, limit: float = 10) -> int:
    """How many of 1000 waits poll without a result. `pattern`: in turn, after how many polls the events come."""
    clock = SimpleNamespace(perf_counter=itertools.count().__next__, monotonic=time.monotonic)
    monkeypatch.setattr(reactor, "time", clock)
    spinner, in_vain = Spinner(limit), 0
    for after in itertools.islice(itertools.cycle(pattern), 1000):
        polls = itertools.count()
        events = spinner.spin(lambda _, polls=polls, after=after: [(1, 1)] if next(polls) == after else [])
        in_vain += not events and next(polls) > 0
        assert events or None in pattern
    return in_vain


def test_polling_goes_on_while_it_finds_events(monkeypatch: pytest.MonkeyPatch) -> None:
    assert polls_in_vain([3, 0], monkeypatch) == 0


@pytest.mark.parametrize("pattern", [[None], [0, 0, None]], ids=["a slow peer", "a peer on the same core"])
def test_polling_in_vain_becomes_rare(pattern: list[int | None], monkeypatch: pytest.MonkeyPatch) -> None:
    assert 5 < polls_in_vain(pattern, monkeypatch) < 15


def test_a_limit_of_zero_turns_polling_off(monkeypatch: pytest.MonkeyPatch) -> None:
    assert polls_in_vain([None], monkeypatch, limit=0) == 0
