"""Stores and removes entries without breaking the manifests that refer to them.

Manifests share entries. Suppose that a training run saves two checkpoints:

    first = Manifest({"data": data, "weights": weights_1})
    second = Manifest({"data": data, "weights": weights_2})

Forgetting `first` must remove `weights_1`, but keep `data`. So with each manifest, a pool stores a *list* of what it
holds. `remove` reads all lists, and deletes only what no other list has. A counter for each entry would spare that
reading. But it would need a compare-and-swap for each entry of a data set, and a crash would leave it wrong for ever.

**A manifest owns content, not ids.** It names each entry by its id and the digest of its record
(`Entry.content_reference`). If the weights are a variable, a resumed run may store other content under the same id.
Refusing that would stop every resumed run, and cost each plain `memorize` a lookup. So a manifest keeps a *copy* of an
entry whose id may get other content. For any other entry, its list has a *claim*: `ID@manifest_digest=DIGEST`. An entry
is removed with its claim only if it still has that digest, and with its copy only if it is still the same record. A
list has a plain key only for a leaf that was given as a plain id.

**What a program has memorized on its own stays.** If it calls `memorize(data)` after saving `first`, forgetting the
manifests leaves `data`, as the record's `Origin` shows. A manifest that is replaced takes its unnamed entries along,
since nothing else leads to them, but not one that was ever memorized on its own. A plain `memorize` takes no lock, so
an entry is judged by one record, and removed only if it still has that record.

**Storing and removing may overlap.** One program could forget `first` and find no other list with `data`, just as
another one stores `second`. To prevent that, `store` writes its list first, then waits for a removal that is running,
and only then writes the entries. A removal takes the lock before it reads the lists. So it either sees the new list, or
has ended before the entries are written.

A pool has these records for manifests; `keys` lists none of them:

    ID@manifest_members=TOKEN   the list of one `memorize` of the manifest ID
    ID@manifest_members         the *pointer* to the list of the manifest that is stored under ID now
    ID@manifest_copy=DIGEST     a copy, which all manifests share
    ID@manifest_version=N       a *pin*: the digest of a version that a manifest names only by its number
    ID@manifest_id              a pin that keeps an entry from expiring, which a manifest names only by its id
    ID@manifest_inner=DIGEST    the list of a manifest inside others, which may outlast it
    laila@manifest_lock         exists while a program removes the entries of a manifest from a shared pool

In this module, a manifest's own record is its *blueprint*, and an *item* is a key or a claim in a list.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import compress
from typing import TYPE_CHECKING

import msgpack

from laila.codec import Encoded
from laila.errors import (
    Busy,
    Corrupt,
    EntryNotFound,
    Immutable,
    LailaError,
    LimitExceeded,
    OutcomeUnknown,
    StorageError,
)
from laila.pools import histories
from laila.pools.backend import (
    Transaction,
    after_change,
    before_change,
    keys_containing,
    may_have_run,
    remove_if,
    remove_unchanged,
)
from laila.pools.entries import (
    MAX_TIME,
    Entry,
    Origin,
    content_digest,
    deadline_of,
    header_of,
    origin_of,
    record_digest,
    with_deadline,
    with_origin,
)
from laila.pools.ids import (
    BLUEPRINT,
    COPY,
    DIGEST,
    EVOLUTION,
    INNER,
    LOCK,
    MAX_ID,
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    is_generated_id,
    pin_key,
    random_id,
    resolve_global_id,
    selects,
    split_reference,
)
from laila.pools.listing import (
    creation_times,
    deadlines,
    each_record,
    headers,
    origins,
    record_batches,
    summary_of,
)
from laila.pools.variable_index import check_id
from laila.system.memory.buffers import same
from laila.system.runtime.blocks import holding
from laila.system.runtime.forks import in_child

if TYPE_CHECKING:
    from laila.pools.base import Pool

LOCK_KEY = f"laila{LOCK}"
LEASE = 30.0
"""Seconds after which a lock that was not renewed is considered abandoned by a dead process."""
MAX_WAIT = 300.0
"""The maximum time, in seconds, to wait for processes that keep renewing the lock."""
_POLL = 0.02
_BATCH = 200
"""Keys that are removed between two renewals of the lock."""

_ShouldRemove = Callable[[str, Encoded], bool]
"""Whether to remove a key or a claim, given the record that is stored for it."""

_mutexes: weakref.WeakKeyDictionary[Pool, threading.Lock] = weakref.WeakKeyDictionary()
in_child(_mutexes.clear)


def list_record(strings: Iterable[str]) -> Encoded:
    """Return the record of a list of keys or references."""
    return Encoded(msgpack.packb(["constant", None, 0, list(strings)]))


def manifest_reference(manifest_id: str, blueprint: Encoded) -> str:
    """Return the string that tells a manifest from whatever else was stored under its id, by its payload."""
    payload = Encoded(blueprint.head[len(header_of(blueprint)[0]) :], blueprint.buffers)
    return f"{manifest_id}{BLUEPRINT}{record_digest(payload)}"


def inner_key(leaf: str) -> str | None:
    """Return the key of the record that lists what this leaf holds, if it is a manifest inside another one."""
    return _with_selector(leaf, INNER) if selects(leaf, COPY, DIGEST) and len(_name(leaf)) <= MAX_ID else None


def store(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store records. Under `ID@manifest_members` the caller gives the leaves of the manifest ID, as a `list_record`.

    Raises Immutable for a version that does not fit into its history, EntryNotFound when a manifest's entry is neither
    given nor stored, Busy, and the errors of the pool.
    """
    items: dict[str, Encoded] = {}
    keys_of: dict[str, list[str]] = {}
    manifests: dict[str, list[str]] = {}
    for reference, record in zip(references, records, strict=True):
        if reference.endswith(MEMBERS):
            manifests[reference.removesuffix(MEMBERS)] = read_list(reference, record)
        else:
            keys_of[reference] = [reference]
            items.update(dict.fromkeys(_storage_keys(reference, record), record))
    _refuse_other_content(pool, items)
    if manifests:
        given = zip(references, records, strict=True)
        _mark_borrowed(pool, items, {key for key, record in given if origin_of(record.head) is Origin.DIRECT})
        _store_manifests(pool, manifests, items, keys_of)
    else:
        histories.store(pool, items)


