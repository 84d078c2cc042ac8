"""The waiters for a lock file: a gate file shows them to other processes, and a thread blocks for them.

The gate file `.<name>.gate` is beside the lock file. A waiter holds a shared lock on it. A process that wants the lock
without having waited checks first whether there are waiters. No process ever blocks at the gate file, so a waiter that
was stopped there (SIGSTOP) blocks no other process; the others merely yield to it needlessly.

flock() has no timeout, and polling is slow and unfair. So a caller queues a request and waits for its result, while a
thread blocks in flock(). One thread serves one lock name of one service, one request at a time, in order of arrival.
When a request was withdrawn while the thread was blocked for it, the thread gets a lock without a caller. The next
request of the same mode gets this lock; without one it is released. The thread ends when it was idle for IDLE_TIMEOUT
seconds, or when its lock name is closed; if it is blocked at that point, it ends once it gets the lock. The code
between getting the lock and giving it to the caller is short, because the lock is held but unused in that time.
"""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

from laila.errors import LockError, LockUnavailable
from laila.locks.lockfile import LockDirectory, LockFile
from laila.system.files.durable_files import try_flock
from laila.system.runtime.interrupts import raise_if_interrupt


@dataclass(slots=True, eq=False)
class WaitersFile:
    """The gate file of one lock name, for all threads of a service.

    They share a file description, so they are counted.
    """

    _directory: LockDirectory
    _name: str
    _file: LockFile | None = None
    _mutex: threading.Lock = field(default_factory=threading.Lock)
    _waiting: int = 0
    _visible: bool = False

    def occupied(self) -> bool:
        """Whether there are waiters, of this service or of another."""
        with self._mutex:
            if self._waiting:
                return True
            free = self._flock(fcntl.LOCK_EX)
            if free:
                self._flock(fcntl.LOCK_UN)
            return not free

    def enter(self) -> None:
        """Register this thread as a waiter until `leave` is called. It must then call `show`."""
        with self._mutex:
            self._waiting += 1

    def show(self) -> bool:
        """Make this service's waiters visible. Return False if that fails, as it does while another process checks."""
        with self._mutex:
            self._visible = self._visible or self._flock(fcntl.LOCK_SH)
            return self._visible

    def leave(self) -> None:
        """Undo `enter`. The gate file stays locked while other threads of this service wait."""
        with self._mutex:
            self._waiting -= 1
            if self._waiting == 0:
                self._visible = False
                self._flock(fcntl.LOCK_UN)

    def close(self) -> None:
        """Close the file, unless a thread of this service waits; it is opened again when needed."""
        with self._mutex:
            if not self._waiting:
                self._drop()

    def _flock(self, mode: int) -> bool:
        """Lock or unlock without waiting. Return False when others hold it.

        A gate file that does not work makes waiting unfair, but is not an error.
        """
        try:
            if self._file is None:
                self._file = LockFile.open(
                    f"{self._directory.path}/.{self._name}.gate", on_smb=self._directory.on_smb
                )
            if record_lock := self._file.record_lock:
                locked = mode != fcntl.LOCK_UN and record_lock.try_lock(shared=mode == fcntl.LOCK_SH)
                if not locked:
                    self._drop()  # which is also how a record lock is released
                return locked
            if mode != fcntl.LOCK_UN:
                return try_flock(self._file.fd, mode)
            fcntl.flock(self._file.fd, mode)
        except (OSError, LockUnavailable) as error:
            self._drop()
            raise_if_interrupt(error)
        return True

    def _drop(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


IDLE_TIMEOUT = 2.0
"""Seconds after which a thread without requests ends."""


@dataclass(slots=True, eq=False)
class WaiterThread:
    """The thread for one lock, started on demand. `block(shared)` returns a locked file; `release` unlocks it."""

    _name: str
    _block: Callable[[bool], LockFile]
    _release: Callable[[LockFile], None]
    _changed: threading.Condition = field(default_factory=threading.Condition)
    _requests: dict[Future[LockFile], bool] = field(default_factory=dict)
    """The pending requests in order of arrival, and whether each is shared."""
    _running: bool = False
    _closed: bool = False

    def submit(self, request: Future[LockFile], shared: bool) -> None:
        """Queue a request for the locked file, which the caller owns. It must withdraw it even if this raises."""
        with self._changed:
            self._requests[request] = shared
            start = not self._running
            self._running = True
            self._changed.notify()
        if start:
            threading.Thread(target=self._run, name=f"laila-flock {self._name}", daemon=True).start()

    def withdraw(self, request: Future[LockFile]) -> LockFile | None:
        """Cancel a request. If it was already granted, return the locked file, which the caller then owns."""
        with self._changed:
            self._requests.pop(request, None)
        return request.result() if request.done() and request.exception() is None else None

    def close(self) -> None:
        """End the thread when it is idle; callers withdraw their own requests."""
        with self._changed:
            self._closed = True
            self._changed.notify()

    def _run(self) -> None:
        while (pending := self._next()) is not None:
            self._serve(*pending)
            del pending  # its result is the file, which an interrupted caller unlocks by dropping it

    def _serve(self, request: Future[LockFile], shared: bool) -> None:
        try:
            file = self._block(shared)
        except LockError as error:
            with self._changed:
                self._requests.pop(request, None)
            request.set_exception(error)
            return
        with self._changed:
            recipient = next((waiter for waiter, mode in self._requests.items() if mode == shared), None)
            if recipient is not None:
                del self._requests[recipient]
                recipient.set_result(file)  # within the lock, so that `withdraw` sees it
        if recipient is None:
            self._release(file)

    def _next(self) -> tuple[Future[LockFile], bool] | None:
        """Wait for a request. Return None, which ends the thread, after IDLE_TIMEOUT seconds or once closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._requests or self._closed, IDLE_TIMEOUT)
            self._running = bool(self._requests)
            return next(iter(self._requests.items()), None)
