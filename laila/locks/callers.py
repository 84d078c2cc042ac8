"""The callers of a lock: their identity, their deadlines, and how a coroutine waits for blocking work.

A caller is the current asyncio task if there is one, and otherwise the current thread in its current context. Locks are
not re-entrant, so a holder that asked again would wait for itself. `current_owner` and `shares_thread` detect that.

A backend receives a `Deadline`: it checks `expired` between attempts, and waits with `sleep`. `in_thread` runs blocking
work in a dedicated thread, so that the event loop keeps running and waiters cannot exhaust a shared thread pool.

Rule: if a coroutine is cancelled, the result that its thread obtained is released exactly once.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from laila.errors import BadValue
from laila.system.display.formatting import plain
from laila.system.own_name import own_name
from laila.system.runtime.clock import SYSTEM, Clock

if TYPE_CHECKING:
    from asyncio import Semaphore, Task

MAX_PURPOSE = 60
"""Characters of a purpose that are recorded; the rest is cut off."""
_STARTS = object()
_turns: weakref.WeakValueDictionary[Hashable, Semaphore] = weakref.WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class Holder:
    """The process that holds a lock exclusively, as returned by `Lock.holder`. The holder itself supplied the values.

    Example:
        >>> import tempfile
        >>> from laila.locks import connect
        >>> with connect(tempfile.mkdtemp()) as service, service.lock("report").acquire(purpose="indexing"):
        ...     service.lock("report").holder().purpose
        'indexing'

    Attributes:
        node: The name of its node.
        host: Its host name.
        pid: Its process id, or 0 if it left no record.
        since: The time of acquisition in seconds since the epoch, by its own clock.
        purpose: The purpose that it passed to `acquire`.
        token: Its fencing token.
    """

    node: str
    host: str
    pid: int
    since: float
    purpose: str
    token: int

    def __str__(self) -> str:
        if not self.pid:
            return "a holder without a record"
        node = f" (node {self.node})" if self.node else ""
        since = f", since {max(0.0, SYSTEM.wall() - self.since):.0f} s" if self.since else ""
        purpose = f", for {self.purpose}" if self.purpose else ""
        return plain(f"pid {self.pid} on {self.host}{node}{since}{purpose}")


def holder_record(node: str, since: float, purpose: str) -> tuple[str, str, int, float, str]:
    """Return the record of this process as a holder: all fields of Holder but the token."""
    return node, socket.gethostname(), os.getpid(), since, printable_line(purpose)


def node_name(node: str = "") -> str:
    """Return the node name for holder records: the given name, or else LAILA_NAME, or else the host name."""
    return printable_line(node or own_name())


def printable_line(text: str) -> str:
    """Return one printable line of at most MAX_PURPOSE characters, because people read the records."""
    if len(text) <= MAX_PURPOSE and text.isprintable():
        return text
    return "".join(c if c.isprintable() else " " for c in text[:MAX_PURPOSE])


@dataclass(frozen=True, slots=True, eq=False)
class ThreadOwner:
    """A thread in one context of `contextvars`.

    A worker thread of a web framework takes a lock for one request, and serves the next one before that has ended. The
    two are different callers, and only their contexts show it.
    """

    thread: threading.Thread


_MAIN = ThreadOwner(threading.main_thread())  # it is nobody's worker, so it is one caller in all contexts
_thread_owner: ContextVar[ThreadOwner | None] = ContextVar("laila_lock_owner", default=None)


def current_owner() -> object:
    """Return the running asyncio task, or a ThreadOwner if there is none. Compare by identity."""
    asyncio = sys.modules.get("asyncio")  # a program that never imported it has no tasks
    if asyncio is not None and asyncio._get_running_loop() is not None:
        task = asyncio.current_task()
        if task is not None:
            return task
    owner = _thread_owner.get()
    thread = threading.current_thread()
    if owner is None or owner.thread is not thread:
        owner = _MAIN if thread is _MAIN.thread else ThreadOwner(thread)
        _thread_owner.set(owner)
    return owner


def has_ended(owner: object) -> bool:
    """Whether a thread or a task has ended. The main thread has when the exit handlers run."""
    if isinstance(owner, ThreadOwner):
        return not owner.thread.is_alive()
    return cast("Task[object]", owner).done()


def shares_thread(owner: object) -> bool:
    """Whether `owner` is a task of this thread's event loop: it cannot continue while this thread blocks."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not isinstance(owner, asyncio.Task):
        return False
    running = asyncio._get_running_loop()
    return running is not None and owner.get_loop() is running


