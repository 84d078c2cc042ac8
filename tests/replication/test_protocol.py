"""What `protocol.parse` refuses. tests/node/test_node_requests.py sends generated requests to real nodes."""

from __future__ import annotations

from typing import Any

import pytest
from blake3 import blake3

from laila.errors import BadValue
from laila.replication import links, protocol
from laila.replication.commands import Delete, IfNotWritten, IfRevision, Put, Transaction
from laila.replication.protocol import ANY, validated

DIGEST = blake3(b"value").digest()


def write(*operations: Any, sequence: Any = 1) -> protocol.Write:
    return protocol.Write(ANY, Transaction(b"session", sequence, 1, 0, operations), (), False)


def put(key: bytes = b"ekey", **fields: Any) -> Put:
    return Put(key, **{"value": b"value", "size": 5, "digest": DIGEST} | fields)


INVALID = {
    "a sequence beyond 63 bits": write(sequence=1 << 63),
    "a revision beyond 63 bits": write(IfNotWritten(b"label", (1 << 64) - 1)),
    "a revision that leaves no space": protocol.SkipTo(ANY, (1 << 63) - 1),
    "a ttl that is not a number": write(put(ttl=float("nan"))),
    "an infinite deadline": write(put(expires=float("inf"))),
    "another digest": write(put(value=b"other")),
    "a large value that is not listed": write(put(value=None)),
    "a file outside the directory": write(put(b"/../x.maif")),
    "a key that is not UTF-8": write(put(b"e\xff")),
    "a key that is written twice": write(put(), Delete(b"ekey")),
    "a comparison after a write": write(put(), IfRevision(b"eother", 0)),
    "an empty piece": protocol.Upload(ANY, b"lease", DIGEST, 5, 0, b"", False),
    "a piece beyond its value": protocol.Upload(ANY, b"lease", DIGEST, 5, 1, b"value", False),
    "no voter": protocol.Reconfigure(ANY, 1, ()),
    "an unknown request": ("unknown", ANY),
}


def test_a_valid_request_arrives_unchanged() -> None:
    request = write(IfRevision(b"ekey", 0), put(ttl=1.0), Delete(b"eother"))
    assert validated(request) == request


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_request_is_refused(name: str) -> None:
    with pytest.raises(BadValue):
        validated(INVALID[name])


def test_pieces_cross_a_link_without_a_copy_and_keep_their_places() -> None:
    pieces = protocol.Pieces([protocol.Missing.NOT_HERE, b"first", protocol.Missing.LOST, b"second"])
    fields, buffers = links.to_wire(pieces)
    assert list(map(id, links.pieces_from_wire(fields, buffers))) == list(map(id, pieces))
    with pytest.raises(ValueError, match="one buffer"):
        links.pieces_from_wire(fields, buffers[:1])
