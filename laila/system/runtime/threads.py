"""Helpers for the lab's threads: tasks that run during a block, and a lock for heavy contention."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def in_threads(tasks: Mapping[str, Callable[[], None]], over: threading.Event) -> Iterator[None]:
    """Run each task in a thread named after its key. After the block, set `over` and wait for all to return."""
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
    """A lock for short critical sections that many busy threads enter. A context manager.

    A thread that waits for a `threading.Lock` acquires it without holding the GIL, so all the others have to wait too,
    and from then on every use costs a thread switch (a lock convoy). With 30 clients that tripled the CPU time per
    operation.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        while not self._lock.acquire(blocking=False):
            time.sleep(0.002)

    def __exit__(self, *error: object) -> None:
        self._lock.release()
