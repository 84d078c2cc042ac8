"""Read shared artifacts: verified, signed by a trusted key, under their own name, never older than a version seen.

Readers take no lock and write nothing on the volume. Versions are published by rename, so an opened file is always one
whole version. Only when a reader finds no valid file does it wait for the lock and read again: a program that
uses `locked_artifact`, as those for the public MAIF library do, may be writing the file in place.

Three conditions can be temporary on network file systems, and are retried for a bounded time: no file during a rename,
an older file than was seen, a stale handle.

After a backup was restored all versions are older than those that were seen. A signed and numbered record on the volume
says so. A reader that finds a higher number than it knows forgets the versions that it saw before the record was made.
Write access to the volume is not enough to make a record, and an old record has no effect.
"""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from laila.artifacts import Artifact, Head, TrustSet, Version, read_head
from laila.artifacts.input_buffer import READ_UP_TO
from laila.common.name_rules import refuse_case_clash
from laila.common.system.durable_files import reported_unless_missing, storage_error, sync_directory
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    ArtifactNotFound,
    Closed,
    LailaError,
    LockReentered,
    LockUnavailable,
    RolledBack,
)
from laila.stores.shared.cache import Cache
from laila.stores.shared.rollback_guard import HighWaterMark, RollbackGuard, rollback_error
from laila.stores.shared.store_directory import StoreDirectory
from laila.stores.shared.store_locks import StoreLocks

T = TypeVar("T")
RESTORED = "laila-restored"
"""The name of the record of a restored backup."""

_RETRY_DELAYS = (0.0, 0.005, 0.01, 0.02, 0.04, 0.08, 0.1, 0.1)
"""Seconds between attempts, on file systems that have more than one kernel."""


