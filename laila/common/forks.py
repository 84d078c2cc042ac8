"""Connections after a fork: a child must neither use nor close those of its parent."""

from __future__ import annotations

import contextlib
import os
import weakref
from typing import Any

connected: weakref.WeakSet[Any] = weakref.WeakSet()
"""Objects with connections or locks. A forked child calls `leave_to_parent()` of each."""
inherited: list[object] = []
"""Connections of the parent process: kept, so that the garbage collector does not close them."""


def _after_fork() -> None:
    with contextlib.ExitStack() as calls:  # makes every call, also after one of them raised
        for owner in list(connected):
            calls.callback(owner.leave_to_parent)


os.register_at_fork(after_in_child=_after_fork)
