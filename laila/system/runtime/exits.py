"""Work at the end of a process."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable

_exit_calls: set[tuple[int, Callable[[], object]]] = set()
"""The calls that `at_exit_once` has registered, each with the id of its process."""


def at_exit(call: Callable[[], object]) -> None:
    """Run `call` once this process's threads have finished, even in a child of multiprocessing. It may run twice."""
    atexit.register(call)
    process = sys.modules.get("multiprocessing.process")
    if process is not None and process.parent_process() is not None:
        # Such a process ends by os._exit, which runs no function of atexit.
        from multiprocessing.util import Finalize

        # It also runs its finalizers before it waits for threads. `_shutdown` waits for them, and may be called twice.
        Finalize(None, lambda: (threading._shutdown(), call()), exitpriority=-1)  # type: ignore[attr-defined]


def at_exit_once(call: Callable[[], object]) -> None:
    """Pass `call` to `at_exit`, unless this process has done so. A forked child must do it again."""
    if (os.getpid(), call) not in _exit_calls:
        _exit_calls.add((os.getpid(), call))
        at_exit(call)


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
