"""The lock libraries, with their default polling intervals. Only their timeouts are raised."""

from __future__ import annotations

from typing import Any

from .lock_contender import LockContender, Place

LOCK_TIMEOUT = 60.0  # seconds; long enough that no acquire times out and no held lock expires


class PortalockerFunction(LockContender):
    """`portalocker.lock` on a file that stays open: flock plus the library's checks."""

    def __init__(self, place: Place) -> None:
        import portalocker

        self.library: Any = portalocker
        self.file = place.file.open("a")

    def acquire(self) -> None:
        self.library.lock(self.file, self.library.LockFlags.EXCLUSIVE)

    def release(self) -> None:
        self.library.unlock(self.file)


class PortalockerLock(LockContender):
    """`portalocker.Lock`: opens the file each time, and polls four times per second."""

    def __init__(self, place: Place) -> None:
        import portalocker

        self.lock: Any = portalocker.Lock(str(place.file), timeout=LOCK_TIMEOUT)

    def acquire(self) -> None:
        self.lock.acquire()

    def release(self) -> None:
        self.lock.release()


class Fasteners(LockContender):
    """`fasteners.InterProcessLock`: polls after 10 ms, then 20 ms, up to 100 ms."""

    def __init__(self, place: Place) -> None:
        import fasteners

        self.lock: Any = fasteners.InterProcessLock(place.file)

    def acquire(self) -> None:
        self.lock.acquire()

    def release(self) -> None:
        self.lock.release()


class FileLock(LockContender):
    """`filelock.FileLock`: polls twenty times per second."""

    def __init__(self, place: Place) -> None:
        import filelock

        self.lock: Any = filelock.FileLock(place.file)

    def acquire(self) -> None:
        self.lock.acquire()

    def release(self) -> None:
        self.lock.release()


class Redis(LockContender):
    """redis-py's Lock on a real redis-server over loopback: polls ten times per second."""

    def __init__(self, place: Place) -> None:
        import redis

        assert place.port is not None
        client = redis.Redis(host="127.0.0.1", port=place.port)
        self.lock: Any = client.lock("bench", timeout=LOCK_TIMEOUT)

    def acquire(self) -> None:
        self.lock.acquire()

    def release(self) -> None:
        self.lock.release()
