"""What a link sends for the call of a verb."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from laila.codec import Buffer
from laila.entries.call_future import CallFuture
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import SERVICE
from laila.net.wire.messages import (
    MEMORIZE,
    Opcode,
    split_records,
)
from laila.pools.ids import resolve_ids

CallRequest = tuple[Opcode, str | None, Any, Sequence[Buffer], Sequence[str]]
"""An envelope's operation, pool and arguments, its buffers, and the entries on which it keeps its order."""


def request_of(future: CallFuture, pool: str | None, arguments: Any) -> CallRequest:
    buffers: Sequence[Buffer] = ()
    if future.op is MEMORIZE:
        heads, counts, buffers = split_records(arguments[1])
        arguments = (future.ids, heads, counts)
    return future.op, pool, arguments, buffers, _entries_of(future)


def versioned_request_of(future: VersionedFuture, pool: str | None) -> CallRequest:
    return Opcode.INVOKE, SERVICE, *future.request.to_wire(pool), _entries_of(future)


def _entries_of(future: CallFuture) -> Sequence[str]:
    return future.ids and resolve_ids(future.ids, nicknames=future.op is not MEMORIZE)
