"""Signal handling during a lab run."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType
from typing import Any


def interruptible() -> AbstractContextManager[None]:
    """Return a context manager in which SIGTERM and SIGHUP raise KeyboardInterrupt, like Ctrl-C.

    Ctrl-C ends every wait in it, whichever handler a library has installed; see `interrupt_ends_waits`.
    """

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt(signal.Signals(number).name)

    return _handled(interrupt)


def uninterruptible() -> AbstractContextManager[None]:
    """Return a context manager that ignores SIGTERM, SIGHUP and Ctrl-C. For cleanup, which is short and bounded."""
    return _handled(signal.SIG_IGN)


@contextmanager
def _handled(handler: Any) -> Iterator[None]:
    """Install a handler for the termination signals. Does nothing outside the main thread, which alone can do so."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    numbers = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, former in before.items():
            signal.signal(number, former)
