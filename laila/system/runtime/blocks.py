"""Ties a hold to its `with` block, so that no exception can keep the lock held after the block.

Python may raise the exception of a signal handler at the first instruction of `__exit__`, where no `try` helps. But it
looks `__exit__` up before it calls `__enter__`, and keeps the result for exactly as long as the block runs:

    with lock:      `BlockExit.__get__` returns a new object, and the `Block` refers to it weakly
                    `__enter__` takes that block, and notes its hold there
        ...
                    Ctrl-C ends `__exit__` before it has done anything, and Python drops the object
                    the callback of the weak reference releases the hold

A block that ends normally drops that reference first, because Python loses a signal's exception in such a callback.
A wrapper such as `ExitStack` has no block: after `pop_all`, its program may drop it and release the hold itself.

The generator of a `contextlib.contextmanager` has the same gap. The traceback keeps it suspended, with all that it
holds, and it ends later and out of order. `holding` ties such a generator to its block in the same way.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial, wraps
from opcode import opmap
from typing import Any

_WITH = opmap["LOAD_SPECIAL"]
"""The instruction with which a `with` statement looks up its methods."""


class Block:
    """One run of a `with` statement."""

    __slots__ = ("exit", "hold")
    exit: weakref.ref[Any]

    def __init__(self) -> None:
        self.hold: Any = None
        """Its `Hold` or `_GeneratorHold`, until it ends."""

    def lasts_as_long_as(self, end: object) -> None:
        """Abandon the hold if `end` is dropped before `finish`. That is `__exit__`, or the coroutine of `__aexit__`."""
        self.exit = weakref.ref(end, self._dropped)

    def finish(self) -> None:
        """Note that the hold has been released."""
        del self.exit
        self.hold = None

    def _dropped(self, _: object) -> None:
        self.hold._abandon_if_held()  # noqa: SLF001


class _Latest(threading.local):
    block: Block | None = None


_latest = _Latest()


class BlockExit[T]:
    """Makes a method `(self, block, *error)` the `__exit__` or `__aexit__` of its class.

    `block` is None without a `with` statement.
    """

    def __init__(self, method: Callable[..., T]) -> None:
        self._method = method

    def __get__(self, manager: object, _: type | None = None) -> Callable[..., T]:
        if manager is None:
            return self._end_in_wrapper
        caller = sys._getframe(1)
        if caller.f_code.co_code[caller.f_lasti] != _WITH:
            return partial(self._end_in_wrapper, manager)
        block = Block()
        end = partial(self._end, manager, block)
        block.exit = weakref.ref(end)
        _latest.block = block
        return end

    def _end(self, manager: object, block: Block, *error: object) -> T:
        return self._method(manager, block if block.hold is not None else None, *error)

    def _end_in_wrapper(self, manager: object, *error: object) -> T:
        return self._method(manager, None, *error)


def entered_block(manager: object) -> Block | None:
    """Return the block that is entering a context manager, once. None if no `with` statement does that."""
    block, _latest.block = _latest.block, None
    if block is None or (end := block.exit()) is None or end.args[0] is not manager:
        return None
    return block


class _GeneratorHold[T]:
    """The context manager of a generator, which is closed as soon as its block is left."""

    __slots__ = ("_manager",)

    def __init__(self, manager: contextlib.AbstractContextManager[T]) -> None:
        self._manager = manager

    def __enter__(self) -> T:
        if (block := entered_block(self)) is not None:
            block.hold = self
            block.lasts_as_long_as(block.exit())
        return self._manager.__enter__()

    def _exit(self, block: Block | None, *error: Any) -> bool | None:
        is_handled = self._manager.__exit__(*error)
        if block is not None:
            block.finish()
        return is_handled

    __exit__ = BlockExit(_exit)

    def _abandon_if_held(self) -> None:
        self._manager.__exit__(GeneratorExit, GeneratorExit(), None)


def holding[**P, T](function: Callable[P, Iterator[T]]) -> Callable[P, contextlib.AbstractContextManager[T]]:
    """Like `contextlib.contextmanager`, for a generator that holds something, such as a lock, while its block runs."""
    manager = contextlib.contextmanager(function)

    @wraps(function)
    def hold(*arguments: P.args, **options: P.kwargs) -> contextlib.AbstractContextManager[T]:
        return _GeneratorHold(manager(*arguments, **options))

    return hold
