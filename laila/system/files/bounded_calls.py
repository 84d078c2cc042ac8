"""Timeouts for system calls on a network volume, which wait for as long as its server is unreachable."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future

from laila.system.runtime import forks
from laila.system.runtime.clock import SYSTEM, Clock


class NoResponse(Exception):
    """The volume did not respond in time."""


class BoundedCalls:
    """Runs calls in threads, and abandons those that take too long. Thread-safe.

    No call starts while an abandoned one still hangs, so a caller that keeps retrying does not pile up threads.

    Args:
        name: The name of the threads.
    """

    def __init__(self, name: str, clock: Clock = SYSTEM) -> None:
        self._clock = clock
        self._name = name
        self._hanging: set[threading.Event] = set()
        forks.connected.add(self)

    def run[T](
        self, call: Callable[[], T], timeout: float, discard: Callable[[T], object] | None = None
    ) -> T:
        """Return or raise the result of `call`, or raise NoResponse after `timeout` seconds.

        A result that comes too late is passed to `discard`.
        """
        deadline = self._clock.now() + timeout
        for earlier in self._hanging.copy():
            if not earlier.wait(deadline - self._clock.now()):
                raise NoResponse
            self._hanging.discard(earlier)
        result = Future[T]()
        ended = self._clock.event()
        claim = threading.Lock()  # acquired by whichever comes first: the result, or the caller giving up

        def work() -> None:
            try:
                value = call()
            except BaseException as error:
                result.set_exception(error)
            else:
                if claim.acquire(blocking=False):
                    result.set_result(value)
                elif discard is not None:
                    discard(value)
            finally:
                ended.set()

        try:
            self._clock.start(work, self._name)
            ended.wait(deadline - self._clock.now())
        except BaseException:  # such as Ctrl-C
            if not claim.acquire(blocking=False) and discard is not None:
                discard(result.result())
            raise
        if result.done() or not claim.acquire(blocking=False):
            return result.result()
        self._hanging.add(ended)
        raise NoResponse

    def leave_to_parent(self) -> None:
        """Run in a forked child, which has none of the threads."""
        self._hanging = set()
