"""Connections after a fork: a child must neither use nor close those of its parent."""

from __future__ import annotations

import contextlib
import os
import weakref
from typing import Any, TypeVar

from laila.system.green_threads import threads_are_green

Lock = TypeVar("Lock")

connected: weakref.WeakSet[Any] = weakref.WeakSet()
"""Objects with connections or locks. A forked child calls `leave_to_parent()` of each."""
inherited: list[object] = []
"""Connections of the parent process: kept, so that the garbage collector does not close them."""
_locks: weakref.WeakSet[Any] = weakref.WeakSet()


def unlocked_in_child(lock: Lock) -> Lock:
    """Return this `threading` lock, set up to be released in a forked child, where its holder does not exist."""
    _locks.add(lock)
    return lock


def _after_fork() -> None:
    for lock in () if threads_are_green() else list(_locks):  # greenlets go on in the child
        lock._at_fork_reinit()  # as `logging` and `concurrent.futures` do with theirs
    with contextlib.ExitStack() as calls:  # makes every call, even after one of them raised
        for owner in list(connected):
            calls.callback(owner.leave_to_parent)


os.register_at_fork(after_in_child=_after_fork)
