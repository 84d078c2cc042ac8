"""Wait for a condition in a test, with a timeout that a busy machine does not reach."""

from __future__ import annotations

import time
from collections.abc import Callable


def wait_until[T](condition: Callable[[], T], what: str = "", timeout: float = 60.0) -> T:
    """Poll `condition` and return its first true result. Fail the test after `timeout` seconds, naming `what`."""
    deadline = time.monotonic() + timeout
    pause = 0.005
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout:g} s: {what or condition}"
        time.sleep(pause)
        pause = min(pause * 1.3, 0.1)  # many conditions ask a node, which costs both sides CPU time
    return result
