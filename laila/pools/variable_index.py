"""The history of variables in a pool, and the keys that references stand for.

A variable is stored under its id, and each of its versions also under `ID@evolution=N`. The record `ID@index` lists the
numbers as ranges. It is changed first, by compare-and-swap, so it lists at least the versions that exist.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgpack

from laila.codec import Encoded, encode
from laila.common.ids import EVOLUTION, INDEX, TIMESTAMP, resolve_global_id, split_reference
from laila.entries import record_header
from laila.errors import Busy, Corrupt, LimitExceeded

MAX_VERSIONS = 1_000_000
"""Most versions that an index may list."""
_LONGEST_ID = 16_000  # characters; with a selector such an id is still a valid key
_TRIES = 1000


class RecordStore(Protocol):
    """The operations of a pool that its history uses."""

    @property
    def upstream(self) -> RecordStore | None: ...
    def get(self, key: str) -> Encoded | None: ...
    def contains_many(self, keys: Sequence[str]) -> list[bool]: ...
    def swap(self, key: str, before: Encoded | None, after: Encoded) -> bool: ...
    def delete_many(self, keys: Sequence[str]) -> int: ...
    def _get_many(self, keys: Sequence[str]) -> list[Encoded | None]: ...


class VariableIndex:
    """The versions of the variables in one pool, and in those that it reads through to: `pool.index`."""

    def __init__(self, pool: RecordStore) -> None:
        self._pool = pool

    def candidates(self, global_id: str) -> list[str]:
        """The keys of a variable's stored versions, by rising evolution. Raises Corrupt."""
        numbers: set[int] = set()
        pool: RecordStore | None = self._pool
        while pool is not None:  # `get` would leave a copy of the index in front, which soon is out of date
            numbers |= _numbers(global_id, pool._get_many([global_id + INDEX])[0])
            pool = pool.upstream
        keys = _keys(global_id, numbers)
        return [key for key, there in zip(keys, self._pool.contains_many(keys), strict=True) if there]

    def latest(self, global_id: str) -> str | None:
        """The key of the version with the highest evolution, or None."""
        return next(reversed(self.candidates(global_id)), None)

    def resolve(self, references: Sequence[str]) -> list[str | None]:
        """For references that are no keys themselves, the keys that they stand for; None where no record exists."""
        keys = [self._key(reference) for reference in references]
        asked = [key for key in keys if key is not None]
        there = dict(zip(asked, self._pool.contains_many(asked), strict=True)) if asked else {}
        return [key if key is not None and there[key] else None for key in keys]

    def _key(self, reference: str) -> str | None:
        name, selector = split_reference(reference)
        if not selector.startswith((TIMESTAMP, f"{EVOLUTION}-")):
            key = resolve_global_id(reference)
            return None if key == reference else key
        versions = self.candidates(name) or self.candidates(resolve_global_id(name))
        wanted = selector.partition("=")[2]
        if selector.startswith(EVOLUTION):
            return versions[int(wanted)] if 0 < -int(wanted) <= len(versions) else None
        for key in reversed(versions):
            if (record := self._pool.get(key)) is not None and record_header(record).timestamp == wanted:
                return key
        return None

    def add(self, keys: Sequence[str]) -> None:
        """List the versions among these keys, before they are stored. Raises Busy, and the errors of `swap`."""
        new: dict[str, set[int]] = {}
        for global_id, selector in (split_reference(key) for key in keys if "@" in key):
            if (number := selector.removeprefix(EVOLUTION)).isdecimal():
                new.setdefault(global_id, set()).add(int(number))
        for global_id, numbers in new.items():
            if not any(self._added(global_id, numbers) for _ in range(_TRIES)):
                raise Busy(f"too many programs memorize the variable {global_id} at once; try again")

    def _added(self, global_id: str, numbers: set[int]) -> bool:
        before = self._pool._get_many([global_id + INDEX])[0]
        listed = _ranges(global_id, before)
        ranges: list[list[int]] = []
        for first, last in sorted([*listed, *([number, number] for number in numbers)]):
            if ranges and first <= ranges[-1][1] + 1:
                ranges[-1][1] = max(last, ranges[-1][1])
            else:
                ranges.append([first, last])
        if _count(ranges) > MAX_VERSIONS:
            raise LimitExceeded(
                f"the variable {global_id} has {MAX_VERSIONS} versions; forget it, or make it with history=False",
                limit="max_versions", allowed=MAX_VERSIONS, got=_count(ranges),
            )  # fmt: skip
        return ranges == listed or self._pool.swap(
            global_id + INDEX, before, encode(["constant", None, 0, ranges])
        )

    def remove(self, global_ids: Sequence[str]) -> None:
        """Remove the histories of those entries that have one, in this pool only."""
        ids = [one for one in global_ids if len(one) <= _LONGEST_ID]
        for global_id, index in zip(ids, self._pool._get_many([one + INDEX for one in ids]), strict=True):
            if index is not None:
                self._pool.delete_many(_keys(global_id, _numbers(global_id, index)))
                self._pool.delete_many([global_id + INDEX])


def _keys(global_id: str, numbers: set[int]) -> list[str]:
    return [f"{global_id}{EVOLUTION}{number}" for number in sorted(numbers)]


def _numbers(global_id: str, index: Encoded | None) -> set[int]:
    return {number for first, last in _ranges(global_id, index) for number in range(first, last + 1)}


def _count(ranges: list[list[int]]) -> int:
    return sum(last - first + 1 for first, last in ranges)


def _ranges(global_id: str, index: Encoded | None) -> list[list[int]]:
    """The first and last numbers in an index. A peer may have written it, so it is checked."""
    if index is None:
        return []
    try:
        ranges = [[first, last] for first, last in msgpack.unpackb(index.head)[3]]
        valid = all(type(first) is type(last) is int and 0 <= first <= last for first, last in ranges)
    except (ValueError, TypeError, LookupError, msgpack.UnpackException):
        valid = False
    if not valid or _count(ranges) > MAX_VERSIONS:
        raise Corrupt(f"the list of versions of {global_id} is damaged; forget {global_id + INDEX!r}")
    return ranges
