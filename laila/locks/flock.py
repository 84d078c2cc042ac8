"""Locks that use flock() on files in one directory: the default on one host, and on shared volumes that were checked.

A lock named `report` is the file `report.lock`, which plain `fcntl.flock` programs may lock as well, with
`.report.gate`, `.report.ceiling` and `.report.writer` beside it.

Guarantees of flock: the kernel, or the file server, admits one exclusive holder. The lock of a holder that dies is
released at once (for a client that lost its file server: when the server's lease on it ends). A stopped holder keeps
the lock; on one host no other process gets it. Limits:
- On some volumes the call succeeds without excluding processes on other nodes (s3fs, sshfs, bind mounts of Docker
  Desktop). So a volume that is not a local disk is refused until it has passed `laila volume check`.
- A holder is not notified when a file server gives its lock to another client. `check` detects a removed or replaced
  lock file, a greater token, and I/O errors. Tokens protect the time between `check` and the next write.
  A client cannot ask for the server's lease time, so `wait_lost` assumes VOLUME_TTL.
- A waiter whose timeout has passed may still get the lock for an instant, and releases it. A request with timeout 0 may
  find it held just then.
- Programs that lock the file without laila write no token; after them, tokens prove nothing.
- While a file server does not respond, acquiring keeps its timeout, plus at most RESPONSE_TIME. A lock that is granted
  after that is released. `check` and `release` wait for the server, like any other use of the volume.
- On a local disk, a wait without a timeout happens in the kernel: Ctrl-C in the main thread ends it, but closing the
  service does not.

Waiters block in the kernel's queue and show themselves in a second file, so a holder that comes back at once does not
overtake them. A third file keeps a ceiling for tokens, so they still increase after a truncation or a power loss.
It is apart from the second, because a lock on SMB also keeps others from writing. The fourth makes new readers wait for
a writer that came before them.
"""

from __future__ import annotations

import collections
import contextlib
import math
import os
import threading
import weakref
from functools import partial
from pathlib import Path
from typing import ClassVar

from laila.errors import LockTimeout, LockUnavailable, StorageError
from laila.locks.base import Hold, Holder, Lock, LockCapabilities, LockService
from laila.locks.callers import Deadline
from laila.locks.leases import Lease
from laila.locks.lock_file_state import LockFileState
from laila.locks.lockfile import LockDirectory, LockFile
from laila.system.files.bounded_calls import NoResponse
from laila.system.files.durable_files import make_directory
from laila.system.files.mounts import remember, require_mounted
from laila.system.files.paths import local_path
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.interrupts import ignoring

_MAX_CACHED_NAMES = 128
"""Maximum number of locks per service whose files stay open between acquisitions."""
RESPONSE_TIME = 0.5
"""Seconds after the timeout in which a file server may still answer the last attempt."""
SINGLE_ATTEMPT_TIME = 5.0
"""Seconds in which a file server must answer a request that does not wait for the lock."""
VOLUME_TTL = 10.0
"""Seconds for which a file server is assumed to keep the locks of a silent client: the minimum of Linux's nfsd."""
PROBE_INTERVAL = 0.5
"""Seconds between two reads of a lock file on a file server, once its holder has asked how long it may go on."""
_REOPEN_ATTEMPTS = 3


