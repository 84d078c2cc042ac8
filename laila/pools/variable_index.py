"""The history of variables in a pool, and the keys that references stand for.

A variable is stored under its id, and each of its versions also under `ID@evolution=N`. The record `ID@index` lists the
numbers as ranges. It is changed first, by compare-and-swap, so it lists at least the versions that exist. One
exception: a version that is stored while another program forgets the variable may stay without being listed.

A version is listed as `pending` at first, which has no effect on the others, so a write that fails changes nothing.
Once it is stored, a second swap moves it to `kept`, and the least recently stored versions from there to `surplus`.
That swap also lists the next number as pending, so most writes need only one. Surplus versions are then deleted. The
next write drops them from the index, and adopts pending ones that exist, so a writer that dies leaks nothing.

A manifest pins a version before it reads the index, and a writer changes the index before it looks for pins. So either
the version stays, or the manifest is refused.

The copy under the plain id lets batches, caches and `pool[key]` find the latest version without the index. With
`history=False` it is the only one.

A history keeps the versions that were stored last, not the highest ones. Otherwise an early version that is copied or
restored would be lost as it is written. A variable that was stored without a bound keeps having none.

A variable's index holds its bound, and a record holds only an explicit one. A new `laila.variable` knows nothing of the
stored history, so its default must not replace the bound.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress, islice, pairwise
from typing import NamedTuple, Protocol

import msgpack

from laila.codec import Encoded
from laila.errors import BadValue, Busy, Corrupt, LailaError, LimitExceeded, StorageError
from laila.pools.backend import Backend, after_change, before_change, may_have_run, remove_if
from laila.pools.entries import DEFAULT_HISTORY, MAX_VERSIONS, RecordHeader, record_header, retention_of
from laila.pools.ids import (
    COPY,
    DIGEST,
    EVOLUTION,
    INDEX,
    MAX_ID,
    MAX_NICKNAMES,
    TIMESTAMP,
    may_be_nickname,
    pin_key,
    resolve_global_id,
    split_reference,
)
from laila.pools.lineage import time_of
from laila.system.memory.buffers import uncounted

MAX_PER_CALL = 2 * MAX_VERSIONS
"""The maximum number of versions that one call may process. For a pool in memory the I/O thread does this work."""
_CHUNK = 16
_TOP = 2
"""The highest listed number is usually pending, and the next one is stored."""
_BATCH = 1000
_TRIES = 1000
_CATCH_UP = 1000
"""How many more versions than it stores one call may delete, after the bound was lowered."""
Ranges = list[list[int]]


class Versions(NamedTuple):
    """The content of an index. A version that is listed, but in no other list, is there for a manifest."""

    listed: Ranges
    kept: Ranges
    """The versions within the bound, in the order in which they were stored."""
    surplus: Ranges
    bound: int | None
    """How many versions are kept. None means all, and 0 that only the versions themselves tell."""
    pending: Ranges
    """The versions that may be stored at any moment, or whose writer has not finished."""


class RecordStore(Protocol):
    """The operations of a pool that its history uses."""

    @property
    def backend(self) -> Backend: ...
    @property
    def upstream(self) -> RecordStore | None: ...
    def contains_many(self, keys: Sequence[str]) -> list[bool]: ...
    def delete_many(self, keys: Sequence[str]) -> int: ...


class VariableIndex:
    """The versions of the variables in one pool, and in those that it reads through to: `pool.index`.

    Its methods raise Corrupt for a damaged index, and LimitExceeded for a call on too many versions.
    """

    def __init__(self, pool: RecordStore) -> None:
        self._pool = pool
        self._backend = pool.backend
        self._budget = MAX_PER_CALL

    def candidates(self, global_id: str) -> list[str]:
        """Return the keys of a variable's stored versions, oldest first."""
        self._budget = MAX_PER_CALL
        return list(self._versions(global_id))[::-1]

    def latest(self, global_id: str) -> str | None:
        """The key of the version with the highest evolution, or None."""
        self._budget = MAX_PER_CALL
        return next(self._versions(global_id), None)

    def highest(self, global_id: str, *, other_than: str = "") -> RecordHeader | None:
        """Return the header of the highest version that can be read, or None. One key may be left out."""
        for key in self._versions(global_id, _TOP):
            if key != other_than and (header := self._header(key)) is not None:
                return header
        return None

    def header(self, key: str) -> RecordHeader | None:
        """Return the header of a version, or None if it is absent or cannot be read."""
        return self._header(key) if self._pool.contains_many([key])[0] else None

    def _header(self, key: str) -> RecordHeader | None:
        peek = self._backend.peek([key])[0]
        if peek is not None:
            with suppress(Corrupt):  # a long nickname takes the header beyond a peek
                return record_header(Encoded(peek[0]))
        with suppress(Corrupt):
            if (record := self._record(key)) is not None:
                return record_header(record)
        return None

    def find(
        self, references: Sequence[str], present: Sequence[bool], *, forgetting: bool = False
    ) -> list[str | None]:
        """Return the key for each reference, or None. `present` says which references are keys themselves.

        With `forgetting`, an id that has only a history here also counts, and a manifest's copy has no fallback.
        """
        pairs = list(zip(references, present, strict=True))
        missing = [reference for reference, is_key in pairs if not is_key]
        nicknames = len(pairs) <= MAX_NICKNAMES
        if not nicknames and (name := self._first_nickname(missing)):
            raise LimitExceeded(
                f"a list of more than {MAX_NICKNAMES:,} takes only ids, so split this one: {name!r:.80} is a "
                "nickname",
                limit="max_nicknames", allowed=MAX_NICKNAMES, got=len(pairs),
            )  # fmt: skip
        others = iter(self._resolve(missing, nicknames, forgetting))
        return [reference if is_key else next(others) for reference, is_key in pairs]

    def _first_nickname(self, references: Sequence[str]) -> str | None:
        candidates = filter(may_be_nickname, references)
        while batch := list(islice(candidates, _BATCH)):
            ids = [resolve_global_id(split_reference(reference)[0]) for reference in batch]
            if nickname := next(compress(batch, self._pool.contains_many(ids)), None):
                return nickname
        return None

    def _resolve(self, references: Sequence[str], nicknames: bool, forgetting: bool) -> list[str | None]:
        """Return the keys for references that are not keys themselves, with None where no record exists."""
        choices = [self._candidate_keys(reference, nicknames, forgetting) for reference in references]
        asked = [
            key
            for reference, keys in zip(references, choices, strict=True)
            for key in keys
            if key != reference
        ]
        if forgetting:
            asked += [key + INDEX for keys in choices for key in keys if len(key) <= MAX_ID]
        present = set(compress(asked, self._pool.contains_many(asked))) if asked else set()
        return [
            next((key for key in keys if key in present or key + INDEX in present), None) for keys in choices
        ]

    def _candidate_keys(self, reference: str, nicknames: bool, forgetting: bool) -> list[str]:
        name, selector = split_reference(reference)
        if selector.startswith((DIGEST, COPY)):
            # A pool that was copied key by key has no copies. The reader verifies the digest.
            return [] if forgetting and selector.startswith(COPY) else [name]
        names = list(dict.fromkeys((name, resolve_global_id(name)))) if nicknames else [name]
        if not selector.startswith((TIMESTAMP, f"{EVOLUTION}-")):
            return [name + selector for name in names]
        wanted = selector.partition("=")[2]
        for global_id in names:
            versions = self._versions(global_id)
            if selector.startswith(TIMESTAMP):
                matches = (key for key in versions if self._timestamp(key) == time_of(wanted))
            elif not forgetting and self._is_replaced(global_id):
                continue
            else:
                matches = (key for back, key in enumerate(versions, 1) if back == -int(wanted))
            if key := next(matches, None):
                return [key]
        return []

    def _is_replaced(self, global_id: str) -> bool:
        """Whether an entry without a history was stored after a variable, whose versions are then not the latest."""
        header = self._header(global_id)
        return header is not None and not isinstance(header.timestamp, str)

    def _records(self, key: str) -> Iterator[Encoded]:
        """Yield a key's records along the upstream chain. `get` would cache them, and a cached index goes stale."""
        pool: RecordStore | None = self._pool
        while pool is not None:
            yield from filter(None, pool.backend.read([key]))
            pool = pool.upstream

    def _record(self, key: str) -> Encoded | None:
        with uncounted():  # the record is not part of an answer
            return next(self._records(key), None)

    def _timestamp(self, key: str) -> float | str | None:
        record = self._record(key)
        timestamp = None if record is None else record_header(record).timestamp
        return time_of(timestamp) if isinstance(timestamp, str) else timestamp

    def _versions(self, global_id: str, chunk: int = _CHUNK) -> Iterator[str]:
        """The keys of the stored versions, the highest first. `chunk` of them are looked for at a time."""
        indexes = self._records(global_id + INDEX) if len(global_id) <= MAX_ID else ()
        listed = self._keys(
            global_id, _merged(span for index in indexes for span in self._parse(global_id, index).listed)
        )
        while keys := list(islice(listed, chunk)):
            yield from compress(keys, self._pool.contains_many(keys))

    def _keys(self, global_id: str, ranges: Ranges) -> Iterator[str]:
        for first, last in reversed(ranges):
            for number in range(last, first - 1, -1):
                self._charge(1)
                yield f"{global_id}{EVOLUTION}{number}"

    @contextmanager
    def storing(self, items: Mapping[str, Encoded]) -> Iterator[None]:
        """List the versions among these records, which the block stores, and then delete those beyond the bound.

        Raises Busy, and the errors of `swap`.
        """
        numbered = self._numbers(items)
        announced: dict[str, list[int]] = {}
        try:
            with before_change():
                for global_id, keys in numbered.items():
                    self._change(global_id, partial(self._announcing, global_id, keys, announced))
            yield
        except LailaError as error:
            if not may_have_run(error):
                self._retract(announced)
            raise
        self._budget = MAX_PER_CALL
        with after_change(self._backend):
            for global_id, keys in numbered.items():
                bound = retention_of(items[keys[max(keys)]]).history
                versions = self._change(global_id, partial(self._with, global_id, sorted(keys), bound))
                if surplus := self._unpinned(list(self._keys(global_id, versions.surplus))):
                    self._pool.delete_many(surplus)

    def _announcing(
        self, global_id: str, numbers: Iterable[int], announced: dict[str, list[int]], versions: Versions
    ) -> Versions:
        """Return the index with these versions as pending, unless they exist. Note the new ones in `announced`."""
        check_id(global_id)
        new = [number for number in numbers if not _has(versions.listed, number)]
        surplus = _ranges(number for number in numbers if _has(versions.surplus, number))
        new += self._by_presence(global_id, surplus)[1]
        if not new:
            return versions
        announced[global_id] = new
        return versions._replace(
            listed=_merged(versions.listed + _ranges(new)),
            surplus=_without(versions.surplus, new),
            pending=_merged([*versions.pending, *_ranges(new)]),
        )

    def _retract(self, announced: Mapping[str, list[int]]) -> None:
        """Take back what `_announcing` has listed for a failed write. If this fails too, the next write does it."""

        def retracting(global_id: str, versions: Versions) -> Versions:
            pending = _ranges(number for number in announced[global_id] if _has(versions.pending, number))
            return _discarded(self._by_presence(global_id, pending)[1], versions)

        with suppress(LailaError):
            for global_id in announced:
                self._change(global_id, partial(retracting, global_id))
                self._remove_if_empty(global_id)

    def _by_presence(self, global_id: str, ranges: Ranges) -> tuple[list[int], list[int]]:
        """Return the numbers of those versions that exist, and of the others."""
        if not ranges:
            return [], []
        keys = list(self._keys(global_id, ranges))
        present = set(compress(keys, self._backend.find(keys)))
        return sorted(map(_number, present)), [_number(key) for key in keys if key not in present]

    def _with(self, global_id: str, numbers: list[int], bound: int | None, versions: Versions) -> Versions:
        """Return the index after these versions were stored. If `bound` is True, the stored one applies."""
        if bound is True:
            bound = self._stored_bound(global_id, versions)
        undeleted, deleted = self._by_presence(global_id, _without(versions.surplus, numbers))
        adopted, abandoned = self._by_presence(global_id, _without(versions.pending, numbers))
        unpinned = _ranges(map(_number, self._unpinned(list(self._keys(global_id, _ranges(undeleted))))))
        added = _ranges(adopted + numbers)
        recent = _joined([*_without(versions.kept, adopted + numbers), *added])
        excess = 0 if bound is None else min(_count(recent) - bound, len(added) + _CATCH_UP)
        surplus, kept = _split(recent, excess)
        listed = _merged([*_without(versions.listed, deleted + abandoned), *added])
        following = numbers[-1] + 1
        pending = [] if _has(listed, following) else _ranges([following])
        return Versions(_merged(listed + pending), kept, _merged(unpinned + surplus), bound, pending)

    def _stored_bound(self, global_id: str, versions: Versions) -> int | None:
        if versions.bound != 0:
            return versions.bound
        for key in self._keys(global_id, versions.kept):
            if (record := self._record(key)) and (bound := retention_of(record).history) is not True:
                return bound
        return DEFAULT_HISTORY

    def _unpinned(self, keys: list[str]) -> list[str]:
        pinned = self._backend.find([str(pin_key(key)) for key in keys]) if keys else []
        return [key for key, is_pinned in zip(keys, pinned, strict=True) if not is_pinned]

    def beyond_bound(self, keys: Iterable[str]) -> list[str]:
        """Return the versions among these keys that are listed here, but which only a manifest can keep."""
        surplus = []
        for global_id, by_number in self._numbers(keys).items():
            versions = self._read(global_id)[1]
            listed = versions.listed
            kept = _merged([*versions.kept, *versions.pending])
            surplus += [
                key
                for evolution, key in by_number.items()
                if _has(listed, evolution) and not _has(kept, evolution)
            ]
        return surplus

    def release(self, keys: Iterable[str]) -> None:
        """Mark these versions as surplus if only a manifest kept them. Their variable's next write deletes them."""
        for global_id, numbers in self._numbers(self.beyond_bound(keys)).items():
            self._tidy(global_id, partial(_released, list(numbers)))

    def include(self, keys: Iterable[str]) -> None:
        """List the versions among these keys, before a restore writes them, as the least recently stored ones."""
        self._budget = MAX_PER_CALL
        for global_id, numbers in self._numbers(keys).items():
            self._change(global_id, partial(_included, list(numbers)))

    def prune(self, global_id: str, keep: Collection[str]) -> None:
        """Remove the versions of a variable that no manifest names, except the keys to `keep`."""
        self._budget = MAX_PER_CALL
        keys = self._unpinned([key for key in self.listed_keys([global_id]) if key not in keep])
        self._pool.delete_many(keys)
        self.discard(keys)

    def discard(self, keys: Sequence[str]) -> None:
        """Remove the deleted versions among these keys from the index, and the index itself with the last one.

        Raises the same errors as `storing`.
        """
        for global_id, numbers in self._numbers(keys).items():
            self._tidy(global_id, partial(_discarded, list(numbers)))
            if stored_again := self._by_presence(global_id, _ranges(numbers))[0]:
                self._change(global_id, partial(self._with, global_id, stored_again, True))
            self._remove_if_empty(global_id)

    def _tidy(self, global_id: str, change: Callable[[Versions], Versions]) -> None:
        """Change the index during a removal, unless the disk is full: it may list more than exists."""
        try:
            self._change(global_id, change)
        except StorageError as error:
            if error.reason not in ("ENOSPC", "EDQUOT"):
                raise

    def _remove_if_empty(self, global_id: str) -> None:
        index, versions = self._read(global_id)
        if index is not None and not versions.kept and not self._by_presence(global_id, versions.listed)[0]:
            remove_if(self._backend, global_id + INDEX, index)

    def _numbers(self, keys: Iterable[str]) -> dict[str, dict[int, str]]:
        """Return the keys of versions, by the id of their variable and by their number."""
        numbered: dict[str, dict[int, str]] = {}
        for global_id, selector in (split_reference(key) for key in keys if "@" in key):
            if (number := selector.removeprefix(EVOLUTION)).isdecimal():
                self._charge(1)
                numbered.setdefault(global_id, {})[int(number)] = global_id + selector
        return numbered

    def _change(self, global_id: str, change: Callable[[Versions], Versions]) -> Versions:
        for _ in range(_TRIES):
            index, before = self._read(global_id)
            if (after := change(before)) == before:
                return after
            if after.listed:
                check_id(global_id)
            if (count := _held(after)) > MAX_VERSIONS:
                raise LimitExceeded(
                    f"the variable {global_id} has {MAX_VERSIONS} versions; forget it, or give it a lower history=",
                    limit="max_versions", allowed=MAX_VERSIONS, got=count,
                )  # fmt: skip
            record = Encoded(msgpack.packb(["constant", None, 0, *after[:3], [after.bound, after.pending]]))
            if self._backend.swap(global_id + INDEX, index, record):
                return after
        raise Busy(f"too many processes are changing the variable {global_id} at once; try again")

    def _read(self, global_id: str) -> tuple[Encoded | None, Versions]:
        index = self._backend.read([global_id + INDEX])[0]
        return index, Versions([], [], [], 0, []) if index is None else self._parse(global_id, index)

    def listed_keys(self, global_ids: Iterable[str]) -> list[str]:
        """Return the keys of all versions that these entries may have in this pool."""
        return [key for name, ranges in self._listed(global_ids).items() for key in self._keys(name, ranges)]

    def _listed(self, global_ids: Iterable[str]) -> dict[str, Ranges]:
        ids = list({global_id for global_id in global_ids if len(global_id) <= MAX_ID})
        indexes = zip(ids, self._backend.read([entry_id + INDEX for entry_id in ids]), strict=True)
        return {
            global_id: self._parse(global_id, index).listed
            for global_id, index in indexes
            if index is not None
        }

    def remove(self, global_ids: Sequence[str]) -> bool:
        """Remove the histories of those entries that have one, in this pool only. Return whether any had."""
        if listed := self._listed(global_ids):
            self._pool.delete_many(
                [key for global_id, ranges in listed.items() for key in self._keys(global_id, ranges)]
            )
            with after_change(self._backend):
                self._pool.delete_many([global_id + INDEX for global_id in listed])
        return bool(listed)

    def _parse(self, global_id: str, index: Encoded) -> Versions:
        """Read an index. A peer may have written it, so it is checked."""
        self._charge(len(index.head) // 16)
        try:
            # With an eighth field, the record would count as one that expires.
            listed, kept, surplus, (bound, pending) = msgpack.unpackb(index.head)[3:]
            versions = Versions(
                _merged(_checked(listed)),
                _checked(kept),
                _checked(surplus),
                bound,
                _merged(_checked(pending)),
            )
            valid = _held(versions) <= MAX_VERSIONS
            valid = valid and (bound is None or (type(bound) is int and bound >= 0))
        except ValueError, TypeError, LookupError, msgpack.UnpackException:
            valid = False
        if not valid:
            raise Corrupt(f"the list of versions of {global_id} is damaged; forget {global_id + INDEX!r}")
        return versions

    def _charge(self, versions: int) -> None:
        self._budget -= versions
        if self._budget < 0:
            raise LimitExceeded(
                f"this call works on more than {MAX_PER_CALL} versions of variables; name fewer variables in one call",
                limit="max_versions", allowed=MAX_PER_CALL, got=MAX_PER_CALL - self._budget,
            )  # fmt: skip


def check_id(global_id: str) -> None:
    if len(global_id) > MAX_ID:
        raise BadValue(f"a variable with a history has an id of at most {MAX_ID} characters")


def _checked(pairs: Iterable[list[int]]) -> Ranges:
    ranges = [[first, last] for first, last in pairs]
    valid = all(type(first) is type(last) is int and 0 <= first <= last for first, last in ranges)
    if not valid or _count(ranges) > 2 * MAX_VERSIONS:
        raise ValueError
    return ranges


def _number(key: str) -> int:
    return int(key.rpartition("=")[2])


def _ranges(numbers: Iterable[int]) -> Ranges:
    return [[number, number] for number in numbers]


def _held(versions: Versions) -> int:
    return _count(versions.listed) - _count(versions.surplus) - _count(versions.pending)


def _discarded(numbers: list[int], versions: Versions) -> Versions:
    listed, kept, surplus = (_without(ranges, numbers) for ranges in versions[:3])
    return Versions(listed, kept, surplus, versions.bound, _without(versions.pending, numbers))


def _included(numbers: list[int], versions: Versions) -> Versions:
    kept = _merged(versions.kept)
    added = _merged([number, number] for number in numbers if not _has(kept, number))
    surplus = _without(versions.surplus, numbers)
    pending = _without(versions.pending, numbers)
    return Versions(_merged(versions.listed + added), added + versions.kept, surplus, versions.bound, pending)


def _released(numbers: list[int], versions: Versions) -> Versions:
    kept = _merged(versions.kept)
    released = [[number, number] for number in numbers if not _has(kept, number)]
    return versions._replace(surplus=_merged(versions.surplus + released))


def _merged(ranges: Iterable[list[int]]) -> Ranges:
    return _joined(sorted(ranges))


def _joined(ranges: Ranges) -> Ranges:
    """Join each range with the one before it if it continues that one."""
    joined: Ranges = []
    for first, last in ranges:
        if joined and joined[-1][0] <= first <= joined[-1][1] + 1:
            joined[-1][1] = max(last, joined[-1][1])
        else:
            joined.append([first, last])
    return joined


def _split(ranges: Ranges, count: int) -> tuple[Ranges, Ranges]:
    """Return the first `count` numbers, and the others."""
    front = []
    back = []
    for first, last in ranges:
        cut = min(first + max(count, 0), last + 1)
        count -= cut - first
        if first < cut:
            front.append([first, cut - 1])
        if cut <= last:
            back.append([cut, last])
    return front, back


def _has(merged: Ranges, number: int) -> bool:
    at = bisect_left(merged, [number + 1])
    return at > 0 and number <= merged[at - 1][1]


def _without(ranges: Ranges, numbers: list[int]) -> Ranges:
    gone = sorted(numbers)
    kept = []
    for first, last in ranges:
        inside = gone[bisect_left(gone, first) : bisect_right(gone, last)]
        if not inside:
            kept.append([first, last])
            continue
        edges = pairwise([first - 1, *inside, last + 1])
        kept += [[before + 1, after - 1] for before, after in edges if after - before > 1]
    return kept


def _count(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)
