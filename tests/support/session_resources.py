"""Servers and other resources that all test modules share, and that therefore are not leaks."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable


def for_the_session[T](create: Callable[[], T]) -> Callable[[], T]:
    """Decorate a function that is called once, and whose result all modules share."""

    @functools.cache
    @functools.wraps(create)
    def once() -> T:
        leaks = sys.modules.get("tests.support.leaks")
        if leaks is None:  # that plugin needs /proc
            return create()
        with leaks.sharing():
            return create()

    return once
