"""The lock on the way of a call is free after Ctrl-C, with every Python."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from laila.system.runtime import mutex


class Interrupted(mutex._Guarded):
    """Gets a signal just before or just after it was taken."""

    taken = False

    def acquire(self) -> bool:
        if self.taken:
            super().acquire()
        raise KeyboardInterrupt


@pytest.mark.parametrize("taken", [False, True])
def test_an_interrupted_entry_leaves_the_lock_free(taken: bool) -> None:
    lock = Interrupted()
    lock.taken = taken
    with pytest.raises(KeyboardInterrupt), lock:
        pytest.fail("the block ran")
    with ThreadPoolExecutor(1) as other:
        assert other.submit(mutex._Guarded.acquire, lock, False).result()


def test_only_python_3_14_pays_for_the_guard() -> None:
    assert isinstance(mutex.new_mutex(), mutex._Guarded) == (sys.version_info[:2] == (3, 14))
