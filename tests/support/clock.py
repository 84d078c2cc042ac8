"""A clock for tests."""

from __future__ import annotations

from laila.system.clock import Clock


class ManualClock(Clock):
    """A clock that changes only when `advance` is called."""

    __slots__ = ("seconds",)

    def __init__(self, seconds: float = 1000.0) -> None:
        self.seconds = seconds

    def now(self) -> float:
        return self.seconds

    def wall(self) -> float:
        return self.seconds

    def advance(self, seconds: float) -> None:
        self.seconds += seconds
