"""Signed artifacts on a volume that several nodes share.

The interface of the public MAIF library's store (`locked_artifact`, `create`, `load`, `load_cached`), and more methods.
Reading is described in version_reader.py, publishing in publisher.py, the guarantees of the locks in store_locks.py,
the cache in cache.py, and the paths of the files in store_directory.py.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.artifacts import Artifact, Signer, TrustSet, create_maif, default_identity
from laila.artifacts.artifact import require_artifact
from laila.artifacts.signing import agent_id_of
from laila.artifacts.trust import known_secret
from laila.common.closable import Closable
from laila.common.limits import GIB
from laila.common.system.durable_files import (
    cache_home,
    make_directory,
    private_directory,
    reported_unless_missing,
)
from laila.errors import AlreadyPublished, ArtifactNotFound, BadValue
from laila.stores.shared.cache import Cache
from laila.stores.shared.certificate_file import CertificateFile
from laila.stores.shared.publisher import Publisher
from laila.stores.shared.rollback_guard import RollbackGuard
from laila.stores.shared.store_directory import SUFFIX, StoreDirectory, check_volume, names_in
from laila.stores.shared.store_locks import StoreLocks
from laila.stores.shared.version_reader import RESTORED

if TYPE_CHECKING:
    from laila.locks import Holder, LockService
    from laila.peering.transport.identity import Identity

CACHE_BYTES = 4 * GIB


class SharedArtifactStore(Publisher, Closable):
    """Artifacts by name in the directory `shared_path`, for any number of threads, processes and nodes.

    `local_cache`: the directory of private copies and of the record of versions seen (a sub-directory for each store);
    by default in LAILA_STATE_DIR or the user's cache directory. `cache_bytes`: the most that the copies may take.
    `identity` signs (default: this node's or user's). `secret` is the cluster's: nodes with the same secret trust each
    other's signatures. `trust` replaces that with other trusted keys. `locks`: a lock service, or the address of one
    (see `laila.locks.connect`); None is flock on the volume. `timeout`: seconds to wait for a lock, None = no limit.
    `node`: the name of this node in lock messages.

    Guarantees: writers exclude each other. Readers get the newest version, whole, signed by a trusted key and under
    its own name, or an error. A killed writer leaves the old version or the new one. The limits of the locks are
    described in laila/stores/shared/store_locks.py.

    Raises: UnsafeVolume when locks on the volume are known not to exclude and no service is given, or when nodes are
    known to read stale files there, StorageError, BadConfig. Warns (UnprobedVolume) when the volume was not checked.
    """

    def __init__(
        self,
        shared_path: str | os.PathLike[str],
        local_cache: str | os.PathLike[str] | None = None,
        *,
        identity: Identity | None = None,
        trust: TrustSet | None = None,
        secret: str | None = None,
        locks: LockService | str | None = None,
        timeout: float | None = 30.0,
        node: str = "",
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        if not isinstance(cache_bytes, int) or cache_bytes < 0:
            raise BadValue(f"cache_bytes is a number of bytes from 0, not {cache_bytes!r}")
        home = Path(local_cache).absolute() if local_cache is not None else cache_home()
        self._place = place = StoreDirectory(shared_path, home)
        self.shared_path = str(place.root)
        check_volume(place.root, has_lock_service=locks is not None)
        private = private_directory(home, place.cache_name)
        self.local_cache = str(private)
        self._cache = Cache(private, cache_bytes)
        self._seen = RollbackGuard(private_directory(private, "seen"))
        who = identity or default_identity()
        self._trust = (trust or TrustSet.default(who, secret)).with_certificate_source(
            CertificateFile(place.root).read
        )
        self._locking = StoreLocks(place, locks, timeout=timeout, node=node)
        self._follow_restoration()
        self._signer = Signer.of(who, secret or known_secret())
        self._swept = False

    # -- the interface of the public MAIF library --------------------------------------------------------

    @contextlib.contextmanager
    def locked_artifact(self, name: str, mode: str = "r") -> Iterator[str]:
        """The path of an artifact, while its lock is held: exclusively for "w", with other readers for "r".

        The file that a "w" block writes becomes a version of the artifact when the block ends, also by an exception:
        the path is the real one, so the file is there already. Use `edit` for all or nothing. On a volume that this
        process may only read, "r" takes no lock: an opened file stays the same version.

        Raises: LockTimeout (names the holder), LockReentered, LockLost, BadName, ArtifactError when the block left
        a file that readers would refuse.
        """
        path = self._path(name)
        if mode == "r":
            with self._locking.shared(name, "reading"):
                yield str(path)
        elif mode == "w":
            self._sweep()
            with (
                self._turn(name, "writing", anything=True) as (hold, base),
                self._sealing(name, base, hold),
            ):
                yield str(path)
        else:
            raise BadValue(f"the mode of a locked artifact is 'r' or 'w', not {mode!r}")

    def create(self, name: str, content: str, *, title: str | None = None, exclusive: bool = False) -> str:
        """Publish an artifact with this text and return its path. If the name exists, this is its next version.

        Raises: AlreadyPublished with `exclusive` when the name exists, LockTimeout, LockLost, StorageError (the old
        version is unchanged), ArtifactError when the current version is damaged or untrusted, BadName.
        """
        self._path(name)
        artifact = create_maif(agent_id_of(name))
        artifact.add_text(content, title=title)
        return self.put(name, artifact, exclusive=exclusive)

    # -- and more ----------------------------------------------------------------------------------------

    def put(self, name: str, artifact: Artifact, *, exclusive: bool = False) -> str:
        """Publish an artifact as the next version of `name` and return its path.

        Raises AlreadyPublished when the artifact was loaded from a version that is no longer the newest, BadValue for
        a version of another name or a value that is not an artifact, and as `create`.
        """
        path = self._path(name)
        require_artifact("put", artifact)
        self._sweep()
        with self._turn(name, "publishing") as (hold, base):
            if exclusive and base.there is not None:
                raise AlreadyPublished(f"there is an artifact {name!r} already in {self.shared_path}")
            self._publish(name, artifact, base, hold)
        return str(path)

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool = False) -> Iterator[Artifact]:
        """The newest version, to add to under the exclusive lock. It is published when the block ends without an error.

        Nothing is published when nothing was added. With `create`, a missing artifact begins empty.
        Raises: ArtifactNotFound, and as `create` and `load`.
        """
        self._path(name)
        self._sweep()
        with self._turn(name, "editing") as (hold, base):
            if base.there is not None:
                artifact = self._current(name, base)
            elif create:
                artifact = create_maif(agent_id_of(name))
            else:
                raise ArtifactNotFound(
                    f"there is no artifact {name!r} in {self.shared_path} to edit; create() it first"
                )
            before = artifact.root
            yield artifact
            if artifact.changed or artifact.root != before:
                self._publish(name, artifact, base, hold)

    def add(
        self, name: str, text: str, title: str | None = None, metadata: Mapping[str, Any] | None = None
    ) -> str:
        """Add a text to an existing artifact, as its next version. Return the block's id. Raises as `edit`."""
        with self.edit(name) as artifact:
            block = artifact.add_text(text, title=title, metadata=metadata)
        return block

    def names(self) -> list[str]:
        """The names of all artifacts, sorted. The files are not verified. Raises StorageError."""
        self._require_open()
        self._place.require()
        return names_in(self._place.root, SUFFIX)

    def holder(self, name: str) -> Holder | None:
        """The exclusive holder of the artifact's lock, as far as it is known. Raises LockUnavailable."""
        self._path(name)
        return self._locking.lock(name).holder()

    def remove(self, name: str) -> None:
        """Remove an artifact, valid or not, durably. A later artifact with its name continues its version numbers.

        Raises: ArtifactNotFound, LockTimeout, LockLost, StorageError.
        """
        self._path(name)
        with self._turn(name, "removing", anything=True) as (hold, base):
            if base.there is None:
                raise ArtifactNotFound(f"there is no artifact {name!r} in {self.shared_path} to remove")
            self._write_tombstone(name, base, hold)

    def forget_seen(self, name: str) -> None:
        """Accept the next version that is found as the newest: for an operator who restored an older one on purpose."""
        self._path(name)
        self._seen.forget(name)

    def restored(self) -> None:
        """Record that a backup of the volume was restored: every reader then accepts the versions that are there.

        Readers must trust this store's signer. Raises StorageError.
        """
        self._require_open()
        before, known = self._restoration(), self._seen.highest(RESTORED)
        sequence = max(0 if before is None else before.sequence, 0 if known is None else known.sequence)
        record = create_maif(RESTORED)
        record.add_text("older versions were put back on purpose", title="Restored")
        record.name_as(RESTORED, sequence=sequence + 1)
        with reported_unless_missing(f"write {self._place.restored}"):
            make_directory(self._place.restored.parent, below=self._place.root)
            record.save(self._place.restored, key=self._signer)
        self._follow_restoration()

    def close(self) -> None:
        """Release locks and descriptors. Idempotent. Loaded artifacts stay usable."""
        if not self._closed:
            self._closed = True
            self._locking.close()

    def __repr__(self) -> str:
        return f"<SharedArtifactStore {self.shared_path!r}{' closed' if self._closed else ''}>"

    # -- parts -------------------------------------------------------------------------------------------

    def _sweep(self) -> None:
        """Once, before the first write: state the format, and remove killed writers' files, whose locks are free."""
        if self._swept:
            return
        self._place.require()
        self._place.format.write()
        self._swept = True
        with contextlib.suppress(OSError):  # the write that follows fails with the same error and reports it
            for name, paths in self._place.unfinished().items():
                hold = self._locking.lock(name).try_acquire(purpose="sweeping")
                if hold is not None:
                    with hold:  # so the writers are dead, or were overtaken
                        for path in paths:
                            path.unlink(missing_ok=True)
