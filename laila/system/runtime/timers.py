"""Timers that share one thread, which runs only while a timer is pending."""

from __future__ import annotations

import heapq
import itertools
import sys
import threading
from collections.abc import Callable
from functools import partial

from laila.errors import Busy
from laila.system.runtime import forks
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.green_threads import threads_are_green

LINGER = 1.0
"""Seconds for which the thread waits for another timer before it ends."""


class Timers:
    """Calls functions after a delay. They must not block."""

    def __init__(self, clock: Clock = SYSTEM, thread_name: str = "laila-timers") -> None:
        self._clock = clock
        self._thread_name = thread_name
        self._numbers = itertools.count()
        self.leave_to_parent()
        forks.connected.add(self)

    def leave_to_parent(self) -> None:
        """Start without timers and without a thread, as a forked child must."""
        self._changed = self._clock.condition()
        self._due: list[tuple[float, int]] = []
        self._calls: dict[int, Callable[[], object]] = {}
        self._running = False
        self._is_green = threads_are_green()

    def call_later(self, seconds: float, call: Callable[[], object]) -> Callable[[], None]:
        """Schedule a call, and return the function that cancels it. Raises Busy if no thread can be started."""
        forks.notice_fork()  # noticed later, it would drop this timer
        number = next(self._numbers)
        if not self._running and self._is_green != threads_are_green():
            self.leave_to_parent()  # a lock from before gevent's patch would not tell its greenlets apart
        with self._changed:
            if not self._running:
                try:
                    self._clock.start(partial(self._run, self._changed), self._thread_name)
                except RuntimeError as error:
                    raise Busy(f"this process {error}; try again in a moment") from error
                self._running = True
            self._calls[number] = call
            heapq.heappush(self._due, (self._clock.now() + seconds, number))
            if self._due[0][1] == number:
                self._changed.notify()
        return partial(self._cancel, number)

    def _cancel(self, number: int) -> None:
        with self._changed:
            self._calls.pop(number, None)
            if len(self._due) > 2 * len(self._calls):
                self._due = sorted(timer for timer in self._due if timer[1] in self._calls)
                self._changed.notify()

    def _run(self, changed: threading.Condition) -> None:
        while call := self._next(changed):
            try:
                call()
            except Exception as error:  # the other timers must still fire
                sys.excepthook(type(error), error, error.__traceback__)
            del call  # it may refer to a large record

    def _next(self, changed: threading.Condition) -> Callable[[], object] | None:
        """Wait for the next call that is due. None ends the thread."""
        with changed:
            while True:
                changed.wait_for(lambda: self._due, LINGER)
                # Under gevent the thread is a greenlet, which a forked child inherits.
                if changed is not self._changed:
                    return None
                if not self._due:
                    self._running = False
                    return None
                if (left := self._due[0][0] - self._clock.now()) > 0:
                    changed.wait(left)
                elif call := self._calls.pop(heapq.heappop(self._due)[1], None):
                    return call


call_later = Timers().call_later
