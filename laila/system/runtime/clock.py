"""Clocks: code that waits takes a Clock, so that tests can pass one that they advance themselves."""

from __future__ import annotations

import queue
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from laila.system.runtime.mutex import Condition

NEGLIGIBLE = 0.02
"""A measurement that takes less than this many seconds needs no pause."""
PAUSE_FACTOR = 20
"""Repeated work pauses for this many times its duration."""

# On macOS, CLOCK_MONOTONIC keeps running while the machine sleeps; `time.monotonic` does not.
_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class Clock:
    """The system's clocks, and the ways to wait for them.

    A timeout is measured by a clock only if the event, condition or queue comes from that clock:

        changed = clock.condition()
        with changed:
            changed.wait_for(lambda: closed, ttl / 3)
    """

    __slots__ = ()

    def now(self) -> float:
        """Monotonic seconds. Only differences are meaningful."""
        return time.monotonic()

    def wall(self) -> float:
        """Seconds since the epoch, for logs and pages."""
        return time.time()

    def boot(self) -> float:
        """Monotonic seconds that keep advancing while the machine is suspended, as a server's lease does."""
        return time.clock_gettime(_BOOT_CLOCK)

    def sleep(self, seconds: float) -> None:
        """Block the calling thread for `seconds`."""
        time.sleep(seconds)

    def event(self) -> threading.Event:
        """A new event, whose `wait` times out by this clock."""
        return threading.Event()

    def condition(self, lock: threading.Lock | threading.RLock | None = None) -> threading.Condition:
        """A new condition, whose `wait` and `wait_for` time out by this clock."""
        return Condition(lock)

    def queue(self) -> SimpleQueue[Any]:
        """A new queue, whose `get` times out by this clock."""
        return queue.SimpleQueue()  # gevent may have replaced it since the import

    def start(self, call: Callable[[], object], name: str) -> threading.Thread:
        """Start a daemon thread whose waits use this clock. A manual clock stands still while that thread works."""
        thread = threading.Thread(target=call, name=name, daemon=True)
        thread.start()
        return thread


SYSTEM = Clock()


class Pace:
    """Spaces out repeated work so that it takes at most about 1/20 of the time.

    The shorter of the last two runs counts. Otherwise a single run that waited 3 s for a link or a busy machine would
    suspend the work for a minute. Work that takes at most `negligible` seconds needs no pause.
    """

    def __init__(self, negligible: float = 0.0) -> None:
        self.usual = 0.0
        """The seconds that a run takes, or 0 before there were two."""
        self._last = 0.0
        self._negligible = negligible

    def pause(self, taken: float) -> float:
        """Return the seconds to wait after a run of `taken` seconds."""
        self.usual = min(taken, self._last)
        self._last = taken
        return PAUSE_FACTOR * self.usual if self.usual > self._negligible else 0.0


class CachedGauge:
    """Caches a measurement that is slow to take, such as the size of a store that must be scanned.

    Quick measurements are repeated on every call (see `Pace`). Concurrent callers wait for each other, so that a disk
    is scanned only once.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._known: dict[str, tuple[float, Any]] = {}
        self._paces = defaultdict[str, Pace](lambda: Pace(NEGLIGIBLE))

    def take[T](self, key: str, read: Callable[[], T]) -> T:
        """The result of `read`, or the cached one. Raises the errors of `read`."""
        with self._lock:
            started = self._clock.now()
            valid_until, known = self._known.get(key, (started, None))
            if started < valid_until:
                cached: T = known
                return cached
            value = read()
            taken = self._clock.now() - started
            self._known[key] = (started + taken + self._paces[key].pause(taken), value)
            return value
