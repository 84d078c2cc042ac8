"""Lets Ctrl-C end a program at once, even if its server is silent.

On its way out, a program releases its locks and tasks, and each of those calls would wait for the server as long as any
other. But they only save others the wait for a lease. So after an interrupt they run in a thread, which the program
waits for only while the server keeps answering. If the program lives on, as a notebook does, that thread finishes them.
"""

from __future__ import annotations

import contextlib
import math
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextvars import copy_context
from types import TracebackType

from laila.errors import LailaError
from laila.system.runtime.causes import cause_chain

PATIENCE = 1.0
"""Seconds without an answer after which an interrupted program stops waiting for a clean-up."""
_LATER_FRACTION = 0.2
"""The part of `PATIENCE` that is left for each further clean-up, once a server was found silent."""
RECENT = 5.0
"""Seconds for which an interrupt, or a silent server, counts as part of the same exit."""

_interrupted_at = -math.inf
_silent_at = -math.inf


class _CleanUp(threading.Thread):
    def __init__(self, action: Callable[[], object]) -> None:
        super().__init__(name="laila-clean-up", daemon=True)
        self._action = action
        self._caller_context = copy_context()
        self.answered_at = time.monotonic()
        self.error: BaseException | None = None
        self.done = threading.Event()

    def run(self) -> None:
        try:
            self._caller_context.run(self._action)
        except BaseException as error:
            self.error = error
        finally:
            self.done.set()


def follows_ctrl_c() -> bool:
    """Return whether this thread is handling Ctrl-C, or that has just ended a call or the program."""
    errors = list(_errors_in_handling())
    if not threading.main_thread().is_alive():
        errors.append(getattr(sys, "last_value", None))
    if any(isinstance(error, KeyboardInterrupt) for error in errors):
        return True
    return time.monotonic() < _interrupted_at + RECENT


def is_interrupted() -> bool:
    """Like `follows_ctrl_c`, but `sys.exit` and a cancelled task count too: Ctrl-C often becomes one of them."""
    if any(not isinstance(error, Exception | GeneratorExit) for error in _errors_in_handling()):
        return True
    return follows_ctrl_c()


def _errors_in_handling() -> Iterator[object]:
    error = sys.exception()
    while error is not None:
        yield error
        error = error.__context__


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler has raised this, as for the time limit of a job. It is meant for the program."""
    if threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, OSError) and error.errno is not None:  # a system call has failed, which is frequent
        return False
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    functions = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in functions for frame, _ in traceback.walk_tb(error.__traceback__))


def is_interrupt(error: BaseException) -> bool:
    """Return whether this is Ctrl-C or the like, the exception of a signal handler, or an error that one has caused."""
    return _interrupt_behind(error) is not None


def _interrupt_behind(error: BaseException) -> BaseException | None:
    for cause in cause_chain(error):
        if not isinstance(cause, Exception):
            return cause
        # Looking for a handler takes a while, and laila's own errors are frequent.
        if not isinstance(cause, LailaError) and is_from_signal_handler(cause):
            return cause
    return None


class ignoring(contextlib.suppress):
    """Like `contextlib.suppress`, but not for a signal handler's exception, such as a TimeoutError."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return error is not None and super().__exit__(kind, error, trace) and not is_interrupt(error)


def raise_if_interrupt(error: BaseException) -> None:
    """Raise the exception of a signal handler that was caught with other errors, or that has caused this one."""
    if isinstance(cause := _interrupt_behind(error), Exception):
        raise cause from None


def complete[*Arguments, T](step: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Run an idempotent step that must not be left half done. After an interrupt, run it again before raising."""
    try:
        return step(*arguments)
    except BaseException as error:
        if is_interrupt(error):
            step(*arguments)
        raise


def pass_on_interrupt(error: BaseException) -> None:
    """Prepare the error that ends a call for the program, if a signal handler has caused it.

    Its traceback would keep alive what the call had taken, such as a locked file that it had not yet noted anywhere,
    and a notebook keeps the last traceback. So laila's frames drop their variables. If laila has wrapped the
    handler's exception in an error of its own, that exception is raised.
    """
    if (cause := _interrupt_behind(error)) is None:
        return
    for interrupt in (error, cause):
        for frame, _ in traceback.walk_tb(interrupt.__traceback__):
            if frame.f_globals.get("__name__", "").partition(".")[0] in ("laila", "contextlib"):
                with contextlib.suppress(RuntimeError):  # it is still running
                    frame.clear()
    if isinstance(error, LailaError):
        raise cause from None


def note_interrupt() -> None:
    """Record that Ctrl-C has ended a call. The program may catch it before it closes anything."""
    global _interrupted_at
    _interrupted_at = time.monotonic()


def note_silence() -> None:
    """Record that an interrupted program has waited for a server in vain."""
    global _silent_at
    _silent_at = time.monotonic()


def note_answer() -> None:
    """Record that a server has answered this thread."""
    if isinstance(thread := threading.current_thread(), _CleanUp):
        thread.answered_at = time.monotonic()


def patience() -> float:
    """Return the seconds for which an interrupted program waits for the next answer."""
    return PATIENCE * _LATER_FRACTION if time.monotonic() < _silent_at + RECENT else PATIENCE


def clean_up(action: Callable[[], object]) -> None:
    """Run an action that releases something. After an interrupt, return early if its server is silent."""
    if is_interrupted():
        clean_up_briefly(action)
    else:
        action()


def clean_up_briefly(action: Callable[[], object]) -> None:
    """Run an action that releases something, and return early if its server is silent."""
    if isinstance(threading.current_thread(), _CleanUp):
        action()
        return
    thread = _CleanUp(action)
    try:
        thread.start()
    except RuntimeError:  # there are no more threads, or the interpreter is shutting down
        action()
        return
    seconds = patience()
    while not thread.done.wait(thread.answered_at + seconds - time.monotonic()):
        if time.monotonic() >= thread.answered_at + seconds:
            note_silence()
            return
    if thread.error is not None:
        raise thread.error
