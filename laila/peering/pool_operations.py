"""The operations of the verbs on a pool, with encoded records: for a local call and for a peer's request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ..codec import Encoded
from ..common.ids import MAX_NICKNAMES, split_reference
from ..entries import Entry
from ..errors import EntryNotFound
from .wire.messages import EXISTS, FORGET, MEMORIZE, REMEMBER, Opcode

if TYPE_CHECKING:
    from ..pools.base import Pool


class Put(NamedTuple):
    """A call that memorizes one entry and may join a group commit."""

    pool: Pool
    key: str
    record: Encoded
    ended: Callable[[Exception | None], Callable[[], None] | None]
    """Answers the call with the error or None. It runs no code of the caller, but may return a function that does."""


def perform(op: Opcode, pool: Pool, nickname: str | None, arguments: Any) -> Any:
    """Carry out an operation. `arguments` as `arguments_of` returns them.

    A text that is no key of the pool may be a nickname, or select a version. Raises EntryNotFound, which names the
    missing entries; then `forget` has removed nothing.
    """
    if op is REMEMBER:
        found = [pool.get(arguments[0])] if len(arguments) == 1 else pool.get_many(arguments)
        if None in found:
            keys = _keys(pool, arguments, [record is not None for record in found])
            others = [key for key, record in zip(keys, found, strict=True) if key and record is None]
            records = dict(zip(others, pool.get_many(others), strict=True))
            found = [record or records.get(key or "") for key, record in zip(keys, found, strict=True)]
            _require(arguments, found, nickname)
        return found
    if op is MEMORIZE:
        ids, records = arguments
        if len(ids) == 1 and "@" not in ids[0]:
            pool.put(ids[0], records[0])
        else:
            pool.index.add(ids)
            pool.put_many(list(zip(ids, records, strict=True)))
        return len(ids)
    if op is FORGET:
        ids, missing_ok = arguments
        keys = _keys(pool, ids, pool.contains_many(ids), histories=True)
        if not missing_ok:
            _require(ids, keys, nickname)
        present = [key for key in keys if key is not None]
        pool.index.remove(present)
        count = pool.delete_many(present)
        pool.index.discard(present)
        return count
    if op is EXISTS:
        return [key is not None for key in _keys(pool, arguments, pool.contains_many(arguments))]
    return sorted(pool.keys())


def persist(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store remembered records under their own keys."""
    entries = [Entry.from_record(one, record) for one, record in zip(references, records, strict=True)]
    items = copies(references, entries)
    pool.index.add(list(items))
    pool.put_many(list(items.items()))


def copies(references: Sequence[str], entries: Sequence[Entry]) -> dict[str, Encoded]:
    """Keys and records for a copy of remembered entries. A selected version does not replace the latest one."""
    items: dict[str, Encoded] = {}
    for reference, entry in zip(references, entries, strict=True):
        items.update(
            [(entry.reference, entry.record)] if split_reference(reference)[1] else entry._to_store()
        )
    return items


def may_block(pool: Pool) -> bool:
    """Whether an operation on this pool, or on one that it reads through to, may wait."""
    while not pool.capabilities.blocking:
        upstream = pool.upstream
        if upstream is None:
            return False
        pool = upstream
    return True


def _keys(
    pool: Pool, references: Sequence[str], there: Sequence[bool], histories: bool = False
) -> list[str | None]:
    """The key for each reference, or None. `there` says which of them are keys themselves."""
    pairs = list(zip(references, there, strict=True))
    missing = [one for one, is_key in pairs if not is_key]
    others = iter(pool.index.resolve(missing, nicknames=len(pairs) <= MAX_NICKNAMES, histories=histories))
    return [one if is_key else next(others) for one, is_key in pairs]


def _require(references: Sequence[str], found: Sequence[object], nickname: str | None) -> None:
    if missing := [one for one, there in zip(references, found, strict=True) if there is None]:
        from ..pools.pool_registry import ALPHA  # `import laila` needs no pools

        nickname = nickname or ALPHA
        shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
        raise EntryNotFound(
            f"pool {nickname!r} has no entry {shown}; memorize it first, or name the pool that it is in",
            missing=tuple(missing[:20]),
            pool=nickname,
        )
