"""Versions of artifacts in a `Table`: the work of `ReplicatedStore`, and of `SharedArtifactStore` on a pool.

    artifacts/NAME     the latest version; its summary is a `VersionSummary` (rows.py)
    removed/NAME       the summary of the last version before a removal, so that the numbers continue
    plain/NAME/HH      earlier files without a lineage, by the first digits of their ids (lineage.py)
    locks/NAME         the lease of a writer
    turns/NAME         the lease of a save without that lock, which others have overtaken
    certificates/HEX   a renewed certificate

Every version is written on the condition that the row is still the one that its writer has checked.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact
from laila.codec import Buffer
from laila.errors import AlreadyPublished, ArtifactCorrupt, ArtifactNotFound, LailaError, OutcomeUnknown
from laila.locks.table_lease import Lease, await_free
from laila.pools.backend import may_have_run
from laila.pools.table import ANY_VERSION, ARTIFACTS, StoredRow, Table
from laila.stores import lineage, rows
from laila.stores.keys import StoreKeys
from laila.stores.rows import VersionSummary, key_of
from laila.system.name_rules import refuse_case_clash

_unanswered = WeakKeyDictionary[Artifact, str]()
"""The artifacts whose last save may or may not have taken effect, with the root of that version."""


class TableStore:
    """The artifacts in one table. The caller has checked their names. Thread-safe.

    `timeout` is the seconds to wait for one holder of a lock. `directories` are those of replicas on this machine.
    """

    def __init__(
        self,
        table: Table,
        keys: StoreKeys,
        timeout: float | None,
        node: str = "",
        directories: Sequence[Path] = (),
    ) -> None:
        self.table = table
        self.keys = keys
        self._timeout = timeout
        self._node = node
        self._directories = directories

    def load(self, name: str) -> Artifact:
        return self.verified(name, self.row(name).value)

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
        return self.table.marks([key_of(name)]) != [None]

    def names(self) -> list[str]:
        return self.table.names(ARTIFACTS)

    @contextlib.contextmanager
    def lock(self, name: str, purpose: str) -> Iterator[Lease]:
        with Lease(self.table, f"locks/{name}", self._timeout, purpose, self._node) as lease:
            # A paused holder may be about to write, so the version that it has read must end.
            if lease.took_over and (row := self.table.get([key_of(name)])[0]) and row.summary:
                with contextlib.suppress(OutcomeUnknown):
                    self.table.put(key_of(name), row.version, row.value, row.summary)
            yield lease

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool) -> Iterator[Artifact]:
        with self.lock(name, "editing") as lease:
            try:
                current = self.load(name)
            except ArtifactNotFound:
                if not create:
                    raise
                current = None
            with lineage.editing(
                name, current, partial(self.save, name, lease=lease, if_absent=current is None)
            ) as edited:
                yield edited

    def save(
        self, name: str, artifact: Artifact, lease: Lease | None = None, *, if_absent: bool = False
    ) -> None:
        """Make an artifact the next version. Raises LockLost unless `lease` still holds."""
        lineage.require_name(name, artifact)
        before = artifact.snapshot()
        turn = f"turns/{name}"
        loaded = lineage.origin_digest(artifact, self.table.info().id, name)
        with contextlib.ExitStack() as stack:
            own_turn = None
            while True:
                row, waiting, removal = self.table.get([key_of(name), turn, f"removed/{name}"], values=False)
                if waiting is not None and own_turn is None:
                    if expired := await_free(self.table, turn, self._timeout):
                        self.table.delete(turn, expired)
                    continue
                if lease is not None:
                    lease.check()  # after the read, so that any write of a successor fails this one
                if if_absent and row is not None:
                    raise AlreadyPublished(
                        f"the artifact {name!r} exists in {self.table.location} by now; edit it again"
                    )
                current = row and VersionSummary.parse(name, row.summary)
                base = self.base(name, current, removal)
                if current and current.root != before.root and self._took_effect(name, artifact):
                    break
                version = self._successor(name, before.snapshot(), current, base, loaded)
                if version is None or self._commit(name, version, row, artifact, before):
                    break
                # Or else small saves could overtake a large one for ever.
                if before.version is None and own_turn is None:
                    own_turn = stack.enter_context(
                        Lease(self.table, turn, self._timeout, "saving", self._node)
                    )
        _unanswered.pop(artifact, None)
        lineage.note_origin(artifact, self.table.info().id, name)

    def delete(self, name: str, lease: Lease | None = None) -> None:
        """Delete an artifact, even a damaged one. Raises ArtifactNotFound and Denied."""
        while True:
            row = self.row(name, values=False)
            if signer := rows.signer_of(row):
                self.keys.require_certificate(name, signer[1])
            if lease is not None:
                lease.check()
            self.table.put(f"removed/{name}", ANY_VERSION, summary=row.summary)
            if self.table.delete(key_of(name), row.version):
                return

    def base(self, name: str, current: VersionSummary | None, removal: StoredRow | None) -> lineage.Base:
        """Return what the next version follows. Raises like `StoreKeys.require_readable`."""
        if current is not None:
            self.keys.require_readable(name, current.signer, current.certificate)
            return lineage.Base(current.sequence, current.root, current.plain_files, exists=True)
        self.keys.require_readable(name)
        for path in self._files(name):
            for other in self.names() if path.exists() else ():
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
            return None if signer.certificate in (None, current.certificate) else artifact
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
        """Replace `row` with a version. Unless that certainly fails, the caller's artifact adopts that version."""
        data = rows.signed(version, self.keys.signer)
        try:
            written = self.table.put(
                key_of(name), row and row.version, data, VersionSummary.of(version).packed()
            )
        except LailaError as error:
            if may_have_run(error):
                artifact.continue_from(version, before)
                _unanswered[artifact] = version.root
            raise
        if written is not None:
            artifact.continue_from(version, before)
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
