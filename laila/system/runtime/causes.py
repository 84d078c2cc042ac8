"""Follows an error to its causes, without looping: `raise error from error` makes a cycle."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter

type CauseOf = Callable[[BaseException], BaseException | None]

_EXPLICIT: CauseOf = attrgetter("__cause__")


def cause_chain(error: BaseException | None, cause_of: CauseOf = _EXPLICIT) -> Iterator[BaseException]:
    """Yield the error, its cause, the cause of that and so on, each only once."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = cause_of(error)
