"""A budget of memory that the calls of all links and pools share, and that none of them can use up.

The calls of one link on one pool get three quarters of it, and those of one link or one pool seven eighths. A larger
call counts as three quarters, so the rest stays available beside it. Transfers of files keep their memory for minutes,
so those of one pool get only half, and a quarter on one link.

A claim that fits overtakes one that does not. Together, such claims leave room for the one that they have overtaken,
which is therefore granted once the earlier ones are released.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass

_Share = Hashable
_ALL = "all"


@dataclass(slots=True, eq=False)
class MemoryClaim:
    """The memory of one call. `shares` has the size of each share that it counts in, from the smallest."""

    budget: MemoryBudget
    number: int
    size: int
    shares: dict[_Share, int]

    def release(self) -> None:
        """Give the memory back. Idempotent."""
        self.budget.resize(self, 0)


@dataclass(frozen=True, slots=True)
class _Waiter:
    claim: MemoryClaim
    use: Callable[[MemoryClaim], bool]
    wanted: Callable[[], bool]


class MemoryBudget:
    """Grants claims on `size` bytes. Every method may call the `use` of any claim, so hold no lock."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._largest = size - size // 4
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._granted: set[MemoryClaim] = set()
        self._used: dict[_Share, int] = {}
        self._waiting: dict[Hashable, deque[_Waiter]] = {}
        """The claims that wait. Similar ones queue together, so that only the first of them has to be examined."""

    @property
    def used(self) -> int:
        return self._used.get(_ALL, 0)

    def ask(
        self,
        size: int,
        link: Hashable,
        pool: Hashable | None,
        use: Callable[[MemoryClaim], bool],
        wanted: Callable[[], bool],
        *,
        is_file: bool = False,
    ) -> None:
        """Call `use` as soon as there is capacity; it returns whether it took the memory. `pool` is None if unknown.

        The claim is dropped once `wanted`, which must take no lock, returns False.
        """
        claim = self._claim(size, link, pool)
        if is_file and size <= self.size // 4:
            claim.shares = {
                ("files", link, pool): self.size // 4,
                ("files", pool): self.size // 2,
                **claim.shares,
            }
        with self._lock:
            queue = self._waiting.setdefault((link, pool, size.bit_length(), is_file), deque())
            queue.append(_Waiter(claim, use, wanted))
        self.serve()

    def take(self, size: int, link: Hashable, pool: Hashable | None) -> MemoryClaim | None:
        """Return a granted claim, or None if it would have to wait."""
        claim = self._claim(size, link, pool)
        with self._lock:
            blocked: dict[_Share, MemoryClaim] = {}
            for _, waiter in self._heads():
                self._admits(waiter.claim, blocked)
            if not self._admits(claim, blocked):
                return None
            self._grant(claim)
        return claim

    def resize(self, claim: MemoryClaim, size: int) -> bool:
        """Change the size of a granted claim, and return whether there was capacity for that."""
        with self._lock:
            resized = self._resize(claim, min(size, self._largest))
        self.serve()
        return resized

    def serve(self) -> None:
        """Grant the waiting claims that fit."""
        while (waiter := self._grant_next()) is not None:
            if not waiter.use(waiter.claim):
                with self._lock:
                    self._resize(waiter.claim, 0)

    def _claim(self, size: int, link: Hashable, pool: Hashable | None) -> MemoryClaim:
        most = self.size - self.size // 8
        shares: dict[_Share, int] = {("link", link): most, _ALL: self.size}
        if pool is not None:
            shares = {("both", link, pool): self._largest, ("pool", pool): most, **shares}
        return MemoryClaim(self, next(self._numbers), min(size, self._largest), shares)

    def _grant_next(self) -> _Waiter | None:
        with self._lock:
            blocked: dict[_Share, MemoryClaim] = {}
            for key, waiter in self._heads():
                if self._admits(waiter.claim, blocked):
                    self._waiting[key].popleft()
                    self._grant(waiter.claim)
                    return waiter
        return None

    def _heads(self) -> list[tuple[Hashable, _Waiter]]:
        """Return the key and the first waiter of each queue, oldest first."""
        heads = []
        for key, queue in self._waiting.copy().items():
            while queue and not queue[0].wanted():
                queue.popleft()
            if queue:
                heads.append((key, queue[0]))
            else:
                del self._waiting[key]
        return sorted(heads, key=lambda head: head[1].claim.number)

    def _admits(self, claim: MemoryClaim, blocked: dict[_Share, MemoryClaim]) -> bool:
        """Return whether a claim may be granted. `blocked` collects the oldest waiting claim of each share.

        A claim that waits for a small share keeps no capacity free in the larger ones, because its pool may be stuck.
        """
        for share, limit in claim.shares.items():
            oldest = blocked.setdefault(share, claim)
            if self._used.get(share, 0) + claim.size > limit:
                return False
            if oldest is not claim and self._overtaking(oldest, share) + claim.size + oldest.size > limit:
                return False
        return True

    def _overtaking(self, waiting: MemoryClaim, share: _Share) -> int:
        return sum(one.size for one in self._granted if one.number > waiting.number and share in one.shares)

    def _grant(self, claim: MemoryClaim) -> None:
        self._granted.add(claim)
        self._count(claim, claim.size)

    def _resize(self, claim: MemoryClaim, size: int) -> bool:
        growth = size - claim.size
        if any(self._used.get(share, 0) + growth > limit for share, limit in claim.shares.items()):
            return False
        self._count(claim, growth)
        claim.size = size
        if not size:
            self._granted.discard(claim)
        return True

    def _count(self, claim: MemoryClaim, growth: int) -> None:
        for share in claim.shares:
            self._used[share] = self._used.get(share, 0) + growth
            if not self._used[share]:
                del self._used[share]
