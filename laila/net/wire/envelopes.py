"""Large envelopes, which are encoded piece by piece while they are sent.

Packing one at once would copy every head three times, and would let a short request that repeats an id allocate the
whole answer. A `Streamed` envelope only refers to its values, and its size is known before anything is copied.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgpack

from laila.codec import Buffer
from laila.net.wire.frames import PREVIEW
from laila.net.wire.messages import pack

_GROUP = 128
"""The number of values that are packed together."""
_PIECE = 256 * 1024
"""The largest size of heads that are packed together. Larger ones are sent from where they are."""
_PAIR = b"\x92"
_BIN32 = b"\xc6"


@dataclass(frozen=True, slots=True)
class Streamed:
    """An envelope of `size` bytes, whose pieces can be read once. It keeps `items` values alive until then."""

    size: int
    pieces: Iterable[Buffer]
    items: int = 0
    beginning: bytes = b""

    def __len__(self) -> int:
        return self.size


Envelope = bytes | Streamed


def concatenated(*pieces: Buffer) -> Streamed:
    return Streamed(sum(map(len, pieces)), pieces, beginning=b"".join(piece[:PREVIEW] for piece in pieces))


def preview(envelope: Envelope) -> bytes:
    return (envelope.beginning if isinstance(envelope, Streamed) else envelope)[:PREVIEW]


def of_records(heads: Sequence[bytes], counts: Sequence[int] | None) -> Streamed:
    """Return the envelope `[heads, counts]`."""
    first = _PAIR + _array_header(len(heads))
    last = pack(counts)

    def pieces() -> Iterator[Buffer]:
        yield first
        for group in _groups(heads):
            if sum(map(len, group)) <= _PIECE:
                yield _elements(group)
            else:
                for head in group:
                    yield from (_bin_header(head), head)
        yield last

    return Streamed(sum(map(len, pieces())), pieces(), len(heads))


def of_list(values: Sequence[Any]) -> Streamed:
    """Return a list of small values as an envelope."""

    def pieces() -> Iterator[Buffer]:
        yield _array_header(len(values))
        yield from map(_elements, _groups(values))

    return Streamed(sum(map(len, pieces())), pieces(), len(values))


def of_map(fields: Mapping[str, Any], large: str) -> Streamed:
    """Return a map as an envelope, without copying the bytes in its field `large`."""
    others = {name: value for name, value in fields.items() if name != large}
    up_to_value = pack({**others, large: None}).removesuffix(pack(None))
    return concatenated(up_to_value + _bin_header(fields[large]), fields[large])


def _groups(values: Sequence[Any]) -> Iterator[Sequence[Any]]:
    return (values[at : at + _GROUP] for at in range(0, len(values), _GROUP))


def _elements(values: Sequence[Any]) -> memoryview:
    return memoryview(pack(values))[len(_array_header(len(values))) :]


def _array_header(length: int) -> bytes:
    return bytes(msgpack.Packer(buf_size=8).pack_array_header(length))


def _bin_header(data: bytes) -> bytes:
    return _BIN32 + len(data).to_bytes(4)
