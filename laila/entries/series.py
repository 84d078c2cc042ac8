"""Calls that take several requests, such as the read of a prefix, behind one future."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from laila.entries.call_future import CallFuture
from laila.entries.versioned_calls import Steps
from laila.errors import LailaError
from laila.net.futures import Future

_TURN = 1.0
"""Seconds for which a waiting thread follows one request before it looks at the series again."""

_nodes = WeakKeyDictionary[CallFuture, object]()
"""The policy or the peer of each call that may have further requests to make."""


class Series:
    """Drives a future whose steps are several calls. Each begins in the thread that has completed the one before."""

    def __init__(self, future: CallFuture, steps: Steps[Any]) -> None:
        self._future = future
        self._steps = steps
        self._current: Future = future

    def start(self, node: object) -> None:
        """Take the first step on a policy or a peer. A connection takes it when the call's turn has come."""
        keep_open(node, self._future)
        self._future.driver = self
        self.advance()

    def advance(self, _: object = None) -> None:
        if self._future.done:  # a connection has given it up
            return
        try:
            while (step := next(self._steps)).done:
                pass
        except StopIteration as end:
            self._future.resolve(end.value)
        except LailaError as error:
            self._future.reject(error)
        except BaseException as error:  # no later step will end the future
            self._future.reject(error)
            self._future._observed = True
            raise
        else:
            self._current = step
            self._future.progressed(time.monotonic())
            step.add_done_callback(self.advance)
            step.detach()

    def drive(self, future: Future, deadline: float | None) -> None:
        while not future.done and (deadline is None or time.monotonic() < deadline):
            until = time.monotonic() + _TURN
            if self._current.done:  # another thread is about to take the next step
                future.block(time.monotonic() + _TURN / 1000)
            else:  # it refuses to wait where that would never end
                self._current._wait_until(until if deadline is None else min(until, deadline))


def keep_open(node: object, future: CallFuture) -> None:
    """Have the closing of a policy or a peer wait for a call that makes its requests one after the other."""
    _nodes[future] = node


def finish_series(is_closing: Callable[[Any], bool], grace: float | None) -> float | None:
    """Wait for the calls of `keep_open` on nodes that are about to close. Return what is left of `grace` seconds.

    With None, wait until they have made no progress for a few seconds.
    """
    began = time.monotonic()

    def gives_up_at(future: CallFuture) -> float:
        from laila.net.network import drain_timeout  # a policy without links does not load it otherwise

        return max(began, future.progressed_at) + drain_timeout() if grace is None else began + grace

    for reference in _nodes.keyrefs():
        future = reference()
        if future is not None and is_closing(_nodes.get(future)):
            while not future.done and time.monotonic() < (until := gives_up_at(future)):
                future.block(until)
    return None if grace is None else max(0.0, began + grace - time.monotonic())
