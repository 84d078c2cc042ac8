"""Notices a member that has applied an entry differently, as after a lost write of its disk, or a bug.

Each message has its sender's applied index and hash. A member ignores the messages of one whose hash differs from its
own at that index, so the two form no quorum. The leader then decides who is wrong: the side without a majority.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection

_HASHES = 1 << 16


class Agreement:
    """The hashes of a member's table at its last indexes, and how the other members compare with them.

    Attributes:
        applied: The last index that has a hash.
        differing: The index at which each of these members had another hash, by id.
    """

    def __init__(self, applied: int, hash: int) -> None:
        self._hashes = array("q", bytes(8 * _HASHES))
        self._first = applied
        self.differing: dict[str, int] = {}
        self._agreeing: dict[str, int] = {}
        self.record(applied, hash)

    def record(self, applied: int, hash: int) -> None:
        """Note the hash after the next entry."""
        self._hashes[applied % _HASHES] = hash
        self.applied = applied
        self.hash = hash

    def hash_at(self, index: int) -> int | None:
        known = max(self._first, self.applied - _HASHES + 1) <= index <= self.applied
        return self._hashes[index % _HASHES] if known else None

    def compare(self, id: str, index: int, hash: int) -> bool:
        """Take another member's hash. Return False while it is known to differ."""
        own = self.hash_at(index)
        if own == hash:
            self._agreeing[id] = index
            if self.differing.get(id, index + 1) <= index:
                del self.differing[id]
        elif own is not None:
            self.differing.setdefault(id, index)
        return id not in self.differing

    def is_outvoted(self, voters: Collection[str]) -> bool:
        """Whether a majority differs from this member."""
        return 2 * len(self.differing.keys() & set(voters)) > len(voters)

    def outvoted(self, own: str, voters: Collection[str]) -> list[str]:
        """Return the members that differ from this one, at an index from which on a majority agrees with it."""
        others = [self._agreeing.get(id, -1) for id in voters if id != own and id not in self.differing]
        return [
            id
            for id, index in self.differing.items()
            if 2 * (1 + sum(agreed >= index for agreed in others)) > len(voters)
        ]
