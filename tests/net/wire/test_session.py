"""The session without I/O: every input whole, byte by byte, and with a tail; every rule broken once."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from laila.errors import LimitExceeded, ProtocolError
from laila.net.wire import frames as wire
from laila.net.wire.frames import HEADER, MAX_CHUNK, MAX_FRAME, MAX_INLINE, Flag, FrameKind, frame
from tests.net.wire.sessions import drained, hello, opened
from tests.support.effort import amount
from tests.support.sessions import FedSession


def pump(left: FedSession, right: FedSession, step: int = 0) -> tuple[list[wire.Event], list[wire.Event]]:
    """Carry bytes both ways, `step` at a time (0: all at once), accepting every body; the events of each side."""
    events: tuple[list[wire.Event], list[wire.Event]] = ([], [])
    moved = True
    while moved:
        moved = False
        for source, target, seen in ((left, right, events[1]), (right, left, events[0])):
            data = drained(source)
            moved = moved or bool(data)
            size = step or max(1, len(data))
            for start in range(0, len(data), size):
                for event in target.feed(data[start : start + size]):
                    if isinstance(event, wire.BodyOffered):
                        seen += target.accept_body(event.kind, event.request_id)
                    else:
                        seen.append(event)
    return events


def plain(events: list[wire.Event]) -> list[tuple[object, ...]]:
    """Events with buffers as bytes, without the bookkeeping."""
    return [
        (type(event).__name__, event.request_id, event.envelope, [bytes(buffer) for buffer in event.buffers])
        for event in events
        if isinstance(event, wire.Request | wire.Reply)
    ]


@pytest.mark.parametrize("step", [0, 1, 7, 4096])
@pytest.mark.parametrize(
    ("envelope", "sizes"),
    [
        (b"", []),
        (b"e" * 10, []),
        (b"e" * MAX_INLINE, []),
        (b"e" * (MAX_INLINE + 1), []),
        (b"e", [0]),
        (b"e", [5, 0, 7]),
        (b"e", [MAX_INLINE]),
        (b"e", [0, amount(1000, 40_000), 0, amount(MAX_INLINE + 1, 100_000), 0]),
        (b"e" * amount(MAX_INLINE + 1, 50_000), [1, 2, amount(1000, 70_000)]),
    ],
)
def test_what_is_sent_arrives(step: int, envelope: bytes, sizes: list[int]) -> None:
    """Requests and replies of every shape arrive whole, however the bytes are cut."""
    left, right = opened()
    buffers = [bytes([index + 1]) * size for index, size in enumerate(sizes)]
    left.request(envelope, buffers)
    assert plain(pump(left, right, step)[1]) == [("Request", 1, envelope, buffers)]
    right.reply(1, envelope, buffers)
    assert plain(pump(left, right, step)[0]) == [("Reply", 1, envelope, buffers)]
    assert left.bodies == right.bodies == 0


@settings(max_examples=amount(25, 60), deadline=None)
@given(
    st.lists(
        st.tuples(st.binary(max_size=200), st.lists(st.integers(0, 90_000), max_size=4)),
        min_size=1,
        max_size=6,
    ),
    st.integers(1, 70_000),
)
def test_many_messages_interleave(messages: list[tuple[bytes, list[int]]], step: int) -> None:
    """Several messages under way at once all arrive, with a tail of the next in the same bytes."""
    left, right = opened()
    expected = []
    for number, (envelope, sizes) in enumerate(messages, 1):
        buffers = [bytes([number]) * size for size in sizes]
        left.request(envelope, buffers)
        expected.append(("Request", number, envelope, buffers))
    assert sorted(plain(pump(left, right, step)[1])) == sorted(expected)


def test_a_small_request_overtakes_a_large_body() -> None:
    """While megabytes are on their way a small request is the very next thing that is sent."""
    left, right = opened()
    left.request(b"big", [bytes(4 * MAX_CHUNK)])
    (offer,) = right.feed(drained(left))
    right.accept_body(offer.kind, offer.request_id)
    left.feed(drained(right))
    right.feed(b"".join(left.output()))
    left.request(b"small")
    events = right.feed(b"".join(left.output()))
    assert events == [wire.Request(2, b"small")]


def test_no_body_without_credit() -> None:
    """Not a byte of a large body leaves before the receiver has the memory for it."""
    left, right = opened()
    left.request(b"big", [bytes(1_000_000)])
    assert len(drained(left)) < 100
    assert not left.has_output
    assert right.bodies == 0


def test_cancel_frees_both_sides() -> None:
    """A request given up in the middle of its body, or of its answer's, leaves nothing behind."""
    left, right = opened()
    left.request(b"big", [bytes(3 * MAX_CHUNK)])
    (offer,) = right.feed(drained(left))
    right.accept_body(offer.kind, offer.request_id)
    left.feed(drained(right))
    right.feed(b"".join(left.output()))
    left.cancel(1)
    events = right.feed(drained(left))
    assert wire.BodyReceived(FrameKind.REQUEST_BODY, 1) in events
    assert (left.bodies, right.bodies) == (0, 0)

    left.request(b"get")
    right.feed(drained(left))
    right.reply(2, b"answer", [bytes(3 * MAX_CHUNK)])
    (offer,) = left.feed(drained(right))
    left.accept_body(offer.kind, offer.request_id)
    right.feed(drained(left))
    left.feed(b"".join(right.output()))
    left.cancel(2)
    right.feed(drained(left))
    events = left.feed(drained(right))
    assert wire.BodyReceived(FrameKind.REPLY_BODY, 2) in events
    assert (left.bodies, right.bodies) == (0, 0)