def check_storable(pool: Pool, key: str, record: Encoded) -> None:
    """Raise what `store` would raise for this version of a variable, as far as that is known in advance."""
    check_id(split_reference(key)[0])
    _refuse_other_content(pool, {key: record})
    histories.require_fit(pool, key, record)


def broken_by(pool: Pool, digests: Mapping[str, str | None]) -> list[tuple[str, str]]:
    """Return the lists of the manifests that would break if versions got these digests, each with such a version.

    A digest of None means that the version is removed.
    """
    versions = {str(pin_key(key)): key for key in digests}
    pins = _read_lists(pool, list(versions))
    broken = {pin for pin, pinned in pins.items() if pinned != [digests[versions[pin]]]}
    if not broken:
        return []
    return sorted((key, versions[pin]) for key, held in _lists(pool).items() for pin in broken & held)


def is_manifest(pool: Pool, key: str) -> bool:
    """Whether a manifest was stored under this id, and has not been forgotten."""
    return any(pool.backend.find(list(_pointers([key]))))


def remove(
    pool: Pool,
    keys: Sequence[str],
    manifests: Mapping[str, list[str]],
    *,
    missing_ok: bool,
    unnamed: bool = False,
) -> int:
    """Remove these keys and claims, and return how many there were.

    `manifests` has the references of manifests to remove, each with its leaves. Leaves of other manifests are kept.
    With `unnamed`, a manifest among the keys takes along what its replacement would.
    Raises EntryNotFound for one that was replaced, unless `missing_ok`; Busy, Corrupt, and the errors of the pool.
    """
    pointers = _pointers(map(_key_of, keys))
    # The manifests that the caller has named only by their ids, like any entry.
    by_id = set(compress(pointers.values(), pool.backend.find(list(pointers))))
    if not by_id and not manifests:
        return _delete_asked(pool, keys)
    if unnamed:
        present = _present_lists(pool, list(by_id))
        with after_change(pool.backend):
            _release(pool, present, _Held(present.values()).items, ())
    with _locked(pool) as renew:
        # First sort the lists: those of these very manifests, those of earlier ones under their ids, and the others.
        lists = _lists(pool)
        names = set(map(_name, manifests))
        own = {key for key in lists if _name(key) in names and not lists[key].isdisjoint(manifests)}
        stored = dict(each_record(pool.backend, list(names)))
        replaced = _replaced(stored, manifests, lists, own)
        if replaced and not missing_ok:
            raise EntryNotFound(
                f"another manifest or entry has replaced the manifest {min(replaced)}; forget that one instead",
                missing=tuple(sorted(replaced)[:20]),
            )
        ending = by_id | (names - replaced)
        abandoned = {key for key in lists if _name(key) in ending} - own
        others = _Held(held for key, held in lists.items() if key not in own and key not in abandoned)

        # Then collect what the first two kinds hold, and keep what the others hold too.
        leaves = {
            leaf for manifest, given in manifests.items() if _name(manifest) in ending for leaf in given
        }
        saved = leaves | _Held(lists[key] for key in own if _name(key) in ending).items
        # Of earlier manifests under these ids, only what their replacement would have removed.
        earlier = _Held(lists[key] for key in own | abandoned if _name(key) in names)
        released, copies = _released(pool, earlier.items - saved)
        saved.update(copies)
        items = saved | released
        items |= {item for key in abandoned for item in lists[key] if _is_internal(item)}
        items = {item for item in items if item not in others and _key_of(item) not in names}
        should_remove = _forgotten_with(pool, names, lists.values())

        # Only the leaves, the caller's keys and the blueprints count for the result.
        renew()
        with after_change(pool.backend):
            _delete_originals(pool, [item for item in items & saved if selects(item, COPY)], others, renew)
            _delete_batches(pool, items - leaves - set(keys), should_remove, renew)
            asked = {key for key in keys if _key_of(key) not in by_id or key not in others}
            count = _delete_batches(pool, (items & leaves) - asked, should_remove, renew)
            count += sum(_delete_asked(pool, batch) for batch in _batches(asked, renew))
            # The blueprints and their lists go last, so that a call that was interrupted can be repeated.
            for name, record in stored.items():
                if manifest_reference(name, record) in manifests and _claim(name, record) not in others:
                    count += remove_if(pool.backend, name, record)
            pool.delete_many([*own, *abandoned, *(name + MEMBERS for name in ending)])
        return count