class FlockHold(Hold):
    """A lock file, locked through an open file description of its own. The module docstring lists the guarantees."""

    __slots__ = ("file", "finished", "guard", "lease")

    file: LockFile | None
    """None once it is put back. A later acquisition that is interrupted unlocks the file by dropping it."""
    finished: threading.Lock
    """Acquired by whoever finishes the release. Until then, an interrupted one can be repeated."""
    guard: VolumeGuard | None
    lease: Lease | None
    """How long the file server is assumed to keep the lock. None until `_remaining` needs it."""

    def _check_loss(self) -> str:
        if self.guard is not None and (refusal := self.guard.refusal()):
            return refusal
        if (file := self.file) is None:
            return "it was released"
        return str(self._lock.state.check_loss(file, self.token))

    def _remaining(self) -> float:
        service = self._lock.service
        if service.ttl == math.inf:
            return 0.0 if self.lost else math.inf
        if self.lease is None:
            self.lease = Lease(service.clock.boot(), VOLUME_TTL, service.clock)
            service.clock.start(partial(self._probe, self.lease, service.clock), "laila-probe")
        return self.lease.remaining

    def _probe(self, lease: Lease, clock: Clock) -> None:
        """Renew `lease` whenever the file server answers. This thread blocks while the server is silent."""
        while True:
            sent = clock.boot()
            if self.lost:
                return
            lease.renewed(sent)
            clock.sleep(PROBE_INTERVAL)

    def _descriptor(self) -> int | None:
        file = self.file
        if file is None or file.record_lock is not None:  # that belongs to this process, not to the open file
            return None
        return file.fd

    def _unlock(self) -> None:
        state = self._lock.state
        file = self.file
        state.unlock(file)
        if self.finished.acquire(False):
            self.file = None
            state.put_back(file)

    def _unlock_later(self) -> None:
        self._released.acquire(False)
        if self.finished.acquire(False):
            # Another thread may be about to unlock this file too, so no later hold may get it.
            self._lock.state.unlock(self.file)
            self._lock.state.leave_gate(self.file)


