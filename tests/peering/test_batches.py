"""Small calls that wait together travel as one batch. Each keeps its own answer, error, deadline and place in order."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.entries.call_future import CallFuture
from laila.errors import AccessDenied, DeadlineExceeded, EntryNotFound, LimitExceeded, PeerLost, ProtocolError
from laila.macros.defaults import DefaultPolicy
from laila.net.limits import MIB
from laila.net.transport.reactor import Reactor
from laila.net.wire import frames as wire
from laila.net.wire.frames import MAX_FRAME, MAX_REQUEST_ID, FrameKind, frame
from laila.net.wire.messages import (
    MAX_BATCH_ITEMS,
    MEMORIZE,
    REMEMBER,
    pack,
    pack_error,
)
from laila.peering.peer import Peer
from laila.pools import MemoryPool, SqlitePool
from tests.net.wire.sessions import drained, opened
from tests.peering.hand_moved import QUIET, HandMovedPeer, hand_moved
from tests.peering.support import SECRET, held_up, node
from tests.support.waiting import wait_until

Pair = tuple[DefaultPolicy, Peer]
HEAD = laila.constant("value").record.head


@pytest.fixture(autouse=True)
def no_patrol(monkeypatch: pytest.MonkeyPatch) -> None:
    """A patrol would send a part of a batch when the machine delays the test."""
    monkeypatch.setattr(Reactor, "patrol", lambda self, handler: None)


@pytest.fixture
def pair() -> Iterator[Pair]:
    """A node, and the same as a peer of another one."""
    with node("hub", limits=QUIET) as (hub, port), node("guest", limits=QUIET) as (guest, _):
        yield hub, guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]


@contextmanager
def by_hand(**hello: Any) -> Iterator[tuple[HandMovedPeer, Peer]]:
    """A peer that the test moves, and its proxy. Request 1 has no answer, so that further calls are collected."""
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port, **hello) as slow:
        peer = hub.peers[slow.node_id]
        wait_until(lambda: peer.connected and peer.link._reading.acquire(blocking=False))
        peer.link._reading.release()  # the I/O thread has finished with the hello
        first = peer.keys()
        slow.read_until(wire.Request)
        yield slow, peer
        peer.link.fail(PeerLost("the test is over"), "closed")
        assert first.exception


def put(peer: Peer, key: str, value: object, pool: str = "store") -> CallFuture:
    return peer.memorize(laila.constant(value, global_id=key), pool_nickname=pool)


def outcome(call: CallFuture) -> object:
    call.finish(30)
    return type(call.exception) if call.exception else call.data


def test_calls_that_wait_together_are_one_frame_and_are_answered_in_any_way() -> None:
    with by_hand() as (slow, peer):
        calls = [peer.remember(key) for key in "abcd"]
        peer.link.flush()
        assert slow.read_until(wire.Batch) == (2, REMEMBER, None, list("abcd"))
        slow.session.error(5, pack_error(EntryNotFound("no")))
        slow.session.reply_batch(3, [HEAD, laila.constant(3).record.head])
        slow.session.reply(2, pack(([laila.constant(1).record.head], None)))
        slow.send()
        assert list(map(outcome, calls)) == [1, "value", 3, EntryNotFound]


def test_only_a_read_after_a_burst_waits_for_further_calls(pair: Pair) -> None:
    _, peer = pair
    put(peer, "a", 1).wait(30)

    def read() -> CallFuture:
        return peer.remember("a", pool_nickname="store")

    def is_kept(call: CallFuture) -> bool:
        kept = peer.link.session.has_output
        assert outcome(call) in (1, "a")
        return kept

    with held_up(peer.link._reactor):  # else it may send the calls, or read an answer within a burst
        assert not is_kept(read())
        laila.FutureGroup([read(), read()]).wait(30)
        assert [is_kept(read()), is_kept(read())] == [True, False]
        laila.FutureGroup([read(), read()]).wait(30)
        assert not is_kept(put(peer, "a", 1))


def test_each_call_of_a_batch_has_its_own_deadline() -> None:
    with by_hand() as (slow, peer):
        early = peer.remember("a")
        between = time.monotonic()
        wait_until(lambda: time.monotonic() > between + 1e-6)
        late = peer.remember("b")
        peer.link.tick(between + QUIET.request_timeout)
        assert slow.read_until(wire.Batch).items == ["a", "b"]
        slow.session.reply_batch(2, [HEAD, HEAD])
        slow.send()
        assert (outcome(early), outcome(late)) == (DeadlineExceeded, "value")


def test_calls_of_a_batch_that_was_not_sent_did_not_run() -> None:
    with by_hand() as (_, peer):
        sent = put(peer, "a", 1)
        peer.link.flush()
        kept = put(peer, "b", 1)
    assert (sent.exception.executed, kept.exception.executed) == ("maybe", "no")


@pytest.mark.parametrize("pool", ["store", "disk", "bücher"])
def test_calls_keep_their_order_and_their_own_results(pool: str, pair: Pair, tmp_path: Path) -> None:
    """The answers are small, missing, too many for one frame, and with buffers."""
    hub, peer = pair
    hub.memory.extend(SqlitePool(tmp_path / "disk"), "disk")
    hub.memory.extend(MemoryPool(), "bücher")
    values = {str(number): "x" * 7000 + str(number) for number in range(12)}
    values |= {"ä": 1, "text": "y" * 20_000, "bytes": bytes(100_000), "small": 2}
    calls, expected = [], []
    for turn in range(2):
        calls += [put(peer, key, [turn, value], pool) for key, value in values.items()]
        expected += values
        for keys in (["small", "none", "small"], ["small", "bytes"], values):
            calls += [peer.remember(key, pool_nickname=pool) for key in keys]
            expected += [[turn, values[key]] if key in values else EntryNotFound for key in keys]
            calls += [peer.forget("small", pool_nickname=pool), put(peer, "small", [turn, 2], pool)]
            expected += [1, "small"]
    assert list(map(outcome, calls)) == expected


def test_answers_that_a_frame_cannot_hold_come_singly(pair: Pair) -> None:
    _, peer = pair
    put(peer, "a", "x" * 7000).wait(30)
    put(peer, "b", bytes(100_000)).wait(30)
    calls = [peer.remember(key, pool_nickname="store") for key in "b" + "a" * 20]
    assert list(map(outcome, calls)) == [bytes(100_000)] + ["x" * 7000] * 20


def test_a_put_that_fails_in_a_batch_fails_alone_and_all_are_counted(pair: Pair) -> None:
    hub, peer = pair
    hub.memory.extend(MemoryPool(max_entries=3), "full")
    calls = [put(peer, key, key, "full") for key in "abcda"]
    assert list(map(outcome, calls)) == ["a", "b", "c", LimitExceeded, "a"]
    counted = {("memorize", "ok"): 4, ("memorize", "error"): 1}
    wait_until(lambda: hub.communication.stats.requests == counted)
    [link] = hub.communication._links
    assert (link.requests_in, link.serving, peer.info().requests_out) == (5, 0, 5)


def test_access_rules_hold_for_batches(pair: Pair) -> None:
    hub, peer = pair
    put(peer, "a", 1).wait(30)
    hub.communication.access.add("deny * write store")
    calls = [put(peer, "a", 2), put(peer, "a", 3), peer.remember("a", pool_nickname="store")]
    assert list(map(outcome, calls)) == [AccessDenied, AccessDenied, 1]
    hub.communication.access.add("deny guest store")
    assert outcome(peer.remember("a", pool_nickname="store")) is AccessDenied


def test_values_that_do_not_fit_their_calls_are_not_believed() -> None:
    with by_hand() as (slow, peer):
        calls = [peer.remember("a"), put(peer, "a", 1), peer.remember(["a", "b"]), peer.exists("a")]
        calls.append(put(peer, "large", bytes(100_000)))
        slow.session.reply_batch(2, [1, HEAD, HEAD, 1, 1])
        slow.send()
        assert list(map(outcome, calls)) == [ProtocolError] * 5


def test_a_peer_that_does_not_read_is_dropped_within_its_batch() -> None:
    with node("hub", limits=replace(QUIET, outbox=MIB)) as (hub, port), hand_moved(port.port) as slow:
        hub.memorize(laila.constant("x" * 20_000, global_id="a")).wait()
        [link] = hub.communication._links
        slow.socket.sendall(frame(FrameKind.BATCH, 1, pack((REMEMBER, None, ["a"] * MAX_BATCH_ITEMS))))
        wait_until(lambda: link.closed)
        assert (link.reason, link.requests_in < MAX_BATCH_ITEMS) == ("not-reading", True)


# ---- without I/O


def test_other_frames_do_not_overtake_a_batch() -> None:
    left, right = opened()
    left.collect(REMEMBER, None, "a", 1)
    left.request(b"x")
    left.collect(REMEMBER, None, "b", 1)
    left.collect(REMEMBER, "other", "c", 1)
    left.goodbye("closing")
    assert right.feed(drained(left)) == [
        (1, REMEMBER, None, ["a"]),
        (2, b"x", ()),
        (3, REMEMBER, None, ["b"]),
        (4, REMEMBER, "other", ["c"]),
        ("closing", ""),
    ]
    with pytest.raises(ProtocolError, match="BATCH in phase draining"):
        right.feed(frame(FrameKind.BATCH, 5, pack((REMEMBER, None, ["a"]))))


@pytest.mark.parametrize(("size", "count"), [(0, 2 * MAX_BATCH_ITEMS), (8192, MAX_FRAME // 1024)])
def test_batches_keep_their_limits_when_nothing_is_sent(size: int, count: int) -> None:
    left, right = opened()
    ids = [left.collect(MEMORIZE, None, ("", bytes(size)), size) for _ in range(count)]
    batches = right.feed(drained(left))
    assert [batch.request_id + at for batch in batches for at in range(len(batch.items))] == ids


def test_the_last_request_ids_are_not_used_for_batches() -> None:
    left, right = opened()
    left.newest = MAX_REQUEST_ID - MAX_BATCH_ITEMS
    assert left.collect(REMEMBER, None, "a", 1)
    assert right.feed(drained(left))
    assert not left.collect(REMEMBER, None, "a", 1)
    with pytest.raises(ProtocolError, match="last request id"):
        right.feed(frame(FrameKind.BATCH, left.newest + 1, pack((REMEMBER, None, ["a"]))))


@pytest.mark.parametrize(
    ("kind", "request_id", "value"),
    [
        (FrameKind.BATCH, 1, None),
        (FrameKind.BATCH, 1, [3, None, []]),
        (FrameKind.BATCH, 1, [True, None, []]),
        (FrameKind.BATCH, 1, [2, 5, ["a"]]),
        (FrameKind.BATCH, 1, [2, "p" * 256, ["a"]]),
        (FrameKind.BATCH, 1, [2, None, [5]]),
        (FrameKind.BATCH, 1, [2, None, [""] * (MAX_BATCH_ITEMS + 1)]),
        (FrameKind.BATCH, 1, [1, None, ["ab"]]),
        (FrameKind.BATCH, 1, [1, None, [["a", "b"]]]),
        (FrameKind.BATCH, 1, [1, None, [[b"a", b"b"]]]),
        (FrameKind.BATCH_REPLY, 1, 1),
        (FrameKind.BATCH_REPLY, 0, [1]),
        (FrameKind.BATCH_REPLY, 1, [1, 1]),
    ],
)
def test_a_wrong_batch_is_a_protocol_error(kind: FrameKind, request_id: int, value: object) -> None:
    left, _ = opened()
    left.request(b"x")
    with pytest.raises(ProtocolError):
        left.feed(frame(kind, request_id, pack(value)))
