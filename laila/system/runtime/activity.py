"""Progress reporting and cancellation for long work whose caller waits in another thread or on another node.

The work calls `checkpoint()` between steps. That tells the caller that the work is advancing, so that it keeps waiting,
and it stops the work once the caller has gone.

Reads and calls of services are stopped in this way. A write that has reached its pool is not, because a program need
not wait for its writes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextvars import ContextVar


class Abandoned(BaseException):
    """The caller of this work has gone. It is not an `Exception`, so no handler mistakes it for damaged data."""


class Activity:
    """The state that one piece of work shares with its caller. Any thread may read and set the attributes.

    >>> activity = Activity()
    >>> activity.run(checkpoint)
    >>> activity.progressed_at <= time.monotonic()
    True
    """

    __slots__ = ("abandoned", "on_abandon", "part_of", "progressed_at", "waits_for", "wake")

    def __init__(self, waits_for: Activity | None = None) -> None:
        self.waits_for = waits_for
        """Work that may delay this one, and whose progress therefore counts too."""
        self.part_of: Activity | None = None
        """Work that advances whenever this one does."""
        self.abandoned = False
        self.progressed_at = -math.inf
        """The monotonic time of the last progress."""
        self.on_abandon: Callable[[], object] | None = None
        """Ends work that has no thread, and so reaches no checkpoint."""
        self.wake: Callable[[], object] | None = None
        """Ends the last sleep of its thread."""

    def advance(self, now: float) -> None:
        self.progressed_at = max(self.progressed_at, now)
        if self.part_of is not None:
            self.part_of.advance(now)

    def has_advanced(self, since: float) -> bool:
        return self.progressed_at >= since or (
            self.waits_for is not None and self.waits_for.has_advanced(since)
        )

    def abandon(self) -> None:
        """Tell the work that its caller has gone."""
        self.abandoned = True
        if self.on_abandon is not None:
            self.on_abandon()
        if self.wake is not None:
            self.wake()

    def run[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` in this thread, as a part of this activity. Raises Abandoned, and the errors of `work`."""
        token = _current.set(self)
        try:
            return work(*arguments)
        finally:
            _current.reset(token)

    def run_to_end[T](self, work: Callable[[], T]) -> T:
        """Call `work` so that it reports its progress, but continues after its caller has gone."""
        token = _may_stop.set(False)
        try:
            return self.run(work)
        finally:
            _may_stop.reset(token)


_current: ContextVar[Activity | None] = ContextVar("laila_activity", default=None)
_may_stop = ContextVar("laila_may_stop", default=True)


def checkpoint() -> None:
    """Report progress, and raise Abandoned if the caller has gone. Outside of an activity it does nothing."""
    stop_if_abandoned()
    report_progress(time.monotonic())


def report_progress(at: float) -> None:
    """Report progress that was made at this monotonic time."""
    if (activity := _current.get()) is not None:
        activity.advance(at)


def contribute_to(whole: Activity) -> None:
    """Report progress of `whole`, now and whenever the current activity makes any."""
    whole.advance(time.monotonic())
    if (activity := _current.get()) is not None:
        activity.part_of = whole


def wake_if_abandoned(wake: Callable[[], object]) -> None:
    """Have the sleep that follows ended when the caller has gone, and raise Abandoned if it has."""
    if (activity := _current.get()) is not None:
        activity.wake = wake
        stop_if_abandoned()


def stop_if_abandoned() -> None:
    """Raise Abandoned if the caller has gone."""
    activity = _current.get()
    if activity is not None and activity.abandoned and _may_stop.get():
        raise Abandoned
