"""The names by which backends index their records, so that a listing by prefix need not look at the others."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, Mapping

from laila.codec import Encoded
from laila.pools.entries import Origin, origin_of, with_origin
from laila.pools.ids import (
    APPLICATION_ENTRY,
    TABLE_ROW,
    is_random_id,
    split_application_entry,
    split_reference,
)

MAX_NAME = 200
"""Bytes of a name that are indexed. A listing compares the rest itself."""
_KINDS = (b"\xa8constant", b"\xa8variable")
_NIL = 0xC0
_LENGTH_BYTES = {0xD9: 1, 0xDA: 2, 0xDB: 4}  # of msgpack's longer strings
MAX_BLOCK = 1024
_FEW = 16
_SEPARATOR = b"\xfe"  # like 0xFF, it never occurs in UTF-8


def indexed_name(key: str, head: bytes) -> bytes | None:
    """Return the beginning of a record's `listed_name`, or None if no listing by prefix has the record.

    Every write pays for this, so it reads the nickname at its fixed offset instead of parsing the header.
    """
    if "@" in key and split_reference(key)[1]:
        if key.endswith(APPLICATION_ENTRY):  # all of an application's records are found by its name
            application, own_key = split_application_entry(key)
            return (f"{application}/".encode() + (indexed_name(own_key, head) or b""))[:MAX_NAME]
        return key.encode()[:MAX_NAME] if key.endswith(TABLE_ROW) else None
    if len(head) > 10 and (code := head[10]) != _NIL:
        if head[1:10] not in _KINDS:
            if origin_of(head) is not None:  # its suffix has moved the nickname
                return indexed_name(key, with_origin(Encoded(head[: 2 * MAX_NAME]), Origin.DIRECT).head)
        elif 0xA0 < code < 0xC0:
            return head[11 : code - 0xA0 + 11]
        elif code in _LENGTH_BYTES:
            start = 11 + _LENGTH_BYTES[code]
            return head[start : start + min(int.from_bytes(head[11:start]), MAX_NAME)]
    return None if is_random_id(key) else key.encode()[:MAX_NAME]


def has_same_name(old: bytes, new: bytes) -> bool:
    """Whether two heads plainly have the same nickname, or none. This is faster than comparing `indexed_name`."""
    if len(old) <= 10 or not 0xA0 <= old[10] <= 0xC0:  # msgpack's short strings, and nil
        return False
    end = 11 + (old[10] & 0x1F)
    return new[:end] == old[:end]


def name_range(prefix: str) -> tuple[bytes, bytes]:
    """Return the first indexed name that may begin with `prefix`, and one beyond the last."""
    first = prefix.encode(errors="replace")[:MAX_NAME]
    return first, first + b"\xff"


class NameIndex:
    """Keys in the order of their names, in sorted blocks, so that an insertion moves few others. Not thread-safe."""

    def __init__(self) -> None:
        self._blocks: list[list[bytes]] = [[]]
        self._starts: list[bytes] = []
        """The lower bound of each block but the first."""

    def add(self, keys: Iterable[str], records: Mapping[str, Encoded]) -> None:
        """Add those of the keys whose records have a name."""
        items = [
            name + _SEPARATOR + key.encode() for key in keys if (name := indexed_name(key, records[key][0]))
        ]
        items.sort()
        while items:  # the last ones that belong to the same block
            at = bisect_right(self._starts, items[-1])
            first = bisect_left(items, self._starts[at - 1]) if at else 0
            self._merge(at, items[first:])
            del items[first:]

    def _merge(self, at: int, items: list[bytes]) -> None:
        block = self._blocks[at]
        if len(items) < _FEW:
            for item in items:
                insort(block, item)
        else:
            among = slice(bisect_left(block, items[0]), bisect_left(block, items[-1]))
            block[among] = sorted(block[among] + items)
        if len(block) > MAX_BLOCK:
            size = MAX_BLOCK // 2 + 1
            self._blocks[at : at + 1] = [block[start : start + size] for start in range(0, len(block), size)]
            self._starts[at:at] = block[size::size]

    def remove(self, key: str, record: Encoded) -> None:
        if not (name := indexed_name(key, record.head)):
            return
        item = name + _SEPARATOR + key.encode()
        at = bisect_right(self._starts, item)
        block = self._blocks[at]
        del block[bisect_left(block, item) : bisect_right(block, item)]
        if not block and at:
            del self._blocks[at], self._starts[at - 1]

    def keys(self, prefix: str) -> Iterator[str]:
        """Return the keys whose names begin with `prefix`. The index may change while they are iterated."""
        first, end = name_range(prefix)
        blocks = self._blocks[bisect_right(self._starts, first) : bisect_right(self._starts, end) + 1]
        parts = [block[bisect_left(block, first) : bisect_left(block, end)] for block in blocks]
        return (item.rpartition(_SEPARATOR)[2].decode() for part in parts for item in part)
