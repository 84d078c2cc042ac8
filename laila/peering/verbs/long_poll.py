"""Long polls: requests that are answered when something happens, and occupy no thread until then.

A wait is a long poll of at most 20 seconds. So a wait whose cancellation was lost ends by itself, and a node keeps no
subscription that would have to be restored after a lost link.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from functools import partial
from typing import Any

from laila.errors import Busy, Closed
from laila.peering.futures import Future
from laila.system.mutex import new_mutex

MAX_HOLD = 20.0
"""The longest time for which a request is held, in seconds. The caller then asks again."""


class LongPoll(Future):
    """An answer that several threads may try to give; the first one counts.

    A service's handler may return one, and end it with its answer within `seconds`, at most `MAX_HOLD`.
    """

    def __init__(self, seconds: float) -> None:
        super().__init__("a wait")
        self.seconds = seconds
        self._callbacks = []  # several threads add theirs
        self._ending = threading.Lock()

    def end(self, outcome: Any) -> None:
        """Complete the future with a value or an exception, unless it is complete."""
        if self._ending.acquire(blocking=False):
            (self.reject if isinstance(outcome, BaseException) else self.resolve)(outcome)

    def abandon(self) -> None:
        self.end(Closed("the request was not finished, because its caller stopped waiting"))

    # For a caller in this process, the poll takes the place of the link as the driver of its future.

    def drive(self, future: Future, deadline: float | None) -> None:
        future.block(deadline)

    def cancel(self, future: Future) -> None:
        self.abandon()


class LongPolls:
    """The long polls that a node holds, by their source, such as a link."""

    def __init__(self) -> None:
        self._held: dict[Hashable, set[LongPoll]] = {}
        self._lock = new_mutex()
        self._closed = False

    def hold(self, poll: LongPoll, source: Hashable = None, limit: int | None = None) -> None:
        """Keep a poll until it ends. It ends with Busy if its source has `limit` others."""
        with self._lock:
            held = self._held.setdefault(source, set())
            full = limit is not None and len(held) >= limit
            held.add(poll)
        poll.add_done_callback(partial(self._release, source))
        if self._closed:
            self.close()
        elif full:
            advice = "wait for fewer entries at once, or give both nodes a larger Limits(max_requests=…)"
            poll.end(Busy(f"{limit} calls of this link are waiting for a write already; {advice}"))

    def _release(self, source: Hashable, poll: Any) -> None:
        with self._lock:
            self._held[source].discard(poll)
            if not self._held[source]:
                del self._held[source]

    def close(self) -> None:
        """End all polls, including later ones, with Closed."""
        with self._lock:
            self._closed = True
            polls = [poll for held in self._held.values() for poll in held]
        for poll in polls:
            poll.end(Closed("the node was closed while this call waited for a write"))
