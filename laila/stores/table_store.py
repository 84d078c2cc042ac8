"""Versions of artifacts in a `Table`: the work of `ReplicatedStore`, and of `SharedArtifactStore` on a pool.

A table offers one safe operation: replace a row, if nobody has changed it since it was read. Every save is built on it.
Suppose that Ann and Bob have both loaded version 3 of "plan", and each adds a line and saves:

1. Both read the summary of the row `artifacts/plan`. It describes version 3, which both of their copies contain.
2. Both sign their copy as version 4, and write it on the condition that the row is unchanged.
3. Ann's write arrives first. Bob's condition fails, so he starts again at step 1.
4. The summary now describes Ann's version 4. Bob's copy lacks it, so he gets AlreadyPublished (lineage.py).

Nothing was lost, but Bob must repeat his work. `edit` spares him that: it takes a lock before it loads. The lock only
avoids conflicts. If its holder is paused and loses it, the condition still refuses the late write.

A new artifact may replace any version, so in step 4 it tries again instead of failing. A large one could lose that race
to small ones for ever. So after its first loss it takes a second lock, for which all other saves wait.

The rows of one name are:

    artifacts/NAME     the latest version; its summary is a `VersionSummary` (rows.py)
    removed/NAME       the summary of the last version before a removal, so that the numbers continue
    plain/NAME/HH      earlier files without a lineage, by the first digits of their ids (lineage.py)
    edits/NAME         the lock of a writer, while it is in use (locks/table_lock.py)
    saves/NAME         the lock of a save that others have overtaken
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Version, storing
from laila.codec import Buffer
from laila.coordination.lock_queue import EDIT_LOCKS, SAVE_LOCKS, WANTED_EXCLUSIVELY
from laila.coordination.table import ANY_VERSION, StoredRow, Table
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactNotFound,
    LailaError,
    OutcomeUnknown,
)
from laila.locks.base import Holder
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import StoreTableService, TableHold
from laila.pools.backend import is_transient, may_have_run
from laila.replication import timeouts
from laila.stores import lineage, rows
from laila.stores.keys import StoreKeys
from laila.stores.rollback_guard import HighWaterMark
from laila.stores.rows import VersionSummary, key_of
from laila.stores.table_guard import TableGuard
from laila.system.name_rules import refuse_case_clash

_unanswered = WeakKeyDictionary[Artifact, str]()
"""The artifacts whose last save may or may not have taken effect, with the root of that version."""


class TableStore:
    """The artifacts in one table. The caller has checked their names. Thread-safe.

    Args:
        table: Where the rows are.
        keys: The signer of new versions, and the keys to trust.
        timeout: Seconds to wait for a lock.
        node: This node's name in messages about locks.
        directories: The directories of replicas on this machine, which show each artifact as a file.
        guard: Refuses versions that are older than one seen before.
    """

    def __init__(
        self,
        table: Table,
        keys: StoreKeys,
        timeout: float | None,
        node: str = "",
        *,
        directories: Sequence[Path] = (),
        guard: TableGuard | None = None,
    ) -> None:
        self.table = table
        self.keys = keys
        self._timeout = timeout
        settings = ServerSettings(ttl=timeouts.LEASE, prefix="")
        self._edit_locks = StoreTableService(table, settings, node, EDIT_LOCKS)
        self._save_locks = StoreTableService(table, settings, node, SAVE_LOCKS)
        self._directories = directories
        self._guard = guard

    def close(self) -> None:
        """Release the locks. The table stays open."""
        self._edit_locks.close()
        self._save_locks.close()

    def load(self, name: str) -> Artifact:
        if self._guard is None:
            return self.verified(name, self.row(name).value)
        floor = self._guard.floor(name)
        artifact = self.verified(name, self.row(name).value)
        self._guard.accept(name, floor, artifact)
        return artifact

    def version(self, name: str) -> Version | None:
        floor = None if self._guard is None else self._guard.floor(name)
        version = None
        if (summary := self.table.summary(key_of(name))) is not None:
            with contextlib.suppress(ArtifactCorrupt):
                version = VersionSummary.parse(name, summary).attested_version(name, self.keys.trust)
        if version is None:
            return self.load(name).version  # which also raises the reason, if anything is wrong
        if self._guard is not None:
            self._guard.accept(name, floor, version)
        return version

    def history(self, name: str) -> tuple[Version, ...]:
        return self.load(name).history

    def row(self, name: str, *, values: bool = True) -> StoredRow:
        (row,) = self.table.get([key_of(name)], values=values)
        if row is None:
            raise ArtifactNotFound(
                f"Artifact {name} not found in {self.table.location}; names() lists the existing ones"
            )
        return row

    def verified(self, name: str, data: Buffer) -> Artifact:
        return lineage.note_origin(rows.verified(name, data, self.keys.trust), self.table.info().id, name)

    def exists(self, name: str) -> bool:
        return self.table.status_bytes([key_of(name)]) != [None]

    def names(self) -> list[str]:
        return self.table.names(rows.ARTIFACTS)

    def holder(self, name: str) -> Holder | None:
        return self._edit_locks.lock(name).holder()

    @contextlib.contextmanager
    def lock(self, name: str, purpose: str) -> Iterator[TableHold]:
        with self._edit_locks.hold(name, self._timeout, purpose) as hold:
            try:
                if hold.took_over:
                    self._fence_off_previous_holder(name)
                yield hold
            except LailaError as error:
                if is_transient(error):  # the call has had its time, and a release would wait once more
                    hold.release_soon()
                raise

    def _fence_off_previous_holder(self, name: str) -> None:
        """Write the row again as it is. A paused holder may be about to save, and its condition then fails."""
        (row,) = self.table.get([key_of(name)])
        if row is not None and row.summary:
            with contextlib.suppress(OutcomeUnknown):
                self.table.put(key_of(name), row.version, row.value, row.summary)

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool) -> Iterator[Artifact]:
        with self.lock(name, "editing") as hold:
            try:
                current = self.load(name)
            except ArtifactNotFound:
                if not create:
                    raise
                current = None
            with lineage.editing(
                name, current, partial(self.save, name, hold=hold, exclusive=current is None)
            ) as edited:
                yield edited

    def save(
        self, name: str, artifact: Artifact, hold: TableHold | None = None, *, exclusive: bool = False
    ) -> None:
        """Make an artifact the next version. Raises LockLost unless `hold` is still held."""
        lineage.require_name(name, artifact)
        if self._guard is not None:
            self._guard.require_writable()
        before = storing.detached(artifact)
        keys = key_of(name), f"{SAVE_LOCKS}/{name}", f"{rows.REMOVALS}/{name}"
        loaded = lineage.origin_digest(artifact, self.table.info().id, name)

        def attempt(*, has_precedence: bool) -> bool:
            """Return False if another save came first."""
            row, save_lock, removal = self.table.get(keys, values=False)
            if save_lock is not None and save_lock.summary == WANTED_EXCLUSIVELY and not has_precedence:
                with self._save_locks.hold(name, self._timeout, "saving", shared=True):
                    pass
                row, _, removal = self.table.get(keys, values=False)
            if hold is not None:
                hold.confirm()  # after the read, so that any write of a successor fails this one
            if exclusive and row is not None:
                raise AlreadyPublished(
                    f"the artifact {name!r} already exists in {self.table.location}; load or edit that one"
                )
            current = None if row is None else VersionSummary.parse(name, row.summary)
            base = self._base(name, current, removal)
            if current and current.root != before.root and self._took_effect(name, artifact):
                return True
            version = self._successor(name, storing.detached(before), current, base, loaded)
            return version is None or self._commit(name, version, row, artifact, before)

        while not attempt(has_precedence=False):
            if (
                before.version is None
            ):  # an artifact without a lineage is never stale, so it could lose for ever
                with self._save_locks.hold(name, self._timeout, "saving"):
                    while not attempt(has_precedence=True):
                        pass
                break
        _unanswered.pop(artifact, None)
        lineage.note_origin(artifact, self.table.info().id, name)
        if self._guard is not None:
            self._guard.accept_saved(name, artifact)

    def remove(self, name: str, hold: TableHold | None = None) -> None:
        """Remove an artifact, even a damaged one. Raises ArtifactNotFound and Denied."""
        while True:
            row = self.row(name, values=False)
            if signer := rows.signer_of(row):
                self.keys.require_certificate(name, signer[1])
            if hold is not None:
                hold.confirm()
            self.table.put(f"{rows.REMOVALS}/{name}", ANY_VERSION, summary=row.summary)
            if self.table.delete(key_of(name), row.version):
                return

    def _base(self, name: str, current: VersionSummary | None, removal: StoredRow | None) -> lineage.Base:
        """Return what the next version follows. Raises like `StoreKeys.require_readable` and `load`."""
        if current is not None:
            self.keys.require_readable(name, current.signer, current.certificate)
            self._require_loadable(name, current)
            return lineage.Base(current.sequence, current.root, current.plain_files, exists=True)
        base = self._base_of_absent(name, removal)
        if self._guard is not None:
            # The row of a removal may have been lost. Readers would then refuse a number that they have seen.
            self._guard.apply_restore_record()
            floor = self._guard.floor(name)
            if floor is not None and floor.sequence > base.sequence:
                return replace(base, sequence=floor.sequence)
        return base

    def _require_loadable(self, name: str, current: VersionSummary) -> None:
        """With a guard, refuse to continue a version that is untrusted or rolled back."""
        if self._guard is None:
            return
        is_trusted = self.keys.trust.trusts(bytes.fromhex(current.signer), current.certificate)
        floor = self._guard.floor(name)
        if not is_trusted or (floor is not None and floor > HighWaterMark(current.sequence, current.root)):
            self.load(name)  # raises the reason

    def _base_of_absent(self, name: str, removal: StoredRow | None) -> lineage.Base:
        self.keys.require_readable(name)
        for path in self._files(name):
            if path.exists():
                for other in self.names():
                    refuse_case_clash(path, name, other)
        if removal is None:
            return lineage.Base()
        try:
            last = VersionSummary.parse(name, removal.summary)
        except ArtifactCorrupt:  # readers may have seen any number, but none as high as this
            return lineage.Base(int(self.table.time() * 1000), is_removal=True)
        return lineage.Base(last.sequence, last.root, last.plain_files, is_removal=True)

    def _files(self, name: str) -> list[Path]:
        return [directory / f"{name}.maif" for directory in self._directories]

    def _successor(
        self, name: str, artifact: Artifact, current: VersionSummary | None, base: lineage.Base, loaded: str
    ) -> Artifact | None:
        """Name an artifact as the version after `base`, or return None if it has been saved already."""
        signer = self.keys.signer
        archive = PlainFileRows(self.table, name)
        is_own_version = (
            artifact.version and not artifact.changed and artifact.signer == signer.public_key.hex()
        )
        if current is None or current.digest != loaded:
            # A file that is there although the store lacks the name is waiting for its adoption.
            files = [file for file in self._files(name) if current or not os.path.lexists(file)]
            was_stored = bool(loaded) or lineage.was_read_from(artifact, files)
            base.require_fresh(name, artifact, partial(self.load, name), archive, was_stored=was_stored)
        if current and is_own_version and current.digest == artifact.digest:
            if signer.certificate in (None, current.certificate):
                return None
            return artifact  # the same version, to be signed under the current secret
        base.name_successor(name, artifact, archive, lambda fence: fence)
        return artifact

    def _took_effect(self, name: str, artifact: Artifact) -> bool:
        """Return whether this save repeats one that ended without an answer, but has stored its version."""
        if artifact.changed or _unanswered.get(artifact) != artifact.root:
            return False
        return any(artifact.root in (version.root, version.parent) for version in self.load(name).history)

    def _commit(
        self, name: str, version: Artifact, row: StoredRow | None, artifact: Artifact, before: Artifact
    ) -> bool:
        """Replace `row` with `version`, and return False if another write came first.

        `version` is a copy of the caller's `artifact`, which was like `before` when the save began. The artifact gets
        the new number and signature even if the answer is lost, so that saving it again stores it only once.
        """
        data = rows.signed(version, self.keys.signer)
        try:
            written = self.table.put(
                key_of(name), row and row.version, data, rows.summary_of(version, self.keys.signer)
            )
        except LailaError as error:
            if may_have_run(error):
                storing.continue_from(artifact, version, before)
                _unanswered[artifact] = version.root
            raise
        if written is not None:
            storing.continue_from(artifact, version, before)
        return written is not None


@dataclass(frozen=True, slots=True)
class PlainFileRows:
    """The `PlainFileArchive` of one name."""

    table: Table
    name: str

    def __contains__(self, file_id: str) -> bool:
        (row,) = self.table.get([self._key(file_id)])
        return row is not None and file_id.encode() in bytes(row.value)

    def add(self, file_ids: Sequence[str]) -> None:
        for file_id in file_ids:
            self.table.update(self._key(file_id), f"{file_id}\n".encode().__add__)

    def _key(self, file_id: str) -> str:
        return f"plain/{self.name}/{file_id[:2]}"
