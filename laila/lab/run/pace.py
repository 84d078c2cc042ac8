"""Slows the clients of a brief trial down while it only waits.

A campaign spends most of its time in delays, outages and restarts. The operations just before and after each event
show the bugs; those in between took half of the processor time, which other copies of the system can use.
"""

from __future__ import annotations

import math
import threading
import time

_FRACTION, _LONGEST = 0.5, 0.6
"""A pause is extended to this fraction of the time since the latest event, up to this many seconds."""


class Pace:
    """The pace of all clients of one trial. Until `restart` is first called, it slows nobody down. Thread-safe."""

    def __init__(self, *, slows_down: bool = False) -> None:
        self._slows_down = slows_down
        self._event_at = math.inf
        self._changed = threading.Condition()

    def restart(self) -> None:
        """Note an event. All clients return to their own pace at once, and then slow down again."""
        with self._changed:
            if self._slows_down:
                self._event_at = time.monotonic()
                self._changed.notify_all()

    def end(self) -> None:
        """Leave the clients at their own pace from now on."""
        with self._changed:
            self._slows_down, self._event_at = False, math.inf
            self._changed.notify_all()

    def wait(self, paused_at: float) -> None:
        """Extend a client's pause, which has begun at this time on the monotonic clock."""
        if (event_at := self._event_at) < paused_at:
            ends_at = paused_at + min(_LONGEST, (paused_at - event_at) * _FRACTION)
            with self._changed:
                self._changed.wait_for(lambda: self._event_at != event_at, ends_at - time.monotonic())