class FlockService(LockService):
    """Locks that use flock() on the files `<directory>/<name>.lock`, for one host or a checked shared volume.

    Acquiring raises LockUnavailable if the directory does not exist or the volume does not support flock. On a
    read-only volume only shared holds are possible, and only of lock files that already exist.

    Example:
        >>> import tempfile
        >>> from laila.locks import FlockService
        >>> with FlockService(tempfile.mkdtemp()) as service, service.lock("report") as hold:
        ...     hold.lost
        False

    Args:
        directory: The directory for the lock files.
        node: This node's name in holder records. Defaults to LAILA_NAME, or else the host name.
        create: Whether to create the directory if it is missing.
        clock: This process's clock. Tests can replace it.

    Raises:
        BadConfig: The path is an address, or looks mangled, as with a trailing space or a `~`.
        LockUnavailable: `create` is true and the directory's volume is not mounted.
        UnsafeVolume: The volume is not a local disk and has not passed `laila volume check`, or a mount option keeps
            its locks on this machine.
    """

    kind: ClassVar[str] = "flock"
    capabilities = LockCapabilities(leased=False, survives_holder_pause=True)
    _has_durable_tokens: ClassVar[bool] = True

    def __init__(
        self, directory: str | os.PathLike[str], *, node: str = "", create: bool = True, clock: Clock = SYSTEM
    ) -> None:
        self.directory = local_path(directory, "the directory of lock files").absolute()
        self._where = repr(str(self.directory))
        self._directory = LockDirectory(self.directory)
        self._mutex = threading.Lock()
        self._states: weakref.WeakValueDictionary[str, LockFileState] = weakref.WeakValueDictionary()
        self._recent: collections.OrderedDict[str, LockFileState] = collections.OrderedDict()
        self._guard = self._guard_for(self.directory)
        super().__init__(node, clock)
        if create:
            try:
                require_mounted(self.directory)  # otherwise other nodes would not see a lock
            except StorageError as error:
                raise LockUnavailable(str(error)) from error
            remember(self.directory)
            with ignoring(OSError):  # acquiring reports a missing directory
                make_directory(self.directory)
        self._directory.require_mounted()  # remembers where

    @property
    def ttl(self) -> float:
        return VOLUME_TTL if self._directory.networked else math.inf

    def _guard_for(self, directory: Path) -> VolumeGuard | None:
        guard = VolumeGuard(directory, example='connect("redis://HOST")')
        guard.admit()
        return guard

    def _state_for(self, name: str) -> LockFileState:
        with self._mutex:
            state = self._states.get(name)
            if state is None:
                state = LockFileState(
                    name, self._directory, self.node, self.clock, durable_tokens=self._has_durable_tokens
                )
                self._states[name] = state
            self._recent[name] = state
            self._recent.move_to_end(name)
            old = self._recent.popitem(last=False)[1] if len(self._recent) > _MAX_CACHED_NAMES else None
        if old is not None:
            old.close_idle()
        return state

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> FlockHold | None:
        if not self._directory.networked:
            return self._lock(lock, deadline, shared, purpose)
        attempt = partial(self._lock_on_server, lock, deadline, shared, purpose)
        if deadline.timeout is None:
            return attempt()
        limit = deadline.timeout + RESPONSE_TIME if deadline.timeout else SINGLE_ATTEMPT_TIME
        try:
            hold: FlockHold | None = lock.state.bounded_calls.run(attempt, limit, _release)
        except NoResponse:
            kind = LockTimeout if deadline.timeout else LockUnavailable
            raise kind(f"lock {lock.name!r} was not acquired in {limit:g} s: {self._silence}") from None
        return hold

    @property
    def _silence(self) -> str:
        return (
            f"the volume of {self.directory} does not respond; its server may be unreachable, or in the grace period "
            "after a restart, so try again later"
        )

    def _lock_on_server(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> FlockHold | None:
        """Take a lock on a file server, opening its file again if that fails.

        A file that was kept open fails once it is removed, or the server forgets this client.
        """
        for _ in range(_REOPEN_ATTEMPTS):
            with contextlib.suppress(LockUnavailable):
                return self._lock(lock, deadline, shared, purpose)
            lock.state.close_idle()
        return self._lock(lock, deadline, shared, purpose)

    def _lock(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> FlockHold | None:
        state: LockFileState = lock.state
        file = state.acquire(deadline, shared)
        if file is None:
            return None
        since = self.clock.wall()
        try:
            if self._guard is not None:
                self._guard.require()  # after the wait, during which a check may have failed
            token = state.last_token(file) if shared else state.issue_token(file, since, purpose)
        except LockUnavailable:  # it has unlocked the file
            raise
        except BaseException:  # the traceback would keep the file open
            state.release(file)
            raise
        hold = FlockHold(lock, token, shared, since, purpose)
        hold.file = file
        hold.finished = threading.Lock()
        hold.guard = self._guard
        hold.lease = None
        return hold

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        """Name the holder from its record, or from this kernel's list if a program here wrote none."""
        if not self._directory.networked:
            return self._holders(lock)
        try:
            state: LockFileState = lock.state
            return state.bounded_calls.run(partial(self._holders, lock), SINGLE_ATTEMPT_TIME)
        except NoResponse:
            raise LockUnavailable(f"the holder of lock {lock.name!r} is unknown: {self._silence}") from None

    def _holders(self, lock: Lock) -> tuple[Holder | None, str]:
        if self._directory.networked:
            lock.state.close_idle()  # another machine may have removed the file
        holder = lock.state.holder()
        pids = () if holder else sorted(lock.state.kernel_holders()[1])
        return holder, f"shared holders on this host: pid {', '.join(map(str, pids))}" if pids else ""

    def _disconnect(self) -> None:
        with self._mutex:
            states = list(self._states.values())
            self._recent.clear()
        for state in states:
            state.close()

    def _after_fork(self) -> None:
        self._mutex = threading.Lock()
        for state in list(self._states.values()):
            state.reset()


class StoreFlockService(FlockService):
    """The locks of a store's artifacts, whose tokens may go back after a power loss.

    A store continues from the tokens in its own files, so it saves the fsync that would prevent that.
    """

    _has_durable_tokens: ClassVar[bool] = False


class UnguardedFlockService(FlockService):
    """Locks that ignore the volume's verdict. They are for the checks that find out what its locks really do."""

    def _guard_for(self, directory: Path) -> None:
        return None


def _release(hold: FlockHold | None) -> None:
    if hold is not None:
        hold.release()
