"""Publishing a version: atomically, only by the lock's holder, and only on top of the version that it started from.

Protocol, under the exclusive lock and its fencing token:

1. revoke all earlier holders (staging.py), and read the current head: the base. A trusted key must have signed it, and
   it must not be older than a version seen.
2. the new version is base.sequence + 1, its parent is the base's Merkle root, and it carries the token.
   If it does not contain the base, keep that one's file first (kept_files.py).
3. write it to a temporary file in the same directory, fsync (a crash up to here leaves the old version).
4. check that the volume is mounted, the hold is valid, and no program without the lock has replaced the base.
5. rename it through the staging directory, fsync of the directory.
6. check that the directory has not become a replica meanwhile.

A holder that was overtaken fails at 4 or 5 with LockLost, and the current version stays. Tokens increase in each
lineage: a holder whose token is not greater than the base's was overtaken, too. Removing an artifact leaves a signed
version, so that the numbers continue when the name is used again.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from laila.artifacts import Artifact, Head, create_maif, read_head, storing
from laila.artifacts.signing import agent_id_of
from laila.errors import (
    ArtifactError,
    ArtifactNotFound,
    LailaError,
    LockLost,
    LockUnavailable,
    StorageError,
)
from laila.stores import lineage, retention
from laila.stores.keys import SAMPLE, StoreKeys
from laila.stores.rollback_guard import HighWaterMark, RollbackGuard
from laila.stores.shared.kept_files import ExpiryMarkers, KeptOnVolume
from laila.stores.shared.store_directory import (
    FORMAT,
    SUFFIX,
    Fingerprint,
    LatestVersionFile,
    PlainFileList,
    StoreDirectory,
    names_in,
)
from laila.stores.shared.store_locks import StoreLocks, WriterHold
from laila.stores.shared.version_reader import VersionReader, head_of
from laila.system.files.durable_files import (
    make_directory,
    replace_durably,
    reported_unless_missing,
    share,
    storage_error,
    sync_directory,
)
from laila.system.files.reserve import is_full
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.interrupts import ignoring

_PORTION = 64 << 10
"""Bytes that are set aside for a removal on a full volume: for its lock, its directories and its tombstone."""
_PORTIONS = 4
"""The number of portions in the reserve.

