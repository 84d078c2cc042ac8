"""Golden vectors: the bytes of docs/internals/wire.md, which must not change without a new protocol version."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from laila.codec import Encoded
from laila.errors import EntryNotFound
from laila.net.wire.frames import Flag, FrameKind, frame, table_start
from laila.net.wire.messages import (
    Hello,
    Opcode,
    pack,
    pack_call,
    pack_error,
    pack_goodbye,
    pack_hello,
    split_records,
    unpack_call,
    unpack_error,
    unpack_hello,
)
from laila.net.wire.outbox import Outbox

ID = "f69bf63a-dc0f-5a54-a7bc-92438d0f83df"
HELLO = Hello(node_id="n", name="node1", instance="i", listen="h:1", software="s", max_body=7, level=1)
MEMORIZE = pack_call(Opcode.MEMORIZE, "store", ([ID], [b"\xc0"], [1]))
VECTORS = {
    "hello": frame(FrameKind.HELLO, 0, pack_hello(HELLO)),
    "ping": frame(FrameKind.PING, 0, b"1.5"),
    "remember": frame(FrameKind.REQUEST, 1, pack_call(Opcode.REMEMBER, "store", [ID])),
    "relayed exists": frame(FrameKind.REQUEST, 2, pack_call(Opcode.EXISTS, None, [ID], ["to", "node2"])),
    "memorize inline": frame(
        FrameKind.REQUEST,
        3,
        table_start(MEMORIZE, [3]) + MEMORIZE + b"abc",
        Flag.BODY | Flag.INLINE,
    ),
    "reply": frame(FrameKind.REPLY, 1, b"\x92\x91\xc4\x01\xc0\xc0"),
    "error": frame(FrameKind.ERROR, 1, pack_error(EntryNotFound("no entry", missing=(ID,), pool="store"))),
    "batch of remembers": frame(FrameKind.BATCH, 4, pack((Opcode.REMEMBER, "store", ["a", "b"]))),
    "batch reply": frame(FrameKind.BATCH_REPLY, 4, pack([b"\xc0", b"\x01"])),
    "batch of memorizes": frame(FrameKind.BATCH, 6, pack((Opcode.MEMORIZE, None, [("a", b"\xc0")]))),
    "credit": frame(FrameKind.REQUEST_CREDIT, 3),
    "goodbye": frame(FrameKind.GOODBYE, 0, pack_goodbye("closing", "bye")),
}


def documented() -> dict[str, bytes]:
    """Name and hex of each vector in docs/internals/wire.md."""
    text = (Path(__file__).parents[3] / "docs/internals/wire.md").read_text()
    found = re.findall(r"^### vector: (.+)\n\n```text\n([0-9a-f\n ]+)```", text, re.MULTILINE)
    return {name: bytes.fromhex("".join(value.split())) for name, value in found}


@pytest.mark.parametrize("name", VECTORS)
def test_bytes_are_those_of_the_document(name: str) -> None:
    assert VECTORS[name].hex() == documented()[name].hex()


def test_the_document_has_no_other_vectors() -> None:
    assert set(documented()) == set(VECTORS)


def test_a_session_makes_the_batches_of_the_document() -> None:
    outbox = Outbox(HELLO)
    outbox.newest = 3
    assert [outbox.collect(Opcode.REMEMBER, "store", key, 1) for key in "ab"] == [4, 5]
    outbox.collect(Opcode.MEMORIZE, None, ("a", b"\xc0"), 2)
    assert outbox.output() == [VECTORS["batch of remembers"] + VECTORS["batch of memorizes"]]
    outbox.reply_batch(4, [b"\xc0", b"\x01"])
    assert outbox.output() == [VECTORS["batch reply"]]


def test_hello_comes_back() -> None:
    assert unpack_hello(pack_hello(HELLO)) == HELLO


def test_a_call_comes_back() -> None:
    call = unpack_call(pack_call(Opcode.REMEMBER, "store", [ID], ["to", "x"]))
    assert call == (Opcode.REMEMBER, "store", ["to", "x"], [ID])


def test_an_error_comes_back_as_its_class() -> None:
    error = unpack_error(pack_error(EntryNotFound("no entry", missing=(ID,), pool="store")))
    assert type(error) is EntryNotFound
    assert (error.missing, error.pool, str(error)) == ((ID,), "store", "no entry")


def test_counts_are_only_sent_when_there_are_buffers() -> None:
    assert split_records([Encoded(b"a"), Encoded(b"b")]) == ([b"a", b"b"], None, [])
    assert split_records([Encoded(b"a"), Encoded(b"b", (b"x",))]) == ([b"a", b"b"], [0, 1], [b"x"])
