"""Futures, which the verbs return immediately. Wait for one, or `await` it. laila keeps no reference to dropped ones.

When a future's answer arrives over a link, that link is its *driver*: the waiting thread reads the socket itself,
because a switch to another thread costs more than the whole round trip. Other waiting threads block on an event, which
is created when the first of them blocks.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, Protocol, Self

from laila.errors import DeadlineExceeded, LailaError
from laila.net.waitable import Status as Status
from laila.net.waitable import Waitable
from laila.system.display import progress
from laila.system.display.formatting import plain
from laila.system.display.progress import Transfer
from laila.system.display.prompt import Facts
from laila.system.runtime.interrupts import is_from_signal_handler, note_interrupt, raise_if_interrupt

_LONGEST_SLEEP = 2.0


class Poller(Protocol):
    """An object that makes progress on a future in the thread that waits for it."""

    def drive(self, future: Future, deadline: float | None) -> None:
        """Return when the future is done or the monotonic deadline has passed."""


class _Body(Protocol):
    left: int
    """The bytes that are still to be sent or received."""


class Future(Waitable):
    """The eventual result of one call, such as `memorize` or `remember`.

    Read `data` or call `wait` to block until it is done. A future also works with `await` in asyncio, trio and anyio,
    with `asyncio.create_task`, and with `wait` and `as_completed` of `concurrent.futures`. Cancelling a task that
    awaits it does not cancel the call. `len()` is the number of entries in the call.

    Example:
        >>> import laila
        >>> future = laila.memorize(laila.constant(42))
        >>> entry_id = future.wait(timeout=5)
        >>> laila.remember(entry_id).data
        42

    Args:
        what: The name of the call, for messages.
        count: The number of entries in the call.
    """

    _unlisted = "block count driver follow reject resolve"

    __slots__ = (
        "__weakref__",
        "_body",
        "_callbacks",
        "_data",
        "_error",
        "_observed",
        "_sleepers",
        "_value",
        "_what",
        "count",
        "done",
        "driver",
    )

    done: bool
    """Whether the call has finished, with or without an error."""
    _body: tuple[int, weakref.ref[_Body]]
    """The size of the call's large body, and the body. Only `follow` sets it."""

    def __init__(self, what: str = "", count: int = 1) -> None:
        self._what = what
        self.driver: Poller | None = None
        self.count = count
        self.done = False
        self._value: Any = None
        self._data: Any = _PENDING
        self._error: BaseException | None = None
        self._observed = False
        """Whether the caller has seen the outcome."""
        self._sleepers: list[threading.Lock] | None = None
        self._callbacks: list[Callable[[Future], object]] | None = None

    @property
    def what(self) -> str:
        """The name of the call, for messages."""
        return self._what

    # ---- for the waiting caller ----

    def wait(self, timeout: float | None = None) -> Any:
        """Wait until the call has finished, and return `result`. Raises the call's error if it failed.

        Args:
            timeout: The maximum time to wait, in seconds. None waits indefinitely.

        Raises:
            DeadlineExceeded: The timeout expired. The call itself continues.
        """
        self._observed = True  # already now, since the program may end before this thread wakes
        if not self.done:
            try:
                self.finish(timeout)
            except BaseException:
                self._observed = False
                raise
        if self._error is not None:
            raise self._error
        try:
            return self._to_result(self._value)
        except LailaError as error:
            raise_if_interrupt(error)
            raise

    @property
    def data(self) -> Any:
        """The remembered payload or payloads, or the memorized id or ids. Blocks until the call has finished."""
        self._observed = True
        if not self.done:
            self.finish(None)
        if self._error is not None:
            raise self._error
        if self._data is _PENDING:
            try:
                self._data = self._to_data(self._value)
            except LailaError as error:
                raise_if_interrupt(error)
                raise
        return self._data

    @property
    def result(self) -> Any:
        """The remembered entry or entries; for other calls, the same as `data`. Blocks until the call has finished."""
        return self.wait()

    @property
    def exception(self) -> BaseException | None:
        """The call's error, or None. Blocks until the call has finished."""
        self.finish(None)
        self._observed = True
        return self._error

    @property
    def status(self) -> Status:
        """Whether the call is pending, done or failed. Does not wait."""
        status = self._peek()
        self._observed |= status is not Status.PENDING
        return status

    @property
    def progress(self) -> Transfer | None:
        """The bytes transferred so far and in total, for a large entry or answer. Does not block.

        None if the call is local, has failed, transfers at most 32 KiB, or has not started its transfer yet.
        """
        total, reference = getattr(self, "_body", (0, None))
        if reference is None or self._error is not None:
            return None
        body = reference()  # the link drops a body after its last byte
        return Transfer(total - (body.left if body is not None else 0), total)

    def finish(self, timeout: float | None) -> None:
        """Wait until the call has finished, without marking its outcome as observed. Raises DeadlineExceeded."""
        if self.done:
            return
        deadline = None if timeout is None else time.monotonic() + timeout
        try:
            if progress.VISIBLE:
                progress.wait(self, self._wait_until, deadline)
            elif (driver := self.driver) is not None:  # as `_wait_until`, without a call
                driver.drive(self, deadline)
            else:
                self.block(deadline)
        except KeyboardInterrupt:
            note_interrupt()
            raise
        if not self.done:
            raise DeadlineExceeded(f"{self.what or 'a call'}: no answer within {timeout} s")

    def _wait_until(self, deadline: float | None) -> bool:
        """Wait until the call has finished or the monotonic deadline has passed; return whether it has finished."""
        if (driver := self.driver) is not None:
            driver.drive(self, deadline)
        else:
            self.block(deadline)
        return self.done

    def block(self, deadline: float | None) -> None:
        """Wait until another thread completes this future, or until the monotonic deadline."""
        # No `Event`: an exception from a signal handler can leave its lock taken, and then whoever sets it would hang.
        sleeper = threading.Lock()
        sleeper.acquire()
        if self._sleepers is None:
            self._sleepers = []
        self._sleepers.append(sleeper)
        while not self.done:
            # Never without a timeout: Ctrl-C may not end such a wait, or may have come in the middle of `resolve`.
            seconds = _LONGEST_SLEEP if deadline is None else min(_LONGEST_SLEEP, deadline - time.monotonic())
            if seconds <= 0:
                with contextlib.suppress(ValueError):
                    self._sleepers.remove(sleeper)
                return
            sleeper.acquire(timeout=seconds)

    def add_done_callback(self, callback: Callable[[Future], object]) -> None:
        """Call `callback(future)` when the call finishes, or immediately if it already has.

        The callback must be quick and must not raise. It may run in the thread that reads a link, so it must not wait
        for a call over a link.
        """
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)
        if self.done:
            self._run_callbacks()

    def remove_done_callback(self, callback: Callable[[Future], object]) -> None:
        """Remove a callback, unless it has run."""
        with contextlib.suppress(ValueError):
            (self._callbacks or []).remove(callback)

    def detach(self) -> None:
        """Send what is queued and let the I/O thread read the answer, because no thread will wait for it."""
        driver = self.driver
        if driver is not None:
            driver.drive(self, 0.0)

    def __await__(self) -> Generator[Any, None, Any]:
        if not self.done:
            yield from self._ended().__await__()
        return self.result

    def _end(self) -> Future:
        self.detach()
        return self

    def _peek(self) -> Status:
        if not self.done:
            return Status.PENDING
        return Status.DONE if self._error is None else Status.FAILED

    def _facts(self) -> Facts:
        error = self._error and f"{type(self._error).__name__}: {self._error}"
        return {"call": self.what, "status": self._peek().value, "progress": self.progress, "error": error}

    def __repr__(self) -> str:
        call, *facts = self._facts().values()
        return plain(f"<{type(self).__name__} {call} {', '.join(str(fact) for fact in facts if fact)}>")

    def __len__(self) -> int:
        return self.count

    # ---- for the code that answers ----

    def resolve(self, value: Any, callbacks: bool = True) -> None:
        """Complete the future. If `callbacks` is false, the caller runs them later."""
        self._value = value
        self.done = True
        self.driver = None
        while self._sleepers:
            try:
                self._sleepers.pop().release()
            except IndexError:  # the last one has just timed out
                break
        if self._callbacks is not None and callbacks:
            self._run_callbacks()

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        self._error = error
        Future.resolve(self, None, callbacks)

    def follow(self, body: _Body) -> None:
        """Track the progress of a body whose transfer has not started yet. The future does not keep the body alive."""
        if body.left:
            self._body = body.left, weakref.ref(body)

    def _run_callbacks(self) -> None:
        # pop is atomic, so each callback runs once even when completion races with add_done_callback.
        while self._callbacks:
            try:
                callback = self._callbacks.pop(0)
            except IndexError:
                return
            try:
                callback(self)
            except Exception as error:  # this thread still has other answers to deliver
                if is_from_signal_handler(error):
                    self._run_callbacks()
                    raise
                sys.excepthook(type(error), error, error.__traceback__)

    def _to_data(self, value: Any) -> Any:
        return value

    def _to_result(self, value: Any) -> Any:
        return self.data


