"""What the verbs do with a pool, on encoded records. Each is one transaction if the backend has those.

A *reference* is a key, a nickname, or either with a selector such as `@evolution=3`.

Without transactions, a conditional write stores a variable's id first, and then its history. In the other order, a
loser would overwrite the winner's version. A crash between the two leaves a gap, but loses no update.

The node resolves nicknames and versions, and only after a miss. A caller cannot know whether a string is an id of that
pool, and a call with an id pays nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from laila.codec import Encoded
from laila.errors import (
    BadValue,
    ConditionFailed,
    EntryNotFound,
    Immutable,
    LailaError,
    OutcomeUnknown,
    StorageError,
)
from laila.pools import manifest_index
from laila.pools.backend import Transaction, Transactional, before_change, may_have_run, remove_unchanged
from laila.pools.entries import Entry, record_digest
from laila.pools.ids import (
    BLUEPRINT,
    DIGEST,
    MAX_NICKNAMES,
    MEMBERS,
    resolve_global_id,
    selects,
    split_reference,
)
from laila.pools.listing import each_record, record_batches

if TYPE_CHECKING:
    from laila.pools.base import Pool


def fetch(pool: Pool, nickname: str | None, references: Sequence[str]) -> list[Encoded | None]:
    """Return the record for each reference. Raises EntryNotFound, which names the missing ones."""
    records = _fetch_directly(pool, references)
    if None not in records:
        return records
    present = [record is not None for record in records]
    missing = [reference for reference, is_present in zip(references, present, strict=True) if not is_present]
    if len(references) <= MAX_NICKNAMES and not any("@" in reference for reference in missing):
        require_found(references, records, nickname)  # there is no other place to look
    if pool.transactional:  # all are read in one state
        present = pool.contains_many(references)
        records = [None] * len(references)
    keys = pool.index.find(references, present)
    others = [key for key, record in zip(keys, records, strict=True) if key and record is None]
    found = dict(zip(others, pool.get_many(others), strict=True))
    records = [record or found.get(key or "") for key, record in zip(keys, records, strict=True)]
    require_found(references, records, nickname)
    return records


def _fetch_directly(pool: Pool, references: Sequence[str]) -> list[Encoded | None]:
    """Return the records of the references that are keys or plain nicknames."""
    is_one_read = pool.transactional and pool.upstream is None  # a miss there costs less than a round trip
    if len(references) == 1 and not is_one_read:
        record = pool.get(references[0])
        if record is None and (ids := ids_of_nicknames(references)):
            record = pool.get(ids[references[0]])
        return [record]
    # A miss for each entry of a data set would triple the requests to a server.
    keys = [_without_digest(one) if DIGEST in one and len(references) > 1 else one for one in references]
    if is_one_read:
        ids = ids_of_nicknames(references)
        records = pool.get_many([*keys, *ids.values()])
        by_nickname = records[len(keys) :]
        del records[len(keys) :]
    else:
        records = pool.get_many(keys)
        missing = [one for one, record in zip(references, records, strict=True) if record is None]
        ids = ids_of_nicknames(missing) if len(references) <= MAX_NICKNAMES else {}
        by_nickname = pool.get_many(list(ids.values())) if ids else []
    if not ids:
        return records
    found = dict(zip(ids, by_nickname, strict=True))
    return [record or found.get(one) for one, record in zip(references, records, strict=True)]


def ids_of_nicknames(references: Sequence[str]) -> dict[str, str]:
    """Return the id for each reference that can only be a key or a nickname, and is no id itself."""
    if len(references) > MAX_NICKNAMES:
        return {}
    resolved = ((one, resolve_global_id(one)) for one in references if "@" not in one)
    return {one: entry_id for one, entry_id in resolved if entry_id != one}


def fetch_small(pool: Pool, references: Sequence[str]) -> dict[str, Encoded]:
    """Return the records that one request to a transactional pool finds for independent calls. It may leave any out."""
    assert isinstance(pool.backend, Transactional)
    ids = ids_of_nicknames(references)
    keys = [key for one in dict.fromkeys(references) for key in (one, ids.get(one)) if key is not None]
    known = pool.backend.read_small(keys)
    found = {one: known[one] or known.get(ids.get(one, one)) for one in references if one in known}
    return {one: record for one, record in found.items() if record is not None}


def _without_digest(reference: str) -> str:
    name, selector = split_reference(reference)
    return name if selector.startswith(DIGEST) else reference


def exist(pool: Pool, references: Sequence[str]) -> list[bool]:
    if pool.transactional and len(references) == 1 and (ids := ids_of_nicknames(references)):
        return [any(pool.contains_many([*references, *ids.values()]))]  # as in `_fetch_directly`
    return [key is not None for key in pool.index.find(references, pool.contains_many(references))]


def store(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store entries, with their histories and manifests; see `manifest_index.store`."""
    if len(references) == 1 and "@" not in references[0]:
        pool.put(references[0], records[0])
    elif pool.transactional or any("@" in reference for reference in references):
        pool.atomically(partial(manifest_index.store, references=references, records=records))
    else:
        pool.put_many(list(zip(references, records, strict=True)))


