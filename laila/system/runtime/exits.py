"""Work at the end of a process."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack

_registered: set[tuple[int, object]] = set()
"""What is registered only once, each with the id of its process."""
_last_calls: list[Callable[[], object]] = []


class _LastHandler:
    """Makes the last calls when `atexit` drops it, which is after all handlers, and while threads still run.

    The order of registration cannot achieve that, because a handler that the program has registered earlier runs later.
    """

    _is_due = False

    def __call__(self) -> None:
        self._is_due = True

    def __del__(self) -> None:
        if not self._is_due:  # a child of multiprocessing drops all handlers, even those of its fork hooks
            _registered.clear()
            return
        with ExitStack() as calls:  # makes every call, even after one of them raised
            for call in reversed(_last_calls):
                calls.callback(call)


def at_exit_once(call: Callable[[], object]) -> None:
    """Register an exit handler, unless this process has done so. A forked child must do it again.

    That also restores the child's calls of `after_exit_handlers`.
    """
    if _is_first_time(call):
        atexit.register(call)
        _register_last_handler()


def after_exit_handlers(call: Callable[[], object]) -> None:
    """Run `call` after all exit handlers, and after the calls that were passed here before it. It may run twice."""
    if call not in _last_calls:
        _last_calls.append(call)
    _register_last_handler()


def _register_last_handler() -> None:
    if _is_first_time(_LastHandler):
        atexit.register(_LastHandler())


def _is_first_time(what: object) -> bool:
    key = os.getpid(), what
    if key in _registered:
        return False
    _registered.add(key)
    return True


def is_left_at_exit() -> bool:
    """Whether this is a daemon thread of a program that has ended."""
    return threading.current_thread().daemon and not threading.main_thread().is_alive()


def silence_daemon_threads(kind: type[BaseException]) -> None:
    """From now on, print nothing for a daemon thread that ends with this kind of error. Call it only at the exit."""
    report = threading.excepthook

    def report_others(failure: threading.ExceptHookArgs) -> None:
        if not (is_left_at_exit() and isinstance(failure.exc_value, kind)):
            report(failure)

    threading.excepthook = report_others
