"""Bounds the time for which a slow follower can delay a thrifty leader, which at first asks only a quorum.

These are the hedged requests of Dean and Barroso, "The Tail at Scale" (2013). The delay is fixed, because one that
adapted to recent round trips would also adapt to a follower that slows down.
"""

from __future__ import annotations

import math

from laila.replication import timeouts
from laila.replication.raft.leader import Leader

DELAY = 0.15 * timeouts.TICK
"""Seconds after which a quorum counts as late.

One timer runs at a time, so a request waits for at most twice this many seconds until all followers are asked.
"""


class Hedge:
    """The timer of one leader.

    Attributes:
        deadline: The monotonic time at which `check` must be called again.
    """

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._awaited: tuple[int, int] | None = None
        self.deadline = math.inf

    def check(self, now: float) -> None:
        """Have the leader ask all followers if the quorum is late, and start the timer for later requests."""
        if self._awaited is not None and not self._leader.has_reached(*self._awaited):
            if now < self.deadline:
                return
            self._leader.hedge()
        self._awaited = self._leader.unhedged
        self.deadline = math.inf if self._awaited is None else now + DELAY