def _replaced(
    stored: Mapping[str, Encoded],
    manifests: Collection[str],
    lists: Mapping[str, set[str]],
    own: Collection[str],
) -> set[str]:
    """Return the ids that now have another manifest, or another entry and nothing of the manifest to be removed."""
    references = {name: manifest_reference(name, record) for name, record in stored.items()}
    is_manifest = {_name(key) for key, held in lists.items() if references.get(_name(key)) in held}
    has_remains = set(map(_name, own))
    return {
        name
        for name, reference in references.items()
        if reference not in manifests and (name in is_manifest or name not in has_remains)
    }


def _forgotten_with(pool: Pool, names: Collection[str], lists: Iterable[Iterable[str]]) -> _ShouldRemove:
    """Return the test that spares the entries that were memorized on their own after these manifests."""
    saved = max(creation_times(pool.backend, list(names)).values(), default=MAX_TIME)
    # An inner manifest is kept by its own list instead, until it is forgotten.
    manifests = {_name(item) for held in lists for item in held if BLUEPRINT in item}

    def should_remove(item: str, record: Encoded) -> bool:
        if selects(item, DIGEST):
            return _name(item) in manifests or origin_of(record.head) is not Origin.DIRECT
        try:
            return (summary_of(record.head, record.nbytes).created or 0) <= saved
        except Corrupt:
            return True

    return should_remove


# -- storing --


def _storage_keys(reference: str, record: Encoded) -> list[str]:
    """Return the keys under which a record is stored. An entry of a manifest can also be remembered by its id."""
    name, selector = split_reference(reference)
    if selector.startswith(COPY):
        return [reference, Entry.from_record(name, record).reference]
    return [name if selector.startswith(DIGEST) else reference]


