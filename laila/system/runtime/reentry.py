"""Tells a signal handler or a finalizer that it has interrupted a request of its own thread.

The interrupted code may hold the locks of a link, so a second request in that thread could wait for ever. The mark is
in a copy of the context, which the interpreter itself leaves, so no exception can keep it in force.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context

REFUSAL = (
    "a callback, a finalizer or a signal handler cannot wait for it while its thread is in the middle of another "
    "call; wait after the handler has returned"
)
_requester = ContextVar("laila_requester", default=0)
"""The id of the thread that makes a request. Another thread may have got a copy of its context."""


def request_context() -> Context:
    """Return a context in which this thread makes a request."""
    context = copy_context()
    context.run(_requester.set, threading.get_ident())
    return context


def is_in_request() -> bool:
    return _requester.get() == threading.get_ident()


def is_within(package: str) -> bool:
    """Whether this thread was called from a package's code, as a handler is that has interrupted it."""
    return any(
        frame.f_globals.get("__package__") == package for frame, _ in traceback.walk_stack(sys._getframe())
    )


def while_idle[T](sleep: Callable[[], T]) -> T:
    """Sleep within a request, without any of its locks. A handler may then make requests of its own."""
    context = copy_context()
    context.run(_requester.set, 0)
    return context.run(sleep)


def between_requests(action: Callable[[], object]) -> None:
    """Run an action that makes requests. Within one it gets a thread, for which the program waits at exit."""
    if is_in_request():
        threading.Thread(target=action, name="laila-close", daemon=False).start()
    else:
        action()
