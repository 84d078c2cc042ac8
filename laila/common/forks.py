"""Connections after a fork: a child must neither use nor close those of its parent."""

from __future__ import annotations

import os
import weakref
from typing import Any

connected: weakref.WeakSet[Any] = weakref.WeakSet()
"""Objects with connections. A forked child calls `leave_to_parent()` of each."""


def _after_fork() -> None:
    for owner in list(connected):
        owner.leave_to_parent()


os.register_at_fork(after_in_child=_after_fork)
