"""Simulated time, and threads that run in it: code that blocks is suspended, and resumed by a later event."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Any

from greenlet import GreenletExit, getcurrent, greenlet

from tests.replication.invariants import require

Event = Callable[[], object]


class Thread(greenlet):
    """A function that may call `wait`. `schedule(delay, event)` decides when it continues."""

    def __init__(self, run: Event, schedule: Callable[[float, Event], None]) -> None:
        super().__init__(run)
        self._schedule = schedule
        self.killed = False
        schedule(0, self._resume)

    def wait(self, begin: Callable[[Callable[[Any], None]], object]) -> Any:
        """Call `begin` with a callback, and return what that is called with."""
        if self.killed:  # a dead process cleans nothing up
            raise GreenletExit
        begin(lambda value: self._schedule(0, lambda: self._resume(value)))
        return self.parent.switch()

    def sleep(self, seconds: float) -> None:
        self.wait(lambda done: self._schedule(seconds, lambda: done(None)))

    def kill(self) -> None:
        self.killed = True
        if self:
            self.parent = getcurrent()
            self.throw()

    def _resume(self, *value: Any) -> None:
        if not self.killed:
            self.parent = getcurrent()
            self.switch(*value)


def current_thread() -> Thread | None:
    thread = getcurrent()
    return thread if isinstance(thread, Thread) else None


class Scheduler:
    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Event]] = []
        self._order = itertools.count()

    def after(self, delay: float, event: Event) -> None:
        heapq.heappush(self._events, (self.now + delay, next(self._order), event))

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = end

    def until(self, condition: Callable[[], object], failure: str, seconds: float = 60.0) -> None:
        deadline = self.now + seconds
        while not condition():
            require(self.now < deadline, failure)
            self.pass_time(0.05)
