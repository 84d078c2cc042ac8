"""Keeps writing to nodes while a test changes them."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.support.effort import amount


@contextlib.contextmanager
def writing(write: Callable[[str], object]) -> Iterator[list[str]]:
    """Call `write` with new names during the block. A failed call fails the test."""
    names: list[str] = []
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(amount(0.4, 0.05)):
            write(name := f"name{len(names)}")
            names.append(name)

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(run)
        try:
            yield names
        finally:
            stop.set()
        writer.result()
    assert names