class Deadline:
    """The time that a caller has left to wait for a lock.

    Example:
        >>> Deadline(0).expired, Deadline(None).expired
        (True, False)

    Args:
        timeout: Seconds from now; None means no limit, and 0 a single attempt. A negative number or NaN raises
            BadValue.
        cancelled: An event that any thread may set to interrupt `sleep` and make `expired` true.
        clock: The clock that measures the time, from which `cancelled` must come.
    """

    __slots__ = ("_cancelled", "_clock", "deadline", "timeout")

    def __init__(
        self, timeout: float | None, cancelled: threading.Event | None = None, clock: Clock = SYSTEM
    ) -> None:
        if timeout is not None:
            if not timeout >= 0:
                raise BadValue(f"a timeout must be None or a non-negative number of seconds, not {timeout!r}")
            if timeout == math.inf:
                timeout = None
        self.timeout = timeout
        self.deadline = None if timeout is None else clock.now() + timeout
        self._clock = clock
        self._cancelled = cancelled

    @property
    def unbounded(self) -> bool:
        """Whether only success can end this wait: it has no timeout and cannot be cancelled."""
        return self.deadline is None and self._cancelled is None

    @property
    def cancelled(self) -> bool:
        """Whether the caller has cancelled the wait."""
        return self._cancelled is not None and self._cancelled.is_set()

    @property
    def expired(self) -> bool:
        """Whether the time is up or the wait was cancelled, so that no further attempt may be made."""
        return self.cancelled or (self.deadline is not None and self._clock.now() >= self.deadline)

    def remaining(self, maximum: float) -> float:
        """Return the seconds that may be waited now: at most `maximum`, at least 0."""
        if self.deadline is None:
            return maximum
        return min(maximum, max(0.0, self.deadline - self._clock.now()))

    def sleep(self, seconds: float) -> bool:
        """Sleep for `seconds`, or until the deadline expires. Return whether the caller should keep waiting."""
        if self._cancelled is None:
            self._clock.sleep(self.remaining(seconds))
        else:
            self._cancelled.wait(self.remaining(seconds))
        return not self.expired


def turns(key: Hashable, count: int) -> Semaphore:
    """Return the semaphore with this many places that the tasks of the running loop share under a key."""
    import asyncio

    return _turns.setdefault((asyncio.get_running_loop(), key), asyncio.Semaphore(count))


async def in_thread[T](
    work: Callable[[], T],
    *,
    cancel: Callable[[], None] | None = None,
    discard: Callable[[T], object] | None = None,
) -> T:
    """Return or raise the result of `work()`, which runs in a thread of its own while the event loop continues.

    When the awaiting task is cancelled, `cancel` is called at once. If `work` still returns a result, it goes to
    `discard`, outside the event loop's thread. Without `cancel` the work runs to its end, unobserved.
    """
    import asyncio

    loop = asyncio.get_running_loop()
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()  # so that a cancelled task does not cancel it: its result must be released
    taken = threading.Lock()  # acquired by the coroutine that gets the result, or by its release
    is_abandoned = threading.Event()

    def run() -> None:
        try:
            done.set_result(work())
        except BaseException as error:
            done.set_exception(error)
        if is_abandoned.is_set() or loop.is_closed():  # no coroutine will take the result
            release()

    def release() -> None:
        if done.exception() is None and taken.acquire(False) and discard is not None:
            discard(done.result())

    thread = threading.Thread(target=run, name="laila-lock", daemon=True)
    try:
        if cancel is None:
            thread.start()
        else:
            async with turns(_STARTS, 1):  # a start takes a while, so the loop's other tasks run between two
                await asyncio.sleep(0)
                thread.start()
        result = await asyncio.wrap_future(done)
    except BaseException:
        if not done.done() or done.exception() is None:  # else the work itself raised this
            if cancel is not None:
                cancel()
            is_abandoned.set()
            if done.done() and discard is not None:  # otherwise its own thread does that
                threading.Thread(target=release, name="laila-lock", daemon=True).start()
        raise
    taken.acquire(False)
    return result
