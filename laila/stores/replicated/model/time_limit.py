"""The time that a call to the replicas has left."""

from __future__ import annotations

import math
import time

_RECENTLY = 3.0
"""Seconds since its last progress within which a transfer counts as under way. Links report twice a second."""


class TimeLimit:
    """A limit of `seconds` without progress. A `fixed` one is a deadline instead: progress does not move it."""

    __slots__ = ("_progressed_at", "end", "fixed", "seconds")

    def __init__(self, seconds: float, *, fixed: bool = False) -> None:
        self.seconds = seconds
        self.fixed = fixed
        self.end = time.monotonic() + seconds
        """The monotonic time at which the call gives up, unless it makes progress before."""
        self._progressed_at = -math.inf

    @property
    def left(self) -> float:
        """Seconds until the end; 0 after it."""
        return max(0.0, self.end - time.monotonic())

    @property
    def interrupted_transfer(self) -> bool:
        """Whether the time ran out although a transfer was making progress."""
        return self.fixed and not self.left and self._progressed_at > self.end - _RECENTLY

    def progressed(self, at: float) -> None:
        """Record the progress of a transfer at this monotonic time."""
        if at > self._progressed_at:
            self._progressed_at = at
            self.restart(at)

    def restart(self, at: float) -> None:
        """Count the seconds from this monotonic time on, unless the limit is fixed."""
        if not self.fixed:
            self.end = max(self.end, at + self.seconds)
