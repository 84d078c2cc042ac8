"""Slows the clients of a brief trial down while it only waits.

A campaign spends most of its time in delays, outages and restarts. The operations just before and after each event
show the bugs; those in between took half of the processor time, which other copies of the system can use.
"""

from __future__ import annotations

import math
import threading
import time

_FRACTION = 0.4
"""After each operation, a client waits for this fraction of the time since the latest event."""


class Pace:
    """The pace of all clients of one trial. Until `restart` is first called, it slows nobody down. Thread-safe.

    No pause takes more than `longest` seconds.
    """

    def __init__(self, *, slows_down: bool = False, longest: float = 0.6) -> None:
        self._slows_down = slows_down
        self._longest = longest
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
            self._slows_down = False
            self._event_at = math.inf
            self._changed.notify_all()

    def wait(self, now: float) -> None:
        """Hold a client back after an operation, but not beyond the next event. `now` is on the monotonic clock."""
        if (event_at := self._event_at) < now:
            with self._changed:
                seconds = min(self._longest, (now - event_at) * _FRACTION)
                self._changed.wait_for(lambda: self._event_at != event_at, seconds)
