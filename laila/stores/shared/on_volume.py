"""`SharedArtifactStore` on a directory: a `VersionReader` and a `Publisher`, which share its locks and its guard."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from laila.artifacts import Artifact, Version
from laila.errors import AlreadyPublished, ArtifactNotFound
from laila.stores import lineage
from laila.stores.keys import StoreKeys
from laila.stores.rollback_guard import RollbackGuard
from laila.stores.shared.cache import Cache
from laila.stores.shared.kept_files import ExpiryMarkers, KeptOnVolume
from laila.stores.shared.locked_file import LockedFile, refusing_saves
from laila.stores.shared.publisher import Publisher
from laila.stores.shared.store_directory import SUFFIX, StoreDirectory, names_in
from laila.stores.shared.store_locks import StoreLocks
from laila.stores.shared.version_reader import VersionReader
from laila.system.files.durable_files import reported
from laila.system.files.revalidation import SMB, await_current
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM

if TYPE_CHECKING:
    from laila.locks import Holder, LockService


class OnVolume:
    """The `Engine` for a directory."""

    def __init__(
        self,
        directory: StoreDirectory,
        keys: StoreKeys,
        home: Path,
        cache_bytes: int,
        timeout: float | None,
        node: str,
        locks: LockService | str | None,
        keep: int | None,
    ) -> None:
        self.location = str(directory.root)
        self._directory = directory
        self._keys = keys
        example = 'SharedArtifactStore(path, locks="redis://HOST")'
        volume = VolumeGuard(directory.root, file_locks=locks is None, example=example)
        volume.admit()
        self.cache = Cache(home / directory.cache_name, cache_bytes)
        existing = partial(names_in, directory.root, SUFFIX)
        self.guard = RollbackGuard(
            self.cache.directory / "seen", self.cache.prepare, existing, directory.argument.with_locks(locks)
        )
        self._locks = StoreLocks(directory, volume, locks, timeout=timeout, node=node)
        self._reader = VersionReader(directory, self._locks, self.cache, self.guard, keys.trust)
        self._reader.apply_restore_record()
        self.kept = KeptOnVolume(directory, keys.trust, keep)
        self._markers = ExpiryMarkers(directory)
        self._publisher = Publisher(directory, self._locks, self._reader, self.guard, keys, self.kept)
        self.load_cached = self._reader.load_cached
        self.restored = self._publisher.write_restore_record
        self.close = self._locks.close

    def require_known_format(self) -> None:
        self._directory.format.check()

    def location_of(self, name: str) -> str:
        return str(self._directory.artifact(name))

    def load(self, name: str) -> Artifact:
        return self._reader.load(name)

    def digest(self, name: str) -> str:
        return self._reader.head(name).digest

    def remove(self, name: str) -> None:
        self._publisher.remove(name)

    def exists(self, name: str) -> bool:
        return self._reader.exists(name) and not self._markers.has_expired(name)

    def time(self) -> float:
        return SYSTEM.wall()

    def expiring(self) -> list[str]:
        return self._markers.names()

    def expired(self, names: Sequence[str]) -> list[str]:
        return list(filter(self._markers.has_expired, names))

    def remove_expired(self, name: str) -> bool:
        return self._publisher.remove_expired(name)

    def remove_leftovers(self) -> None:
        self._directory.require()
        self._publisher.remove_leftovers()

    def version(self, name: str) -> Version | None:
        return self._reader.head(name).version

    def lineage_of(self, name: str) -> tuple[Version, ...]:
        return self.load_cached(name).history

    def names(self, prefix: str) -> list[str]:
        self._directory.require()
        return [name for name in names_in(self._directory.root, SUFFIX) if name.startswith(prefix)]

    def holder(self, name: str) -> Holder | None:
        return self._locks.lock(name).holder()

    @holding
    def reading(self, name: str) -> Iterator[Path]:
        path = self._directory.artifact(name)
        if self._directory.mount.fstype in SMB:
            self._reader.exists(name)  # puts back a file that a dead writer has displaced
        with (
            self._locks.shared(name, "reading") or contextlib.nullcontext(),
            refusing_saves(name, path, "reading"),
        ):
            self._directory.revalidate(path)
            with reported(f"read {path}"):
                await_current(path, self._directory.mount.fstype)
            yield path

    @holding
    def writing(self, name: str) -> Iterator[Path]:
        path = self._directory.artifact(name)
        self._publisher.prepare()
        with self._publisher.exclusive(name, "writing", accept_invalid=True) as (hold, base):
            self._publisher.refuse_takeover(base.current)
            with LockedFile(self._publisher, name, path, base, hold, self._keys.trust).publishing():
                yield path

    def save(self, name: str, artifact: Artifact, *, exclusive: bool, expires: float | None) -> None:
        self._publisher.prepare()
        with self._publisher.exclusive(name, "publishing") as (hold, base):
            if exclusive and base.exists:
                raise AlreadyPublished(f"the artifact {name!r} already exists in {self.location}")
            self._publisher.publish(name, artifact, base, hold, expires)

    @holding
    def edit(self, name: str, *, create: bool) -> Iterator[Artifact]:
        self._publisher.prepare()
        with self._publisher.exclusive(name, "editing") as (hold, base):
            if not (base.exists or create):
                raise ArtifactNotFound(
                    f"there is no artifact {name!r} in {self.location} to edit; create() it first"
                )
            current = self._publisher.load_base(name, base) if base.exists else None
            publish = partial(self._publisher.publish, name, base=base, hold=hold)
            path = self._directory.artifact(name)
            with lineage.editing(name, current, publish) as edited, refusing_saves(name, path, "editing"):
                yield edited
