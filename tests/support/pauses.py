"""Pause a process that a test has started."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from tests.support.waiting import wait_until


def pause(pid: int) -> None:
    """Send SIGSTOP, and return when every thread has stopped.

    One thread takes the signal. Until that one gets a processor the others go on, long enough to commit a write.
    """
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: all(state in "TtZX" for state in _thread_states(pid)), f"process {pid} to stop")


def _thread_states(pid: int) -> Iterator[str]:
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            yield stat.read_text().rpartition(")")[2].split()[0]
