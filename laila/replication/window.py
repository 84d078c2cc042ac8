"""Decides how much of their large values a client or a member keeps in flight to another member, or from it.

Too little leaves a link idle for a round trip after each piece. Too much waits in the buffers of a slow link, and so do
the heartbeats and small writes behind it. The time of a piece does not tell the two apart, but its difference from the
shortest time does: that is how long the piece has queued. Like TCP Vegas, the window keeps this difference small.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from laila.replication import timeouts

MIN_PIECE = 64 << 10
FULL_PIECE = (2 << 20) - MIN_PIECE
"""With the rest of its request, the largest piece fits into a huge page, which is much cheaper to allocate."""
MAX_WINDOW = 16 << 20
"""The most bytes that one transfer has in flight. With its default buffers, Linux's TCP carries no more."""
MAX_REQUESTS = 32
"""The most requests that one transfer has in flight."""
_QUEUEING = 2 * timeouts.TICK
"""The seconds for which a piece may queue."""
_SPACING = timeouts.TICK / 20
"""A transfer may have one request in flight for each such time that a piece takes, but at least two."""
_PIECES = 8
"""The most pieces into which a window is divided. There are more only if the values are smaller."""
_STEP = 4
"""The largest factor by which the window changes in one round trip."""


@dataclass(frozen=True, slots=True, eq=False)
class Flight:
    """A request for `size` bytes. When it was sent, the window was `window`, and `used` bytes of it were in flight."""

    size: int
    sent_at: float
    window: int
    used: int


class Window:
    """The bytes that may be in flight on one route. Its transfers share it, but each may always have one piece.

    It needs no lock: a race between threads only loses one measurement.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._flights: set[Flight] = set()
        self._used_at = -math.inf
        self._size = MIN_PIECE
        self._shortest = 0.0
        self._is_starting = True

    @property
    def piece_size(self) -> int:
        size = self._size
        return min(FULL_PIECE, size // min(_PIECES, self._requests, size // MIN_PIECE))

    def has_capacity(self, requests: int) -> bool:
        """Return whether a transfer that has this many requests in flight may send another."""
        if requests:
            return requests < self._requests and self._in_flight + self.piece_size <= self._size
        if not self._flights and self._now() - self._used_at > timeouts.ANSWER:  # the link may have changed
            self._size = MIN_PIECE
            self._is_starting = True
        return True

    def send(self, size: int) -> Flight:
        flight = Flight(size, self._now(), self._size, min(self._size, self._in_flight + size))
        self._flights.add(flight)
        return flight

    def arrived(self, flight: Flight) -> None:
        """Adapt the window to the time of an answer."""
        self.abandon(flight)
        self._used_at = self._now()
        if flight.size < MIN_PIECE:  # a link sends a small message without the round trip for its credit
            return
        seconds = max(1e-6, self._used_at - flight.sent_at)
        # A smaller window is not possible, so its time is the link's, even if that has been faster before.
        if seconds < self._shortest or flight.window == MIN_PIECE:
            self._shortest = seconds
        queued = seconds - self._shortest
        factor = (self._shortest + _QUEUEING) / seconds
        if queued > _QUEUEING / 2:  # less may be jitter
            self._is_starting = False
        if queued <= _QUEUEING:
            if self._is_starting and queued < _QUEUEING / _STEP:
                factor = _STEP
            size = max(self._size, flight.used * min(factor, _STEP))
        else:
            size = min(self._size, flight.window * max(factor, 1 / _STEP))
        self._size = max(MIN_PIECE, min(int(size), MAX_WINDOW, self._requests * FULL_PIECE))

    def abandon(self, flight: Flight) -> None:
        self._flights.discard(flight)

    @property
    def _requests(self) -> int:
        """Two keep a near link and the disk behind it busy. More would only take memory and the member's tasks."""
        return max(2, min(MAX_REQUESTS, int(self._shortest / _SPACING)))

    @property
    def _in_flight(self) -> int:
        return sum(flight.size for flight in self._flights.copy())
