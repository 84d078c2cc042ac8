"""The operations of the verbs on a pool, with encoded records: for a local call and for a peer's request."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from laila.codec import Encoded
from laila.net.wire.messages import EXISTS, FORGET, MEMORIZE, REMEMBER, Opcode
from laila.pools import operations
from laila.pools.entries import Entry, Origin, with_origin
from laila.pools.ids import COPY, DIGEST, split_reference

if TYPE_CHECKING:
    from laila.pools.base import Pool

_RUN = 50_000


class Put(NamedTuple):
    """A call that memorizes one entry and may join a group commit."""

    pool: Pool
    key: str
    record: Encoded
    ended: Callable[[Exception | None], Callable[[], None] | None]
    """Answers the call with the error or None. It runs no code of the caller, but may return a function that does."""


def perform(op: Opcode, pool: Pool, nickname: str | None, arguments: Any) -> Any:
    """Perform an operation, with `arguments` as returned by `arguments_of`.

    A string that is not a key of the pool may be a nickname, or select a version. Raises EntryNotFound, which names the
    missing entries; in that case `forget` has removed nothing.
    """
    if op is REMEMBER:
        return operations.fetch(pool, nickname, arguments)
    if op is MEMORIZE:
        references, records = arguments
        operations.store(pool, references, records)
        return len(references)
    if op is FORGET:
        return operations.forget(pool, nickname, *arguments)
    if op is EXISTS:
        return operations.exist(pool, arguments)
    return _sorted_in_runs(pool.keys()) if arguments is None else pool.expiry.live_matching(arguments)


def _sorted_in_runs(keys: list[str]) -> list[str]:
    """Sort keys in several runs.

    One `sorted` of millions of keys would hold the GIL for seconds, in which no link is served.
    """
    if len(keys) <= _RUN:
        return sorted(keys)
    return list(heapq.merge(*(sorted(keys[at : at + _RUN]) for at in range(0, len(keys), _RUN))))


def persist(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store remembered records under their own keys. They keep their deadlines."""
    items = {
        key: record
        for reference, record in zip(references, records, strict=True)
        for key in copies([reference], [Entry.from_record(reference, record)])
    }
    operations.store(pool, list(items), list(items.values()))


def copies(references: Sequence[str], entries: Sequence[Entry]) -> dict[str, Encoded]:
    """Return the keys and records for copying remembered entries. A selected version does not replace the latest."""
    items: dict[str, Encoded] = {}
    for reference, entry in zip(references, entries, strict=True):
        selector = split_reference(reference)[1]
        if selector.startswith((DIGEST, COPY)):
            items[entry.global_id + selector] = with_origin(entry.record, Origin.MANIFEST)
        else:
            items.update([(entry.reference, entry.record)] if selector else entry._to_store())
    return items


def may_block(pool: Pool) -> bool:
    """Whether an operation on this pool, or on one that it reads through to, may wait."""
    while not (pool.capabilities.blocking or pool.is_queued):
        upstream = pool.upstream
        if upstream is None:
            return False
        pool = upstream
    return True
