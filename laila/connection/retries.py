"""The one rule for repeating a call, and the pauses between its attempts."""

from __future__ import annotations

from collections.abc import Iterator

from laila.errors import Busy, LailaError
from laila.pools.backend import is_transient
from laila.system.runtime.backoff import doubling

MAX_OUTAGE = 30.0
"""Seconds for which a call is repeated, unless it or its connection has another timeout."""
LARGE_WRITE = 1 << 20
"""A write of more bytes to a server is left to that one's own timeout, because its upload reports no progress."""
_FIRST_PAUSE = 0.01
_MAX_PAUSE = 1.0


def may_repeat(error: LailaError, *, writes: bool) -> bool:
    """Whether another attempt may succeed, and can do no harm. A write must be known not to have run."""
    if not is_transient(error):
        return False
    return not writes or isinstance(error, Busy) or getattr(error, "executed", "") == "no"


def retry_pauses() -> Iterator[float]:
    """Yield the seconds to wait before each further attempt."""
    return doubling(_FIRST_PAUSE, _MAX_PAUSE)
