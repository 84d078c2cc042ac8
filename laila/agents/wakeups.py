"""The threads that wake a sleeping worker (worker.py). Each waits for one thing, so that the worker can await all."""

from __future__ import annotations

import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial

from laila.agents.task_logs import Wait
from laila.errors import Closed, LailaError
from laila.system.runtime.clock import Clock
from laila.system.runtime.forks import unlocked_in_child

_MAX_WAIT = 60.0
"""Seconds for which a thread may outlive its last listener."""
_PAUSE_AFTER_ERROR = 1.0


class Watch:
    """Tells its listeners about the next change of one thing in the storage. Thread-safe.

    `arm` notes the thing's present state, and `start` begins to wait for another. So a listener that arms the watch
    before it reads the storage misses no change, and one that never sleeps costs no thread.
    """

    def __init__(self, next_change: Callable[[], Wait], clock: Clock) -> None:
        self._clock = clock
        self._next_change = next_change
        self._mutex = unlocked_in_child(threading.Lock())
        self._listeners: set[Callable[[], None]] = set()
        self._wait: Wait | None = None
        self._thread: threading.Thread | None = None

    def add(self, listener: Callable[[], None]) -> None:
        self._listeners.add(listener)

    def remove(self, listener: Callable[[], None]) -> None:
        self._listeners.discard(listener)

    def arm(self) -> None:
        """Note the present state, unless an earlier one has not been seen to change. Raises the storage's errors."""
        if self._wait is None:
            wait = self._next_change()
            with self._mutex:
                self._wait = self._wait or wait

    def start(self) -> bool:
        """Wait for the change in a thread. Return False if it has happened, and the watch must be armed again."""
        with self._mutex:
            if self._wait is None:
                return False
            if self._thread is None or not self._thread.is_alive():  # a forked child has no threads
                self._thread = self._clock.start(partial(self._follow, self._wait), "laila-worker-watch")
            return True

    def _follow(self, wait: Wait) -> None:
        try:
            while not wait(_MAX_WAIT):
                with self._mutex:
                    if not self._listeners:
                        self._thread = None
                        return
        except Closed:
            pass
        except LailaError:  # the listeners read the storage, and meet the error themselves if it lasts
            self._clock.sleep(_PAUSE_AFTER_ERROR)
        with self._mutex:
            self._wait = None
            self._thread = None
        for listener in self._listeners.copy():
            listener()


class NameSource:
    """Reads an iterator in a thread, at most `limit` names ahead, and calls `wake` when there is news.

    The iterator may block for hours, while the worker still has tasks to retry or to take over.

    Attributes:
        error: What the iterator has raised, if that was its end.
    """

    def __init__(self, names: Iterator[str], limit: int, wake: Callable[[], None]) -> None:
        self.error: BaseException | None = None
        self._names = names
        self._wake = wake
        self._ready = deque[str]()
        self._capacity = threading.Semaphore(limit)
        self._has_ended = False
        self._is_stopped = False

    def start(self, clock: Clock) -> None:
        context = contextvars.copy_context()  # it has the caller's active policy
        clock.start(partial(context.run, self._read), "laila-worker-tasks")

    def stop(self) -> None:
        """Take no further name from the iterator. One that it is about to yield is dropped."""
        self._is_stopped = True
        self._capacity.release()

    @property
    def has_names(self) -> bool:
        return bool(self._ready)

    @property
    def is_exhausted(self) -> bool:
        return self._has_ended and not self._ready

    def take(self, limit: int) -> list[str]:
        """Return up to `limit` names without waiting."""
        names = [self._ready.popleft() for _ in range(min(limit, len(self._ready)))]
        if names:
            self._capacity.release(len(names))
        return names

    def _read(self) -> None:
        try:
            while self._capacity.acquire() and not self._is_stopped:
                self._ready.append(next(self._names))
                self._wake()
        except StopIteration:
            pass
        except BaseException as error:  # the worker raises it
            self.error = error
        self._has_ended = True
        self._wake()
