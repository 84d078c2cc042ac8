"""Stores and removes entries without breaking the manifests that refer to them.

A manifest names each entry by its id and the digest of its record (`Entry.content_reference`). A pool has these records
for manifests; `keys` lists none of them:

    ID@manifest_copy=DIGEST     an entry whose id may get other content, such as a variable; shared by all manifests
    ID@manifest_version=N       the digest of a version that a manifest names only by its number
    ID@manifest_id              keeps an entry from expiring that a manifest names only by its id
    ID@manifest_members=TOKEN   the keys that one `memorize` of the manifest ID holds: none is removed with another one
    ID@manifest_members         the key of that list for the current blueprint
    laila@manifest_lock         exists while a program removes the entries of a manifest from a shared pool

`store` writes its list, waits for a removal that is running, and only then writes the entries. A removal takes the lock
before it reads the lists. So it either sees the new list, or has ended before the entries are written.

A manifest names its entries by digest, and a pool keeps a copy of those whose id may get other content. To refuse the
other content would stop every resumed run, and cost each plain `memorize` a lookup. A pool has one list of keys for
each manifest instead of a counter for each entry: a counter needs a compare-and-swap for each entry of a data set, and
a crash leaves it permanently wrong.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING

import msgpack

from laila.codec import Encoded
from laila.errors import Busy, Corrupt, EntryNotFound, Immutable, LimitExceeded, StorageError
from laila.pools.entries import Entry, content_digest, deadline_of
from laila.pools.ids import (
    COPY,
    DIGEST,
    EVOLUTION,
    LOCK,
    MAX_ID,
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    pin_key,
    random_id,
    resolve_global_id,
    split_reference,
)
from laila.pools.listing import deadlines
from laila.pools.variable_index import check_id
from laila.system.buffers import same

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

_mutexes: weakref.WeakKeyDictionary[Pool, threading.Lock] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_mutexes.clear)


def list_record(strings: Iterable[str]) -> Encoded:
    """Return the record of a list of keys or references."""
    return Encoded(msgpack.packb(["constant", None, 0, list(strings)]))


def store(pool: Pool, references: Sequence[str], records: Sequence[Encoded]) -> None:
    """Store records. Under `ID@manifest_members` the caller gives the leaves of the manifest ID, as a `list_record`.

    Raises Immutable when a version that a manifest names would change, EntryNotFound when a manifest's entry is neither
    given nor stored, Busy, and the errors of the pool.
    """
    items: dict[str, Encoded] = {}
    keys_of: dict[str, list[str]] = {}
    manifests: dict[str, list[str]] = {}
    for reference, record in zip(references, records, strict=True):
        if reference.endswith(MEMBERS):
            manifests[reference.removesuffix(MEMBERS)] = read_list(reference, record)
        else:
            keys_of[reference] = _storage_keys(reference, record)
            items.update(dict.fromkeys(keys_of[reference], record))
    _refuse_other_content(pool, items)
    if manifests:
        _store_manifests(pool, manifests, items, keys_of)
    else:
        _put(pool, items)


def check_storable(pool: Pool, key: str, record: Encoded) -> None:
    """Raise what `store` would raise for this version of a variable, as far as that is known in advance."""
    check_id(split_reference(key)[0])
    _refuse_other_content(pool, {key: record})


def remove(pool: Pool, keys: Sequence[str], manifests: Collection[str]) -> int:
    """Remove these keys, and return how many there were. Raises Busy, Corrupt, and the errors of the pool.

    `manifests` are the ids of manifests to remove along with their entries. Keys that another manifest holds are kept.
    """
    pointers = _pointers(keys)
    blueprints = {*manifests, *compress(pointers.values(), pool.backend.find(list(pointers)))}
    if not blueprints:
        return _delete(pool, keys)
    with _locked(pool) as renew:
        lists = _lists(pool)
        leaves = _needed(held for key, held in lists.items() if split_reference(key)[0] in manifests)
        blueprints -= leaves - set(manifests)  # a manifest inside a forgotten one is a manifest of its own
        own = {key: held for key, held in lists.items() if split_reference(key)[0] in blueprints}
        needed = _needed(held for key, held in lists.items() if key not in own)
        asked = set(keys) - (needed if manifests else needed & blueprints)
        released = {
            key
            for list_key, held in own.items()
            for key in held
            if _is_internal(key) or split_reference(list_key)[0] in manifests
        }
        # The blueprints go last, so that a call that was interrupted can be repeated.
        _delete_batches(pool, released - needed - asked - blueprints, renew)
        count = _delete_batches(pool, asked - blueprints, renew)
        pool.delete_many([*own, *(blueprint + MEMBERS for blueprint in blueprints)])
        return count + _delete(pool, list(asked & blueprints))


# -- storing --


def _storage_keys(reference: str, record: Encoded) -> list[str]:
    """Return the keys under which a record is stored. An entry of a manifest can also be remembered by its id."""
    name, selector = split_reference(reference)
    if selector.startswith(COPY):
        return [reference, Entry.from_record(name, record).reference]
    return [name if selector.startswith(DIGEST) else reference]


def _put(pool: Pool, items: Mapping[str, Encoded]) -> None:
    with pool.index.storing(items):
        pool.put_many(list(items.items()))


def _version_marker(key: str) -> str | None:
    """Return the key that protects this version of a variable; None for other keys."""
    return pin_key(key) if split_reference(key)[1].startswith(EVOLUTION) else None


def _refuse_other_content(pool: Pool, items: Mapping[str, Encoded]) -> None:
    markers = {marker: key for key in items if (marker := _version_marker(key))}
    for (marker, key), stored in zip(markers.items(), pool.backend.read(list(markers)), strict=True):
        if stored is not None and read_list(marker, stored) != [content_digest(items[key])]:
            raise Immutable(
                f"a manifest names the version {key}, so it cannot be overwritten; forget that manifest first, or "
                "use a variable with another nickname"
            )


def _store_manifests(
    pool: Pool, manifests: Mapping[str, list[str]], items: dict[str, Encoded], keys_of: dict[str, list[str]]
) -> None:
    others = list(
        dict.fromkeys(leaf for leaves in manifests.values() for leaf in leaves if leaf not in keys_of)
    )
    stored_keys = dict(zip(others, pool.index.find(others, pool.contains_many(others)), strict=True))
    keys_of |= _hold_stored(pool, stored_keys)
    pins = _pins(
        pool, {leaf for leaves in manifests.values() for leaf in leaves}, stored_keys, items, keys_of
    )
    held: dict[str, set[str]] = {}
    for name, leaves in manifests.items():  # a manifest inside another one comes first
        inner = (held.get(split_reference(leaf)[0], ()) for leaf in leaves)
        held[name] = {name}.union(*(keys_of[leaf] for leaf in leaves), *inner)
    list_keys = {name: f"{name}{MEMBERS}={random_id()}" for name in manifests}
    replaced = _present_lists(pool, list(manifests))
    blueprints = {name: items.pop(name) for name in manifests if name in items}
    try:
        with _mutex(pool):
            pool.put_many([(list_keys[name], list_record(sorted(keys))) for name, keys in held.items()])
        _await_unlocked(pool)
        _require_stored(pool, stored_keys)
        _store_pins(pool, pins, items)
        _put(pool, items)
    except (Busy, EntryNotFound, LimitExceeded, StorageError):
        with contextlib.suppress(Busy, StorageError):  # then `forget` of the manifest removes what is left
            _release(pool, {list_keys[name]: keys for name, keys in held.items()})
        raise
    pool.put_many(
        [*blueprints.items(), *((name + MEMBERS, list_record([key])) for name, key in list_keys.items())]
    )
    kept = set().union(*held.values())
    _release(pool, {key: set(keys) - kept for key, keys in replaced.items()})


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
        key = keys_of[leaf][0]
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


def _hold_stored(pool: Pool, stored_keys: Mapping[str, str | None]) -> dict[str, list[str]]:
    """Return the keys to hold for leaves that were given as ids. `found`: the key of each, if the pool has one."""
    keys_of = {leaf: [key] if key else [resolve_global_id(leaf), leaf] for leaf, key in stored_keys.items()}
    leaf_of = {split_reference(key)[0]: leaf for leaf, key in stored_keys.items() if key}
    for list_key, keys in _present_lists(pool, list(leaf_of)).items():  # the leaf is another manifest
        keys_of[leaf_of[split_reference(list_key)[0]]] += keys
    return keys_of


def _require_stored(pool: Pool, stored_keys: Mapping[str, str | None]) -> None:
    """Raise EntryNotFound unless the pool has the entries that a manifest took over from another one."""
    keys = {
        leaf: key or leaf
        for leaf, key in stored_keys.items()
        if split_reference(leaf)[1].startswith((COPY, DIGEST))
    }
    present = pool.contains_many(list(keys.values()))
    if missing := [leaf for leaf, is_present in zip(keys, present, strict=True) if not is_present]:
        raise EntryNotFound(
            f"the manifest names {missing[0]}, which this pool does not have; make the manifest of entries instead of "
            "ids, or copy it from its pool with src_pool=",
            missing=tuple(missing[:20]),
        )


# -- removing --


def _release(pool: Pool, lists: Mapping[str, Collection[str]]) -> None:
    """Remove these lists, and the copies and markers among their keys that no other manifest holds."""
    released = {key for held in lists.values() for key in held if _is_internal(key)}
    if released:
        with _locked(pool) as renew:
            needed = _needed(held for key, held in _lists(pool).items() if key not in lists)
            _delete_batches(pool, released - needed, renew)
    pool.delete_many(list(lists))


def _is_internal(key: str) -> bool:
    return split_reference(key)[1].startswith((COPY, NAMED_VERSION, NAMED_ID))


def _needed(lists: Iterable[list[str]]) -> set[str]:
    """Return the keys in these lists, and the ids of their versions: a variable is removed with its history."""
    keys = set().union(*lists)
    return keys | {split_reference(key)[0] for key in keys if EVOLUTION in key}


def _delete(pool: Pool, keys: Sequence[str]) -> int:
    unpinned = (key.replace(NAMED_VERSION, EVOLUTION) for key in keys if NAMED_VERSION in key)
    pool.index.remove(keys)
    count = pool.delete_many(keys)
    pool.index.discard(keys)
    pool.index.release(unpinned)
    return count


def _delete_batches(pool: Pool, keys: Collection[str], renew: Callable[[], None]) -> int:
    ordered, count = sorted(keys), 0
    for start in range(0, len(ordered), _BATCH):
        renew()
        count += _delete(pool, ordered[start : start + _BATCH])
    return count


# -- lists --


def _pointers(ids: Iterable[str]) -> dict[str, str]:
    """Map the keys that would exist if these ids were manifests to those ids."""
    return {entry_id + MEMBERS: entry_id for entry_id in ids if len(entry_id) <= MAX_ID}


def _present_lists(pool: Pool, ids: Sequence[str]) -> dict[str, list[str]]:
    """Return the current lists of the manifests with these ids, by key."""
    pointers = _read_lists(pool, list(_pointers(ids)))
    return _read_lists(pool, [key for keys in pointers.values() for key in keys])


def _lists(pool: Pool) -> dict[str, list[str]]:
    """Return the lists of all manifests, by key."""
    keys = [key for key in pool.backend.keys() if MEMBERS in key]  # noqa: SIM118
    return _read_lists(pool, [key for key in keys if split_reference(key)[1].startswith(f"{MEMBERS}=")])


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
    except (ValueError, TypeError, LookupError, msgpack.UnpackException):
        strings = None
    if type(strings) is not list or not all(type(text) is str for text in strings):
        raise Corrupt(f"a record of a manifest is damaged; forget {key!r}")
    return strings


# -- the lock --


def _mutex(pool: Pool) -> threading.Lock:
    return _mutexes.setdefault(pool, threading.Lock())


@contextlib.contextmanager
def _locked(pool: Pool) -> Iterator[Callable[[], None]]:
    """Keep `store` from relying on entries during the block. Call the yielded function before each removal."""
    token: Encoded | None = None

    def swap() -> bool:
        nonlocal token
        after = list_record([random_id()])
        try:
            if pool.capabilities.shared and not pool.swap(LOCK_KEY, token, after):
                return False
        except (LimitExceeded, StorageError):
            # A full pool must be able to forget, and so must one on an S3 server without compare-and-swap. If the pool
            # is broken, the removal raises its error.
            return True
        token = after
        return True

    def renew() -> None:
        if not swap():
            raise Busy("another program took over the pool's lock for manifests; forget the manifest again")

    with _mutex(pool):
        deadline = time.monotonic() + MAX_WAIT
        while not swap():
            _await_unlocked(pool, deadline)
        try:
            yield renew
        finally:
            if (
                token is not None
                and pool.capabilities.shared
                and same(pool.backend.read([LOCK_KEY])[0], token)
            ):
                pool.delete(LOCK_KEY)


def _await_unlocked(pool: Pool, deadline: float | None = None) -> None:
    """Wait until no other program holds the lock. Raises Busy."""
    seen, since = None, time.monotonic()
    deadline = deadline or since + MAX_WAIT
    while pool.capabilities.shared and (lock := pool.backend.read([LOCK_KEY])[0]) is not None:
        now = time.monotonic()
        if not same(lock, seen):
            seen, since = lock, now
        elif now - since >= LEASE:
            pool.delete(LOCK_KEY)
        if now >= deadline:
            raise Busy(f"other programs have been forgetting manifests for {MAX_WAIT:g} s; try again later")
        time.sleep(_POLL)
