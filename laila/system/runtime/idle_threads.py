"""Threads that stay for a moment after their work, because starting one takes longer than a request."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable

from laila.system.runtime import forks

_LINGER = 1.0
"""Seconds for which a thread waits for more work."""
_LAST_WAIT = 60.0

_Inbox = queue.SimpleQueue[Callable[[], None]]


class IdleThreads:
    """Runs each piece of work at once, in as many threads as that takes. An exception at any line leaves it usable."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._idle: deque[_Inbox] = deque()
        """The inboxes of the threads that have nothing to do, the most recent last."""
        forks.connected.add(self)

    def leave_to_parent(self) -> None:
        self._idle.clear()

    def start(self, work: Callable[[], None]) -> None:
        """Begin work that does not raise. Raises RuntimeError if no thread can be started."""
        try:
            self._idle.pop().put(work)
        except IndexError:
            inbox: _Inbox = queue.SimpleQueue()  # looked up now, since gevent replaces it
            inbox.put(work)
            threading.Thread(target=self._serve, args=(inbox,), name=self._name, daemon=True).start()

    def _serve(self, inbox: _Inbox) -> None:
        while (work := self._next_work(inbox)) is not None:
            work()
            del work  # it may hold a large value
            self._idle.append(inbox)

    def _next_work(self, inbox: _Inbox) -> Callable[[], None] | None:
        with contextlib.suppress(queue.Empty):
            return inbox.get(timeout=_LINGER)
        with contextlib.suppress(ValueError):
            self._idle.remove(inbox)
            return None
        with contextlib.suppress(
            queue.Empty
        ):  # a caller has just taken the inbox, and may have been interrupted
            return inbox.get(timeout=_LAST_WAIT)
        return None