def _version_marker(key: str) -> str | None:
    """Return the key that protects this version of a variable; None for other keys."""
    return pin_key(key) if selects(key, EVOLUTION) else None


def _refuse_other_content(pool: Pool, items: Mapping[str, Encoded]) -> None:
    markers = {marker: key for key in items if "@" in key and (marker := _version_marker(key))}
    for (marker, key), stored in zip(markers.items(), pool.backend.read(list(markers)), strict=True):
        if stored is not None and read_list(marker, stored) != [content_digest(items[key])]:
            raise Immutable(
                f"a manifest names the version {key}, so it cannot be overwritten; forget that manifest first, or "
                "use a variable with another nickname"
            )


def _store_manifests(
    pool: Pool, manifests: Mapping[str, list[str]], items: dict[str, Encoded], keys_of: dict[str, list[str]]
) -> None:
    """Store manifests with their entries, and then release the ones that they replace.

    Args:
        pool: Where they are stored.
        manifests: The leaves of each manifest, by its id.
        items: The records to store, by key. They include the blueprints.
        keys_of: The items that a list needs for each leaf whose record is given. The others must be stored already.
    """
    others = list(
        dict.fromkeys(leaf for leaves in manifests.values() for leaf in leaves if leaf not in keys_of)
    )
    stored_keys = dict(zip(others, pool.index.find(others, pool.contains_many(others)), strict=True))
    keys_of |= _hold_stored(stored_keys)
    inner_lists = _inner_lists(pool, stored_keys)
    pins = _pins(
        pool, {leaf for leaves in manifests.values() for leaf in leaves}, stored_keys, items, keys_of
    )
    blueprints = {name: items.pop(name) for name in manifests if name in items}
    held: dict[str, set[str]] = {}
    for name, leaves in manifests.items():  # a manifest inside another one comes first
        held[name] = {name}
        if blueprint := blueprints.get(name):
            held[name] = {_claim(name, blueprint), manifest_reference(name, blueprint)}
        for leaf in leaves:
            held[name].update(keys_of[leaf])
            if inner := inner_lists.get(leaf) or held.get(_name(leaf)):
                held[name].update(inner)
                if (key := inner_key(leaf)) and _with_selector(leaf, DIGEST) in inner:
                    items[key] = list_record(sorted(inner))
                    held[name].add(key)
    list_keys = {name: f"{name}{MEMBERS}={random_id()}" for name in manifests}
    replaced = _present_lists(pool, list(manifests))
    try:
        with before_change():
            # The lists go first, so that no removal that begins from now on takes their entries.
            with _mutex(pool):
                pool.put_many([(list_keys[name], list_record(sorted(keys))) for name, keys in held.items()])
            _await_unlocked(pool)
            _require_stored(pool, stored_keys)
            _store_pins(pool, pins, items)
        pointers = {name + MEMBERS: list_record([key]) for name, key in list_keys.items()}
        _put_in_order(pool, items, blueprints, pointers)
    except LailaError as error:
        if not may_have_run(error):
            with contextlib.suppress(LailaError):  # then `forget` of the manifest removes what is left
                internal = set(filter(_is_internal, _Held(held.values()).items))
                _release(pool, list_keys.values(), internal, set(map(_name, internal)))
        raise
    with after_change(pool.backend):
        _require_lists(pool, list_keys)
        kept = _Held(held.values()).items
        _release(pool, replaced, _Held(replaced.values()).items - kept, set(map(_name, kept)))


def release_replaced(pool: Pool, keys: Sequence[str]) -> None:
    """Remove these lists and pointers, and what only they hold, after a restore has replaced their manifests."""
    replaced = _read_lists(pool, [key for key in keys if not key.endswith(MEMBERS)])
    present = _present_lists(pool, list(set(map(_name, keys))))
    kept = _Held(held for key, held in present.items() if key not in replaced).items
    _release(pool, keys, _Held(replaced.values()).items - kept, set(map(_name, kept)))


