"""The lock on the way of a call is free after Ctrl-C, with every Python."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from laila.common import mutex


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


def test_signals_leave_no_lock_locked() -> None:
    armed = False

    def interrupt(number: int, frame: object) -> None:
        nonlocal armed
        if armed:
            armed = False
            raise KeyboardInterrupt

    def work() -> None:
        nonlocal armed
        armed = True
        while True:
            with lock:
                pass

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    try:
        for _ in range(50):
            lock = mutex.new_mutex()
            with pytest.raises(KeyboardInterrupt):
                work()
            with pytest.raises(RuntimeError):
                lock.release()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
