"""The file `.<name>.writer` beside a lock file: it shows readers that a writer is waiting, and is still running.

flock admits a reader whenever others read, so readers have to let a waiting writer go first of their own accord. The
gate file (waiters.py) shows that somebody waits, but a process that was stopped there would keep them out forever. So
while writers wait, a thread keeps changing this file. Readers watch its content. Its age counts too, for a reader
that has only just started, but with a wide margin where it comes from the clock of another machine.

The file is never locked, because on SMB that keeps others from reading it. If it cannot be written, a writer is
overtaken after STALLED_AFTER seconds; exclusion does not depend on it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from enum import Enum, auto

from laila.errors import LockUnavailable
from laila.locks.lockfile import LockFile
from laila.system.runtime.clock import Clock
from laila.system.runtime.interrupts import ignoring

INTERVAL = 0.25
"""Seconds between two beats."""
STALLED_AFTER = 3.0
"""Seconds without a beat after which readers stop waiting."""
_CLOCK_MARGIN = 60.0  # seconds
_WAITING = b"waiting "
_ENDED = b"ended   "


class Writers(Enum):
    """What the heartbeat says about those who wait for a lock."""

    WAITING = auto()
    UNKNOWN = auto()
    """The last writer that beat has left. Another one may beat soon."""
    STALLED = auto()


class WriterHeartbeat:
    """The heartbeat of one lock name, for all threads of a service. A writer waits inside `with heartbeat:`."""

    def __init__(self, path: str, clock: Clock) -> None:
        self._path = path
        self._clock = clock
        self._changed = clock.condition()
        self._writers = 0
        self._running = False
        self._closed = False
        self._seen: tuple[bytes, float] | None = None

    def __enter__(self) -> None:
        with self._changed:
            if not self._running:
                self._clock.start(self._run, "laila-flock heartbeat")
            self._running = True
            self._writers += 1

    def __exit__(self, *error: object) -> None:
        with self._changed:
            self._writers -= 1

    def observe(self) -> Writers:
        """Read the file, and compare it with what this service has seen before."""
        beat, age = self._read()
        now = self._clock.now()
        seen = self._seen
        if beat.startswith(_WAITING) and age >= STALLED_AFTER:
            return Writers.STALLED
        if seen is None or seen[0] != beat:
            self._seen = beat, now
        elif now - seen[1] >= STALLED_AFTER:
            return Writers.STALLED
        return Writers.WAITING if beat.startswith(_WAITING) else Writers.UNKNOWN

    def forget(self) -> None:
        """Call this when nobody waits, so that the next writer has time for its first beat."""
        self._seen = None

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify()

    def _run(self) -> None:
        waiting = True
        while True:
            self._write(_WAITING if waiting else _ENDED)
            with self._changed:
                if waiting:
                    self._changed.wait_for(lambda: self._closed, INTERVAL)
                was_waiting, waiting = waiting, self._writers > 0 and not self._closed
                if not waiting and not was_waiting:
                    self._running = False
                    return

    # The file is opened for each use, since that is when network file systems pass changes on.

    def _write(self, state: bytes) -> None:
        with ignoring(OSError, LockUnavailable), contextlib.closing(self._open()) as file:
            os.pwrite(file.fd, b"%b%b\n" % (state, secrets.token_hex(8).encode()), 0)

    def _open(self) -> LockFile:
        """Create a missing file only while a writer waits: afterwards its program may be removing the directory."""
        try:
            return LockFile.open(self._path, create=False)
        except FileNotFoundError:
            with self._changed:
                if not self._writers:
                    raise
                return LockFile.open(self._path, create=True)

    def _read(self) -> tuple[bytes, float]:
        """Return the last beat, and its least age in seconds."""
        try:
            with contextlib.closing(LockFile.open(self._path, create=False)) as file:
                margin = _CLOCK_MARGIN if file.networked else 0.0
                return file.read(), self._clock.wall() - os.fstat(file.fd).st_mtime - margin
        except OSError, LockUnavailable:
            return b"", 0.0
