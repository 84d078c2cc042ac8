"""Wait for a condition by polling."""

from __future__ import annotations

from collections.abc import Callable

from laila.errors import DeadlineExceeded
from laila.lab.supervisor import until


def wait_until(done: Callable[[], bool], timeout: float, waiting_for: str, *, every: float = 0.05) -> None:
    """Call `done` until it is true. Raises DeadlineExceeded, which says what it waited for."""
    if not until(done, timeout, every):
        raise DeadlineExceeded(f"waited {timeout:g} s for {waiting_for}")
