"""Locks and waits for code that runs in a caller's thread, which Ctrl-C may interrupt at any instant.

With Python 3.14, a `threading.Lock` stayed locked after Ctrl-C, and later calls hung (CPython issue 148874; seen with
3.14.8).
"""

from __future__ import annotations

import _thread
import contextlib
import signal
import sys
import threading

from laila.system.green_threads import threads_are_green


class _Guarded(_thread.RLock):  # type: ignore[misc]  # the stubs call it final, Python does not
    """A lock that knows its owner, and so can release itself after an interrupt."""

    __slots__ = ()

    def __enter__(self) -> bool:  # type: ignore[override]  # `with` passes no arguments
        try:
            return self.acquire()
        except BaseException:
            with contextlib.suppress(RuntimeError):  # the signal came while this thread waited
                self.release()
            raise


def new_mutex() -> contextlib.AbstractContextManager[object]:
    """Create a lock for `with` statements. A thread must not take it twice."""
    # `threading.Lock` is looked up each time, because gevent may replace it after laila was imported.
    return _Guarded() if sys.version_info[:2] == (3, 14) and not threads_are_green() else threading.Lock()


def allow_interrupt() -> None:
    """Let Ctrl-C end the next wait without a timeout, as it does by default. The handler stays as it is.

    Importing polars 2.2.0 makes the kernel resume such a wait, so that Python does not raise KeyboardInterrupt.
    """
    signal.siginterrupt(signal.SIGINT, True)
