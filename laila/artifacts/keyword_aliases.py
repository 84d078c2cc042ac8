"""Second names for keyword arguments, which differ between the two interfaces of the public MAIF library."""

from __future__ import annotations

import functools
from collections.abc import Callable

from laila.errors import BadValue


def keyword_aliases[T, **P](**aliases: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Let a function accept keyword arguments under other names too, given as `alias="parameter"`."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            for alias in aliases:
                if alias in kwargs:
                    if aliases[alias] in kwargs:
                        raise BadValue(f"{alias}= is an alias for {aliases[alias]}=; pass only one of them")
                    kwargs[aliases[alias]] = kwargs.pop(alias)
            return function(*args, **kwargs)

        return call

    return decorate
