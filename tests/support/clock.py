"""A clock for tests, which stands still until the test advances it.

A test of a lease acquires it, advances the clock, and asserts:

    clock = ManualClock()
    hold = service_on(clock).lock("report").acquire()
    clock.advance(10 * TTL)  # stops at each renewal, and lets it finish
    assert hold.valid

No real delay changes the outcome: the clock moves on only when every thread that it has woken is waiting for it again,
or has ended.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any

from laila.system.runtime.clock import Clock

TIMEOUT = 60.0
"""Real seconds after which a test fails if the threads do not come to rest."""
_THREAD_POLL = 0.002
"""Real seconds between looks at a thread that may have ended, which nothing announces."""


class SuspendableClock(Clock):
    """The system's clock, for the client of a real server. `suspend` ends a lease without a wait."""

    def __init__(self) -> None:
        self._suspended = 0.0

    def suspend(self, seconds: float) -> None:
        """Let `seconds` pass at once, as they do for a machine that sleeps. Only `now` does not count them."""
        self._suspended += seconds

    def wall(self) -> float:
        return super().wall() + self._suspended

    def boot(self) -> float:
        return super().boot() + self._suspended


@dataclass(eq=False)
class _Waiter:
    due: float
    thread: threading.Thread = field(default_factory=threading.current_thread)
    woken: threading.Event = field(default_factory=threading.Event)
    notified: bool = False


