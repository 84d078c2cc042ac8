"""A handler for SIGTERM that forked children do not inherit.

A child would run a handler in Python only between two instructions, and Python drops the signals that arrive right
after a fork. So the processes of a `multiprocessing.Pool` could survive its `terminate`, which then waits for ever.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator


class _Handler:
    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action

    def __call__(self, *_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second signal ends the process at once
        self._action()


class _Fork(threading.local):
    has_blocked = False


_fork = _Fork()


@contextlib.contextmanager
def on_sigterm(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` at the first SIGTERM, unless the program has a handler of its own, or this is another thread."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _Handler(action))
        try:
            yield
        finally:
            _remove_handler()
    else:
        yield


def _has_handler() -> bool:
    return isinstance(signal.getsignal(signal.SIGTERM), _Handler)


def _remove_handler() -> None:
    if _has_handler():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _block() -> None:
    if _has_handler():
        _fork.has_blocked = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    if _fork.has_blocked:
        _fork.has_blocked = False
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _reset_in_child() -> None:
    _remove_handler()
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_in_child)
