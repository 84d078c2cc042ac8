"""The locks of a store: one per artifact, from the lock service that the store was given, or flock on its own volume.

Guarantees when locks on the volume are exclusive (`laila volume check` says SAFE):

- flock on the volume (the default): one exclusive holder at a time. A stopped holder keeps its lock, so no other
  process overtakes it. It can be overtaken only if it loses its lock (a replaced lock file, a file system that dropped
  the lock after a partition): then the lock file is a different file or has a greater token, and its publishing is
  refused.
- a leased service (Redis, etcd): a stopped holder *is* overtaken when its lease ends. Therefore each publication takes
  the volume's own flock during the last check and the rename (`gate`). Between the two no other process can publish,
  and a holder that was overtaken finds its lease ended or another version, and changes nothing.

When the volume cannot lock, and a service elsewhere is used, the gate does not exclude other nodes. Then a window of a
few microseconds remains between the last check and the rename: a holder that is stopped exactly there, for longer than
its lease, replaces its successor's version when it continues. No check before a rename can close that window. But it is
detected: both versions have the same number, so readers that saw the first refuse the second (RolledBack).

Fencing tokens increase with each version of a file, even when the lock service changes. A writer that was overtaken has
a lower token than its successor, and must not publish. But only tokens of one service can be compared, and only while
it keeps its count: flock tokens are microseconds of a clock, etcd tokens count its writes, and a service that lost its
data restarts. So an offset, kept beside the files in `.laila/fencing` (a decimal number), is added to each token. It is
raised when a lock that was acquired *after* a version had been seen has a lower token than that version: then the
service's count did not continue.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from laila.common.system.durable_files import make_directory, replace_durably, reported_unless_missing
from laila.errors import LockUnavailable
from laila.stores.shared.store_directory import StoreDirectory

if TYPE_CHECKING:
    from laila.locks import Hold, Lock, LockService

log = logging.getLogger("laila.stores.shared")


class StoreLocks:
    """The locks of a store, one per artifact. If `locks` is None, they are flock locks on the volume.

    `close` does not close a `LockService` that the caller passed in. Raises BadValue for an invalid timeout, and the
    service's errors.
    """

    def __init__(
        self, directory: StoreDirectory, locks: LockService | str | None, *, timeout: float | None, node: str
    ) -> None:
        from laila.locks import FlockService, connect
        from laila.locks.callers import Deadline

        Deadline(timeout)
        self._directory = directory
        self._timeout = timeout
        self._flock = FlockService(directory.root, node=node)
        if isinstance(locks, str):
            self.service: LockService = connect(locks, node=node)
        else:
            self.service = self._flock if locks is None else locks
        self._owns_service = isinstance(locks, str)
        self._gated = self.service.kind != self._flock.kind
        self._warned = False
        self._offset_file = directory.root / ".laila" / "fencing"

    def claim(
        self, name: str, purpose: str, current_fence: Callable[[], int], *, wait: bool = True
    ) -> tuple[Hold, int] | None:
        """Acquire the exclusive lock. Return the hold, and a fencing token greater than `current_fence()`.

        Returns None if the lock is taken and `wait` is False. The lock may be acquired twice. Raises LockTimeout,
        LockReentered, LockUnavailable, StorageError and the errors of `current_fence`.
        """
        seen = -1
        while True:
            self._directory.require()  # otherwise a lock file would be created in the empty mount point
            lock = self.lock(name)
            hold = lock.acquire(self._timeout, purpose=purpose) if wait else lock.try_acquire(purpose=purpose)
            if hold is None:
                return None
            try:
                fence, current = self._offset() + hold.token, current_fence()
                if fence <= current == seen:
                    fence = self.raise_offset(current, hold.token)
                if fence > current:
                    return hold, fence
            except BaseException:
                hold.release()
                raise
            hold.release()  # another holder may have overtaken it: a new hold is later than that version
            seen = current

    def raise_offset(self, fence: int, token: int) -> int:
        """Raise the offset, so that this token and all later ones are greater than `fence`. Return the token.

        Raises StorageError.
        """
        offset = max(self._offset(), fence)
        with reported_unless_missing(f"write {self._offset_file}"):
            make_directory(self._offset_file.parent, below=self._directory.root)
            replace_durably(self._offset_file, b"%d\n" % offset)
        return offset + token

    def _offset(self) -> int:
        with (
            contextlib.suppress(FileNotFoundError, ValueError),
            reported_unless_missing(f"read {self._offset_file}"),
        ):
            return max(0, int(self._offset_file.read_bytes()[:32]))
        return 0

    def shared(self, name: str, purpose: str) -> AbstractContextManager[Hold | None]:
        """Acquire the shared lock. The context yields None if the volume is read-only for this process.

        Reading without a lock is safe, because versions are published by rename.
        """
        self._directory.require()  # as in `claim`
        lock = self.lock(name)
        try:
            return lock.acquire(self._timeout, shared=True, purpose=purpose)
        except LockUnavailable:
            if self._gated or self._lockable(name):
                raise
            return contextlib.nullcontext()

    def gate(self, name: str) -> AbstractContextManager[object]:
        """Keep other stores from publishing this name. When the store's locks are flock already, it does nothing.

        Raises LockTimeout, as when another holder was stopped within the gate.
        """
        if not self._gated:
            return contextlib.nullcontext()
        try:
            return self._flock.lock(name, timeout=self._timeout).acquire(self._timeout, purpose="publishing")
        except LockUnavailable as error:
            if not self._warned:
                log.warning(
                    "the volume itself cannot lock, so only the %s locks are used: %s",
                    self.service.kind,
                    error,
                )
                self._warned = True
            return contextlib.nullcontext()

    def close(self) -> None:
        self._flock.close()
        if self._owns_service:
            self.service.close()

    def lock(self, name: str) -> Lock:
        """The lock of an artifact, without the checks of `claim`."""
        return self.service.lock(name, timeout=self._timeout)

    def _lockable(self, name: str) -> bool:
        """Whether this process may write the lock file, or create it."""
        path = self._directory.root / f"{name}.lock"
        return os.access(
            path if path.exists() else self._directory.root, os.R_OK | os.W_OK, effective_ids=True
        )
