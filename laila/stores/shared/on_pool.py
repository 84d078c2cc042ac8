"""The engine of `SharedArtifactStore` for a pool. A `TableStore` keeps the versions, and this adds local files to them.

Programs of the public MAIF library work on paths, but a pool has rows:

    with store.locked_artifact("plan", "w") as path:
        plan = load_maif(path)
        plan.add_text("Ship on Friday")
        plan.save(path)

So `writing` takes the lock, copies the latest version to a temporary file, and yields that file's path. `plan.save`
recognizes the path (locked_file.py), and the saved file becomes the next version at once. When the block ends, a file
that was written there by other means is saved too, and a deleted file removes the artifact.

`load_cached` also keeps local files: it reads only the row's summary, and finds the version in the cache by its digest.
"""

from __future__ import annotations

import contextlib
import hashlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from laila.artifacts import Artifact, Version, storing
from laila.coordination.table import Table
from laila.errors import ArtifactNotFound, BadValue, UntrustedSigner
from laila.locks.callers import Deadline, Holder
from laila.locks.table_lock import TableHold
from laila.stores import lineage, retention, rows
from laila.stores.keys import StoreKeys
from laila.stores.rollback_guard import RollbackGuard
from laila.stores.rows import VersionSummary
from laila.stores.shared.cache import Cache
from laila.stores.shared.locked_file import publishing_writes, refusing_saves
from laila.stores.shared.store_directory import SUFFIX
from laila.stores.table_guard import TableGuard
from laila.stores.table_store import TableStore
from laila.system.files.durable_files import reported
from laila.system.runtime.blocks import holding


class OnPool:
    """The `Engine` for the table of a pool. Closing it closes the table."""

    def __init__(
        self,
        table: Table,
        keys: StoreKeys,
        home: Path,
        cache_bytes: int,
        timeout: float | None,
        node: str,
        keep: int | None = None,
    ) -> None:
        self.location = table.location
        self._table = table
        self._keys = keys
        # The address of nodes stays the same when their pool moves to another server.
        digest = hashlib.sha256(f"{table.location} {table.info().id}".encode()).hexdigest()
        self.cache = Cache(home / f"pool-{digest[:24]}", cache_bytes)
        self.guard = RollbackGuard(
            self.cache.directory / "seen", self.cache.prepare, lambda: self.names(""), table.argument
        )
        self._table_guard = TableGuard(table, keys, self.guard)
        self._versions = TableStore(
            table, keys, Deadline(timeout).timeout, node, guard=self._table_guard, keep=keep
        )
        self.kept = self._versions.kept
        self._table_guard.apply_restore_record()

    def location_of(self, name: str) -> str:
        return f"{self.location}#{name}"

    def save(self, name: str, artifact: Artifact, *, exclusive: bool, expires: float | None) -> None:
        with self._versions.lock(name, "publishing") as hold:
            self._versions.save(name, artifact, hold, exclusive=exclusive, expires=expires)

    def load(self, name: str) -> Artifact:
        return self._versions.load(name)

    def load_cached(self, name: str) -> Artifact:
        floor = self._table_guard.floor(name)
        artifact = self.cache.find(self.digest(name), self._keys.trust)
        if artifact is not None and artifact.name in (name, None):
            self._table_guard.accept(name, floor, artifact)
            retention.require_unexpired(artifact.version, self.time)
            return lineage.note_origin(artifact, self._table.info().id, name)
        artifact = self.load(name)
        with _local_file(name, artifact) as path:
            self.cache.fill(path, lambda head: None, self._keys.trust)
        return artifact

    def digest(self, name: str) -> str:
        return VersionSummary.parse(name, self._versions.row(name, values=False).summary).digest

    def next_change(self, name: str) -> Callable[[float], bool]:
        return self._table.next_change(rows.key_of(name))

    def edit(self, name: str, *, create: bool) -> contextlib.AbstractContextManager[Artifact]:
        return self._versions.edit(name, create=create)

    def remove(self, name: str) -> None:
        with self._versions.lock(name, "removing") as hold:
            self._remove(name, hold)

    def exists(self, name: str) -> bool:
        return self._versions.exists(name)

    def names(self, prefix: str) -> list[str]:
        return self._versions.names(prefix)

    def time(self) -> float:
        return self._versions.time()

    def expiring(self) -> list[str]:
        return self._versions.expiring()

    def expired(self, names: Sequence[str]) -> list[str]:
        return self._versions.expired(names)

    def remove_expired(self, name: str) -> bool:
        return self._versions.remove_expired(name)

    def remove_leftovers(self) -> None:
        self._versions.remove_leftovers()

    def version(self, name: str) -> Version | None:
        return self._versions.version(name)

    def lineage_of(self, name: str) -> tuple[Version, ...]:
        return self.load_cached(name).history

    def holder(self, name: str) -> Holder | None:
        return self._versions.holder(name)

    @contextlib.contextmanager
    def reading(self, name: str) -> Iterator[Path]:
        with _local_file(name, self._current(name)) as path, refusing_saves(name, path, "reading"):
            yield path

    @holding
    def writing(self, name: str) -> Iterator[Path]:
        current: Artifact | None

        def publish(saved: Path) -> None:
            nonlocal current
            artifact = Artifact.load(saved)
            storing.require_valid(
                artifact
            )  # any key will do: this process has signed it, and the store signs it again
            self._versions.save(name, artifact, hold)
            current = artifact
            saved.unlink()
            _write_copy(path, current)

        def publish_leftover() -> None:
            if path.exists():
                leftover = Artifact.load(path, trust=self._keys.trust)
                if current is None or leftover.digest != current.digest:
                    self._versions.save(name, leftover, hold)
            # If the file is gone, any other one may be the artifact under a new name.
            pattern = f"*{SUFFIX}" if path.exists() else "*"
            if others := set(path.parent.glob(pattern)) - {path}:
                raise BadValue(
                    f"{min(others).name} was not kept, because a pool stores only the file of {name!r} itself; "
                    "store a copy() under another name with save(), and delete an artifact with remove()"
                )
            # A block that has failed may have deleted the file only to write it again.
            if has_ended and current is not None and path.parent.exists() and not path.exists():
                self._remove(name, hold)

        has_ended = False
        with self._versions.lock(name, "writing") as hold:
            current = self._current(name)
            with _local_file(name, current) as path, publishing_writes(path, publish, publish_leftover):
                yield path
                has_ended = True

    def restored(self) -> None:
        self._table_guard.write_restore_record()

    def close(self) -> None:
        self._versions.close()
        self._table.close()

    def _current(self, name: str) -> Artifact | None:
        with contextlib.suppress(ArtifactNotFound):
            return self.load(name)
        return None

    def _remove(self, name: str, hold: TableHold) -> None:
        """Remove an artifact. As on a volume, a damaged one may go, but not an intact one of another cluster."""
        (row,) = self._table.get([rows.key_of(name)], values=False)
        if row is not None and (signer := rows.signer_of(row)):
            public_key, certificate = signer
            try:
                self._keys.require_readable(name, public_key.hex(), certificate)
            except UntrustedSigner:
                # Only a full read notices that the key is untrusted because the row is damaged.
                if self._versions.row(name).summary:
                    raise
        self._versions.remove(name, hold)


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
        copy.write_bytes(storing.file_bytes(artifact))
        copy.replace(path)
