"""Runs a request to PostgreSQL or S3 in another thread than its caller's.

Their client libraries block where no deadline reaches, and an exception from a signal handler could leave their pools
of connections broken. So the caller only waits on a queue. It can leave at any moment, and has nothing to undo.
"""

from __future__ import annotations

import contextlib
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from laila.system.runtime import forks
from laila.system.runtime.activity import Abandoned, Activity, stop_if_abandoned, wake_if_abandoned
from laila.system.runtime.deadlines import Deadline

T = TypeVar("T")

_LINGER = 1.0
"""Seconds for which a thread waits for another request."""
_LONGEST_SLEEP = 60.0
_idle: deque[queue.SimpleQueue[Callable[[], None]]] = deque()
"""The inboxes of the threads that have nothing to do, the most recent last."""
forks.in_child(_idle.clear)


def run_detached(request: Callable[[], T], deadline: Deadline, silence: Callable[[], Exception]) -> T:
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
        _idle.pop().put(work)
    except IndexError:
        inbox: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        inbox.put(work)
        try:
            threading.Thread(target=_serve, args=(inbox,), name="laila-table", daemon=True).start()
        except RuntimeError:  # no thread can be started, as when the interpreter is exiting
            work()


def _serve(inbox: queue.SimpleQueue[Callable[[], None]]) -> None:
    while (work := _next_work(inbox)) is not None:
        work()
        del work  # it may hold a large value
        _idle.append(inbox)


def _next_work(inbox: queue.SimpleQueue[Callable[[], None]]) -> Callable[[], None] | None:
    with contextlib.suppress(queue.Empty):
        return inbox.get(timeout=_LINGER)
    with contextlib.suppress(ValueError):
        _idle.remove(inbox)
        return None
    with contextlib.suppress(queue.Empty):  # a caller has just taken the inbox, and may have been interrupted
        return inbox.get(timeout=_LONGEST_SLEEP)
    return None