They are released one at a time, because another process may take one before the removal can use it.
"""
RESERVE = _PORTIONS * _PORTION


@dataclass(frozen=True, slots=True)
class BaseVersion(lineage.Base):
    """The version that a new one follows.

    `current` is the head of the current file, its fingerprint if the file is invalid, or None if there is no file.
    """

    current: Head | Fingerprint | None = None
    next_fence: int = 0
    """The fencing token of the next version: greater than `fence`, from `StoreLocks.claim`."""

    @classmethod
    def of(cls, file: Artifact | Head, current: Head | Fingerprint | None) -> BaseVersion:
        listed = lineage.plain_files(file)
        return cls(file.sequence, file.root, listed, file.fence, exists=current is not None, current=current)


class Publisher:
    """Publishes new versions. It reads the current version through `reader`."""

    def __init__(
        self,
        directory: StoreDirectory,
        locks: StoreLocks,
        reader: VersionReader,
        guard: RollbackGuard,
        keys: StoreKeys,
        kept: KeptOnVolume,
    ) -> None:
        self._kept = kept
        self._markers = ExpiryMarkers(directory)
        self._directory = directory
        self._locks = locks
        self._reader = reader
        self._guard = guard
        self._keys = keys
        self._prepared = False

    def prepare(self) -> None:
        """Before the first write, record the directory's format and remove the temporary files of dead writers."""
        if self._prepared:
            return
        self._directory.require()
        self._directory.format.write()
        self._directory.reserve.refill(RESERVE)
        self._prepared = True
        with ignoring(OSError, LockUnavailable):  # the write that follows reports the same error
            for name, paths in self._directory.unfinished().items():
                hold = self._locks.lock(name).try_acquire(purpose="sweeping")
                if hold is not None:
                    with hold:  # the lock was free, so these writers are dead or have been overtaken
                        for path in paths:
                            path.unlink(missing_ok=True)

    @holding
    def exclusive(
        self, name: str, purpose: str, *, accept_invalid: bool = False
    ) -> Iterator[tuple[WriterHold, BaseVersion]]:
        """Hold the exclusive lock, and yield the hold and the base of the next version.

        An expired artifact is removed first. Raises ArtifactError if the current file is damaged or untrusted, unless
        `accept_invalid` is true. Also raises StorageError, the lock's errors, and those of `require_readable`.
        """
        with self._locked(name, purpose, accept_invalid=accept_invalid) as (hold, base):
            if _has_expired(base):
                self.write_tombstone(name, base, hold)
                base = replace(self._base_without_file(name, None), next_fence=base.next_fence)
            yield hold, base

    @holding
    def _locked(
        self, name: str, purpose: str, *, accept_invalid: bool = False
    ) -> Iterator[tuple[WriterHold, BaseVersion]]:
        bases: list[BaseVersion] = []

        def current_fence() -> int:
            try:
                bases.append(self._read_base(name))
            except ArtifactError:
                if not accept_invalid:
                    raise
                bases.append(self._base_without_file(name, self.read_current(name)))
            return bases[-1].fence

        hold = self._locks.claim(name, self._directory.artifact(name), purpose, current_fence)
        assert hold is not None
        with hold:
            base = replace(bases[-1], next_fence=hold.fence)
            self._require_readable(name, base.current, is_verified=not accept_invalid)
            yield hold, base

    def _require_readable(self, name: str, current: Head | Fingerprint | None, *, is_verified: bool) -> None:
        if isinstance(current, Head) and (is_verified or _is_intact(current)):
            self._keys.require_readable(name, current.signer, current.certificate)
        else:
            self._keys.require_readable(name)

    def refuse_takeover(self, current: Head | Fingerprint | None) -> None:
        """Raise UntrustedSigner for an intact file of a stranger, unless this process belongs to a cluster."""
        if self._keys.signer.certificate is None and isinstance(current, Head) and _is_intact(current):
            current.require(self._keys.trust)

    def _read_base(self, name: str) -> BaseVersion:
        """Return the version that the next one must follow. Raises ArtifactError and StorageError."""
        self._directory.require()
        with (
            contextlib.suppress(FileNotFoundError),
            reported_unless_missing(f"read {self._directory.artifact(name)}"),
        ):
            path = self._directory.artifact(name)
            head = self._directory.read_current(path, lambda: self._reader.head_once(name))
            return BaseVersion.of(head, head)
        return self._base_without_file(name, None)

    def load_base(self, name: str, base: BaseVersion) -> Artifact:
        """Load and verify the base version. Raises like `exclusive`, or LockLost if it has been replaced since."""
        with reported_unless_missing(f"read {self._directory.artifact(name)}"):
            artifact = self._reader.load_once(name)
        if artifact.root != base.root:
            raise LockLost(
                f"{name!r} was replaced while its lock was held: a process is writing without the lock"
            )
        return artifact

    def publish(
        self, name: str, artifact: Artifact, base: BaseVersion, hold: WriterHold, expires: float | None = None
    ) -> None:
        """Make `artifact` the version after `base`, durably.

        Raises LockLost when another holder published in between, AlreadyPublished when the artifact was loaded before
        `base` was published, BadValue when it is another artifact's version, StorageError. In those cases the old
        version is kept.
        """
        hold.check()
        lineage.require_name(name, artifact)
        was_stored = bool(
            lineage.origin_digest(artifact, self._directory.key, name)
        ) or lineage.was_read_from(artifact, [self._directory.artifact(name)])
        base.require_fresh(
            name, artifact, lambda: self.load_base(name, base), self.archive(name), was_stored=was_stored
        )
        if base.exists and retention.replaces(artifact, base.sequence, base.root):
            self._kept.keep(name, base.sequence, hold)
        self.write_version(name, artifact, base, hold, expires)

    def keep(self, name: str, previous: Artifact, successor: Artifact, hold: WriterHold) -> None:
        """Keep a version whose file may have been overwritten, unless its successor contains it."""
        if retention.replaces(successor, previous.sequence, previous.root):
            self._kept.keep(name, previous.sequence, hold, storing.file_bytes(previous))

    def write_version(
        self, name: str, artifact: Artifact, base: BaseVersion, hold: WriterHold, expires: float | None = None
    ) -> None:
        """Publish an artifact that is not stale. Saves to other files may have taken its lineage beyond `base`."""

        def next_fence(fence: int) -> int:
            is_foreign = fence > base.fence and fence >= base.next_fence  # another lock service has issued it
            return self._locks.raise_offset(fence, hold.token) if is_foreign else base.next_fence

        base.name_successor(name, artifact, self.archive(name), next_fence, expires)
        if expires is None and artifact.version is not None:
            expires = artifact.version.expires
        has_ttl = expires not in (None, math.inf)
        if has_ttl:
            self._markers.add(name)
        self._save(name, artifact, base, hold)
        if not has_ttl:
            self._markers.remove(name, hold)

    def archive(self, name: str) -> PlainFileList:
        return PlainFileList(self._directory, name)

    def remove(self, name: str) -> None:
        """Remove an artifact, if need be with the space of the reserve. Raises ArtifactNotFound, and like `publish`."""
        try:
            for _ in range(_PORTIONS):
                try:
                    self._remove(name)
                    return
                except (StorageError, LockUnavailable) as error:
                    if not is_full(error):
                        raise
                self._directory.reserve.release(_PORTION)
            self._remove(name)
        finally:
            self._directory.reserve.refill(RESERVE)

    def _remove(self, name: str) -> None:
        with self.exclusive(name, "removing", accept_invalid=True) as (hold, base):
            if base.current is None:
                self._kept.delete_all(name, hold)  # its file may have been deleted by other means
                raise ArtifactNotFound(f"there is no artifact {name!r} in {self._directory.root} to remove")
            self.write_tombstone(name, base, hold)

    def remove_expired(self, name: str) -> bool:
        """Remove an artifact if its time is up, and return whether it was. Raises like `exclusive`."""
        with self._locked(name, "removing") as (hold, base):
            if _has_expired(base):
                self.write_tombstone(name, base, hold)
                return True
            return False

    def remove_leftovers(self) -> None:
        """Delete the kept files and the markers of artifacts that programs of 0.1.0 have removed."""
        names = {name for name in self._kept.names() if self._kept.removed_files(name)}
        names.update(name for name in self._markers.names() if not self._reader.exists(name))
        for name in sorted(names):
            with self._locked(name, "removing", accept_invalid=True) as (hold, base):
                self._kept.delete_removed(name, hold)
                if base.current is None:
                    self._markers.remove(name, hold)

    def write_tombstone(self, name: str, base: BaseVersion, hold: WriterHold) -> None:
        """Remove the artifact, leaving a signed version that records the removal."""
        self._kept.delete_all(name, hold)  # first, so that a removal which is killed can be repeated
        tombstone = create_maif(agent_id_of(name))
        tombstone.add_text(f"{name} was removed", title="Removed")
        tombstone.name_as(
            name,
            sequence=base.sequence + 1,
            parent=base.root,
            fence=base.next_fence,
            plain_files=base.plain_files,
        )
        with reported_unless_missing(f"remove {self._directory.artifact(name)}"):
            self._directory.make_tombstone_directory()
            self._directory.revalidate(self._directory.removed(name))
            self._save(name, tombstone, base, hold, tombstone=True)
        self._markers.remove(name, hold)

    def write_restore_record(self) -> None:
        """Write the signed record that a backup was restored, and apply it.

        Raises StorageError, and Denied or UntrustedSigner if the cluster would ignore a record of this process.
        """
        self._keys.require_known_writer(str(self._directory.root))
        self._directory.format.write()
        self._reader.apply_restore_record()
        record = self._guard.restore_record()
        with reported_unless_missing(f"write {self._directory.restored}"):
            make_directory(self._directory.restored.parent, below=self._directory.root)
            replace_durably(self._directory.restored, record.to_bytes(key=self._keys.signer))
        self._reader.apply_restore_record()

    # -- steps -------------------------------------------------------------------------------------------

    def _save(
        self, name: str, artifact: Artifact, base: BaseVersion, hold: WriterHold, *, tombstone: bool = False
    ) -> None:
        """Write the version after `base` and rename it, with the last check in between."""
        path = self._directory.removed(name) if tombstone else self._directory.artifact(name)
        self._guard.require_writable()
        try:
            with hold.staging.guarding(path):
                saved = artifact.save(
                    path,
                    key=self._keys.signer,
                    before_publish=lambda: self._check_before_rename(name, base, hold),
                )
        except StorageError as error:
            if not isinstance(error.__cause__, OSError):
                raise
            raise self._save_error(name, base, error.__cause__) from error
        share(path, path.parent)
        mark = HighWaterMark(saved.sequence, saved.root)
        latest = LatestVersionFile(self._directory, name)
        if tombstone:
            hold.staging.remove(self._directory.artifact(name))
            sync_directory(self._directory.root)
            latest.remove()
        else:
            latest.write(mark)
        self._check_after_rename(name)
        with self._guard.after_saving(name):
            self._guard.record(name, mark)

    def _save_error(self, name: str, base: BaseVersion, error: OSError) -> StorageError:
        """The error of a failed save, with advice, and a note if the new version is in place regardless."""
        publish_error = storage_error(f"publish {self._directory.artifact(name)}", error)
        with ignoring(OSError, LailaError):  # if reading fails too, the first error says why
            if self.read_current(name) != base.current:
                risk = "the new version is already in place, but may not survive a power failure"
                return StorageError(f"{publish_error}; {risk}", reason=publish_error.reason)
        return publish_error

    def read_current(self, name: str) -> Head | Fingerprint | None:
        """Return what is at the artifact's path now, unverified, as for `BaseVersion.current`."""
        path = self._directory.artifact(name)
        try:
            with reported_unless_missing(f"read {path}"):
                return self._directory.read_current(path, lambda: read_head(path))
        except FileNotFoundError:
            return None
        except ArtifactError:
            return Fingerprint.of(path.lstat())

    def _base_without_file(self, name: str, current: Head | Fingerprint | None) -> BaseVersion:
        """The base when there is no valid current file: the highest version that was seen, published or removed."""
        self._reader.apply_restore_record()
        marks = self._guard.highest(name), LatestVersionFile(self._directory, name).read()
        floor = max(filter(None, marks), default=HighWaterMark(0, ""))
        known = BaseVersion(floor.sequence, floor.root, exists=current is not None, current=current)
        head = head_of(self._directory, self._directory.removed(name), self._keys.trust)
        if head is None or head.name != name or head.sequence < known.sequence:
            return known
        return replace(BaseVersion.of(head, current), is_removal=True)

    def _check_after_rename(self, name: str) -> None:
        """A replica changes the format before it adopts the files, so it has every write that passes this check."""
        try:
            self._directory.revalidate(self._directory.root / FORMAT)
            self._directory.format.check(now=True)
        except StorageError as error:
            raise StorageError(
                f"{error}; then check whether the change of {name!r} has taken effect", reason=error.reason
            ) from error

    def _check_before_rename(self, name: str, base: BaseVersion, hold: WriterHold) -> None:
        self._directory.require()
        self._directory.format.check(now=True)
        hold.check()
        now = self.read_current(name)
        if now == base.current:
            return
        what = "nothing" if now is None else "another file"
        if isinstance(now, Head) and now.sequence:
            what = f"version {now.sequence}"
        raise LockLost(
            f"{what} is at {self._directory.artifact(name)}, where version {base.sequence} was when this holder "
            "started: another holder overtook it, or a process is writing without the lock; load it again and redo "
            "the work"
        )


def some_signers(directory: StoreDirectory) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the keys and certificates of the first few artifacts. Raises StorageError."""
    for name in names_in(directory.root, SUFFIX)[:SAMPLE]:
        head = head_of(directory, directory.artifact(name))
        if head is not None and head.signer and _is_intact(head):
            yield bytes.fromhex(head.signer), head.certificate


def _has_expired(base: BaseVersion) -> bool:
    head = base.current
    return (
        isinstance(head, Head) and head.root == base.root and retention.is_expired(head.version, SYSTEM.wall)
    )


def _is_intact(head: Head) -> bool:
    try:
        head.require()
    except ArtifactError:
        return False
    return True
