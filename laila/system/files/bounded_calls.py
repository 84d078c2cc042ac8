"""Timeouts for system calls on a network volume, which wait for as long as its server is unreachable."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

from laila.system import forks

T = TypeVar("T")


class NoResponse(Exception):
    """The volume did not respond in time."""


class BoundedCalls:
    """Runs calls in threads, and abandons those that take too long. Thread-safe.

    No call starts while an abandoned one still hangs, so a caller that keeps retrying does not pile up threads.

    Args:
        name: The name of the threads.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._hanging: set[Future[object]] = set()
        forks.connected.add(self)

    def run(self, call: Callable[[], T], timeout: float, discard: Callable[[T], object] | None = None) -> T:
        """Return or raise the result of `call`, or raise NoResponse after `timeout` seconds.

        A result that comes too late is passed to `discard`.
        """
        deadline = time.monotonic() + timeout
        if self._hanging and wait(self._hanging.copy(), timeout).not_done:
            raise NoResponse
        result = Future[T]()
        ended = Future[object]()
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
                ended.set_result(None)

        try:
            threading.Thread(target=work, name=self._name, daemon=True).start()
            wait([result], deadline - time.monotonic())
        except BaseException:  # such as Ctrl-C
            if not claim.acquire(blocking=False) and discard is not None:
                discard(result.result())
            raise
        if result.done() or not claim.acquire(blocking=False):
            return result.result()
        self._hanging.add(ended)
        ended.add_done_callback(self._hanging.discard)
        raise NoResponse

    def leave_to_parent(self) -> None:
        """Run in a forked child, which has none of the threads."""
        self._hanging = set()
