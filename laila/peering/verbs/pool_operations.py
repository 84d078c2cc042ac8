"""The operations of the verbs on a pool, with encoded records: for a local call and for a peer's request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from laila.codec import Encoded
from laila.errors import EntryNotFound
from laila.peering.wire.messages import EXISTS, FORGET, MEMORIZE, REMEMBER, Opcode
from laila.pools import manifest_index
from laila.pools.entries import Entry
from laila.pools.ids import COPY, DIGEST, MAX_NICKNAMES, MEMBERS, resolve_global_id, split_reference

if TYPE_CHECKING:
    from laila.pools.base import Pool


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
        if len(arguments) == 1:
            remembered = [_remember_one(pool, arguments[0])]
        else:  # a miss for each entry of a data set would triple the requests to a server
            remembered = pool.get_many(
                [_without_digest(argument) if DIGEST in argument else argument for argument in arguments]
            )
        if None in remembered:
            keys = pool.index.find(arguments, [record is not None for record in remembered])
            if pool._is_log:  # all are read in one state
                remembered = [None] * len(keys)
            others = [key for key, record in zip(keys, remembered, strict=True) if key and record is None]
            records = dict(zip(others, pool.get_many(others), strict=True))
            remembered = [
                record or records.get(key or "") for key, record in zip(keys, remembered, strict=True)
            ]
            require_found(arguments, remembered, nickname)
        return remembered
    if op is MEMORIZE:
        ids, records = arguments
        if len(ids) == 1 and "@" not in ids[0]:
            pool.put(ids[0], records[0])
        else:
            pool._atomically(lambda view: manifest_index.store(view, ids, records))
        return len(ids)
    if op is FORGET:
        return pool._atomically(lambda view: _forget(view, nickname, *arguments), frees_space=True)
    if op is EXISTS:
        return [key is not None for key in pool.index.find(arguments, pool.contains_many(arguments))]
    return sorted(pool.keys()) if arguments is None else pool._matching(arguments)


def _remember_one(pool: Pool, reference: str) -> Encoded | None:
    if not pool._is_log or pool.upstream is not None or "@" in reference:
        return pool.get(reference)
    # Asking for a nickname's id in the same read saves two round trips.
    return next(
        filter(None, pool.get_many(list(dict.fromkeys((reference, resolve_global_id(reference)))))), None
    )


def _forget(pool: Pool, nickname: str | None, ids: list[str], missing_ok: bool) -> int:
    manifests = {entry_id.removesuffix(MEMBERS) for entry_id in ids if entry_id.endswith(MEMBERS)}
    ids = [entry_id for entry_id in ids if not entry_id.endswith(MEMBERS)]
    keys = pool.index.find(ids, pool.contains_many(ids), forgetting=True)
    if not missing_ok:
        require_found(ids, keys, nickname)
    return manifest_index.remove(pool, [key for key in keys if key is not None], manifests)


def persist(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store remembered records under their own keys. They keep their deadlines."""
    items = {
        key: record
        for reference, record in zip(references, records, strict=True)
        for key in copies([reference], [Entry.from_record(reference, record)])
    }
    pool._atomically(lambda view: manifest_index.store(view, list(items), list(items.values())))


def copies(references: Sequence[str], entries: Sequence[Entry]) -> dict[str, Encoded]:
    """Return the keys and records for copying remembered entries. A selected version does not replace the latest."""
    items: dict[str, Encoded] = {}
    for reference, entry in zip(references, entries, strict=True):
        selector = split_reference(reference)[1]
        if selector.startswith((DIGEST, COPY)):
            items[entry.global_id + selector] = entry.record
        else:
            items.update([(entry.reference, entry.record)] if selector else entry._to_store())
    return items


def may_block(pool: Pool) -> bool:
    """Whether an operation on this pool, or on one that it reads through to, may wait."""
    while not pool.capabilities.blocking:
        upstream = pool.upstream
        if upstream is None:
            return False
        pool = upstream
    return True


def _without_digest(reference: str) -> str:
    name, selector = split_reference(reference)
    return name if selector.startswith(DIGEST) else reference


def require_found(references: Sequence[str], records: Sequence[object], nickname: str | None) -> None:
    if missing := [reference for reference, there in zip(references, records, strict=True) if there is None]:
        from laila.pools.pool_registry import ALPHA  # `import laila` needs no pools

        nickname = nickname or ALPHA
        shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
        advice = "check the id or nickname, or name the pool that it is in"
        if len(references) > MAX_NICKNAMES:
            advice = f"a list of more than {MAX_NICKNAMES:,} takes only ids, so split one that has nicknames"
        raise EntryNotFound(
            f"pool {nickname!r} has no entry {shown}; {advice}",
            missing=tuple(missing[:20]),
            pool=nickname,
        )
