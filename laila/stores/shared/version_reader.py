"""Read shared artifacts: verified, signed by a trusted key, under their own name, never older than a version seen.

Readers take no lock and write nothing on the volume. Versions are published by rename, so an opened file is always one
whole version. Only when a reader finds no valid file does it wait for the lock and read again: a program that
uses `locked_artifact`, as those for the public MAIF library do, may be writing the file in place.

Three conditions can be temporary on network file systems, and are retried for a bounded time: no file during a rename,
an older file than was seen, a stale handle.

After a backup was restored all versions are older than those that were seen. A signed and numbered record on the volume
says so. A reader that finds a higher number than it knows forgets the versions that it saw before the record was
written. Write access to the volume is not enough to create a record, and an old record has no effect.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from pathlib import Path

from laila.artifacts import Artifact, Head, TrustSet, Version, read_head, storing
from laila.artifacts.input_buffer import READ_UP_TO
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    ArtifactNotFound,
    LailaError,
    LockReentered,
    LockUnavailable,
    RolledBack,
)
from laila.stores import retention
from laila.stores.lineage import note_origin
from laila.stores.rollback_guard import (
    RESTORED,
    HighWaterMark,
    RollbackGuard,
)
from laila.stores.shared.cache import Cache
from laila.stores.shared.store_directory import StoreDirectory
from laila.stores.shared.store_locks import StoreLocks
from laila.system.files.durable_files import reported_unless_missing, storage_error, sync_directory
from laila.system.files.revalidation import SMB
from laila.system.memory import buffers
from laila.system.name_rules import refuse_case_clash
from laila.system.runtime.clock import SYSTEM


class VersionReader:
    """Reads and verifies the current version of an artifact, and records it in the rollback guard."""

    def __init__(
        self,
        directory: StoreDirectory,
        locks: StoreLocks,
        cache: Cache,
        guard: RollbackGuard,
        trust: TrustSet,
    ) -> None:
        self._directory = directory
        self._locks = locks
        self._cache = cache
        self._guard = guard
        self._trust = trust

    def load(self, name: str) -> Artifact:
        """Return the latest version, fully verified. Raises ArtifactNotFound, ArtifactError or StorageError."""
        return note_origin(self._read(name, self.load_once), self._directory.key, name)

    def load_cached(self, name: str) -> Artifact:
        """Return the latest version, from the cache if it is there. Raises like `load`."""
        return note_origin(self._read(name, self._load_from_cache), self._directory.key, name)

    def head(self, name: str) -> Head:
        """Read and verify only the head of the latest version. Raises like `load`."""
        return self._read(name, self.head_once)

    def exists(self, name: str) -> bool:
        """Return whether the artifact's file exists, without verifying it. Raises StorageError."""
        try:
            return self._retry(name, lambda: self._directory.require_file(self._directory.artifact(name)))
        except ArtifactNotFound:
            return False

    # -- one attempt -------------------------------------------------------------------------------------

    def load_once(self, name: str) -> Artifact:
        """Load the latest version in a single attempt that never waits. OSError is not converted."""
        path = self._directory.artifact(name)
        size = path.stat().st_size
        if size > READ_UP_TO and not buffers.spills(size):  # a command reads it into a temporary file
            # `Artifact.load` would map it, and truncating a mapped file on the volume kills this process.
            return self._load_from_cache(name, rehash=True)
        return self._load_from_volume(name)

    def _load_from_volume(self, name: str) -> Artifact:
        floor = self._guard.highest(name)  # read before the file is opened, so that the file cannot be older
        artifact = Artifact.load(self._directory.artifact(name), read_up_to=sys.maxsize)
        storing.require_valid(artifact, self._trust)  # first: report damage as damage, not as another version
        self._check_version(name, floor, artifact)
        self._record_seen(name, artifact.version)
        return artifact

    def _load_from_cache(self, name: str, *, rehash: bool = False) -> Artifact:
        artifact = self._cache.get(self.head_once(name), self._trust, rehash=rehash)
        if artifact is None:
            floor = self._guard.highest(name)
            path = self._directory.artifact(name)
            artifact = self._cache.fill(
                path, lambda copy: self._check_version(name, floor, copy), self._trust
            )
        if artifact is None:
            return self._load_from_volume(name)
        self._record_seen(name, artifact.version)
        return artifact

    def head_once(self, name: str) -> Head:
        """The head of the current version, in one attempt. Its signature is verified, its content is not read.

        Raises OSError unchanged.
        """
        floor = self._guard.highest(name)
        head = read_head(self._directory.artifact(name))
        head.require(self._trust)
        self._check_version(name, floor, head)
        return head

    def _check_version(self, name: str, floor: HighWaterMark | None, loaded: Artifact | Head) -> None:
        """Raise RolledBack for a version below `floor`, and ArtifactCorrupt or BadName for one with another name."""
        path = self._directory.artifact(name)
        version = loaded.version
        if version is not None and version.name != name:
            refuse_case_clash(path, name, version.name)
            raise ArtifactCorrupt(
                f"{path} holds {version.name!r}: a file was renamed or copied over this one; put it back, and restore "
                f"{name!r} from a replica or a copy",
                path=str(path),
                findings=(f"the lineage names {version.name!r} instead of {name!r}",),
            )
        mark = HighWaterMark(loaded.sequence, loaded.root)
        self._guard.require(name, floor, mark, str(path), self.apply_restore_record)

    def _record_seen(self, name: str, version: Version | None) -> None:
        """Remember a version that was verified."""
        if version is None:
            return
        mark = HighWaterMark(version.sequence, version.root)
        if self._guard.highest(name) != mark:
            self.apply_restore_record()  # so all marks are older than a record that is found later
            # A rename is visible before it is on disk, and a power failure would undo it.
            with contextlib.suppress(PermissionError):
                sync_directory(self._directory.root)
        try:
            self._guard.record(name, mark)
        except RolledBack:
            self.apply_restore_record()
            self._guard.record(name, mark)

    def apply_restore_record(self) -> None:
        """Forget the versions seen before the newest trusted record of a restored backup. Raises StorageError."""
        path = self._directory.restored
        with contextlib.suppress(FileNotFoundError, ArtifactError), reported_unless_missing(f"read {path}"):
            record = self._directory.read_current(path, lambda: Artifact.load(path, trust=self._trust))
            if record.name == RESTORED:
                self._guard.apply_restore(HighWaterMark(record.sequence, record.root))

    # -- more than one attempt ---------------------------------------------------------------------------

    def _read[F: (Artifact, Head)](self, name: str, attempt: Callable[[str], F]) -> F:
        file = self._read_valid(name, attempt)
        retention.require_unexpired(file.version, SYSTEM.wall)
        return file

    def _read_valid[T](self, name: str, attempt: Callable[[str], T]) -> T:
        """Call `attempt`. After an ArtifactError, call it once more under the shared lock."""
        try:
            return self._retry(name, lambda: attempt(name))
        except ArtifactError:
            try:
                locked = self._locks.shared(name, "reading")
            except LockReentered, LockUnavailable:  # this thread is writing it, or there is no lock
                locked = None
            if locked is None:
                raise
            with locked:
                return self._retry(name, lambda: attempt(name))

    def _retry[T](self, name: str, attempt: Callable[[], T]) -> T:
        """Call `attempt` until no transient error remains, and convert OSError into one of laila's errors."""
        try:
            return self._read_current(name, attempt)
        except LailaError:
            raise
        except OSError as error:
            self._directory.require()
            if not isinstance(error, FileNotFoundError):
                raise storage_error(f"read {self._directory.artifact(name)}", error) from error
            known = self._guard.highest(name)
            before = f" (version {known.sequence} was seen there before)" if known is not None else ""
            raise ArtifactNotFound(
                f"there is no artifact {name!r} in {self._directory.root}{before}; names() and "
                "`laila artifact ls` list the existing ones"
            ) from error

    def _read_current[T](self, name: str, attempt: Callable[[], T]) -> T:
        path = self._directory.artifact(name)
        if self._directory.mount.fstype not in SMB:
            return self._directory.read_current(path, attempt, expected=True)
        with contextlib.suppress(FileNotFoundError):
            return self._directory.read_current(path, attempt)
        with self._locks.settled(name):
            return self._directory.read_current(path, attempt)


def head_of(directory: StoreDirectory, path: Path, trust: TrustSet | None = None) -> Head | None:
    """Return the head of a file, or None if it is missing, invalid, or not trusted by `trust`. Raises StorageError."""
    with contextlib.suppress(FileNotFoundError, ArtifactError), reported_unless_missing(f"read {path}"):
        head = directory.read_current(path, lambda: read_head(path))
        if trust is not None:
            head.require(trust)
        return head
    return None