def test_cancel_of_an_answer_that_was_sent_already() -> None:
    """The rest of the body still comes: it is dropped, and then its memory is free."""
    left, right = opened()
    left.request(b"get")
    right.feed(drained(left))
    right.reply(1, b"answer", [bytes(100_000)])
    (offer,) = left.feed(drained(right))
    left.accept_body(offer.kind, offer.request_id)
    right.feed(drained(left))
    data = drained(right)
    left.feed(data[:10_000])
    left.cancel(1)
    assert left.feed(data[10_000:]) == [wire.BodyReceived(FrameKind.REPLY_BODY, 1)]
    assert left.bodies == 0


def test_all_frames_that_wait_are_counted() -> None:
    """By this number the link finds a peer that does not read."""
    left, _ = opened()
    for buffers in ([], [b"small"], [bytes(100_000)]):
        left.request(b"call", buffers)
        left.reply(1, b"answer", buffers)
    left.error(1, b"error")
    left.ping(b"1")
    count = left.out_bytes
    assert count == len(b"".join(left.output()))
    assert left.out_bytes == 0


def test_ping_is_answered_with_its_token() -> None:
    left, right = opened()
    left.ping(b"12.5")
    right.feed(drained(left))
    assert left.feed(drained(right)) == [wire.Pong(b"12.5")]


def test_goodbye_ends_requests_but_not_answers() -> None:
    """After a goodbye answers still come; a request is a breach."""
    left, right = opened()
    right.request(b"early")
    left.feed(drained(right))
    left.goodbye("closing", "bye")
    left.reply(1, b"late answer")
    assert right.feed(drained(left)) == [wire.Goodbye("closing", "bye"), wire.Reply(1, b"late answer")]
    left.request(b"no")
    with pytest.raises(ProtocolError, match="REQUEST in phase draining"):
        right.feed(drained(left))


