"""A bound on the memory that the unsent answers of all links take outside of the budgets.

Small answers claim no memory in advance, since that would slow every call. Each link has a limit for them, but there
may be thousands of links. So from half of this bound on, more answers claim their memory, and beyond the bound, the
links with the largest backlogs are closed.
"""

from __future__ import annotations

import threading
from typing import Protocol


class Sender(Protocol):
    def backlog(self) -> int:
        """Return the bytes that wait to be sent and that no budget counts."""

    def evict(self) -> None:
        """Close the link, and free its backlog."""


class Backlogs:
    """The last known backlog of each link. Its methods take the locks of links, so hold none."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._lock = threading.Lock()
        self._sizes: dict[Sender, int] = {}
        self._total = 0

    @property
    def crowded(self) -> bool:
        return self._total > self._limit // 2

    def check(self, link: Sender) -> None:
        """Measure a link's backlog, and close links while the total exceeds the limit."""
        self.measure(link)
        if self._total > self._limit:
            sizes = {
                other: self.measure(other) for other in list(self._sizes)
            }  # they may have been sent since
            for largest in sorted(sizes, key=sizes.__getitem__, reverse=True):
                if self._total <= self._limit:
                    break
                largest.evict()

    def measure(self, link: Sender) -> int:
        with self._lock:  # or an older measurement could replace the last one of a closed link
            size = link.backlog()
            self._total += size - self._sizes.pop(link, 0)
            if size:
                self._sizes[link] = size
        return size
