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
    kept/NAME          the list of the replaced versions, which are in earlier/NAME/NUMBER (kept_rows.py)
    expiring/NAME      marks an artifact with a ttl (expiry_rows.py)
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
from typing import NamedTuple
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Version, storing
from laila.codec import Buffer
from laila.coordination.lock_queue import EDIT_LOCKS, SAVE_LOCKS, WANTED_EXCLUSIVELY
from laila.coordination.table import RowWrite, StoredRow, Table
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactNotFound,
    Corrupt,
    LailaError,
    OutcomeUnknown,
)
from laila.locks.base import Holder
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import StoreTableService, TableHold
from laila.pools.backend import is_transient, may_have_run
from laila.replication import timeouts
from laila.stores import lineage, retention, rows
from laila.stores.expiry_rows import ExpiryRows, marker_key, marking
from laila.stores.kept_rows import KeptRows
from laila.stores.keys import StoreKeys
from laila.stores.rollback_guard import HighWaterMark
from laila.stores.rows import VersionSummary, key_of
from laila.stores.table_guard import TableGuard
from laila.system.call_log import logged
from laila.system.name_rules import refuse_case_clash
from laila.system.runtime.blocks import holding

_unanswered = WeakKeyDictionary[Artifact, str]()
"""The artifacts whose last save may or may not have taken effect, with the root of that version."""


class _Rows(NamedTuple):
    """The rows of one name."""

    artifact: StoredRow | None
    save_lock: StoredRow | None
    removal: StoredRow | None
    kept: StoredRow | None
    marker: StoredRow | None


class _Save(NamedTuple):
    """One call of `save`. The caller's `artifact` was like `before` then, and had the digest `loaded` in this store."""

    name: str
    artifact: Artifact
    before: Artifact
    loaded: str
    hold: TableHold | None
    exclusive: bool
    expires: float | None


