"""The locks of a store: one per artifact, from the lock service that the store was given, or flock on its own volume.

A holder can be overtaken at any moment: its lease ends while it is paused, its lock file is replaced, or the file
server drops its lock during a partition. So a writer's hold includes a staging directory (staging.py), through which it
makes every change. Once its successor has started, the file system refuses those changes.

Fencing tokens increase with each version of a file, even when the lock service changes. A writer that was overtaken has
a lower token than its successor, and must not publish. But only tokens of one service can be compared, and only while
it keeps its count: flock tokens are microseconds of a clock, etcd tokens count its writes, and a service that lost its
data restarts. So an offset, kept beside the files in `.laila/fencing` (a decimal number), is added to each token. It is
raised when a lock that was acquired *after* a version had been seen has a lower token than that version: then the
service's count did not continue.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from laila.errors import LockReentered, LockTimeout, LockUnavailable
from laila.stores.shared.store_directory import StoreDirectory
from laila.system.closable import Closable
from laila.system.files.durable_files import (
    make_directory,
    replace_durably,
    reported,
    reported_unless_missing,
)
from laila.system.files.revalidation import await_current
from laila.system.files.staging import Staging
from laila.system.files.volume_verdict import VolumeGuard

if TYPE_CHECKING:
    from laila.locks import Hold, Lock, LockService


@dataclass(eq=False, slots=True)
class WriterHold(Closable):
    """An exclusive hold, whose predecessors can no longer change anything. Closing it releases the lock."""

    _hold: Hold
    staging: Staging
    fence: int
    """The fencing token for the next version."""
    _undo: contextlib.ExitStack
    _volume: VolumeGuard

    @property
    def token(self) -> int:
        """The token of the lock service, without the offset."""
        return self._hold.token

    def check(self) -> None:
        """Raise LockLost if the lock service knows that the lock was lost, or UnsafeVolume."""
        self._volume.require()
        self._hold.check()

    def close(self) -> None:
        try:
            self._undo.close()
        finally:  # an interrupt within ExitStack skips its other callbacks
            self._hold.release()


class StoreLocks:
    """The locks of a store, one per artifact. If `locks` is None, they are flock locks on the volume.

    `close` does not close a `LockService` that the caller passed in. Raises BadValue for an invalid timeout, and the
    service's errors.
    """

    def __init__(
        self,
        directory: StoreDirectory,
        volume: VolumeGuard,
        locks: LockService | str | None,
        *,
        timeout: float | None,
        node: str,
    ) -> None:
        from laila.locks import connect
        from laila.locks.callers import Deadline
        from laila.locks.flock import StoreFlockService

        Deadline(timeout)
        self._directory = directory
        self._volume = volume
        self._timeout = timeout
        if locks is None:
            self.service: LockService = StoreFlockService(directory.root, node=node)
        else:
            self.service = connect(locks, node=node) if isinstance(locks, str) else locks
        self._owns_service = self.service is not locks
        self._on_volume = self.service.kind == StoreFlockService.kind
        self._offset_file = directory.root / ".laila" / "fencing"

    def claim(
        self, name: str, path: Path, purpose: str, current_fence: Callable[[], int], *, wait: bool = True
    ) -> WriterHold | None:
        """Acquire the exclusive lock for changing `path`, with a fencing token greater than `current_fence()`.

        Returns None if the lock is taken and `wait` is False. The lock may be acquired twice. Raises LockTimeout,
        LockReentered, LockLost, LockUnavailable, StorageError and the errors of `current_fence`.
        """
        seen = -1
        while True:
            self._directory.require()  # otherwise a lock file would be created in the empty mount point
            self._volume.require()
            with contextlib.ExitStack() as undo:
                try:
                    hold = undo.enter_context(self._holding(name, self._timeout if wait else 0, purpose))
                except LockTimeout:
                    if wait:
                        raise
                    return None
                directory = self._directory
                staging = Staging(
                    directory.root, directory.staging, name, directory.mount.fstype, check=hold.check
                )
                with reported(f"take over {path}"):
                    undo.enter_context(staging)
                    await_current(path, directory.mount.fstype)
                fence = self._offset() + hold.token
                current = current_fence()
                if fence <= current == seen:
                    fence = self.raise_offset(current, hold.token)
                if fence > current:
                    return WriterHold(hold, staging, fence, undo.pop_all(), self._volume)
            seen = current  # another holder may have overtaken it: a new hold is later than that version

    @contextlib.contextmanager
    def _holding(
        self, name: str, timeout: float | None, purpose: str, *, shared: bool = False
    ) -> Iterator[Hold]:
        """Hold a lock. It also ends if an interrupt makes the caller drop this generator unfinished."""
        with self.lock(name).hold(timeout, shared=shared, purpose=purpose) as hold:
            yield hold

    def settled(self, name: str) -> AbstractContextManager[object]:
        """Keep writers out, and finish what a dead one has left, if this process can. See staging.py on SMB."""
        with contextlib.suppress(LockReentered, LockUnavailable):
            if hold := self.claim(name, self._directory.artifact(name), "reading", lambda: 0):
                return hold
        return contextlib.nullcontext()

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
            content = self._directory.read_current(self._offset_file, self._offset_file.read_bytes)
            return max(0, int(content[:32]))
        return 0

    def shared(self, name: str, purpose: str) -> contextlib.ExitStack | None:
        """Acquire the shared lock, and return the stack that releases it, or None on a read-only volume.

        Reading without a lock is safe, because versions are published by rename.
        """
        self._directory.require()  # as in `claim`
        with contextlib.ExitStack() as undo:
            try:
                undo.enter_context(self._holding(name, self._timeout, purpose, shared=True))
            except LockUnavailable:
                if not self._on_volume or self._lockable(name):
                    raise
                return None
            return undo.pop_all()

    def close(self) -> None:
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
