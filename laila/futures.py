"""Futures, which verbs return at once. Wait for one, or `await` it. laila keeps no future that the caller has dropped.

A future whose answer comes over a link has that link as its *driver*: the waiting thread reads the socket itself,
because a switch to another thread costs more than the whole round trip. Other waiting threads block on an event, which
is made when the first one blocks.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import ContextVar
from enum import Enum
from typing import Any, Protocol, Self

from .errors import DeadlineExceeded


class Status(Enum):
    PENDING = "pending"
    DONE = "done"
    FAILED = "failed"


class Poller(Protocol):
    """An object that makes progress on a future in the thread that waits for it."""

    def drive(self, future: Future, deadline: float | None) -> None:
        """Return when the future is done or the monotonic deadline has passed."""


class Future:
    """The answer to one call. `len()` is the number of entries that it is about."""

    __slots__ = (
        "__weakref__",
        "_callbacks",
        "_data",
        "_error",
        "_event",
        "_looked",
        "_value",
        "_what",
        "count",
        "done",
        "driver",
    )

    def __init__(self, what: str = "", count: int = 1) -> None:
        self._what = what
        self.driver: Poller | None = None
        self.count = count
        self.done = False
        self._value: Any = None
        self._data: Any = _PENDING
        self._error: BaseException | None = None
        self._looked = False
        """Whether the caller has seen the outcome."""
        self._event: threading.Event | None = None
        self._callbacks: list[Callable[[Future], object]] | None = None

    @property
    def what(self) -> str:
        """The name of the call, for messages."""
        return self._what

    # ---- for the waiting caller ----

    def wait(self, timeout: float | None = None) -> Any:
        """Wait for the end, at most `timeout` seconds, and return `result`.

        Raises: DeadlineExceeded when it takes longer (the call itself goes on), else the call's own error.
        """
        self.finish(timeout)
        return self.result

    @property
    def data(self) -> Any:
        """The payload or payloads that were remembered, or the id or ids that were memorized. Waits."""
        if not self.done:
            self.finish(None)
        if self._error is not None:
            self._looked = True
            raise self._error
        if self._data is _PENDING:
            self._data = self._to_data(self._value)
        return self._data

    @property
    def result(self) -> Any:
        """The entry or entries that were remembered, for other calls the same as `data`. Waits."""
        if (error := self.exception) is not None:
            raise error
        return self._to_result(self._value)

    @property
    def exception(self) -> BaseException | None:
        """The error of the call, or None. Waits."""
        self.finish(None)
        self._looked = True
        return self._error

    @property
    def status(self) -> Status:
        """Whether the call is pending, done or failed. Does not wait."""
        if not self.done:
            return Status.PENDING
        self._looked = True
        return Status.DONE if self._error is None else Status.FAILED

    def finish(self, timeout: float | None) -> None:
        """Wait for the end without looking at the outcome. Raises DeadlineExceeded."""
        if self.done:
            return
        deadline = None if timeout is None else time.monotonic() + timeout
        driver = self.driver
        if driver is not None:
            driver.drive(self, deadline)
        else:
            self.block(deadline)
        if not self.done:
            raise DeadlineExceeded(f"{self.what or 'a call'}: no answer within {timeout} s")

    def block(self, deadline: float | None) -> None:
        """Wait until another thread completes this future, or until the monotonic deadline."""
        with _making:
            if self._event is None:
                self._event = threading.Event()
        if not self.done:
            self._event.wait(None if deadline is None else max(0.0, deadline - time.monotonic()))

    def add_done_callback(self, callback: Callable[[Future], object]) -> None:
        """Call `callback(future)` at the end, at once if it has ended.

        It must be quick and must not raise. It must not wait for a call over a link: it may run in the thread that
        reads the answers.
        """
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)
        if self.done:
            self._run_callbacks()

    def detach(self) -> None:
        """Send what is queued, and leave the reading of the answer to the I/O thread: no thread will wait for it."""
        driver = self.driver
        if driver is not None:
            driver.drive(self, 0.0)

    def __await__(self) -> Generator[Any, None, Any]:
        if not self.done:
            import asyncio  # imported here, because it takes 100 ms and only `await` needs it

            loop = asyncio.get_running_loop()
            waiter = loop.create_future()

            def settle() -> None:
                if not waiter.done():  # the task may have been cancelled meanwhile
                    waiter.set_result(None)

            def wake(_: Future) -> None:
                with contextlib.suppress(RuntimeError):  # the loop was closed, so no task waits
                    loop.call_soon_threadsafe(settle)

            self.add_done_callback(wake)
            self.detach()
            yield from waiter
        return self.result

    def __len__(self) -> int:
        return self.count

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.what} {self.status.value}>"

    # ---- for the code that answers ----

    def resolve(self, value: Any, callbacks: bool = True) -> None:
        """Complete the future. Without `callbacks`, the code that answers runs them later."""
        self._value = value
        self.done = True
        self.driver = None
        if self._event is not None:
            self._event.set()
        if self._callbacks is not None and callbacks:
            self._run_callbacks()

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        self._error = error
        Future.resolve(self, None, callbacks)

    def _run_callbacks(self) -> None:
        # pop is atomic, so each callback runs once even when the end and add_done_callback meet.
        while self._callbacks:
            try:
                callback = self._callbacks.pop(0)
            except IndexError:
                return
            try:
                callback(self)
            except Exception as error:  # other answers are being handed out in this thread
                sys.excepthook(type(error), error, error.__traceback__)

    def _to_data(self, value: Any) -> Any:
        return value

    def _to_result(self, value: Any) -> Any:
        return self.data


class FutureGroup(Sequence[Future]):
    """Several futures as one: waits for all, `data` in order, raises the first error in order."""

    def __init__(self, futures: Iterable[Future]) -> None:
        self._futures = list(futures)

    def wait(self, timeout: float | None = None) -> list[Any]:
        """Wait for all of them, at most `timeout` seconds in all, and return `result`."""
        self.finish(timeout)
        return self.result

    def finish(self, timeout: float | None) -> None:
        """Wait until each has ended, with or without an error. Raises DeadlineExceeded."""
        deadline = None if timeout is None else time.monotonic() + timeout
        for future in self._futures:
            future.finish(None if deadline is None else max(0.0, deadline - time.monotonic()))

    @property
    def data(self) -> list[Any]:
        return [future.data for future in self._futures]

    @property
    def result(self) -> list[Any]:
        return [future.result for future in self._futures]

    @property
    def exception(self) -> BaseException | None:
        """The first error in order, or None."""
        return next((future.exception for future in self._futures if future.exception is not None), None)

    @property
    def status(self) -> Status:
        if not all(future.done for future in self._futures):
            return Status.PENDING
        return Status.DONE if self.exception is None else Status.FAILED

    def __await__(self) -> Generator[Any, None, list[Any]]:
        for future in self._futures:
            try:
                yield from future.__await__()
            except Exception:  # noqa: S112  # all are awaited first; `data` raises it below
                continue
        return self.result

    def __len__(self) -> int:
        return len(self._futures)

    def __getitem__(self, index: Any) -> Any:
        return self._futures[index]

    def __repr__(self) -> str:
        return f"<FutureGroup of {len(self)} {self.status.value}>"


# ---- guarantee ----


_making = threading.Lock()
"""Held while an event is made, so that two threads that wait for one future share one event."""
_collector: ContextVar[tuple[list[Future], Any] | None] = ContextVar("laila_guarantee", default=None)
"""The futures of the innermost guarantee block, and the value for the block around it."""


def collect(future: Future) -> None:
    """Note a future that a verb has just made, for the guarantee block around it, if any."""
    collector = _collector.get()
    if collector is not None:
        collector[0].append(future)


def _close() -> FutureGroup:
    collector = _collector.get()
    if collector is None:
        raise RuntimeError("a guarantee block ended that was not begun in this context")
    futures, around = collector
    _collector.set(around)
    return FutureGroup(futures)


class Guarantee:
    """`with laila.guarantee:` ends when every call that was started inside has ended; raises the first error. `async
    with laila.guarantee_async:` does the same and does not block the event loop.
    """

    __slots__ = ()

    def __enter__(self) -> Self:
        _collector.set(([], _collector.get()))
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        futures = _close()
        if kind is None:
            futures.finish(None)
            if futures.exception is not None:
                raise futures.exception

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, kind: object, *error: object) -> None:
        futures = _close()
        if kind is None:
            for future in futures:
                if not future.done:
                    with contextlib.suppress(Exception):
                        await future
            if futures.exception is not None:
                raise futures.exception


_PENDING: Any = object()
guarantee = guarantee_async = Guarantee()
