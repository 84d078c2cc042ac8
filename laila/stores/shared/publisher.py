"""Publish a version: only by the holder of the lock, only after the version that it began from, and all or nothing.

Protocol, under the exclusive lock and its fencing token:

1. read the current head: the base. A trusted key must have signed it, and it must not be older than a version seen.
2. the new version is base.sequence + 1, its parent is the base's Merkle root, and it carries the token.
3. write it to a temporary file in the same directory, fsync (a crash up to here leaves the old version).
4. the last check, within the gate (store_locks.py): the volume is there, the hold is valid, the head is still the base.
5. rename, fsync of the directory.

A holder that was overtaken fails at 4 with LockLost, and the current version stays. Tokens rise in each lineage: a
holder whose token is not greater than the base's was overtaken, too. Removing an artifact leaves a signed version, so
that the numbers continue when the name is used again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from laila.artifacts import Artifact, Head, Signer, create_maif, read_head
from laila.artifacts.signing import agent_id_of
from laila.common.system.durable_files import (
    reported_unless_missing,
    share,
    storage_error,
    sync_directory,
    sync_file,
)
from laila.errors import (
    AlreadyPublished,
    ArtifactError,
    BadValue,
    LailaError,
    LockLost,
    RolledBack,
    StorageError,
)
from laila.stores.shared.rollback_guard import HighWaterMark
from laila.stores.shared.store_directory import Fingerprint
from laila.stores.shared.version_reader import VersionReader, head_of

if TYPE_CHECKING:
    from laila.locks import Hold


@dataclass(frozen=True, slots=True)
class Base:
    """The version that a new one follows. `there`: the head of the current file, its fingerprint when it is not valid,
    or None when there is no file.
    """

    there: Head | Fingerprint | None
    sequence: int = 0
    root: str = ""
    fence: int = 0
    next_fence: int = 0
    """The fencing token of the next version: greater than `fence`, from `StoreLocks.claim`."""


class Publisher(VersionReader):
    """The part of a store that publishes versions."""

    _signer: Signer

    @contextlib.contextmanager
    def _turn(self, name: str, purpose: str, *, anything: bool = False) -> Iterator[tuple[Hold, Base]]:
        """The exclusive lock, and the base of the next version. With `anything`, an invalid file is accepted.

        Raises: ArtifactError when the current file is damaged or untrusted, StorageError, and the errors of the lock.
        """
        bases: list[Base] = []

        def newest() -> int:
            try:
                bases.append(self._base(name))
            except ArtifactError:
                if not anything:
                    raise
                bases.append(self._left(name, self._there(name)))
            return bases[-1].fence

        claimed = self._locking.claim(name, purpose, newest)
        assert claimed is not None
        hold, fence = claimed
        with hold:
            yield hold, replace(bases[-1], next_fence=fence)

    def _base(self, name: str) -> Base:
        self._place.require()
        with (
            contextlib.suppress(FileNotFoundError),
            reported_unless_missing(f"read {self._place.artifact(name)}"),
        ):
            head = self._head_once(name)
            return Base(head, head.sequence, head.root, head.fence)
        return self._left(name, None)

    def _current(self, name: str, base: Base) -> Artifact:
        """The artifact at the base, verified. Raises as `turn`, and LockLost when it has been replaced since."""
        with reported_unless_missing(f"read {self._place.artifact(name)}"):
            artifact = self._load_once(name)
        if artifact.root != base.root:
            raise LockLost(f"{name!r} was replaced while its lock is held: a process writes without the lock")
        return artifact

    def _publish(self, name: str, artifact: Artifact, base: Base, hold: Hold) -> None:
        """Make `artifact` the version after `base`, durably.

        Raises: LockLost when another holder published in between, AlreadyPublished when the artifact was loaded before
        `base` was published, BadValue when it is another artifact's version, StorageError. The old version stays then.
        """
        hold.check()
        self._save(name, artifact, self._followed(name, artifact, base, hold), hold)

    @contextlib.contextmanager
    def _sealing(self, name: str, base: Base, hold: Hold) -> Iterator[None]:
        """Make the file that the block leaves at the artifact's path its next version, also when the block raises.

        Raises: ArtifactError when readers would refuse the file, and as `publish`.
        """
        path = self._place.artifact(name)
        before = _fingerprint(path)
        try:
            yield
        except BaseException as error:
            if _fingerprint(path) != before:
                try:
                    self._seal(name, base, hold)
                except LailaError as another:
                    error.add_note(f"besides, the file left at {path} is no version: {another}")
            raise
        if _fingerprint(path) != before:
            self._seal(name, base, hold)

    def _seal(self, name: str, base: Base, hold: Hold) -> None:
        path = self._place.artifact(name)
        there = self._there(name)
        if there is None:
            if base.there is not None:
                self._write_tombstone(name, replace(base, there=None), hold)
            return
        with reported_unless_missing(f"read {path}"):
            artifact = Artifact.load(path, trust=self._trust)
        version = artifact.version
        if version is not None and version.name == name and version.sequence > base.sequence:
            _require_descent(artifact, base)
            hold.check()
            with reported_unless_missing(
                f"make {path} durable"
            ):  # another program may have written it without fsync
                sync_file(path)
                sync_directory(self._place.root)
            self._seen.record(name, HighWaterMark(version.sequence, version.root))
            return
        self._publish(name, artifact, replace(base, there=there), hold)

    def _write_tombstone(self, name: str, base: Base, hold: Hold) -> None:
        note = create_maif(agent_id_of(name))
        note.add_text(f"{name} was removed", title="Removed")
        with reported_unless_missing(f"remove {self._place.artifact(name)}"):
            self._place.make_tombstone_directory()
            self._save(name, note, base, hold, tombstone=True)

    # -- parts -------------------------------------------------------------------------------------------

    def _save(
        self, name: str, artifact: Artifact, base: Base, hold: Hold, *, tombstone: bool = False
    ) -> None:
        """Write the version after `base` and rename it, with the last check in between."""
        artifact.name_as(name, sequence=base.sequence + 1, parent=base.root, fence=base.next_fence)
        path = self._place.removed(name) if tombstone else self._place.artifact(name)
        with contextlib.ExitStack() as gate:
            try:
                saved = artifact.save(
                    path, key=self._signer, before_publish=lambda: self._last_check(name, base, hold, gate)
                )
            except StorageError as error:
                raise self._failed(name, base, error) from error
            share(path, path.parent)
            if tombstone:  # within the gate: before another holder can publish
                self._place.artifact(name).unlink(missing_ok=True)
        if tombstone:
            sync_directory(self._place.root)
        self._seen.record(name, HighWaterMark(saved.sequence, saved.root))

    def _failed(self, name: str, base: Base, error: StorageError) -> StorageError:
        """The error of a failed save, with advice, and a note when the new version is there in spite of it."""
        if not isinstance(error.__cause__, OSError):
            return error
        told_so = storage_error(f"publish {self._place.artifact(name)}", error.__cause__)
        with contextlib.suppress(OSError, LailaError):  # if reading fails too, the first error says why
            if self._there(name) != base.there:
                risk = "the new version is there already, but may not survive a power cut"
                return StorageError(f"{told_so}; {risk}", reason=told_so.reason)
        return told_so

    def _there(self, name: str) -> Head | Fingerprint | None:
        path = self._place.artifact(name)
        try:
            with reported_unless_missing(f"read {path}"):
                return read_head(path)
        except FileNotFoundError:
            return None
        except ArtifactError:
            return Fingerprint.of(path.lstat())

    def _left(self, name: str, there: Head | Fingerprint | None) -> Base:
        """The base when there is no valid current file: from the versions seen and the version that a removal left."""
        floor = self._seen.highest(name)
        known = Base(there) if floor is None else Base(there, floor.sequence, floor.root)
        head = head_of(self._place.removed(name), self._trust)
        if head is None or head.name != name or head.sequence <= known.sequence:
            return known
        return Base(there, head.sequence, head.root, head.fence)

    def _followed(self, name: str, artifact: Artifact, base: Base, hold: Hold) -> Base:
        """The base, or the artifact's own version when the name is new here and the artifact is from another store."""
        version = artifact.version
        if version is None:
            return base
        if version.name != name:
            raise BadValue(
                f"this artifact is version {version.sequence} of {version.name!r}, and cannot be one of {name!r}: "
                "add its content to a new artifact"
            )
        if base.there is None and version.sequence >= base.sequence:
            fence = base.next_fence
            if fence <= version.fence:  # another lock service issued that token
                fence = self._locking.raise_offset(version.fence, hold.token)
            return Base(None, version.sequence, version.root, version.fence, fence)
        if (version.sequence, version.root) != (base.sequence, base.root):
            raise AlreadyPublished(
                f"this artifact was loaded at version {version.sequence} of {name!r}, which is at version "
                f"{base.sequence} by now: load it again and add to that, or use edit()"
            )
        return base

    def _last_check(self, name: str, base: Base, hold: Hold, stack: contextlib.ExitStack) -> None:
        """The last check before the rename. The gate is held until `stack` is closed."""
        stack.enter_context(self._locking.gate(name))
        self._place.require()
        hold.check()
        now = self._there(name)
        if now == base.there:
            return
        what = "nothing" if now is None else "another file"
        if isinstance(now, Head) and now.sequence:
            what = f"version {now.sequence}"
        raise LockLost(
            f"{what} is at {self._place.artifact(name)}, where version {base.sequence} was when this holder began: "
            "another one overtook it, or a process writes without the lock; load it again and redo the work"
        )


def _require_descent(artifact: Artifact, base: Base) -> None:
    """Raise RolledBack when the artifact's own lineage does not contain the base or follow it directly."""
    history = artifact.history
    first = history[0]
    known = any((version.sequence, version.root) == (base.sequence, base.root) for version in history)
    follows = first.sequence == base.sequence + 1 and first.parent == base.root
    if base.sequence and not (known or follows):
        raise RolledBack(
            f"the file put at {artifact.path} is version {artifact.sequence} of {first.name!r}, but does not follow "
            f"version {base.sequence}, which was there: load that and add to it",
            path=artifact.path or "",
        )


def _fingerprint(path: Path) -> Fingerprint | None:
    with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"look at {path}"):
        return Fingerprint.of(path.lstat())
    return None
