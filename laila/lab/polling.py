"""Waiting: for a condition or a lock by polling, and for threads that work during a block."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from laila.errors import DeadlineExceeded
from laila.lab.remote.supervisor import until


def wait_until(done: Callable[[], bool], timeout: float, waiting_for: str, *, every: float = 0.05) -> None:
    """Call `done` until it is true. Raises DeadlineExceeded, which says what it waited for."""
    if not until(done, timeout, every):
        raise DeadlineExceeded(f"waited {timeout:g} s for {waiting_for}")


@contextmanager
def in_threads(tasks: Mapping[str, Callable[[], None]], over: threading.Event) -> Iterator[None]:
    """Run each task in a thread of its name. After the block, set `over` and wait until all have returned."""
    threads = [threading.Thread(target=task, name=name) for name, task in tasks.items()]
    try:
        for thread in threads:
            thread.start()
        yield
    finally:
        over.set()
        for thread in threads:
            if thread.is_alive():  # an interrupt may come before all have started
                thread.join()


class PollingLock:
    """A lock for short work that many busy threads do. A context manager.

    A thread that waits in `threading.Lock` gets it without the GIL, so all others wait too: from then on each use costs
    a switch of threads (a lock convoy). With 30 clients that tripled the computing for an operation.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        while not self._lock.acquire(blocking=False):
            time.sleep(0.002)

    def __exit__(self, *error: object) -> None:
        self._lock.release()