def _by_manifest(references: Sequence[str]) -> dict[str, list[str]]:
    """Group references by the `manifest_reference` before and after them, and the others under an empty key."""
    groups: dict[str, list[str]] = {"": []}
    manifest = ""
    for reference in references:
        if selects(reference, BLUEPRINT):
            manifest = "" if reference == manifest else reference
        else:
            groups.setdefault(manifest, []).append(reference)
    return groups


def forget(
    pool: Pool, nickname: str | None, references: Sequence[str], missing_ok: bool, *, unnamed: bool = False
) -> int:
    """Remove entries, and return how many there were. After EntryNotFound, nothing has been removed.

    With `unnamed`, the entries without a nickname that only these manifests lead to go too, and are not counted.
    """
    members = _by_manifest(references)
    ids = [reference for group in members.values() for reference in group]

    def remove(view: Pool) -> int:
        keys = view.index.find(ids, view.contains_many(ids), forgetting=True)
        if not missing_ok:
            require_found(ids, keys, nickname)
        remaining = iter(keys)
        found = {
            manifest: [
                reference if selects(reference, DIGEST) else key
                for reference, key in zip(group, remaining, strict=False)
                if key is not None
            ]
            for manifest, group in members.items()
        }
        return manifest_index.remove(view, found.pop(""), found, missing_ok=missing_ok, unnamed=unnamed)

    return pool.atomically(remove, frees_space=True)


def forget_if(
    pool: Pool,
    nickname: str,
    conditions: Mapping[str, str | None],
    references: Sequence[str],
    missing_ok: bool,
) -> int | None:
    """Remove entries if each one in `conditions` has its version. Return their number, or None if one had not.

    With `missing_ok`, an absent entry fails no condition. Raises BadValue if the pool cannot do that, and
    OutcomeUnknown.
    """
    names = list(conditions)

    def required(view: Pool) -> dict[str, str | None] | None:
        """Return the conditions by the keys of the entries, or None if one that must exist is absent."""
        keys = view.index.find(names, view.contains_many(names))
        if None in keys and not missing_ok:
            return None
        return {key: conditions[name] for name, key in zip(names, keys, strict=True) if key is not None}

    def remove(view: Pool) -> int | None:
        assert isinstance(view.backend, Transaction)
        versions = required(view)
        if versions is None or not view.backend.holds(versions):
            return None
        return forget(view, nickname, references, missing_ok) if versions else 0

    if pool.transactional:
        return pool.atomically(remove, frees_space=True)
    if len(references) > 1:
        raise _no_transactions(pool)
    with before_change():
        versions = required(pool)
    if not versions:
        return None if versions is None else 0
    ((key, version),) = versions.items()
    return 1 if _forget_one_if(pool, key, version or "") else None


