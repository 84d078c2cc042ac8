"""The one deadline of a call, which every station on its way asks instead of starting a timeout of its own.

A call with 3 s waits 2 s behind another, so its first request gets 1 s. If that is answered, the store works, and the
next request gets 3 s again: a large value may take any time, as long as it moves.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextvars import ContextVar, copy_context

from laila.system.runtime.reentry import request_context

GRACE = 2.0
"""Seconds that a store gets to answer a call whose own timeout is shorter, or has just passed."""
_LAST_CHANCE = 0.5
"""Seconds that a request gets even if its call has used up its time without asking the store."""

_current: ContextVar[Deadline | None] = ContextVar("laila_deadline", default=None)
current = _current.get
"""Returns the deadline of the call that this thread is running, or None."""


class DefaultTimeout(float):
    """The default of a parameter. Unlike a timeout that the caller has given, it does not outlast an outage."""


class Deadline:
    """When a call is given up: `seconds` from now, but not within `patience` seconds of its last progress."""

    __slots__ = ("_first_end", "began", "now", "patience", "progressed_at", "seconds")

    def __init__(self, seconds: float, patience: float, now: Callable[[], float] = time.monotonic) -> None:
        self.seconds = seconds
        self.patience = patience
        self.progressed_at = -math.inf
        self.now = now
        self.began = now()
        self._first_end = self.began + seconds

    @property
    def ends(self) -> float:
        """The monotonic time."""
        return max(self._first_end, self.progressed_at + self.patience)

    @property
    def has_passed(self) -> bool:
        return self.now() >= self.ends

    @property
    def allowance(self) -> float:
        """The seconds for which a request that begins now may wait for its answer."""
        now = self.now()
        return self.of_request(now) - now

    def advance(self, at: float) -> None:
        """Note progress at this monotonic time."""
        if at > self.progressed_at:
            self.progressed_at = at

    def of_request(self, now: float) -> float:
        """Return the monotonic time until which a request that begins now may wait for its answer."""
        return max(self.ends, now + min(self.patience, _LAST_CHANCE))

    def run[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` with this as the `current` deadline.

        The interpreter itself leaves the copied context, so no exception can keep the deadline in force afterwards.
        """
        context = copy_context()
        context.run(_current.set, self)
        return context.run(work, *arguments)

    def run_request[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Like `run`, for work that a signal handler must not enter again (reentry.py)."""
        context = request_context()
        context.run(_current.set, self)
        return context.run(work, *arguments)


def of_wait(seconds: float) -> Deadline:
    """Return the deadline of a wait that outlasts any outage within these seconds, and ends soon after them."""
    return Deadline(seconds + GRACE, GRACE)


def within(seconds: float) -> float:
    """Return these seconds, or fewer if the current call has less time."""
    deadline = _current.get()
    return seconds if deadline is None else min(seconds, deadline.allowance)
