"""Runs a request to PostgreSQL or S3 in another thread than its caller's.

Their client libraries block where no deadline reaches, and an exception from a signal handler could leave their pools
of connections broken. So the caller only waits on a queue. It can leave at any moment, and has nothing to undo.
"""

from __future__ import annotations

import contextlib
import queue
import sys
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

from laila.system.runtime.activity import Abandoned, Activity, stop_if_abandoned, wake_if_abandoned
from laila.system.runtime.deadlines import Deadline
from laila.system.runtime.idle_threads import IdleThreads

_LONGEST_SLEEP = 60.0
_threads = IdleThreads("laila-table")


def run_detached[T](request: Callable[[], T], deadline: Deadline, silence: Callable[[], Exception]) -> T:
    """Return or raise the outcome of a request, or raise `silence()` if it makes no progress until the deadline."""
    outcomes: queue.SimpleQueue[tuple[Any, BaseException | None] | None] = queue.SimpleQueue()
    activity = Activity()

    def work() -> None:
        try:
            outcomes.put((Context().run(activity.run, request), None))
        except (Exception, Abandoned) as error:  # the caller gets it, if it still waits
            outcomes.put((None, error))

    outcome = None
    try:
        wake_if_abandoned(partial(outcomes.put, None))
        _start(work)
        while outcome is None:
            with contextlib.suppress(queue.Empty):
                outcome = outcomes.get(timeout=min(deadline.allowance, _LONGEST_SLEEP))
            if outcome is None:
                stop_if_abandoned()
                deadline.advance(activity.progressed_at)
                if deadline.has_passed:
                    raise silence()
    except BaseException:
        activity.abandon()
        raise
    value: T = outcome[0]
    if outcome[1] is not None:
        raise outcome[1]
    return value


def _start(work: Callable[[], None]) -> None:
    if sys.is_finalizing():  # no other thread runs any more
        work()
        return
    try:
        _threads.start(work)
    except RuntimeError:  # no thread can be started, as when the interpreter is exiting
        work()