class ManualClock(Clock):
    """A clock that changes only in `advance`, `jump` and `run`, and wakes the threads whose waits are due."""

    def __init__(self, seconds: float = 1000.0) -> None:
        self.seconds = seconds
        self._changed = threading.Condition()
        self._waiters: list[_Waiter] = []
        self._running: set[threading.Thread] = set()
        """The threads that were woken, and have not waited again."""

    def now(self) -> float:
        return self.seconds

    def wall(self) -> float:
        return self.seconds

    def boot(self) -> float:
        return self.seconds

    def sleep(self, seconds: float) -> None:
        self.block(self.enlist(seconds))

    def event(self) -> threading.Event:
        return _Event(self)

    def condition(self, lock: Any = None) -> threading.Condition:
        return _Condition(self, lock)

    def queue(self) -> SimpleQueue[Any]:
        return _Queue(self)

    def advance(self, seconds: float) -> None:
        """Let `seconds` pass on a machine that is infinitely fast: all work that falls due is done on time."""
        end = self.seconds + seconds
        with self._changed:
            self._settle()
            while (due := self._next_due()) <= end:
                self._move_to(due)
                self._settle()
            self._move_to(end)

    def jump(self, seconds: float) -> None:
        """Let `seconds` pass at once, as for a process that was paused. The threads that this wakes run meanwhile."""
        with self._changed:
            self._move_to(self.seconds + seconds)

    def run[T](self, call: Callable[[], T], limit: float = 3600.0) -> T:
        """Return the result of a call that waits for this clock, which advances for at most `limit` seconds."""
        end = self.seconds + limit
        outcome = self.submit(call)
        with self._changed:
            while not outcome.done():
                due = self._next_due()
                assert due <= end, f"{call} has not returned after {limit:g} s on the manual clock"
                self._move_to(due)
                self._settle()
        return outcome.result()

    def submit[T](self, call: Callable[[], T]) -> Future[T]:
        """Begin a call in a thread of its own, and return when it waits for this clock or has ended."""
        outcome = Future[T]()

        def work() -> None:
            try:
                outcome.set_result(call())
            except BaseException as error:
                outcome.set_exception(error)

        self.start(work)
        self.advance(0)
        return outcome

    def start(self, call: Callable[[], object], name: str = "on-the-manual-clock") -> threading.Thread:
        """Start a thread, which must wait for this clock or end before the clock advances."""
        with self._changed:
            thread = super().start(call, name)
            self._running.add(thread)
        return thread

    def until_waiting(self, threads: int) -> None:
        """Return when this many threads wait. A thread that `start` has not started is unknown until it waits."""
        with self._changed:
            found = self._changed.wait_for(lambda: len(self._waiters) >= threads, TIMEOUT)
            assert found, f"{len(self._waiters)} threads wait for the manual clock, not {threads}"

    def enlist(self, timeout: float | None) -> _Waiter:
        """Begin a wait of the calling thread. It is separate from `block`, so that a lock can be released between."""
        with self._changed:
            if timeout is None:
                waiter = _Waiter(math.inf)
            elif timeout > 0:
                # A wait for the tiny rest of a period must end too, although adding it changes no float.
                waiter = _Waiter(max(self.seconds + timeout, math.nextafter(self.seconds, math.inf)))
            else:
                waiter = _Waiter(self.seconds)
                waiter.woken.set()
                return waiter
            self._waiters.append(waiter)
            self._running.discard(waiter.thread)
            self._changed.notify_all()
        return waiter

    def block(self, waiter: _Waiter) -> bool:
        """Return whether the wait was ended by a notification, rather than by its timeout."""
        if waiter.thread is not threading.main_thread():
            waiter.woken.wait()
        elif not waiter.woken.wait(TIMEOUT):
            raise AssertionError("the test waits for a clock that nobody advances: use `clock.run`")
        return waiter.notified

    def notify(self, waiter: _Waiter) -> bool:
        """End a wait. Return False if it has ended already."""
        with self._changed:
            if waiter.woken.is_set():
                return False
            waiter.notified = True
            self._wake(waiter)
            return True

    def _wake(self, waiter: _Waiter) -> None:
        self._waiters.remove(waiter)
        self._running.add(waiter.thread)
        waiter.woken.set()

    def _next_due(self) -> float:
        return min((waiter.due for waiter in self._waiters), default=math.inf)

    def _move_to(self, moment: float) -> None:
        self.seconds = moment
        for waiter in [waiter for waiter in self._waiters if waiter.due <= moment]:
            self._wake(waiter)

    def _settle(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        self._running.discard(threading.current_thread())
        while names := [thread.name for thread in self._running if thread.is_alive()]:
            assert time.monotonic() < deadline, (
                f"these threads wait for something other than the clock: {names}"
            )
            self._changed.wait(_THREAD_POLL)
        self._running.clear()


class HastyClock(ManualClock):
    """A sleep lets its time pass at once. It suits a single call that polls in a thread that the test cannot start."""

    def sleep(self, seconds: float) -> None:
        self.jump(seconds)


class _Condition(threading.Condition):
    """The lock must be held only once during a wait."""

    def __init__(self, clock: ManualClock, lock: Any = None) -> None:
        super().__init__(lock)
        self._clock = clock
        self._queue: list[_Waiter] = []

    def wait(self, timeout: float | None = None) -> bool:
        waiter = self._clock.enlist(timeout)
        self._queue.append(waiter)
        self.release()
        try:
            return self._clock.block(waiter)
        finally:
            self.acquire()
            self._queue.remove(waiter)

    def wait_for[T](self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        if timeout is None:
            return super().wait_for(predicate)
        end = self._clock.now() + timeout
        while not (result := predicate()) and self._clock.now() < end:
            self.wait(end - self._clock.now())
        return result

    def notify(self, n: int = 1) -> None:
        for waiter in self._queue:
            if n > 0 and self._clock.notify(waiter):
                n -= 1

    def notify_all(self) -> None:
        self.notify(len(self._queue))


class _Event(threading.Event):
    def __init__(self, clock: ManualClock) -> None:
        super().__init__()
        self._changed = _Condition(clock)

    def set(self) -> None:
        with self._changed:
            super().set()
            self._changed.notify_all()

    def wait(self, timeout: float | None = None) -> bool:
        with self._changed:
            return self.is_set() or self._changed.wait(timeout)


class _Queue(SimpleQueue[Any]):
    def __init__(self, clock: ManualClock) -> None:
        self._changed = _Condition(clock)

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        with self._changed:
            super().put(item)
            self._changed.notify()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        with self._changed:
            if not self._changed.wait_for(self.qsize, timeout if block else 0):
                raise Empty
            return self.get_nowait()
