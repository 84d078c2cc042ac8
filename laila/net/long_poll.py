"""Long polls: requests that are answered when something happens, and occupy no thread until then.

A wait is a long poll of at most 20 seconds. So a wait whose cancellation was lost ends by itself, and a node keeps no
subscription that would have to be restored after a lost link.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from functools import partial
from typing import Any, Protocol

from laila.errors import Busy, Closed
from laila.net.futures import Future

MAX_HOLD = 20.0
"""The longest time for which a request is held, in seconds. The caller then asks again."""
ABANDONED = "the request was not finished, because its caller stopped waiting"
_CLOSED = "the node was closed while this call waited for a write"


class LongPoll(Future):
    """An answer that several threads may try to give; the first one counts. It takes at most `seconds`."""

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
        self.end(Closed(ABANDONED))


class Held(Protocol):
    """A request that waits for its answer."""

    def end(self, outcome: Any) -> None: ...


class LongPolls:
    """The requests that a node holds, by their source, such as a link."""

    def __init__(self) -> None:
        self._held: dict[Hashable, set[Held]] = {}
        self._lock = threading.Lock()
        self._closed = False

    def hold(self, poll: LongPoll, source: Hashable = None, limit: int | None = None) -> None:
        """Keep a poll until it ends. If `add` refuses it, it ends with that error."""
        try:
            self.add(source, poll, limit)
        except (Busy, Closed) as error:
            poll.end(error)
        else:
            poll.add_done_callback(partial(self.remove, source))

    def add(self, source: Hashable, request: Held, limit: int | None) -> None:
        """Keep a request until it is removed. Raises Closed, and Busy if its source has `limit` others."""
        with self._lock:
            if self._closed:
                raise Closed(_CLOSED)
            held = self._held.get(source) or set()
            if limit is not None and len(held) >= limit:
                raise Busy(
                    f"{limit} calls of this link are waiting for a write already; follow many entries with one "
                    "laila.watch(prefix=…), or give both nodes a larger Limits(max_requests=…)"
                )
            held.add(request)
            self._held[source] = held

    def remove(self, source: Hashable, request: Any) -> bool:
        """Stop keeping a request. Of several threads that do so, only one gets True."""
        with self._lock:
            held = self._held.get(source)
            if held is None or request not in held:
                return False
            held.remove(request)
            if not held:
                del self._held[source]
        return True

    def close(self) -> None:
        """End all requests with Closed, and refuse later ones."""
        with self._lock:
            self._closed = True
            requests = [request for held in self._held.values() for request in held]
        for request in requests:
            request.end(Closed(_CLOSED))
