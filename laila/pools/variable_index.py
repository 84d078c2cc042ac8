"""The history of variables in a pool, and the keys that references stand for.

A variable is stored under its id, and each of its versions also under `ID@evolution=N`. The record `ID@index` lists the
numbers as ranges. It is changed first, by compare-and-swap, so it lists at least the versions that exist. One
exception: a version that is stored while another program forgets the variable may stay without being listed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, islice, pairwise
from typing import Protocol

import msgpack

from laila.codec import Encoded, encode
from laila.common.buffers import counted
from laila.common.ids import (
    COPY,
    DIGEST,
    EVOLUTION,
    INDEX,
    MAX_NICKNAMES,
    TIMESTAMP,
    resolve_global_id,
    split_reference,
)
from laila.entries import record_header
from laila.errors import BadValue, Busy, Corrupt, LimitExceeded

MAX_VERSIONS = 100_000
"""The maximum number of versions in an index."""
MAX_ID = 255
"""The maximum number of characters in the id of a variable with a history."""
_PER_CALL = 2 * MAX_VERSIONS
"""The maximum number of versions that one call may process. For a pool in memory the I/O thread does this work."""
_CHUNK = 16
_TRIES = 1000
Ranges = list[list[int]]
Change = Callable[[Ranges, list[int]], Ranges]


class RecordStore(Protocol):
    """The operations of a pool that its history uses."""

    @property
    def upstream(self) -> RecordStore | None: ...
    def contains_many(self, keys: Sequence[str]) -> list[bool]: ...
    def swap(self, key: str, before: Encoded | None, after: Encoded) -> bool: ...
    def delete_many(self, keys: Sequence[str]) -> int: ...
    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]: ...


class VariableIndex:
    """The versions of the variables in one pool, and in those that it reads through to: `pool.index`.

    Its methods raise Corrupt for a damaged index, and LimitExceeded for a call on too many versions.
    """

    def __init__(self, pool: RecordStore) -> None:
        self._pool = pool
        self._budget = _PER_CALL

    def candidates(self, global_id: str) -> list[str]:
        """Return the keys of a variable's stored versions, oldest first."""
        self._budget = _PER_CALL
        return list(self._versions(global_id))[::-1]

    def latest(self, global_id: str) -> str | None:
        """The key of the version with the highest evolution, or None."""
        self._budget = _PER_CALL
        return next(self._versions(global_id), None)

    def find(
        self, references: Sequence[str], present: Sequence[bool], *, forgetting: bool = False
    ) -> list[str | None]:
        """Return the key for each reference, or None. `present` says which references are keys themselves.

        With `forgetting`, an id that has only a history here also counts, and a manifest's copy has no fallback.
        """
        pairs = list(zip(references, present, strict=True))
        missing = [one for one, is_key in pairs if not is_key]
        others = iter(self._resolve(missing, len(pairs) <= MAX_NICKNAMES, forgetting))
        return [one if is_key else next(others) for one, is_key in pairs]

    def _resolve(self, references: Sequence[str], nicknames: bool, forgetting: bool) -> list[str | None]:
        """Return the keys for references that are not keys themselves, with None where no record exists."""
        choices = [self._candidate_keys(reference, nicknames, forgetting) for reference in references]
        asked = [key for one, keys in zip(references, choices, strict=True) for key in keys if key != one]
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
        for versions in map(self._versions, names):
            if selector.startswith(TIMESTAMP):
                found = (key for key in versions if self._timestamp(key) == wanted)
            else:
                found = (key for back, key in enumerate(versions, 1) if back == -int(wanted))
            if key := next(found, None):
                return [key]
        return []

    def _records(self, key: str) -> Iterator[Encoded]:
        """Yield a key's records along the upstream chain. `get` would cache them, and a cached index goes stale."""
        pool: RecordStore | None = self._pool
        while pool is not None:
            yield from filter(None, pool._get_many([key]))
            pool = pool.upstream

    def _timestamp(self, key: str) -> str | None:
        with counted(lambda _: None, lambda _: None):  # the record is not part of an answer
            record = next(self._records(key), None)
        return None if record is None else record_header(record).timestamp

    def _versions(self, global_id: str) -> Iterator[str]:
        """The keys of the stored versions, the highest first."""
        indexes = self._records(global_id + INDEX) if len(global_id) <= MAX_ID else ()
        listed = self._keys(
            global_id, _merged(one for index in indexes for one in self._ranges(global_id, index))
        )
        while keys := list(islice(listed, _CHUNK)):
            yield from compress(keys, self._pool.contains_many(keys))

    def _keys(self, global_id: str, ranges: Ranges) -> Iterator[str]:
        for first, last in reversed(ranges):
            for number in range(last, first - 1, -1):
                self._charge(1)
                yield f"{global_id}{EVOLUTION}{number}"

    def add(self, keys: Sequence[str]) -> None:
        """List the versions among these keys, before they are stored. Raises Busy, and the errors of `swap`."""
        self._change(keys, lambda listed, numbers: _merged([*listed, *([one, one] for one in numbers)]))

    def discard(self, keys: Sequence[str]) -> None:
        """Remove the versions among these keys from the index, after they were deleted.

        Raises the same errors as `add`.
        """
        self._change(keys, _without)

    def _change(self, keys: Sequence[str], change: Change) -> None:
        found: dict[str, list[int]] = {}
        for global_id, selector in (split_reference(key) for key in keys if "@" in key):
            if (number := selector.removeprefix(EVOLUTION)).isdecimal():
                self._charge(1)
                found.setdefault(global_id, []).append(int(number))
        for global_id, numbers in found.items():
            if not any(self._changed(global_id, numbers, change) for _ in range(_TRIES)):
                raise Busy(f"too many processes are changing the variable {global_id} at once; try again")

    def _changed(self, global_id: str, numbers: list[int], change: Change) -> bool:
        before = self._pool._get_many([global_id + INDEX])[0]
        listed = [] if before is None else self._ranges(global_id, before)
        ranges = change(listed, numbers)
        if ranges:
            check_id(global_id)
        if _count(ranges) > MAX_VERSIONS:
            raise LimitExceeded(
                f"the variable {global_id} has {MAX_VERSIONS} versions; forget it, or make it with history=False",
                limit="max_versions", allowed=MAX_VERSIONS, got=_count(ranges),
            )  # fmt: skip
        after = encode(["constant", None, 0, ranges])
        return ranges == listed or self._pool.swap(global_id + INDEX, before, after)

    def remove(self, global_ids: Sequence[str]) -> None:
        """Remove the histories of those entries that have one, in this pool only."""
        ids = list({one for one in global_ids if len(one) <= MAX_ID})
        indexes = zip(ids, self._pool._get_many([one + INDEX for one in ids]), strict=True)
        found = {one: self._ranges(one, index) for one, index in indexes if index is not None}
        if found:
            self._pool.delete_many([key for one, ranges in found.items() for key in self._keys(one, ranges)])
            self._pool.delete_many([one + INDEX for one in found])

    def _ranges(self, global_id: str, index: Encoded) -> Ranges:
        """The first and last numbers in an index. A peer may have written it, so it is checked."""
        self._charge(len(index.head) // 8)
        try:
            ranges = [[first, last] for first, last in msgpack.unpackb(index.head)[3]]
            valid = all(type(first) is type(last) is int and 0 <= first <= last for first, last in ranges)
        except (ValueError, TypeError, LookupError, msgpack.UnpackException):
            valid = False
        if not valid or _count(ranges) > MAX_VERSIONS:
            raise Corrupt(f"the list of versions of {global_id} is damaged; forget {global_id + INDEX!r}")
        return _merged(ranges)

    def _charge(self, versions: int) -> None:
        self._budget -= versions
        if self._budget < 0:
            raise LimitExceeded(
                f"this call works on more than {_PER_CALL} versions of variables; name fewer variables in one call",
                limit="max_versions", allowed=_PER_CALL, got=_PER_CALL - self._budget,
            )  # fmt: skip


def check_id(global_id: str) -> None:
    if len(global_id) > MAX_ID:
        raise BadValue(f"a variable with a history has an id of at most {MAX_ID} characters")


def _merged(ranges: Iterable[list[int]]) -> Ranges:
    merged: Ranges = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1][1] = max(last, merged[-1][1])
        else:
            merged.append([first, last])
    return merged


def _without(ranges: Ranges, numbers: list[int]) -> Ranges:
    gone, kept = sorted(numbers), []
    for first, last in ranges:
        inside = gone[bisect_left(gone, first) : bisect_right(gone, last)]
        edges = pairwise([first - 1, *inside, last + 1])
        kept += [[before + 1, after - 1] for before, after in edges if after - before > 1]
    return kept


def _count(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)