BREACHES = {
    "unknown kind": HEADER.pack(0, 99, 0, 0, 0),
    "reserved bits": HEADER.pack(0, FrameKind.PING, 0, 1, 0),
    "a frame announcing 4 GiB": HEADER.pack(0xFFFFFFFF, FrameKind.REQUEST, 0, 0, 1),
    "a frame one byte too long": HEADER.pack(MAX_FRAME + 1, FrameKind.REQUEST, 0, 0, 1),
    "second hello": frame(FrameKind.HELLO, 0, b""),
    "body without credit": frame(FrameKind.REQUEST_BODY, 1, b"x"),
    "answer to nothing": frame(FrameKind.REPLY, 1, b""),
    "error for nothing": frame(FrameKind.ERROR, 1, b""),
    "body flag without table": frame(FrameKind.REQUEST, 1, b"", Flag.BODY),
    "table shorter than it says": frame(FrameKind.REQUEST, 1, b"\x00\x09\x00\x00\x00\x01", Flag.BODY),
    "meaningless flags": frame(FrameKind.REQUEST, 1, b"", 0x80),
    "inline body of the wrong size": frame(
        FrameKind.REQUEST,
        1,
        b"\x00\x01\x00\x00\x00\x00" + (9).to_bytes(8, "big") + b"x",
        Flag.BODY | Flag.INLINE,
    ),
    "empty table": frame(FrameKind.REQUEST, 1, bytes(16), Flag.BODY | Flag.TABLE),
    "goodbye that is no pair": frame(FrameKind.GOODBYE, 0, b"\x01"),
}


@pytest.mark.parametrize("name", BREACHES)
@pytest.mark.parametrize("step", [0, 1])
def test_every_breach_is_a_protocol_error(name: str, step: int) -> None:
    """One clear error, as soon as the header shows it."""
    _, right = opened()
    data = BREACHES[name]
    with pytest.raises(ProtocolError):
        for start in range(0, len(data), step or len(data)):
            right.feed(data[start : start + (step or len(data))])


def test_a_request_id_twice_is_a_breach() -> None:
    left, right = opened()
    left.request(b"", [bytes(100_000)])
    data = drained(left)
    right.feed(data)
    with pytest.raises(ProtocolError, match="twice"):
        right.feed(data)


def test_more_body_than_announced_is_a_breach() -> None:
    left, right = opened()
    left.request(b"", [bytes(100_000)])
    (offer,) = right.feed(drained(left))
    right.accept_body(offer.kind, offer.request_id)
    right.feed(frame(offer.kind, 1, bytes(99_999)))
    with pytest.raises(ProtocolError):
        right.feed(frame(offer.kind, 1, bytes(2)))


def test_a_call_on_a_million_entries_is_no_breach() -> None:
    """Their ids and heads make a table of 400 MB. Its memory is needed only when the body is accepted."""
    _, right = opened()
    sizes = (400_000_000).to_bytes(8, "big") + bytes(8)
    events = right.feed(frame(FrameKind.REQUEST, 1, sizes, Flag.BODY | Flag.TABLE))
    assert events == [wire.BodyOffered(FrameKind.REQUEST_BODY, 1, 400_000_000)]


def test_an_inconsistent_table_is_a_protocol_error() -> None:
    """Sizes inside a streamed table must add up to what was announced."""
    left, right = opened()
    left.request(b"e" * (MAX_INLINE + 1), [b"abc"])
    (offer,) = right.feed(drained(left))
    right.accept_body(offer.kind, offer.request_id)
    left.feed(drained(right))
    data = bytearray(drained(left))
    data[12 + 6 + 7] = 200  # the buffer's size
    with pytest.raises(ProtocolError, match="table"):
        right.feed(bytes(data))


def test_nothing_but_a_hello_may_come_first() -> None:
    for kind in FrameKind:
        if kind not in (FrameKind.HELLO, FrameKind.GOODBYE):
            with pytest.raises(ProtocolError):
                FedSession(hello("x")).feed(frame(kind, 1, b""))


def test_a_table_that_the_other_side_must_refuse_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.net.wire.outbox.MAX_TABLE", 2 * MAX_INLINE)
    left, _ = opened()
    with pytest.raises(LimitExceeded, match="use several calls"):
        left.reply(1, bytes(2 * MAX_INLINE), ())
    assert not drained(left)