class TableStore:
    """The artifacts in one table. The caller has checked their names. Thread-safe.

    Args:
        table: Where the rows are.
        keys: The signer of new versions, and the keys to trust.
        timeout: Seconds to wait for a lock.
        node: This node's name in messages about locks.
        directories: The directories of replicas on this machine, which show each artifact as a file.
        guard: Refuses versions that are older than one seen before.
        keep: The store's `keep_versions`.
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
        keep: int | None = None,
    ) -> None:
        self.kept = KeptRows(table, keys.trust, keep)
        self._keep = keep
        self._expiry = ExpiryRows(table)
        self.table = table
        self._call_log = table.call_log
        """For the load and the save of an edit. They are logged apart, since the program's block lies between."""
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

    @logged("load", "name")
    def load(self, name: str) -> Artifact:
        floor = None if self._guard is None else self._guard.floor(name)
        artifact = self.verified(name, self.row(name).value)
        if self._guard is not None:
            self._guard.accept(name, floor, artifact)
        retention.require_unexpired(artifact.version, self.time)
        return artifact

    def version(self, name: str) -> Version | None:
        floor = None if self._guard is None else self._guard.floor(name)
        version = None
        if (summary := self.table.summary(key_of(name))) is not None:
            with contextlib.suppress(ArtifactCorrupt):
                version = VersionSummary.parse(name, summary).attested_version(name, self.keys.trust)
        if version is None:  # as for a version with a ttl, which a summary cannot describe
            return self.load(name).version  # which also raises the reason, if anything is wrong
        if self._guard is not None:
            self._guard.accept(name, floor, version)
        return version

    def lineage_of(self, name: str) -> tuple[Version, ...]:
        return self.load(name).history

    def row(self, name: str, *, values: bool = True) -> StoredRow:
        (row,) = self.table.get([key_of(name)], values=values)
        if row is None:
            raise self._not_found(name)
        return row

    def _not_found(self, name: str) -> ArtifactNotFound:
        return ArtifactNotFound(
            f"Artifact {name} not found in {self.table.location}; names() and `laila artifact ls` list the "
            "existing ones"
        )

    def verified(self, name: str, data: Buffer) -> Artifact:
        return lineage.note_origin(rows.verified(name, data, self.keys.trust), self.table.info().id, name)

    def exists(self, name: str) -> bool:
        row, marker = self.table.status_bytes([key_of(name), marker_key(name)])
        return row is not None and (marker is None or not self.expired([name]))

    def names(self, prefix: str = "") -> list[str]:
        if not prefix:
            return self.table.names(rows.ARTIFACTS)
        return sorted(
            name for page in rows.pages_of_names(self.table, rows.ARTIFACTS, prefix) for name in page
        )

    def time(self) -> float:
        return self.table.time()

    def expiring(self) -> list[str]:
        return self._expiry.names()

    def expired(self, names: Sequence[str]) -> list[str]:
        return self._expiry.expired(names)

    def holder(self, name: str) -> Holder | None:
        return self._edit_locks.lock(name).holder()

    @holding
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

    @holding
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

    @logged("save", "name")
    def save(
        self,
        name: str,
        artifact: Artifact,
        hold: TableHold | None = None,
        *,
        exclusive: bool = False,
        expires: float | None = None,
    ) -> None:
        """Make an artifact the next version. Raises LockLost unless `hold` is still held."""
        lineage.require_name(name, artifact)
        if self._guard is not None:
            self._guard.require_writable()
        if not artifact.changed and _unanswered.get(artifact) == artifact.root:
            expires = None  # the save that this one repeats has signed it
        loaded = lineage.origin_digest(artifact, self.table.info().id, name)
        save = _Save(name, artifact, storing.detached(artifact), loaded, hold, exclusive, expires)
        while not self._attempt(save, has_precedence=False):
            # An artifact without a lineage is never stale, so it could lose for ever.
            if save.before.version is None:
                with self._save_locks.hold(name, self._timeout, "saving"):
                    while not self._attempt(save, has_precedence=True):
                        pass
                break
        _unanswered.pop(artifact, None)
        lineage.note_origin(artifact, self.table.info().id, name)
        if self._guard is not None:
            self._guard.accept_saved(name, artifact)

    def _attempt(self, save: _Save, *, has_precedence: bool) -> bool:
        """Return False if another save came first."""
        name = save.name
        # A new artifact replaces the current one, which is then kept, and so must be read.
        values = save.before.version is None and not save.exclusive and self._keep != 0
        found = self._rows_of(name, values=values)
        if found.save_lock and found.save_lock.summary == WANTED_EXCLUSIVELY and not has_precedence:
            with self._save_locks.hold(name, self._timeout, "saving", shared=True):
                pass
            found = self._rows_of(name, values=values)
        while self._expiry.has_expired(name, found.artifact, found.marker):
            self._remove_rows(name, found, save.hold)
            found = self._rows_of(name, values=values)
        if save.hold is not None:
            save.hold.confirm()  # after the read, so that any write of a successor fails this one
        if save.exclusive and found.artifact is not None:
            raise AlreadyPublished(
                f"the artifact {name!r} already exists in {self.table.location}; load or edit that one"
            )
        current = None if found.artifact is None else VersionSummary.parse(name, found.artifact.summary)
        base = self._base(name, current, found.removal)
        if current and current.root != save.before.root and self._took_effect(name, save.artifact):
            return True
        version = self._successor(save, current, base)
        if version is None:
            return True
        if current is None or not retention.replaces(save.before, current.sequence, current.root):
            return self._commit(save, version, found, self._clearing(name, found))
        is_committed = self._commit(save, version, found, self._keeping(name, current.sequence, found))
        if not is_committed and not self.table.has_transactions():
            self.kept.delete_unlisted(name, current.sequence)
        return is_committed

    def _rows_of(self, name: str, *, values: bool = False) -> _Rows:
        """Read the rows of a name. A damaged artifact is returned without its value, so that it can be replaced."""
        keys = [f"{space}/{name}" for space in (rows.ARTIFACTS, SAVE_LOCKS, rows.REMOVALS, rows.KEPT)]
        found = None
        if values:
            with contextlib.suppress(Corrupt):
                found = self.table.get(keys)
        if found is None or (found[0] is not None and not found[0].summary):
            found = self.table.get(keys, values=False)
        artifact, save_lock, removal, kept = found
        return _Rows(artifact, save_lock, removal, kept, self._expiry.marker_of(name, artifact))

    def _keeping(self, name: str, sequence: int, found: _Rows) -> list[RowWrite]:
        """Return the writes that keep the current version. If that has changed meanwhile, the save fails anyway."""
        replaced = found.artifact
        assert replaced is not None
        if not len(replaced.value) and self._keep != 0:
            again = self._rows_of(name, values=True).artifact
            if again is None or not len(again.value) or again.summary != replaced.summary:
                return []
            replaced = again
        return self.kept.keeping(name, sequence, replaced, self._index(name, found), found.removal)

    def _clearing(self, name: str, found: _Rows) -> list[RowWrite]:
        """Return the writes that delete what a program of 0.1.0 has left when it removed the artifact."""
        if found.artifact is not None or found.kept is None:
            return []
        return self.kept.clearing(name, self._index(name, found), found.removal)

    def _index(self, name: str, found: _Rows) -> StoredRow | None:
        if found.kept is None or len(found.kept.value):
            return found.kept
        return self.table.get([f"{rows.KEPT}/{name}"])[0]

    def remove(self, name: str, hold: TableHold | None = None) -> None:
        """Remove an artifact and its earlier versions, even a damaged one. Raises ArtifactNotFound and Denied."""
        while True:
            found = self._rows_of(name)
            if found.artifact is None:
                self._remove_rows(name, found, hold)
                raise self._not_found(name)
            has_expired = self._expiry.has_expired(name, found.artifact, found.marker)
            if self._remove_rows(name, found, hold):
                if has_expired:
                    raise self._not_found(name)
                return

    def remove_expired(self, name: str) -> bool:
        found = self._rows_of(name)
        has_expired = self._expiry.has_expired(name, found.artifact, found.marker)
        return has_expired and self._remove_rows(name, found, None)

    def remove_leftovers(self) -> None:
        self.kept.prune()
        self._expiry.prune()

    def _remove_rows(self, name: str, found: _Rows, hold: TableHold | None) -> bool:
        """Return False if the artifact has changed. It goes last, so that a killed removal can be repeated."""
        row = found.artifact
        if row is not None and (signer := rows.signer_of(row)):
            self.keys.require_certificate(name, signer[1])
        index = self._index(name, found)
        if found.kept is not None and (index is None or index.version != found.kept.version):
            return False
        if hold is not None:
            hold.confirm()
        if row is not None:
            removal = found.removal and found.removal.version
            if self.table.put(f"{rows.REMOVALS}/{name}", removal, summary=row.summary) is None:
                return False
        self.kept.delete(name, index)
        if row is None or not self.table.delete(key_of(name), row.version):
            return False
        self._expiry.unmark(name, found.marker)
        return True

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

    def _successor(self, save: _Save, current: VersionSummary | None, base: lineage.Base) -> Artifact | None:
        """Name a copy of the artifact as the version after `base`, or return None if it has been saved already."""
        name = save.name
        loaded = save.loaded
        artifact = storing.detached(save.before)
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
        if current and is_own_version and current.digest == artifact.digest and save.expires is None:
            if signer.certificate in (None, current.certificate):
                return None
            return artifact  # the same version, to be signed under the current secret
        base.name_successor(name, artifact, archive, lambda fence: fence, save.expires)
        return artifact

    def _took_effect(self, name: str, artifact: Artifact) -> bool:
        """Return whether this save repeats one that ended without an answer, but has stored its version."""
        if artifact.changed or _unanswered.get(artifact) != artifact.root:
            return False
        return any(artifact.root in (version.root, version.parent) for version in self.load(name).history)

    def _commit(self, save: _Save, version: Artifact, found: _Rows, first: Sequence[RowWrite]) -> bool:
        """Make the writes `first`, and replace the artifact with `version`. Return False if another write came first.

        The caller's artifact gets the new number and signature even if the answer is lost, so that saving it again
        stores it only once.
        """
        data = rows.signed(version, self.keys.signer)
        expected = found.artifact and found.artifact.version
        own = RowWrite(key_of(save.name), expected, data, rows.summary_of(version, self.keys.signer))
        marker = marking(version.version)
        writes = [*first, *marker, own]
        if len(writes) > 1 and not self.table.has_transactions():
            # Apart from its own write, because a doubt about these is none about the save.
            if not self.table.write_all(writes[:-1]):
                return False
            writes = [own]
        try:
            if len(writes) > 1:
                is_written = self.table.write_all(writes)
            else:
                is_written = self.table.put(own.key, expected, data, own.summary) is not None
        except LailaError as error:
            if may_have_run(error):
                storing.continue_from(save.artifact, version, save.before)
                _unanswered[save.artifact] = version.root
            raise
        if is_written:
            storing.continue_from(save.artifact, version, save.before)
            if not marker:
                self._expiry.unmark(save.name, found.marker)
        return is_written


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
