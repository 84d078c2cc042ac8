"""What `SharedArtifactStore` adds to the versions in a table: local files, the cache and the rollback guard."""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from laila.artifacts import Artifact, Version
from laila.errors import ArtifactError, ArtifactNotFound, BadValue, LockReentered, UntrustedSigner
from laila.locks.callers import Deadline, Holder, current_owner
from laila.locks.table_lease import Lease, holder_of
from laila.pools.table import ANY_VERSION, StoredRow, Table
from laila.stores import lineage, rows
from laila.stores.keys import StoreKeys
from laila.stores.rows import VersionSummary
from laila.stores.shared.cache import Cache
from laila.stores.shared.locked_file import publishing_writes, refusing_saves
from laila.stores.shared.rollback_guard import RESTORED, HighWaterMark, RollbackGuard
from laila.stores.shared.store_directory import SUFFIX
from laila.stores.table_store import TableStore
from laila.system.files.durable_files import reported


class OnPool(TableStore):
    """The methods of `SharedArtifactStore` for a pool. It owns the table."""

    def __init__(
        self, table: Table, keys: StoreKeys, home: Path, cache_bytes: int, timeout: float | None, node: str
    ) -> None:
        super().__init__(table, keys, Deadline(timeout).timeout, node)
        self.location = table.location
        # The address of nodes stays the same when their pool moves to another server.
        digest = hashlib.sha256(f"{table.location} {table.info().id}".encode()).hexdigest()
        self.cache = Cache(home / f"pool-{digest[:24]}", cache_bytes)
        self.guard = RollbackGuard(self.cache.directory / "seen", self.cache.prepare, self.names)
        self._held: set[tuple[str, int, object]] = set()
        self._apply_restore_record()

    def location_of(self, name: str) -> str:
        return f"{self.location}#{name}"

    def load(self, name: str) -> Artifact:
        floor = self.guard.highest(name)
        return self._seen(name, floor, super().load(name))

    def load_cached(self, name: str) -> Artifact:
        floor = self.guard.highest(name)
        summary = VersionSummary.parse(name, self.row(name, values=False).summary)
        artifact = self.cache.find(summary.digest, self.keys.trust)
        if artifact is not None and artifact.name in (name, None):
            return self._seen(name, floor, lineage.note_origin(artifact, self.table.info().id, name))
        artifact = self.load(name)
        with _local_file(name, artifact) as path:
            self.cache.fill(path, lambda head: None, self.keys.trust)
        return artifact

    def version(self, name: str) -> Version | None:
        return self.load_cached(name).version

    def holder(self, name: str) -> Holder | None:
        return holder_of(self.table, f"locks/{name}")

    @contextlib.contextmanager
    def lock(self, name: str, purpose: str) -> Iterator[Lease]:
        caller = name, os.getpid(), current_owner()
        if caller in self._held:
            raise LockReentered(
                f"this thread holds the lock {name!r} already; make the change in its outer block"
            )
        self._held.add(caller)
        try:
            with super().lock(name, purpose) as lease:
                yield lease
        finally:
            self._held.discard(caller)

    def put(self, name: str, artifact: Artifact, *, exclusive: bool) -> None:
        with self.lock(name, "publishing") as lease:
            self.save(name, artifact, lease, if_absent=exclusive)

    def save(
        self, name: str, artifact: Artifact, lease: Lease | None = None, *, if_absent: bool = False
    ) -> None:
        super().save(name, artifact, lease, if_absent=if_absent)
        self._seen(name, None, artifact)

    def remove(self, name: str) -> None:
        with self.lock(name, "removing") as lease:
            self.delete(name, lease)

    def delete(self, name: str, lease: Lease | None = None) -> None:
        if signer := rows.signer_of(self.row(name, values=False)):
            try:
                self.keys.require_readable(name, signer[0].hex(), signer[1])
            except UntrustedSigner:
                if self.row(name).summary:  # only a full read notices that the signer's key is damaged
                    raise
        super().delete(name, lease)

    def base(self, name: str, current: VersionSummary | None, removal: StoredRow | None) -> lineage.Base:
        base = super().base(name, current, removal)
        if current is None:
            self._apply_restore_record()
            floor = self.guard.highest(name)
            return (
                replace(base, sequence=floor.sequence) if floor and floor.sequence > base.sequence else base
            )
        is_trusted = self.keys.trust.trusts(bytes.fromhex(current.signer), current.certificate)
        floor = self.guard.highest(name)
        if not is_trusted or (floor and floor > HighWaterMark(current.sequence, current.root)):
            self.load(name)  # it raises the reason
        return base

    @contextlib.contextmanager
    def reading(self, name: str) -> Iterator[Path]:
        with _local_file(name, self._current(name)) as path, refusing_saves(name, path, "reading"):
            yield path

    @contextlib.contextmanager
    def writing(self, name: str) -> Iterator[Path]:
        current: Artifact | None

        def publish(saved: Path) -> None:
            nonlocal current
            artifact = Artifact.load(saved)
            artifact.require()  # any key will do: this process has signed it, and the store signs it again
            self.save(name, artifact, lease)
            current = artifact
            saved.unlink()
            _write_copy(path, current)

        def publish_leftover() -> None:
            if path.exists():
                leftover = Artifact.load(path, trust=self.keys.trust)
                if current is None or leftover.digest != current.digest:
                    self.save(name, leftover, lease)
            if others := set(path.parent.glob(f"*{SUFFIX}" if path.exists() else "*")) - {path}:
                raise BadValue(
                    f"{min(others).name} was not kept, because a pool stores only the file of {name!r} itself; "
                    "store a copy() under another name with put(), and delete an artifact with remove()"
                )
            # A block that has failed may have deleted the file only to write it again.
            if has_ended and current is not None and path.parent.exists() and not path.exists():
                self.delete(name, lease)

        has_ended = False
        with self.lock(name, "writing") as lease:
            current = self._current(name)
            with _local_file(name, current) as path, publishing_writes(path, publish, publish_leftover):
                yield path
                has_ended = True

    def restored(self) -> None:
        self.keys.require_known_writer(self.location)
        self._apply_restore_record()
        record = self.guard.restore_record()
        self.table.put(rows.RESTORE_RECORD, ANY_VERSION, record.to_bytes(key=self.keys.signer))
        self._apply_restore_record()

    def close(self) -> None:
        self.table.close()

    def _current(self, name: str) -> Artifact | None:
        with contextlib.suppress(ArtifactNotFound):
            return self.load(name)
        return None

    def _seen(self, name: str, floor: HighWaterMark | None, artifact: Artifact) -> Artifact:
        """Record a verified version. Raises RolledBack if it is below `floor`, which was seen before it was read."""
        if not self.table.info().detects_rollback:
            mark = HighWaterMark(artifact.sequence, artifact.root)
            self.guard.require(name, floor, mark, self.location_of(name), self._apply_restore_record)
            if artifact.version is not None and self.guard.highest(name) != mark:
                self._apply_restore_record()
                self.guard.record(name, mark)
        return artifact

    def _apply_restore_record(self) -> None:
        (row,) = self.table.get([rows.RESTORE_RECORD])
        with contextlib.suppress(ArtifactError):
            if row is not None:
                record = rows.verified(RESTORED, row.value, self.keys.trust)
                self.guard.apply_restore(HighWaterMark(record.sequence, record.root))


@contextlib.contextmanager
def _local_file(name: str, artifact: Artifact | None) -> Iterator[Path]:
    with reported("make a temporary directory (TMPDIR)"):
        directory = tempfile.TemporaryDirectory(prefix="laila-")
    with directory:
        path = Path(directory.name, name + SUFFIX)
        if artifact is not None:
            _write_copy(path, artifact)
        yield path


def _write_copy(path: Path, artifact: Artifact) -> None:
    with reported(f"write {path} (TMPDIR)"):
        copy = path.with_suffix(".new")  # the program may have mapped the old file
        copy.write_bytes(artifact.file_bytes())
        copy.replace(path)
