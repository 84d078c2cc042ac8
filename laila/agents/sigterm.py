"""A handler for SIGTERM that forked children do not inherit.

A child would run a handler in Python only between two instructions, and Python drops the signals that arrive right
after a fork. So the processes of a `multiprocessing.Pool` could survive its `terminate`, which then waits for ever.

For the same reason, the handler waits for the end of a native call. But `faulthandler` writes a traceback from within
the signal handler itself, so `forward_sigterm` can tell another process at once. The wakeup file descriptor could do
that too, but event loops need it.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import threading
from collections.abc import Callable, Iterator


class _Handler:
    def __init__(self, action: Callable[[], float | None]) -> None:
        self._action = action
        self._timer: threading.Timer | None = None

    def __call__(self, *_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second signal ends the process at once
        if (seconds := self._action()) is not None:
            signal.signal(signal.SIGTERM, self)
            self._timer = threading.Timer(
                seconds, signal.pthread_kill, (threading.get_ident(), signal.SIGTERM)
            )
            self._timer.start()

    def cancel_repeat(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()


class _Fork(threading.local):
    has_blocked = False


_fork = _Fork()
_is_forwarding = False


@contextlib.contextmanager
def on_sigterm(action: Callable[[], float | None]) -> Iterator[None]:
    """Call `action` at the first SIGTERM, unless the program has a handler of its own, or this is another thread.

    If it returns a number, it is called again after that many seconds, unless the block has ended.
    """
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        handler = _Handler(action)
        signal.signal(signal.SIGTERM, handler)
        try:
            if signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
                signal.signal(signal.SIGURG, _wake)
            yield
        finally:
            try:
                handler.cancel_repeat()
            finally:
                _remove_handler()
    else:
        yield


def forward_sigterm(descriptor: int) -> bool:
    """Have SIGTERM write text to a descriptor until `stop_forwarding`. Return False if it is not laila's to handle."""
    global _is_forwarding
    if not (_is_main_thread() and _has_handler()):
        return False
    _is_forwarding = True
    faulthandler.register(signal.SIGTERM, descriptor, all_threads=False, chain=True)
    signal.siginterrupt(signal.SIGTERM, True)  # or a blocked system call would be restarted
    return True


def stop_forwarding() -> None:
    global _is_forwarding
    if _is_forwarding:
        _is_forwarding = False
        faulthandler.unregister(signal.SIGTERM)
        # That has put back the former disposition, which a handler or the function may have changed since.
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM))


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _has_handler() -> bool:
    return isinstance(signal.getsignal(signal.SIGTERM), _Handler)


def _remove_handler() -> None:
    if _has_handler():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if signal.getsignal(signal.SIGURG) is _wake:
        signal.signal(signal.SIGURG, signal.SIG_DFL)


def _wake(*_: object) -> None:
    """Do nothing. The keeper sends SIGURG only to end a system call, after which Python runs its pending handlers."""


def _block() -> None:
    if _has_handler():
        _fork.has_blocked = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    if _fork.has_blocked:
        _fork.has_blocked = False
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _reset_in_child() -> None:
    stop_forwarding()
    _remove_handler()
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_in_child)