def _put_in_order(pool: Pool, *steps: Mapping[str, Encoded]) -> None:
    """Store the records of each step only with those of the earlier ones; if the pool can, all or none of them."""
    if pool.backend.writes_in_order:
        steps = ({key: record for items in steps for key, record in items.items()},)
    for done, items in enumerate(steps):
        with after_change(pool.backend, done):
            histories.store(pool, items)


def _require_lists(pool: Pool, list_keys: Mapping[str, str]) -> None:
    """Raise OutcomeUnknown if a `forget` of the same id has taken the list of this write for an abandoned one."""
    with _mutex(pool):
        _await_unlocked(pool)
        present = pool.backend.find(list(list_keys.values()))
    for (name, key), is_present in zip(list_keys.items(), present, strict=True):
        if not is_present and [key] in _read_lists(pool, [name + MEMBERS]).values():
            raise OutcomeUnknown(
                f"the manifest {name} was forgotten while it was being stored, and may lack entries; memorize it again"
            )


def _unnamed(items: Iterable[str]) -> set[str]:
    """Return the ids of the unnamed entries among the claims and copies of a list."""
    return set(filter(is_generated_id, (_name(item) for item in items if selects(item, COPY, DIGEST))))


def _independent(pool: Pool, ids: Iterable[str]) -> set[str]:
    """Return the ids whose entries were memorized on their own, before or after a manifest."""
    return {key for key, origin in origins(pool.backend, ids).items() if origin is not Origin.MANIFEST}


def _mark_borrowed(pool: Pool, items: dict[str, Encoded], direct: set[str]) -> None:
    """Mark the unnamed entries of manifests that are independent of them, or become so in this call (`direct`)."""
    ids = {
        key
        for key, record in items.items()
        if is_generated_id(key) and origin_of(record.head) is Origin.MANIFEST
    }
    if borrowed := (ids & direct) | _independent(pool, ids - direct):
        for key, record in items.items():
            if _name(key) in borrowed:
                items[key] = with_origin(record, Origin.BORROWED)


def _pins(
    pool: Pool,
    leaves: set[str],
    stored_keys: Mapping[str, str | None],
    items: dict[str, Encoded],
    keys_of: dict[str, list[str]],
) -> dict[str, Encoded]:
    """Return the pins that keep leaves without a digest, by the key of each entry. Adds the pins' keys to `keys_of`."""
    stored = {key for key in stored_keys.values() if key}
    expires = dict(deadlines(pool.backend, list(stored)))
    pins = {}
    for leaf in leaves:
        key = _key_of(keys_of[leaf][0])
        if (pin := _version_marker(key)) and (record := items.get(key) or pool.get(key)):
            pins[key] = list_record([content_digest(record)])
        elif pin and key in stored:
            raise _just_removed([key])
        elif (pin := pin_key(key)) and (deadline_of(items[key]) if key in items else expires.get(key)):
            pins[key] = list_record([])
        else:
            continue
        keys_of[leaf].append(pin)
    return pins


def _store_pins(pool: Pool, pins: Mapping[str, Encoded], given: Collection[str]) -> None:
    """Pin entries. Raises EntryNotFound if the removal of one that is not `given` anew may have begun before that."""
    if not pins:
        return
    records = {str(pin_key(key)): record for key, record in pins.items()}
    earlier = set(compress(pins, pool.backend.find(list(records))))
    pool.put_many(list(records.items()))
    keys = [key for key in pins if key not in earlier and key not in given]
    now = pool.expiry.read_clock()
    late = pool.index.beyond_bound(keys)
    late += [key for key, deadline in deadlines(pool.backend, keys) if deadline and deadline <= now]
    late += [key for key, is_present in zip(keys, pool.contains_many(keys), strict=True) if not is_present]
    if late:
        raise _just_removed(late)


def _just_removed(keys: list[str]) -> EntryNotFound:
    return EntryNotFound(
        f"the manifest names {keys[0]}, which has just expired or left its variable's history; make the manifest of "
        "entries instead of ids",
        missing=tuple(keys[:20]),
    )


