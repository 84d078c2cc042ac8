"""The lock for code that runs in a caller's thread, which Ctrl-C may interrupt at any instant.

Python 3.14 can run a signal handler between `__enter__` of a `threading.Lock` and the block of its `with` statement.
If the handler raises, the lock stays locked for ever (CPython issue 148874; seen with 3.14.8).
"""

from __future__ import annotations

import _thread
import contextlib
import sys
import threading
from collections.abc import Callable


class _Guarded(_thread.RLock):  # type: ignore[misc]  # the stubs call it final, Python does not
    """A lock that knows its owner, and so can undo an interrupted `__enter__`. No signal handler runs between the
    return from a Python function and the block.
    """

    __slots__ = ()

    def __enter__(self) -> bool:  # type: ignore[override]  # `with` passes no arguments
        try:
            return self.acquire()
        except BaseException:
            with contextlib.suppress(RuntimeError):  # the signal came while this thread waited
                self.release()
            raise


new_mutex: Callable[[], contextlib.AbstractContextManager[object]] = (
    _Guarded if sys.version_info[:2] == (3, 14) else threading.Lock
)
"""Make a lock for `with` statements. A thread must not take it twice."""
