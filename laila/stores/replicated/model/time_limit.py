"""The time remaining for a call to the replicas."""

from __future__ import annotations

import math

from laila.stores.replicated.model.timeouts import Timeouts


class TimeLimit:
    """A limit of `seconds` without progress. A `fixed` limit is a deadline instead: progress does not extend it."""

    __slots__ = ("_progressed_at", "_timeouts", "end", "fixed", "seconds")

    def __init__(self, seconds: float, timeouts: Timeouts, *, fixed: bool = False) -> None:
        self.seconds = seconds
        self.fixed = fixed
        self.end = timeouts.clock.now() + seconds
        """The time at which the call gives up, unless it makes progress first."""
        self._timeouts = timeouts
        self._progressed_at = -math.inf

    @property
    def left(self) -> float:
        """The seconds that remain; never negative."""
        return max(0.0, self.end - self._timeouts.clock.now())

    @property
    def interrupted_transfer(self) -> bool:
        """Whether the deadline passed while a transfer was still making progress."""
        progressed_at = self._timeouts.from_monotonic(self._progressed_at)
        return self.fixed and not self.left and progressed_at > self.end - self._timeouts.recent_progress

    def progressed(self, at: float) -> None:
        """Record that a transfer made progress at this `time.monotonic()` value."""
        if at > self._progressed_at:
            self._progressed_at = at
            self.restart(self._timeouts.from_monotonic(at))

    def restart(self, at: float) -> None:
        """Restart the limit from this clock time, unless it is fixed."""
        if not self.fixed:
            self.end = max(self.end, at + self.seconds)
