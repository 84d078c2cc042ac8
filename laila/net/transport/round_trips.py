"""The round trips of a link: how long its bytes wait in buffers that neither end can see.

A tunnel such as `ssh -L` buffers several megabytes at once, and forwards them at the speed of the line. A request that
has left this process may then be in transit for minutes, and so may its answer. A ping waits in the same buffers.
"""

from __future__ import annotations

import math

_MARGIN = 2
"""A request may wait for this many of the longest round trips: the buffers may fill further behind a ping."""


class RoundTrips:
    """Measures one ping at a time, in monotonic seconds. A long round trip is remembered for `keep` seconds."""

    __slots__ = ("_keep", "_longest", "_longest_at", "last", "sent_at")

    def __init__(self, keep: float) -> None:
        self.last: float | None = None
        """The duration of the latest round trip."""
        self.sent_at: float | None = None
        """When the oldest ping without an answer was sent."""
        self._keep = keep
        self._longest = 0.0
        self._longest_at = -math.inf

    def sent(self, now: float) -> None:
        if self.sent_at is None:
            self.sent_at = now

    def answered(self, sent_at: float, now: float) -> None:
        self.last = max(0.0, now - sent_at)
        if self.sent_at is not None and sent_at >= self.sent_at:
            self.sent_at = None
        if self.last >= self._remembered(now):
            self._longest = self.last
            self._longest_at = now

    def delay(self, now: float, last_contact: float) -> float:
        """Return the seconds that a request and its answer may spend in transit.

        An unanswered ping counts only up to the last bytes received, so a silent peer gets no extra time.
        """
        waited = 0.0 if self.sent_at is None else last_contact - self.sent_at
        return _MARGIN * max(self._remembered(now), waited)

    def _remembered(self, now: float) -> float:
        return self._longest if now - self._longest_at < self._keep + _MARGIN * self._longest else 0.0
