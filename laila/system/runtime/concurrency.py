"""Polling for a condition, and running one function on several items in threads."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from contextvars import copy_context

from laila.errors import DeadlineExceeded


def wait_until[T](
    probe: Callable[[], T],
    timeout: float,
    *,
    interval: float = 0.05,
    done: Callable[[T], object] = bool,
    what: str | Callable[[], str] | None = None,
) -> T:
    """Call `probe` until its result is true or the timeout expires, and return the last result.

    Args:
        probe: Called at least once. Its exceptions propagate.
        timeout: How long to keep trying, in seconds.
        interval: The pause between two calls, in seconds.
        done: Decides whether a result ends the wait. With `operator.not_`, wait until `probe` finds nothing.
        what: What the caller is waiting for, such as "node1 to start", or a function that returns it. If given, a
            timeout raises an error instead of returning the last result.

    Raises:
        DeadlineExceeded: The timeout expired, and `what` was given.
    """
    deadline = time.monotonic() + timeout
    while not done(result := probe()):
        if time.monotonic() > deadline:
            if what is None:
                break
            raise DeadlineExceeded(f"waited {timeout:g} s for {what if isinstance(what, str) else what()}")
        time.sleep(interval)
    return result


def in_parallel[K: Hashable, T](
    function: Callable[[K], T],
    items: Iterable[K],
    *,
    max_threads: int = 16,
    name: str = "laila-parallel",
    fail_fast: bool = False,
    wait_on_interrupt: bool = True,
) -> dict[K, T]:
    """Call `function` on every item in parallel, and return the results by item, in the order of `items`.

    The calling thread takes part, so a single item starts no thread. If calls fail, the exception of the earliest
    failed item is raised once all running calls have finished. After an interrupt, no further call starts.

    Args:
        function: Called once per item. To run a list of functions, pass `operator.call`.
        items: The arguments, which must be hashable.
        max_threads: The maximum number of threads, including the calling one.
        name: The name of the extra threads.
        fail_fast: Start no further call after one has failed.
        wait_on_interrupt: Whether an interrupt such as Ctrl-C waits for the calls in other threads.
    """
    pending = deque(enumerate(keys := list(items)))
    results: dict[int, T] = {}
    errors: dict[int, BaseException] = {}

    def work(caught: type[BaseException]) -> None:
        while not (fail_fast and errors):
            try:
                index, item = pending.popleft()
            except IndexError:
                return
            try:
                results[index] = function(item)
            except caught as error:
                errors[index] = error

    threads: list[threading.Thread] = []
    try:
        _start(threads, min(max_threads, len(keys)) - 1, name, lambda: work(BaseException))
        work(Exception)
        _join(threads)
    except BaseException:
        pending.clear()
        if wait_on_interrupt:
            _join(threads)
        raise
    if errors:
        raise errors[min(errors)]
    return {key: results[index] for index, key in enumerate(keys)}


def _start(threads: list[threading.Thread], count: int, name: str, work: Callable[[], None]) -> None:
    with contextlib.suppress(RuntimeError):  # the system is out of threads: those that exist do all the work
        for _ in range(count):
            # A daemon, because a call may hang on a dead disk. The context carries the caller's `Activity`.
            thread = threading.Thread(target=copy_context().run, args=(work,), name=name, daemon=True)
            thread.start()
            threads.append(thread)


def _join(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join()