def _forget_one_if(pool: Pool, key: str, version: str) -> bool:
    """Remove an entry without a transaction. Only the winner removes a variable's history.

    The next writer may store its versions at any moment after the entry is gone. So only those records of the history
    are removed that were there before.
    """
    if pool.backend.swap_refusal:
        raise BadValue(pool.backend.swap_refusal)
    with before_change():
        if manifest_index.is_manifest(pool, key):
            raise _no_transactions(pool)
        history = pool.index.listed_keys([key])
        digests = {stored: record_digest(record) for stored, record in each_record(pool.backend, history)}
    try:
        if not pool.delete_if(key, version):
            return False
    except StorageError as error:
        if not may_have_run(error):
            raise
        raise outcome_unknown(key, error) from error
    try:
        for records in record_batches(pool.backend, list(digests)):
            old = {
                stored: record
                for stored, record in records.items()
                if record_digest(record) == digests[stored]
            }
            if old:
                remove_unchanged(pool.backend, old)
        pool.index.discard(history)
    except LailaError as error:  # as it is, it would say that nothing was removed
        raise OutcomeUnknown(
            f"the entry {key} was removed, but a part of its history may be left. The cause: {error}"
        ) from error
    return True


def _no_transactions(pool: Pool) -> BadValue:
    return BadValue(
        f"a {pool.kind} pool has no transactions, so a condition applies to a single entry other than a manifest; "
        "use a replicated pool, or memorize the data first, and then its id in one entry on the condition"
    )


def store_if(
    pool: Pool, conditions: Mapping[str, str | None], items: Sequence[tuple[str, Encoded]]
) -> str | None:
    """Store entries if each key in `conditions` has its version. Return the new version, or None if one had not.

    Raises BadValue if the pool cannot do that, and OutcomeUnknown.
    """
    key = next(iter(conditions))
    if pool.transactional:
        if len(items) == 1:
            return pool.put_if(key, items[0][1], conditions[key])
        references, records = zip(*items, strict=True)
        return pool.atomically_if(conditions, lambda view: manifest_index.store(view, references, records))
    if len(conditions) > 1 or any(
        split_reference(reference)[1].startswith(MEMBERS) for reference, _ in items
    ):
        raise _no_transactions(pool)
    return _store_one_if(pool, key, dict(items)[key], conditions[key])


def _store_one_if(pool: Pool, key: str, record: Encoded, required: str | None) -> str | None:
    """Store an entry without a transaction. Only the winner adds its version to a variable's history."""
    if pool.backend.swap_refusal:
        raise BadValue(pool.backend.swap_refusal)
    selector = split_reference(Entry.from_record(key, record).reference)[1]
    if selector:
        with before_change():
            try:
                manifest_index.check_storable(pool, key + selector, record)
            except Immutable as error:
                current = pool.get_versioned(key)
                if (None if current is None else current[1]) != required:  # that writer has this number
                    return None
                if required is None:  # it is not absent yet: a conditional `forget` removes the history last
                    raise ConditionFailed(error.message) from None
                raise
    try:
        version = pool.put_if(key, record, required)
    except StorageError as error:
        if not may_have_run(error):
            raise
        raise outcome_unknown(key, error) from error
    if selector and version is not None:
        try:
            manifest_index.store(pool, [key + selector], [record])
        except LailaError as error:  # as it is, it would invite the caller to try again
            raise OutcomeUnknown(
                f"the entry {key} was stored, but its history may lack this version; do not repeat the write. "
                f"The cause: {error}"
            ) from error
    return version


def outcome_unknown(key: str, cause: BaseException) -> OutcomeUnknown:
    error = OutcomeUnknown(
        f"the conditional write of {key} may or may not have taken effect; read the entry before you repeat it. "
        f"The cause: {cause}"
    )
    error.__cause__ = cause
    return error


def require_found(references: Sequence[str], records: Sequence[object], nickname: str | None) -> None:
    if missing := [reference for reference, there in zip(references, records, strict=True) if there is None]:
        from laila.pools.pool_registry import ALPHA  # `import laila` needs no pools

        nickname = nickname or ALPHA
        shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
        raise EntryNotFound(
            f"pool {nickname!r} has no entry {shown}; check the id or nickname, and the pool",
            missing=tuple(missing[:20]),
            pool=nickname,
        )
