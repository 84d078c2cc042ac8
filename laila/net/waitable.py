"""How asyncio, trio and `concurrent.futures` wait for a laila future. anyio runs on asyncio or trio.

Each wait is a callback on the future. A wait that ends early removes its callback, so polling does not leak any.
"""

from __future__ import annotations

import contextlib
import sys
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Generator
from enum import Enum
from typing import Any, NamedTuple, NoReturn, Protocol

from laila.system.display import progress
from laila.system.display.progress import Transfer
from laila.system.display.prompt import HtmlRepr, Wrapper


class Status(Enum):
    PENDING = "pending"
    DONE = "done"
    FAILED = "failed"


class DoneCallbacks(Protocol):
    """The callbacks of a future. They run in any thread."""

    def add_done_callback(self, callback: Callable[[Any], object]) -> None: ...
    def remove_done_callback(self, callback: Callable[[Any], object]) -> None: ...


class _NoLock(contextlib.nullcontext[None]):
    """Stands in for the lock of a standard future. A callback runs exactly once without one."""

    def acquire(self) -> None:
        """Do nothing."""

    release = acquire


class Waitable(Wrapper, HtmlRepr):
    """The base of futures and groups: they can be awaited, run as tasks, and passed to `concurrent.futures`."""

    __slots__ = ()
    _value_hint = "its `.data` waits for the value and returns it"
    _unlisted = "close finish send throw"

    @property
    @abstractmethod
    def done(self) -> bool: ...

    @property
    @abstractmethod
    def progress(self) -> Transfer | None: ...

    @property
    @abstractmethod
    def what(self) -> str: ...

    @abstractmethod
    def _peek(self) -> Status:
        """Return the status without marking an error as observed."""

    @abstractmethod
    def _end(self) -> DoneCallbacks:
        """A future that is done when this object is. No thread needs to wait for it."""

    @abstractmethod
    def __await__(self) -> Generator[Any, None, Any]: ...

    # `asyncio.create_task` takes only coroutines. These three methods keep no state, so several tasks may run one
    # future, and a cancelled task leaves it as it was.

    def send(self, value: None) -> Any:
        """Do one step of an asyncio task."""
        return self.__await__().send(value)

    def throw(self, error: Any, *details: Any) -> NoReturn:
        """End a cancelled task. The call itself continues."""
        raise error

    def close(self) -> None:
        """Do nothing. The call has already started, whether or not a task is running it."""

    # `concurrent.futures.wait` and `as_completed` use these three attributes. On a future that they find finished they
    # would call `exception()`, which is a property here. So each looks pending, and tells a new waiter of its end.

    _condition = _NoLock()
    _state = "PENDING"

    @property
    def _waiters(self) -> _Waiters:
        return _Waiters(self._end(), self)

    def _ended(self) -> Awaitable[None]:
        """Suspend the running task until the end, without looking at the outcome."""
        # trio imports it, and names itself there while one of its tasks runs.
        sniffio = sys.modules.get("sniffio")
        in_trio = sniffio is not None and sniffio.thread_local.name == "trio"
        return (_in_trio if in_trio else _in_asyncio)(self._end(), self)


# ---- event loops ----


def _in_asyncio(end: DoneCallbacks, shown: Waitable) -> Awaitable[None]:
    # No coroutine with a `finally`: a task that runs a future itself drops the awaiting generator after each step.
    import asyncio  # imported here, because it takes 100 ms and only `await` needs it

    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()
    timer: asyncio.TimerHandle | None = None

    def settle() -> None:
        if not waiter.done():  # the task may have been cancelled meanwhile
            waiter.set_result(None)

    def wake(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop was closed, so no task waits
            loop.call_soon_threadsafe(settle)

    def tick() -> None:
        nonlocal timer
        progress.display.show(shown)
        timer = loop.call_later(progress.EVERY, tick)

    def leave(_: object) -> None:
        end.remove_done_callback(wake)
        if timer is not None:
            timer.cancel()
            progress.display.hide(shown)

    if progress.VISIBLE:
        timer = loop.call_later(progress.DELAY, tick)
    waiter.add_done_callback(leave)
    end.add_done_callback(wake)
    return waiter


async def _in_trio(end: DoneCallbacks, shown: Waitable) -> None:
    trio = sys.modules["trio"]
    token = trio.lowlevel.current_trio_token()
    woken = trio.Event()

    def wake(_: object) -> None:
        with contextlib.suppress(trio.RunFinishedError):  # no task waits
            token.run_sync_soon(woken.set)

    end.add_done_callback(wake)
    try:
        pause = progress.DELAY
        while progress.VISIBLE:
            with trio.move_on_after(pause):
                await woken.wait()
                return
            progress.display.show(shown)
            pause = progress.EVERY
        await woken.wait()
    finally:
        end.remove_done_callback(wake)
        progress.display.hide(shown)


# ---- concurrent.futures ----


class _WaiterCallback(NamedTuple):
    """The callback that tells a waiter. It is a tuple, so that an equal one removes it."""

    waiter: Any
    future: Waitable

    def __call__(self, _: object) -> None:
        failed = self.future._peek() is Status.FAILED
        (self.waiter.add_exception if failed else self.waiter.add_result)(self.future)


class _Waiters(NamedTuple):
    """Stands in for the list in which `concurrent.futures.wait` and `as_completed` put their waiters."""

    end: DoneCallbacks
    future: Waitable

    def append(self, waiter: object) -> None:
        self.end.add_done_callback(_WaiterCallback(waiter, self.future))  # type: ignore[arg-type]  # mypy calls no tuple

    def remove(self, waiter: object) -> None:
        self.end.remove_done_callback(_WaiterCallback(waiter, self.future))  # type: ignore[arg-type]  # mypy calls no tuple
