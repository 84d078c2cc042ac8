"""`RepeatedRead`: a wait on a pool that occupies a worker only while it reads.

A client waits for the entry "result". The node subscribes to that key, reads it in a worker, finds nothing, and gives
the worker back. A write calls `wake`, and a worker reads again and answers. A timer calls `wake` too: for writes that
nobody reports, and at the deadline.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError
from laila.net.long_poll import LongPoll
from laila.system.memory.buffers import MemoryReservation
from laila.system.runtime.clock import Pace
from laila.system.runtime.timers import call_later

if TYPE_CHECKING:
    from laila.entries.keyed_executor import KeyedExecutor
    from laila.pools.base import Pool

Reading = Callable[[Callable[[], Any]], tuple[Any, MemoryReservation | None]]
"""Runs a read, and returns its result with a reservation of its memory."""


class RepeatedRead(LongPoll):
    """A request on a pool that reads until it has an answer. Without an executor, it reads in the waking thread."""

    def __init__(self, seconds: float, pool: Pool, executor: KeyedExecutor | None) -> None:
        super().__init__(seconds)
        self._pool = pool
        self._pools = list(chain_of(pool))
        self._executor = executor
        self._deadline = time.monotonic() + seconds
        self._lock = threading.Lock()
        self._running = True
        self._woken = False
        self._pace = Pace()
        self._cancel_timer: Callable[[], None] = lambda: None

    @abstractmethod
    def _read(self) -> Any:
        """Return the answer, or None if nothing has changed."""

    @abstractmethod
    def _unchanged(self) -> Any:
        """Return the answer to a wait that has run out."""

    @abstractmethod
    def _next_pause(self) -> float:
        """Return the seconds until the next read that is due without a notification."""

    def end(self, outcome: Any) -> None:
        super().end(outcome)
        with self._lock:
            self._cancel_timer()

    def _subscribe(self, keys: Sequence[str]) -> None:
        """Read again after each write of these keys in one of the pools, until the request ends."""

        def unsubscribe(_: object) -> None:
            for pool in self._pools:
                for key in keys:
                    pool.changes.remove(key, self._wake)

        for pool in self._pools:
            for key in keys:
                pool.changes.subscribe(key, self._wake)
        self.add_done_callback(unsubscribe)

    def _submit(self, order: Sequence[Hashable] = (), defer: bool = False) -> None:
        if self._executor is None:
            self._run()
            return
        try:
            if not (defer and self._executor.defer(self._run, lambda: order, self._pool)):
                self._executor.submit(self._run, order, pool=self._pool, is_poll=True)
        except LailaError as error:
            self.end(error)

    def _run(self) -> None:
        try:
            if not self.done:
                self._check()
        except Exception as error:  # the waiting caller gets the error
            self.end(error)

    def _check(self) -> None:
        self._cancel_timer()
        self._woken = False
        started = time.monotonic()
        answer = self._read()
        now = time.monotonic()
        if answer is not None:
            self.end(answer)
        elif now >= self._deadline:
            self.end(self._unchanged())
        else:
            self._sleep(max(self._next_pause(), self._pace.pause(now - started)))

    def _sleep(self, seconds: float) -> None:
        """Read again after this pause, unless a notification or the deadline comes first."""
        with self._lock:
            self._running = False
            if not self.done:
                pause = 0.0 if self._woken else min(seconds, self._deadline - time.monotonic())
                self._cancel_timer = call_later(pause, self._wake)

    def _wake(self) -> None:
        """Read again, but never twice at once."""
        with self._lock:
            was_running, self._running = self._running, True
            self._woken = True
        if not was_running:
            self._submit()


def chain_of(pool: Pool | None) -> Iterator[Pool]:
    """Yield a pool, and those that it reads through to."""
    while pool is not None:
        yield pool
        pool = pool.upstream