def _hold_stored(stored_keys: Mapping[str, str | None]) -> dict[str, list[str]]:
    """Return the keys to hold for leaves that were given as ids. `stored_keys` has the key of each, or None."""
    keys_of = {leaf: [key] if key else [resolve_global_id(leaf), leaf] for leaf, key in stored_keys.items()}
    for leaf, key in stored_keys.items():
        if key and key != leaf and selects(leaf, COPY, DIGEST):
            keys_of[leaf] = [_with_selector(leaf, DIGEST)]
    return keys_of


def _inner_lists(pool: Pool, stored_keys: Mapping[str, str | None]) -> dict[str, list[str]]:
    """Return the list of each leaf that is a stored manifest, also if that has been replaced since."""
    ids = {leaf: _name(key) for leaf, key in stored_keys.items() if key}
    current = {_name(key): items for key, items in _present_lists(pool, list(ids.values())).items()}
    recorded = _read_lists(pool, list(filter(None, map(inner_key, ids))))
    lists = {leaf: recorded.get(inner_key(leaf) or "") or current.get(name) for leaf, name in ids.items()}
    return {leaf: items for leaf, items in lists.items() if items}


def _require_stored(pool: Pool, stored_keys: Mapping[str, str | None]) -> None:
    """Raise EntryNotFound unless the pool has the entries that a manifest took over from another one."""
    keys = {leaf: key or leaf for leaf, key in stored_keys.items() if selects(leaf, COPY, DIGEST)}
    present = pool.contains_many(list(keys.values()))
    if missing := [leaf for leaf, is_present in zip(keys, present, strict=True) if not is_present]:
        raise EntryNotFound(
            f"the manifest names {missing[0]}, which this pool does not have; make the manifest of entries instead of "
            "ids, or copy it from its pool with src_pool=",
            missing=tuple(missing[:20]),
        )


# -- removing --


class _Held:
    """What some lists hold. `in` tells whether removing a key or a claim would take something from them."""

    def __init__(self, lists: Iterable[Iterable[str]]) -> None:
        self.items = {item for held in lists for item in held if not selects(item, BLUEPRINT)}

    @cached_property
    def keys(self) -> set[str]:
        """The keys in the lists, and the ids of their versions: a variable is removed with its history."""
        return set(map(_key_of, self.items)) | {_name(item) for item in self.items if EVOLUTION in item}

    def __contains__(self, item: str) -> bool:
        if selects(item, DIGEST):
            return item in self.items or _name(item) in self.items
        return item in self.keys


def _name(reference: str) -> str:
    return split_reference(reference)[0]


def _key_of(item: str) -> str:
    return _name(item) if selects(item, DIGEST) else item


def _claim(key: str, record: Encoded) -> str:
    return f"{key}{DIGEST}{content_digest(record)}"


def _is_internal(item: str) -> bool:
    return selects(item, COPY, INNER, NAMED_VERSION, NAMED_ID)


def _with_selector(leaf: str, selector: str) -> str:
    """Return a reference that has the same id and digest."""
    return f"{_name(leaf)}{selector}{leaf.rpartition('=')[2]}"


def _released(pool: Pool, items: set[str]) -> tuple[set[str], list[str]]:
    """Return those items of a replaced manifest that go with it, and the copies whose originals go too."""
    unused = _unnamed(items)
    unused -= _independent(pool, unused)
    released = {
        item for item in items if _is_internal(item) or (selects(item, DIGEST) and _name(item) in unused)
    }
    return released, [item for item in released if selects(item, COPY) and _name(item) in unused]


def _release(pool: Pool, list_keys: Collection[str], items: set[str], kept_ids: Collection[str]) -> None:
    """Remove these lists, and those of their items that nothing else needs. Originals with `kept_ids` stay."""
    if _unnamed(items) or any(map(_is_internal, items)):
        with _locked(pool) as renew:
            lists = _lists(pool)
            items, copies = _released(pool, items)
            copies = [copy for copy in copies if _name(copy) not in kept_ids]
            inner = _unnamed(item for item in items if selects(item, DIGEST)) - set(map(_name, list_keys))
            # An unnamed manifest goes with the one that it was in. With a second list it is being memorized again.
            inner &= {name for name, count in Counter(map(_name, lists)).items() if count == 1}
            list_keys = {*list_keys, *(key for key in lists if _name(key) in inner), *_pointers(inner)}
            others = _Held(held for key, held in lists.items() if key not in list_keys)
            _delete_originals(pool, [key for key in copies if key not in others], others, renew)
            _delete_batches(pool, [item for item in items if item not in others], _is_dependent, renew)
            pool.delete_many(list(list_keys))  # under the lock, or a new pointer could go too
    else:
        pool.delete_many(list(list_keys))


