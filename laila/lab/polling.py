"""Wait for a condition by polling."""

from __future__ import annotations

import time
from collections.abc import Callable

from laila.errors import DeadlineExceeded


def wait_until(done: Callable[[], bool], timeout: float, waiting_for: str, *, every: float = 0.05) -> None:
    """Call `done` until it is true. Raises DeadlineExceeded, which says what it waited for."""
    started = time.monotonic()
    while not done():
        if time.monotonic() - started > timeout:
            raise DeadlineExceeded(f"waited {timeout:g} s for {waiting_for}")
        time.sleep(every)
