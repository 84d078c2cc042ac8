"""The clock of a pool's server, as its client knows it. This machine's wall clock plays no part.

Deadlines are compared with the server's clock. Reads carry a reading forward with the monotonic clock, so they cost no
request. A deletion and a manifest's pin each take a new reading, because their order decides who wins.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable

from laila.system.runtime.clock import Clock

MAX_AGE = 10.0
"""Seconds for which a reading is carried forward with the monotonic clock."""


class ServerClock(Clock):
    """An estimate of a server's time.

    `ask` returns the server's Unix time, rounded down by at most `resolution` seconds.
    """

    __slots__ = ("_ask", "_offset", "_read_at", "resolution")
    is_simulated = False
    """Whether a test advances this clock. Then time can pass although nobody has been watching."""

    def __init__(self, ask: Callable[[], float], resolution: float) -> None:
        self._ask = ask
        self.resolution = resolution
        self._offset = 0.0
        self._read_at = -math.inf

    @classmethod
    def of(cls, method: Callable[[], float], resolution: float = 0.0) -> ServerClock:
        """Return the clock for a method of a backend, which the clock does not keep alive."""
        backend = weakref.proxy(method.__self__)  # type: ignore[attr-defined]
        name = method.__name__
        return cls(lambda: float(getattr(backend, name)()), resolution)

    def wall(self) -> float:
        """Estimate the server's time without a request. Before the first reading, it lies decades in the past."""
        return self.now() + self._offset

    def recent(self) -> float:
        """Estimate the server's time from a recent reading. Raises the errors of `ask`."""
        if self.now() - self._read_at > MAX_AGE:
            self.read()
        return self.wall()

    def read(self) -> float:
        """Ask the server for its time. Raises the errors of `ask`."""
        seconds = self._ask()
        now = self.now()  # after the answer, so that a slow one makes the estimate late, never early
        # A rounded reading must not set the estimate back, or an expired entry would return.
        self._offset = min(max(self._offset, seconds - now), seconds + self.resolution - now)
        self._read_at = now
        return seconds