def _is_dependent(_: str, record: Encoded) -> bool:
    return origin_of(record.head) is Origin.MANIFEST


def _delete_originals(pool: Pool, copies: Sequence[str], others: _Held, renew: Callable[[], None]) -> None:
    """Remove the entries that were stored together with these copies, unless they have been written since."""
    for batch in _batches(copies, renew):
        digests = set()
        for key, copy in each_record(pool.backend, batch):
            original = _storage_keys(key, copy)[-1]
            if _claim(original, copy) not in others:
                digests.add((original, record_digest(with_deadline(copy, MAX_TIME))))
        for key, record in each_record(pool.backend, list({key for key, _ in digests})):
            if (key, record_digest(with_deadline(record, MAX_TIME))) in digests and remove_if(
                pool.backend, key, record
            ):
                pool.index.discard([key])


def _delete_asked(pool: Pool, items: Collection[str]) -> int:
    """Remove the keys and claims that the caller has named, whoever wrote them."""
    count = _delete(pool, [item for item in items if not selects(item, DIGEST)])
    with after_change(pool.backend, count):
        claims = [item for item in items if selects(item, DIGEST)]
        return count + _delete_batches(pool, claims, lambda *_: True, lambda: None)


def _delete(pool: Pool, keys: Sequence[str]) -> int:
    if not keys:
        return 0
    with after_change(pool.backend, pool.index.remove(keys)):
        count = pool.delete_many(keys)
    with after_change(pool.backend):
        pool.index.discard(keys)
        pool.index.release(key.replace(NAMED_VERSION, EVOLUTION) for key in keys if NAMED_VERSION in key)
    return count


def _batches(items: Iterable[str], renew: Callable[[], None]) -> Iterator[list[str]]:
    ordered = sorted(items)
    for start in range(0, len(ordered), _BATCH):
        renew()
        yield ordered[start : start + _BATCH]


def _delete_batches(
    pool: Pool, items: Iterable[str], should_remove: _ShouldRemove, renew: Callable[[], None]
) -> int:
    count = 0
    for batch in _batches(items, renew):
        with after_change(pool.backend, count):
            count += _delete_entries(
                pool, {item for item in batch if not _is_internal(item)}, should_remove, renew
            )
            count += _delete(pool, list(filter(_is_internal, batch)))
    return count


def _delete_entries(
    pool: Pool, items: set[str], should_remove: _ShouldRemove, renew: Callable[[], None]
) -> int:
    """Remove the entries whose records pass the test and are still stored, and damaged ones."""
    unread = set(map(_key_of, items))
    count = 0
    # A transaction guards its reads itself, and would keep every value in memory.
    if isinstance(pool.backend, Transaction):
        peeked = dict(headers(pool.backend, items & unread))
        unread -= peeked.keys() - {_name(item) for item in items if selects(item, DIGEST)}
        count = _delete(pool, [key for key, header in peeked.items() if should_remove(key, header)])
    for records in record_batches(pool.backend, sorted(unread)):
        unread -= records.keys()
        going = {
            key: record
            for key, record in records.items()
            if any(item in items and should_remove(item, record) for item in (key, _claim(key, record)))
        }
        with after_change(pool.backend, count):
            # Histories go first, so that a call that was interrupted can be repeated.
            _delete_batches(pool, pool.index.listed_keys(items & going.keys()), should_remove, renew)
            count += remove_unchanged(pool.backend, going) if going else 0
    with after_change(pool.backend, count):
        pool.index.discard(list(items))  # it keeps the versions that still exist
        present = compress(unread, pool.backend.find(list(unread))) if unread else ()
        return count + _delete(pool, [key for key in present if _is_damaged(pool, key)])


