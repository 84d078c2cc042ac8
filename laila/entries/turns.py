"""Lets the threads and tasks of one process update an entry one after the other.

Thirty threads that read the same version would have twenty-nine conflicts. A turn only saves those: whoever has waited
for `PATIENCE` without the queue moving goes ahead. So a slow function, a nested update, or a holder that an exception
has kept from leaving costs some time, and blocks nobody.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Hashable
from typing import Self

from laila.net.futures import Future
from laila.system.runtime.timers import call_later

PATIENCE = 0.5
"""Seconds."""

_last: dict[Hashable, Turn] = {}
"""The end of each queue."""


class _Queue:
    def __init__(self) -> None:
        self.moved_at = time.monotonic()


class Turn:
    """One place in the queue for an entry, from the beginning of a `with` block to its end."""

    def __init__(self, entry: Hashable) -> None:
        self._entry = entry
        self._left = Future("an update")
        self._before: Future | None = None
        self._queue = _Queue()

    def __enter__(self) -> Self:
        if (last := _last.get(self._entry)) is not None:
            self._before = last._left
            self._queue = last._queue
        _last[self._entry] = self
        return self

    def awaiting(self, deadline: float) -> Generator[Future]:
        """The steps until those before have left, or have stopped moving, or until this monotonic time."""
        before, self._before = self._before, None
        while before is not None and not before.done:
            left = min(deadline, self._queue.moved_at + PATIENCE) - time.monotonic()
            if left <= 0:
                return
            yield from _sleeping(before, left)

    def __exit__(self, *error: object) -> None:
        self._queue.moved_at = time.monotonic()
        if _last.get(self._entry) is self:
            _last.pop(self._entry, None)
        self._left.resolve(None)


def _sleeping(future: Future, seconds: float) -> Generator[Future]:
    """The step that ends with a future, or after these seconds."""
    woken = Future("a pause")

    def wake(*_: object) -> None:
        woken.resolve(None)

    cancel = call_later(seconds, wake)
    future.add_done_callback(wake)
    try:
        yield woken
    finally:
        cancel()
        future.remove_done_callback(wake)