class FutureGroup(Sequence[Future], Waitable):
    """Several futures that are waited for as one. Results keep their order, and the first error in order is raised.

    Example:
        >>> import laila
        >>> ids = laila.FutureGroup(laila.memorize(laila.constant(n)) for n in range(3)).wait(timeout=5)
        >>> laila.FutureGroup(map(laila.remember, ids)).data
        [0, 1, 2]

    Args:
        futures: The futures of the group.
    """

    _joined: Future | None = None

    def __init__(self, futures: Iterable[Future]) -> None:
        self._futures = list(futures)

    def wait(self, timeout: float | None = None) -> list[Any]:
        """Wait for all futures, at most `timeout` seconds in total, and return `result`."""
        self.finish(timeout)
        return self.result

    def finish(self, timeout: float | None) -> None:
        """Wait until every future has succeeded or failed. Raises DeadlineExceeded."""
        deadline = None if timeout is None else time.monotonic() + timeout
        if progress.VISIBLE:
            progress.wait(self, self._wait_until, deadline)
        for future in self._futures:
            future.finish(None if deadline is None else max(0.0, deadline - time.monotonic()))

    def _wait_until(self, deadline: float | None) -> bool:
        return all(future.done or future._wait_until(deadline) for future in self._futures)

    @property
    def what(self) -> str:
        """The name of the group, for messages."""
        return "calls"

    @property
    def done(self) -> bool:
        """Whether all futures have finished. Does not block."""
        return all(future.done for future in self._futures)

    @property
    def progress(self) -> Transfer | None:
        """The sum of the transfers that have begun; None if there is none. Does not wait."""
        transfers = [transfer for future in self._futures if (transfer := future.progress)]
        return Transfer(*map(sum, zip(*transfers, strict=True))) if transfers else None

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
        if not self.done:
            return Status.PENDING
        return Status.DONE if self.exception is None else Status.FAILED

    def __await__(self) -> Generator[Any, None, list[Any]]:
        if not self.done:
            yield from self._ended().__await__()
        return self.result

    def _end(self) -> Future:
        joined = self._joined
        if joined is None:
            joined = Future()
            rest = iter(self._futures)

            def advance(_: object) -> None:
                for future in rest:
                    if not future.done:
                        return future.add_done_callback(advance)
                return joined.resolve(None)

            advance(None)
            self._joined = joined
        for future in self._futures:
            future.detach()
        return joined

    def _peek(self) -> Status:
        states = {future._peek() for future in self._futures}
        return next((status for status in (Status.PENDING, Status.FAILED) if status in states), Status.DONE)

    def _facts(self) -> Facts:
        ended = f"{sum(future.done for future in self._futures)} of {len(self)}"
        return {"status": self._peek().value, "ended": ended, "progress": self.progress}

    def __repr__(self) -> str:
        status, ended, transfer = self._facts().values()
        return f"<FutureGroup {status}, {ended} ended{f', {transfer}' if transfer else ''}>"

    def _tables(self) -> dict[str, list[Facts]]:
        return {"futures": [future._facts() for future in self._futures]}

    def __bool__(self) -> bool:
        return bool(self._futures)

    def __len__(self) -> int:
        return len(self._futures)

    def __getitem__(self, index: Any) -> Any:
        return self._futures[index]


# ---- guarantee ----


_collector: ContextVar[tuple[list[Future], Any] | None] = ContextVar("laila_guarantee", default=None)
"""The futures of the innermost guarantee block, and the value for the block around it."""


def collect(future: Future) -> None:
    """Add a new future to the enclosing guarantee block, if there is one."""
    collector = _collector.get()
    if collector is not None:
        collector[0].append(future)


def _close() -> FutureGroup:
    collector = _collector.get()
    if collector is None:
        raise RuntimeError("a guarantee block was exited in a context that did not enter it")
    futures, outer = collector
    _collector.set(outer)
    return FutureGroup(futures)


class Guarantee:
    """A context manager that waits for every call started inside its block, and then raises the first error.

    `async with laila.guarantee_async:` does the same without blocking the event loop. If the block itself raises, the
    calls are not waited for.

    Example:
        >>> import laila
        >>> with laila.guarantee:
        ...     futures = [laila.memorize(laila.constant(n)) for n in range(3)]
        >>> all(future.done for future in futures)
        True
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
            if not futures.done:
                await futures._ended()
            if futures.exception is not None:
                raise futures.exception


_PENDING: Any = object()
guarantee = Guarantee()
guarantee_async = guarantee