def _is_damaged(pool: Pool, key: str) -> bool:
    try:
        pool.backend.read([key])
    except Corrupt:
        return True
    return False


# -- lists --


def _pointers(ids: Iterable[str]) -> dict[str, str]:
    """Map the keys that would exist if these ids were manifests to those ids."""
    return {entry_id + MEMBERS: entry_id for entry_id in ids if len(entry_id) <= MAX_ID}


def _present_lists(pool: Pool, ids: Sequence[str]) -> dict[str, list[str]]:
    """Return the current lists of the manifests with these ids, by key."""
    pointers = _read_lists(pool, list(_pointers(ids)))
    return _read_lists(pool, [key for keys in pointers.values() for key in keys])


def _lists(pool: Pool) -> dict[str, set[str]]:
    """Return the lists of all manifests, by key."""
    keys = [
        key
        for key in keys_containing(pool.backend, MEMBERS)
        if MEMBERS in key and selects(key, f"{MEMBERS}=")
    ]
    return {key: set(held) for key, held in _read_lists(pool, keys).items()}


def _read_lists(pool: Pool, keys: Sequence[str]) -> dict[str, list[str]]:
    return {
        key: read_list(key, stored)
        for key, stored in zip(keys, pool.backend.read(keys), strict=True)
        if stored
    }


def read_list(key: str, record: Encoded) -> list[str]:
    """Read a `list_record`. A peer may have written it, so it is checked."""
    try:
        strings = msgpack.unpackb(record.head)[3]
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        strings = None
    if type(strings) is not list or not all(type(text) is str for text in strings):
        raise Corrupt(f"a record of a manifest is damaged; forget {key!r}")
    return strings


# -- the lock --


def _mutex(pool: Pool) -> threading.Lock:
    return _mutexes.setdefault(pool, threading.Lock())


@holding
def _locked(pool: Pool) -> Iterator[Callable[[], None]]:
    """Keep `store` from relying on entries during the block. Call the yielded function before each removal."""
    token: Encoded | None = None
    holder = random_id()

    def swap() -> bool:
        nonlocal token
        after = list_record([holder, random_id()])
        try:
            with before_change():
                if pool.capabilities.shared and not pool.backend.swap(LOCK_KEY, token, after):
                    return False
        except (LimitExceeded, StorageError) as error:
            # A full pool must be able to forget, and so must one on an S3 server without compare-and-swap.
            if isinstance(error, StorageError) and error.reason not in ("ENOSPC", "EDQUOT", "ENOTSUP"):
                raise
            return True
        token = after
        return True

    def unlock() -> None:
        lock = pool.backend.read([LOCK_KEY])[0] if pool.capabilities.shared else None
        if lock is not None and holder.encode() in lock.head:  # also if the reply to its swap was lost
            remove_if(pool.backend, LOCK_KEY, lock)

    def renew() -> None:
        if not swap():
            raise Busy("another program took over the pool's lock for manifests; forget the manifest again")

    with _mutex(pool):
        deadline = pool.backend.clock.now() + MAX_WAIT
        try:
            while not swap():
                _await_unlocked(pool, deadline)
            yield renew
        finally:
            with contextlib.suppress(StorageError):  # the lock then expires
                unlock()


def _await_unlocked(pool: Pool, deadline: float | None = None) -> None:
    """Wait until no other program holds the lock. Raises Busy."""
    clock = pool.backend.clock
    seen = None
    since = clock.now()
    deadline = deadline or since + MAX_WAIT
    while pool.capabilities.shared and (lock := pool.backend.read([LOCK_KEY])[0]) is not None:
        now = clock.now()
        if not same(lock, seen):
            seen = lock
            since = now
        elif now - since >= LEASE:
            remove_if(pool.backend, LOCK_KEY, lock)  # another waiter may have taken it over just now
        if now >= deadline:
            raise Busy(f"other programs have been forgetting manifests for {MAX_WAIT:g} s; try again later")
        clock.sleep(_POLL)
