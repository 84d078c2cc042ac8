"""Keeps a large request in its link's order while a worker decodes it.

Its sender holds back later requests on the same entries, but only until it gives up and cancels this one. A request
that is cancelled before a worker has begun to dispatch it never runs. After that it is too late, so the link's later
requests wait until it has its place in its pool's order.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from laila.errors import Busy
from laila.net.wire import frames as wire


class DispatchOrder:
    """The large requests of one link that are not dispatched yet, and at most `limit` events that wait for them."""

    def __init__(self, limit: int) -> None:
        self.waiting: dict[int, wire.Request] = {}
        """The requests that no worker has begun to dispatch. Whoever removes one answers it."""
        self.held_back: deque[wire.Event] = deque()
        self._dispatching: set[int] = set()
        self._replaying = False
        self._limit = limit
        self._lock = threading.Lock()

    def begin(self, request_id: int) -> wire.Request | None:
        """Take a request to dispatch it, or return None if it was cancelled. Call `end` in either case."""
        with self._lock:
            self._dispatching.add(request_id)
            return self.waiting.pop(request_id, None)

    def withdraw(self, request_id: int) -> bool:
        """Drop a request, and return whether it was still waiting."""
        return self.waiting.pop(request_id, None) is not None

    def holds_back(self, event: wire.Event) -> bool:
        """Queue a request, a batch or a cancellation if it has to wait, and return whether it does. Raises Busy."""
        with self._lock:
            if not self.held_back and not self._is_too_late(event):
                return False
            if len(self.held_back) >= self._limit:
                raise Busy(f"{self._limit} requests are waiting for a cancelled one; send fewer at once")
            self.held_back.append(event)
            return True

    def end(self, request_id: int, replay: Callable[[wire.Event, bool], None]) -> None:
        """Pass the events that have waited to `replay`, each with whether it has withdrawn a request."""
        with self._lock:
            self._dispatching.discard(request_id)
            if self._replaying:
                return
            turn = self._next()
        while turn is not None:
            replay(*turn)
            with self._lock:
                self.held_back.popleft()  # only now, so that no new event overtakes it
                turn = self._next()

    def _next(self) -> tuple[wire.Event, bool] | None:
        self._replaying = bool(self.held_back) and not self._is_too_late(self.held_back[0])
        if not self._replaying:
            return None
        event = self.held_back[0]
        return event, isinstance(event, wire.Cancelled) and self.withdraw(event.request_id)

    def _is_too_late(self, event: wire.Event) -> bool:
        return isinstance(event, wire.Cancelled) and event.request_id in self._dispatching
