"""What competing writers of one name do: threads take turns, and processes back off for a random time."""

from __future__ import annotations

import random
import threading
import time
from weakref import WeakValueDictionary

from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import Timeouts

_MAX_DOUBLINGS = 6
_MIN_ATTEMPTS = 8
"""The number of attempts that a write gets however long each takes, provided that they make progress."""
_random = random.SystemRandom()


class Preempted(Exception):
    """A higher ballot or a newer version came first. It never leaves the register."""


class Backoff:
    """The delays between the attempts of one call.

    They are multiples of an attempt's duration, because the competitor needs about as long to finish its own, whether
    that is a millisecond or the upload of a gigabyte.
    """

    __slots__ = ("_began", "_limit", "_since", "_timeouts", "count")

    def __init__(self, limit: TimeLimit, timeouts: Timeouts) -> None:
        self._limit, self._timeouts = limit, timeouts
        self._since = self._began = timeouts.clock.now()
        self.count = 0
        """How many attempts have been preempted."""

    @property
    def starved(self) -> bool:
        """Whether to give up. The time limit alone would never end a large write, because each attempt extends it."""
        return self.count >= _MIN_ATTEMPTS and self._timeouts.clock.now() - self._since >= self._limit.seconds

    def pause(self) -> bool:
        """Wait before the next attempt. Return False if the time is up."""
        self.count += 1
        took = self._timeouts.clock.now() - self._began
        longest = min(
            took * 2 ** min(self.count, _MAX_DOUBLINGS), max(2 * took, self._timeouts.ballot_max_backoff)
        )
        time.sleep(_random.uniform(0, min(longest, self._limit.left / 2)))
        self._began = self._timeouts.clock.now()
        return self._limit.left > 0


class NameLocks:
    """A lock for each name, which exists only while a thread refers to it. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()

    def of(self, name: str) -> threading.Lock:
        with self._mutex:
            return self._locks.setdefault(name, threading.Lock())
