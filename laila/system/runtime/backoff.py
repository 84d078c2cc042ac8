"""Pauses that grow while something keeps failing."""

from __future__ import annotations

from collections.abc import Iterator


def doubling(first: float, longest: float) -> Iterator[float]:
    """Yield pauses without end, each twice as long as the one before, up to `longest`.

    >>> pauses = doubling(1, 5)
    >>> [next(pauses) for _ in range(5)]
    [1, 2, 4, 5, 5]
    """
    pause = min(first, longest)
    while True:
        yield pause
        pause = min(2 * pause, longest)
