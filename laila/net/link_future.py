"""The futures that a link completes. A failure that the program never observed is logged."""

from __future__ import annotations

import contextlib
import functools
import math
import sys
import weakref
from abc import abstractmethod
from collections.abc import Hashable, Iterator
from typing import Any, cast

from laila.codec import Buffer
from laila.errors import LailaError, ProtocolError
from laila.net.futures import Future
from laila.net.wire.messages import INVOKE, Opcode, ServiceAnswer, unpack
from laila.system.runtime.exits import at_exit_once, is_left_at_exit

_last_logged = ""
_quiet = False


def _log_failure(what: str, error: BaseException, others: int = 0) -> None:
    """Log the failure of a call whose future was never read, and how many `others` failed the same way.

    The same failure is not logged twice in a row.
    """
    global _last_logged
    text = f"{type(error).__name__}: {error}"
    if text != _last_logged and not _quiet and not sys.is_finalizing():
        import logging  # imported only after a failure

        _last_logged = text
        more = f" ({others} more calls failed like it)" if others else ""
        logging.getLogger("laila").error("%s failed, and its result was never read: %s%s", what, text, more)


_unread: set[weakref.ref[RequestFuture]] = set()
"""The failed futures that still exist."""


def log_unread_failures() -> None:
    """Log the failures that were never read, one line per kind of error.

    It runs at exit, because futures that are still referenced then are finalized too late to log anything.
    """
    by_type: dict[type, list[RequestFuture]] = {}
    for reference in list(_unread):
        future = reference()
        if future is not None and future._error is not None and not future._observed:
            future._observed = True
            # Only laila holds the future of a wait, in a daemon thread that has not yet woken up to read it.
            if not getattr(future, "long_poll", False):
                by_type.setdefault(type(future._error), []).append(future)
    for first, *others in by_type.values():
        assert first._error is not None
        _log_failure(first.what, first._error, len(others))


@contextlib.contextmanager
def left_to_parent() -> Iterator[None]:
    """In a forked child, suppress the logging of earlier calls, including those that fail inside the block."""
    global _quiet
    _quiet = True
    yield
    _quiet = False
    for reference in list(_unread):
        if (future := reference()) is not None:
            future._observed = True
    _unread.clear()


def _log_if_unread(future: Future) -> None:
    if future._error is not None and not future._observed and not is_left_at_exit():
        _log_failure(future.what, future._error)


@functools.cache
def _with_finalizer(kind: Any) -> Any:
    """Return the class for a future that has failed. Python drops the exception of a signal handler in a finalizer."""
    if hasattr(kind, "__del__"):
        return kind
    return type(kind)(kind.__name__, (kind,), {"__slots__": (), "__del__": _log_if_unread})


class LinkFuture(Future):
    """A future that a link can complete, as its `PendingCall`."""

    __slots__ = ("_progressed_at", "long_poll", "service")

    long_poll: bool
    """Set on a call that only waits for a write. A link that is closing or full does not wait for its answer."""
    service: str
    """Set on a call of a service: its name."""

    @abstractmethod
    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None:
        """Complete the future with a peer's reply."""

    def failed(self, error: LailaError) -> None:
        retry = getattr(self.driver, "retry", None)  # see connection/calls.py
        if retry is None or not retry(self, error):
            self.reject(error)

    def progressed(self, now: float) -> None:
        self._progressed_at = now

    @property
    def progressed_at(self) -> float:
        """The monotonic time at which the link last saw this call make progress; minus infinity if it never did."""
        return getattr(self, "_progressed_at", -math.inf)

    def abandon(self) -> None:
        """Cancel the call if it is still in progress, so that the other node stops working on it.

        The call may have taken effect anyway.
        """
        self._observed = True
        if (cancel := getattr(self.driver, "cancel", None)) is not None:
            cancel(self)


class RequestFuture(LinkFuture):
    """The future of a request whose failure someone must see. Without a subclass, it asks a node or its service."""

    _unlisted = "abandon answered failed long_poll op progressed progressed_at read service"
    __slots__ = ("op",)

    def __init__(self, op: Opcode) -> None:
        Future.__init__(self, op.name.lower())
        self.op = op

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        if not self._observed:
            self.__class__ = _with_finalizer(cast(Hashable, type(self)))
        _unread.add(weakref.ref(self, _unread.discard))
        at_exit_once(log_unread_failures)
        super().reject(error, callbacks)

    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None:
        try:
            value = self.read(envelope, buffers)
        except LailaError as error:
            self.reject(error)
        else:
            self._accept_answer(value)

    def _accept_answer(self, value: Any) -> None:
        self.resolve(value)

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        """The value in the reply. Raises ProtocolError."""
        value = unpack(envelope)
        if self.op is INVOKE and type(value) is dict:
            return ServiceAnswer(value, buffers)
        if self.op is not INVOKE and type(value) is list and all(type(element) is dict for element in value):
            return value
        raise ProtocolError(f"the other side's answer to {self.op.name.lower()} is invalid")