class VersionReader:
    """The part of a store that reads. The store sets the attributes."""

    _place: StoreDirectory
    _locking: StoreLocks
    _cache: Cache
    _seen: RollbackGuard
    _trust: TrustSet
    _closed = False

    def load(self, name: str) -> Artifact:
        """The newest version, verified in full. Raises: ArtifactNotFound, ArtifactError (UntrustedSigner, RolledBack,
        ArtifactCorrupt, …), StorageError, BadName.
        """
        return self._good(name, self._load_once)

    def load_cached(self, name: str) -> Artifact:
        """The newest version, from a private verified copy if there is one. Raises as `load`.

        The number of the newest version is always read from the volume.
        """
        return self._good(name, self._load_copy)

    def version(self, name: str) -> Version | None:
        """The newest version's number, root, token and time, from a few small reads. Its content is not read.

        None for a file without a lineage, as other programs write it. Raises as `load`.
        """
        return self._good(name, self._head_once).version

    def history(self, name: str) -> tuple[Version, ...]:
        """The versions in the newest one's lineage, oldest first. Raises as `load`."""
        return self.load_cached(name).history

    def exists(self, name: str) -> bool:
        """Whether there is a file under this name. It is not verified. Raises StorageError, BadName."""
        path = self._path(name)
        try:
            return self._settled(name, lambda: bool(path.stat()))
        except ArtifactNotFound:
            return False

    def _path(self, name: str) -> Path:
        """The path of an artifact of an open store. Raises BadName, Closed, StorageError."""
        path = self._place.artifact(name)
        self._require_open()
        self._place.format.check()
        return path

    def _require_open(self) -> None:
        if self._closed:
            raise Closed(f"the store {self._place.root} was closed; open it again")

    # -- one attempt -------------------------------------------------------------------------------------

    def _load_once(self, name: str) -> Artifact:
        """`load` in one attempt, without waiting. Raises OSError unchanged."""
        path = self._place.artifact(name)
        if path.stat().st_size > READ_UP_TO:
            # `Artifact.load` would map it, and truncating a mapped file on the volume kills this process.
            return self._load_copy(name, rehash=True)
        floor = self._seen.highest(name)  # read before the file is opened, so that the file cannot be older
        artifact = Artifact.load(path)
        artifact.require(self._trust)  # first: report damage as damage, not as another version
        self._admit(name, floor, artifact)
        self._note(name, artifact.version)
        return artifact

    def _load_copy(self, name: str, *, rehash: bool = False) -> Artifact:
        artifact = self._cache.get(self._head_once(name), self._trust, rehash=rehash)
        if artifact is None:
            floor = self._seen.highest(name)
            path = self._place.artifact(name)
            artifact = self._cache.fill(path, lambda copy: self._admit(name, floor, copy), self._trust)
        self._note(name, artifact.version)
        return artifact

    def _head_once(self, name: str) -> Head:
        """The head of the current version, in one attempt. Its signature is verified, its content is not read.

        Raises OSError unchanged.
        """
        floor = self._seen.highest(name)
        head = read_head(self._place.artifact(name))
        head.require(self._trust)
        self._admit(name, floor, head)
        return head

    def _admit(self, name: str, floor: HighWaterMark | None, found: Artifact | Head) -> None:
        """Raise RolledBack for a version below `floor`, ArtifactCorrupt or BadName for another artifact's."""
        path, version = self._place.artifact(name), found.version
        if version is not None and version.name != name:
            refuse_case_clash(path, name, version.name)
            raise ArtifactCorrupt(
                f"{path} holds {version.name!r}: a file was renamed or copied over this one; put it back, and restore "
                f"{name!r} from a replica or a copy",
                path=str(path),
                findings=(f"the lineage names {version.name!r} instead of {name!r}",),
            )
        mark = HighWaterMark(found.sequence, found.root)
        error = rollback_error(name, floor, mark, str(path))
        if error is not None and self._follow_restoration():
            error = rollback_error(name, self._seen.highest(name), mark, str(path))
        if error is not None:
            raise error

    def _note(self, name: str, version: Version | None) -> None:
        """Remember a version that was verified."""
        if version is None:
            return
        mark = HighWaterMark(version.sequence, version.root)
        if self._seen.highest(name) != mark:
            self._follow_restoration()  # so all marks are older than a record that is found later
            # A rename is visible before it is on disk, and a power cut would undo it.
            with contextlib.suppress(PermissionError):
                sync_directory(self._place.root)
        try:
            self._seen.record(name, mark)
        except RolledBack:
            if not self._follow_restoration():
                raise
            self._seen.record(name, mark)

    def _follow_restoration(self) -> bool:
        """Forget the versions seen before the newest record of a restored backup, once. Return whether it was new.

        Raises StorageError.
        """
        record, known = self._restoration(), self._seen.highest(RESTORED)
        if record is None or (known and known.sequence >= record.sequence):
            return False
        if known is not None or self._seen.names():  # else this reader is new and has seen no version
            self._seen.forget()
        self._seen.record(RESTORED, HighWaterMark(record.sequence, record.root))
        return True

    def _restoration(self) -> Artifact | None:
        """The newest record of a restored backup; None when there is none, or it is damaged or untrusted."""
        path = self._place.restored
        with contextlib.suppress(FileNotFoundError, ArtifactError), reported_unless_missing(f"read {path}"):
            record = Artifact.load(path, trust=self._trust)
            if record.name == RESTORED:
                return record
        return None

    # -- more than one attempt ---------------------------------------------------------------------------

    def _good(self, name: str, attempt: Callable[[str], T]) -> T:
        """The result of one attempt; after an ArtifactError, the result of a second one under the lock."""
        self._path(name)
        try:
            return self._settled(name, lambda: attempt(name))
        except ArtifactError:
            try:
                locked = self._locking.shared(name, "reading")
            except (LockReentered, LockUnavailable):  # this thread is writing it, or there is no lock
                locked = contextlib.nullcontext()
            with locked as hold:
                if hold is None:
                    raise
                return self._settled(name, lambda: attempt(name))

    def _settled(self, name: str, attempt: Callable[[], T]) -> T:
        """`retry_transient`, with the error to raise for an artifact."""
        try:
            return retry_transient(attempt, one_kernel=self._place.mount.one_kernel)
        except LailaError:
            raise
        except OSError as error:
            self._place.require()
            if not isinstance(error, FileNotFoundError):
                raise storage_error(f"read {self._place.artifact(name)}", error) from error
            known = self._seen.highest(name)
            before = f" (version {known.sequence} was seen there before)" if known is not None else ""
            raise ArtifactNotFound(
                f"there is no artifact {name!r} in {self._place.root}{before}; names() lists those there are"
            ) from error


def head_of(path: Path, trust: TrustSet | None = None) -> Head | None:
    """The head of a file; None when it is missing, not valid, or with `trust` not trusted. Raises StorageError."""
    with contextlib.suppress(FileNotFoundError, ArtifactError), reported_unless_missing(f"read {path}"):
        head = read_head(path)
        if trust is not None:
            head.require(trust)
        return head
    return None


def retry_transient(attempt: Callable[[], T], *, one_kernel: bool, retry_missing: bool = True) -> T:
    """The result of `attempt`, which is retried for a bounded time after errors that may be temporary.

    `one_kernel`: of the volume's mount; there no error is. `retry_missing`: whether a missing file may be.
    """
    for pause in () if one_kernel else _RETRY_DELAYS:
        try:
            return attempt()
        except (OSError, RolledBack) as error:
            if not _is_transient(error, retry_missing):
                raise
        time.sleep(pause)
    return attempt()


def _is_transient(error: Exception, retry_missing: bool) -> bool:
    """Whether the error may be temporary."""
    if isinstance(error, LailaError):
        return isinstance(error, RolledBack)
    return (retry_missing and isinstance(error, FileNotFoundError)) or getattr(
        error, "errno", None
    ) == errno.ESTALE
