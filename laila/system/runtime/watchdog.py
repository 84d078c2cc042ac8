"""A timer that a busy thread keeps postponing, without waking another thread.

An ordinary timer wakes its thread at every interval, only to find that it was postponed. On Linux, the deadline is in
the kernel instead (timerfd_create(2)). Elsewhere, under gevent, and without a free descriptor, it is an ordinary timer.
"""

from __future__ import annotations

import math
import os
import select
import struct
import sys
import threading
import time
from collections.abc import Callable

from laila.system.runtime.green_threads import threads_are_green
from laila.system.runtime.timers import LINGER, call_later


class Watchdog:
    """Calls `expired` in another thread, at most `seconds` after the last `feed`.

    It may also be called earlier, and must neither block nor raise. A forked child needs a watchdog of its own.
    """

    def __init__(self, seconds: float, expired: Callable[[], object]) -> None:
        self._seconds = seconds
        self._expired = expired
        self._lock = threading.Lock()
        self._timer: _KernelTimer | None = None
        self._cancel_timer: Callable[[], None] | None = None
        self._renew_at = -math.inf
        """The monotonic time until which the running timer will do. It is reset before `expired` is called."""

    def feed(self) -> None:
        """Start or postpone the timer. Raises Busy if no thread can be started."""
        now = time.monotonic()
        if now < self._renew_at:
            return
        with self._lock:
            if self._timer is None:
                self._timer = self._start()
            if self._timer is None:
                self._cancel_timer = call_later(self._seconds, self._expire)
                self._renew_at = math.inf
            else:
                self._timer.restart()
                self._renew_at = now + self._seconds / 2

    def cancel(self) -> None:
        """Give up the timer, and with it its thread and descriptor. `expired` may still be called once."""
        with self._lock:
            self._timer = None
            self._renew_at = -math.inf
            if self._cancel_timer is not None:
                self._cancel_timer()

    def _start(self) -> _KernelTimer | None:
        if sys.platform != "linux" or threads_are_green():
            return None
        try:
            timer = _KernelTimer(self._seconds)
        except ImportError, OSError:
            return None
        try:
            threading.Thread(target=self._watch, args=(timer,), name="laila-watchdog", daemon=True).start()
        except RuntimeError:
            timer.close()
            return None
        return timer

    def _watch(self, timer: _KernelTimer) -> None:
        while True:
            if timer.wait(LINGER):
                self._expire()
                continue
            with self._lock:
                if self._timer is timer and self._renew_at == -math.inf:
                    self._timer = None
                if self._timer is not timer:
                    timer.close()
                    return

    def _expire(self) -> None:
        with self._lock:
            self._renew_at = -math.inf
        self._expired()


class _KernelTimer:
    """A timerfd that expires `seconds` after each `restart`. Unlike `os`, it keeps the GIL meanwhile."""

    def __init__(self, seconds: float) -> None:
        import ctypes  # few programs need it

        library = ctypes.PyDLL(None, use_errno=True)  # these calls do not block, so they keep the GIL
        self._set_time = library.timerfd_settime
        self._setting = struct.pack("4l", 0, 0, *divmod(round(seconds * 1e9), 10**9))  # an itimerspec
        self._descriptor = library.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC | os.O_NONBLOCK)
        if self._descriptor < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create failed")
        self._poller = select.poll()
        self._poller.register(self._descriptor, select.POLLIN)

    def restart(self) -> None:
        self._set_time(self._descriptor, 0, self._setting, None)

    def wait(self, seconds: float) -> bool:
        """Return whether the timer has expired within this time."""
        self._poller.poll(seconds * 1000)
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        os.close(self._descriptor)
