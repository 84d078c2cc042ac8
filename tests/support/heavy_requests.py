"""Generated requests that make a node allocate much: each verb, with shapes just within and far beyond `max_body`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from laila import constant
from laila.codec import Buffer, Encoded
from laila.entries.call_future import CallFuture
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.errors import Busy, EntryNotFound, LailaError, LimitExceeded, ProtocolError
from laila.net.wire.messages import Opcode, pack_call, split_records
from laila.peering.peer import Peer
from laila.pools.entries import with_payload_in_head

REFUSALS = (Busy, EntryNotFound, LimitExceeded, ProtocolError)


class HeavyRequest(NamedTuple):
    name: str
    op: Opcode
    pool: str
    arguments: Any
    buffers: Sequence[Buffer] = ()
    fits: bool = False
    """Whether it is within the limits, so that a node with capacity for it must serve it."""

    def envelope(self, target: str | None) -> bytes:
        return pack_call(self.op, self.pool, self.arguments, None if target is None else ["to", target])

    def send(self, peer: Peer, target: str | None) -> LailaError | None:
        """Send it to the peer, or through it to `target`. Return the node's refusal, if any."""
        call = _Unread(Opcode.POOLS, (), True)
        call.driver = peer.link
        peer.link.submit(self.envelope(target), self.buffers, call, 300)
        try:
            call.wait(300)
        except REFUSALS as refusal:
            return refusal.with_traceback(None)
        return None


class _Unread(CallFuture):
    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        return []


def memorize(name: str, pool: str, keys: list[str], record: Encoded, *, fits: bool = True) -> HeavyRequest:
    heads, counts, buffers = split_records([record] * len(keys))
    return HeavyRequest(f"memorize {name}", Opcode.MEMORIZE, pool, (keys, heads, counts), buffers, fits)


def in_head(size: int) -> Encoded:
    return with_payload_in_head(constant(["x" * 98] * (size // 100)).record)


def in_buffer(size: int) -> Encoded:
    return constant(bytes(size)).record


def heavy_requests(pool: str, max_body: int) -> Iterator[HeavyRequest]:
    """Yield requests on a pool, which they leave as it was."""
    full = max_body * 9 // 10
    for size, total in (full, full), (900_000, full), (20_000, max_body // 3):
        for shape in in_head, in_buffer:
            keys = [f"{size}-{number}" for number in range(total // size)]
            yield from _on_entries(f"{len(keys)} of {size} {shape.__name__}", pool, keys, shape(size))
    keys = list(map(str, range(full // 20_000)))
    yield memorize("many small", pool, keys, in_buffer(20_000), fits=False)
    yield HeavyRequest("forget many small", Opcode.FORGET, pool, (keys, True))
    for name, keys in _ids(max_body):
        yield memorize(name, pool, keys, constant(0).record, fits=False)
        yield HeavyRequest(f"keys {name}", Opcode.KEYS, pool, None)
        yield HeavyRequest(f"prefix {name}", Opcode.KEYS, pool, "")
        for op in Opcode.REMEMBER, Opcode.FORGET, Opcode.EXISTS:
            yield HeavyRequest(
                f"{op.name.lower()} {name}", op, pool, (keys, True) if op is Opcode.FORGET else keys
            )
    yield HeavyRequest("empty maps", Opcode.EXISTS, pool, [{}] * 2_900_000)
    yield HeavyRequest("a long prefix", Opcode.KEYS, pool, "\N{GRINNING FACE}".ljust(full))


def _on_entries(name: str, pool: str, keys: list[str], record: Encoded) -> Iterator[HeavyRequest]:
    def versioned(request: VersionedRequest) -> HeavyRequest:
        return HeavyRequest(f"{request.do} {name}", Opcode.INVOKE, SERVICE, *request.to_wire(pool), fits=True)

    forget = HeavyRequest(f"forget {name}", Opcode.FORGET, pool, (keys, True), fits=True)
    if len(keys) == 1:
        yield versioned(VersionedRequest.write({keys[0]: None}, [(keys[0], record)]))
        yield versioned(VersionedRequest("read", keys[0]))
        yield forget
    yield memorize(name, pool, keys, record)
    yield HeavyRequest(f"remember {name}", Opcode.REMEMBER, pool, keys, fits=True)
    yield HeavyRequest(f"repeat {name}", Opcode.REMEMBER, pool, keys * 10)
    yield forget


def _ids(max_body: int) -> Iterator[tuple[str, list[str]]]:
    for count in max_body // 600, max_body // 300, max_body // 50:
        yield f"{count} short ids", [f"00000000-0000-4000-8000-{number:012}" for number in range(count)]
    for count in max_body // 400_000, max_body // 200_000, max_body // 70_000:
        yield f"{count} long ids", [f"\N{GRINNING FACE}{number:060000}" for number in range(count)]
