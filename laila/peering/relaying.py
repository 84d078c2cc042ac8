"""Passes a peer's call on to a third node: its route, the keys that keep its order, and the way back of its answer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from laila.codec import Buffer
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.errors import UpgradeRequired
from laila.net.transport.multiplexer import Multiplexer
from laila.net.wire import envelopes
from laila.net.wire import frames as wire
from laila.net.wire.envelopes import Envelope
from laila.net.wire.frames import MAX_INLINE
from laila.net.wire.messages import FORGET, INVOKE, MEMORIZE, Call, Opcode, pack, pack_call, unpack_header
from laila.peering import granted_calls
from laila.pools.ids import resolve_ids
from laila.system.memory.buffers import MemoryReservation
from laila.system.runtime.activity import Activity

if TYPE_CHECKING:
    from laila.system.memory.spool import Spool


def origin_of(link: Multiplexer, next_hop: Multiplexer) -> list[Any]:
    """Return the route of a call that is relayed from this link. Raises UpgradeRequired."""
    assert link.peer is not None
    assert next_hop.peer is not None
    route = ["from", link.principal, link.peer.name, int(link.role)]
    if link.named is None:
        return route
    if next_hop.peer.level < granted_calls.LEVEL:  # it would see only the role
        raise UpgradeRequired(
            f"{next_hop.peer.name or 'the target'} runs laila {next_hop.peer.software}, which does not know named "
            "credentials; upgrade it"
        )
    return [*route, link.named.text]


def rerouted(request: wire.Request, call: Call, route: list[Any]) -> Envelope:
    op, pool, _, arguments = call
    if len(request.envelope) <= MAX_INLINE:
        return pack_call(op, pool, arguments, route)
    header = pack_call(op, pool, None, route).removesuffix(pack(None))
    return envelopes.concatenated(header, memoryview(request.envelope)[unpack_header(request.envelope)[1] :])


def relayed_keys(call: Call, buffers: Sequence[Buffer]) -> Sequence[str]:
    op, name, _, arguments = call
    if op is not INVOKE or name != SERVICE:
        return keys_of(op, arguments)
    return VersionedRequest.from_wire(arguments, buffers)[0].ids


def keys_of(op: Opcode, arguments: Any) -> Sequence[str]:
    if op is MEMORIZE or op is FORGET:
        arguments = arguments[0] if type(arguments) is list and arguments else []
    if type(arguments) is not list or not all(type(key) is str for key in arguments):
        return ()
    return resolve_ids(arguments, nicknames=op is not MEMORIZE)


@dataclass(slots=True)
class PeerReply:
    """Forwards the answer to a relayed call back to the peer that made it."""

    link: Multiplexer
    request_id: int
    activity: Activity
    long_poll: bool = False
    spool: Spool | None = None
    reservation: MemoryReservation | None = None
    what = "a relayed call"

    def delivered(self) -> None:
        """Release the request's memory, which the answer may need."""
        self.link.release_request(self.request_id)

    def keep_until_forwarded(self, reservation: MemoryReservation) -> None:
        self.reservation = reservation

    def progressed(self, now: float) -> None:
        self.activity.advance(now)

    def answered(self, envelope: bytes, buffers: Sequence[Buffer]) -> None:
        reservation, self.reservation = self.reservation, None
        self.link.reply(self.request_id, envelope, buffers, reservation, flush=True)

    def failed(self, error: BaseException) -> None:
        self.reservation = None
        self.link.reply(self.request_id, error, flush=True)
