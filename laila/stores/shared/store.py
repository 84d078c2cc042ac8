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

from laila.artifacts import Artifact, Signer, TrustSet, Version, create_maif, default_identity
from laila.artifacts.artifact import require_artifact
from laila.artifacts.signing import agent_id_of
from laila.artifacts.trust import known_secret
from laila.common.closable import Closable
from laila.common.limits import GIB
from laila.common.system.durable_files import cache_home, private_directory
from laila.errors import AlreadyPublished, ArtifactNotFound, BadValue, Closed
from laila.stores.shared.cache import Cache
from laila.stores.shared.certificate_file import CertificateFile
from laila.stores.shared.publisher import Publisher
from laila.stores.shared.rollback_guard import RollbackGuard
from laila.stores.shared.store_directory import SUFFIX, StoreDirectory, check_volume, names_in
from laila.stores.shared.store_locks import StoreLocks
from laila.stores.shared.version_reader import VersionReader

if TYPE_CHECKING:
    from laila.locks import Holder, LockService
    from laila.peering.transport.identity import Identity

CACHE_BYTES = 4 * GIB


class SharedArtifactStore(Closable):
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
        self._directory = directory = StoreDirectory(shared_path, home)
        self.shared_path = str(directory.root)
        check_volume(directory.root, has_lock_service=locks is not None)
        private = private_directory(home, directory.cache_name)
        self.local_cache = str(private)
        self._cache = Cache(private, cache_bytes)
        self._guard = RollbackGuard(private_directory(private, "seen"))
        identity = identity or default_identity()
        trust = trust or TrustSet.default(identity, secret)
        trust = trust.with_certificate_source(CertificateFile(directory.root).read)
        self._locks = StoreLocks(directory, locks, timeout=timeout, node=node)
        self._reader = VersionReader(directory, self._locks, self._cache, self._guard, trust)
        self._reader.apply_restore_record()
        signer = Signer.of(identity, secret or known_secret())
        self._publisher = Publisher(directory, self._locks, self._reader, self._guard, trust, signer)
        self._closed = False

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
            with self._locks.shared(name, "reading"):
                yield str(path)
        elif mode == "w":
            self._publisher.prepare()
            with (
                self._publisher.exclusive(name, "writing", accept_invalid=True) as (hold, base),
                self._publisher.publishing_in_place(name, base, hold),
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

    def load(self, name: str) -> Artifact:
        """Return the latest version of an artifact, fully verified.

        Raises:
            ArtifactNotFound: There is no artifact with this name.
            ArtifactError: The file is damaged (ArtifactCorrupt), signed by an untrusted key (UntrustedSigner), or
                older than a version seen before (RolledBack).
            StorageError: The volume cannot be read.
            BadName: `name` is not a valid name.
        """
        self._path(name)
        return self._reader.load(name)

    def load_cached(self, name: str) -> Artifact:
        """Like `load`, but use the verified copy in the local cache if there is one.

        The result is never stale, because the number of the latest version is always read from the volume.
        """
        self._path(name)
        return self._reader.load_cached(name)

    # -- and more ----------------------------------------------------------------------------------------

    def put(self, name: str, artifact: Artifact, *, exclusive: bool = False) -> str:
        """Publish an artifact as the next version of `name` and return its path.

        Raises AlreadyPublished when the artifact was loaded from a version that is no longer the newest, BadValue for
        a version of another name or a value that is not an artifact, and as `create`.
        """
        path = self._path(name)
        require_artifact("put", artifact)
        self._publisher.prepare()
        with self._publisher.exclusive(name, "publishing") as (hold, base):
            if exclusive and base.current is not None:
                raise AlreadyPublished(f"there is an artifact {name!r} already in {self.shared_path}")
            self._publisher.publish(name, artifact, base, hold)
        return str(path)

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool = False) -> Iterator[Artifact]:
        """The newest version, to add to under the exclusive lock. It is published when the block ends without an error.

        Nothing is published when nothing was added. With `create`, a missing artifact begins empty.
        Raises: ArtifactNotFound, and as `create` and `load`.
        """
        self._path(name)
        self._publisher.prepare()
        with self._publisher.exclusive(name, "editing") as (hold, base):
            if base.current is not None:
                artifact = self._publisher.load_base(name, base)
            elif create:
                artifact = create_maif(agent_id_of(name))
            else:
                raise ArtifactNotFound(
                    f"there is no artifact {name!r} in {self.shared_path} to edit; create() it first"
                )
            before = artifact.root
            yield artifact
            if artifact.changed or artifact.root != before:
                self._publisher.publish(name, artifact, base, hold)

    def add(
        self, name: str, text: str, title: str | None = None, metadata: Mapping[str, Any] | None = None
    ) -> str:
        """Add a text to an existing artifact, as its next version. Return the block's id. Raises as `edit`."""
        with self.edit(name) as artifact:
            block = artifact.add_text(text, title=title, metadata=metadata)
        return block

    def version(self, name: str) -> Version | None:
        """Return the number, root, fencing token and time of the latest version, without reading its content.

        Returns None for a file without a lineage, as other MAIF programs write. Raises the same errors as `load`.
        """
        self._path(name)
        return self._reader.head(name).version

    def history(self, name: str) -> tuple[Version, ...]:
        """Return the versions in the artifact's lineage, oldest first. Raises the same errors as `load`."""
        return self.load_cached(name).history

    def exists(self, name: str) -> bool:
        """Return whether a file with this name exists, without verifying it. Raises StorageError or BadName."""
        self._path(name)
        return self._reader.exists(name)

    def names(self) -> list[str]:
        """The names of all artifacts, sorted. The files are not verified. Raises StorageError."""
        self._require_open()
        self._directory.require()
        return names_in(self._directory.root, SUFFIX)

    def holder(self, name: str) -> Holder | None:
        """The exclusive holder of the artifact's lock, as far as it is known. Raises LockUnavailable."""
        self._path(name)
        return self._locks.lock(name).holder()

    def remove(self, name: str) -> None:
        """Remove an artifact, valid or not, durably. A later artifact with its name continues its version numbers.

        Raises: ArtifactNotFound, LockTimeout, LockLost, StorageError.
        """
        self._path(name)
        with self._publisher.exclusive(name, "removing", accept_invalid=True) as (hold, base):
            if base.current is None:
                raise ArtifactNotFound(f"there is no artifact {name!r} in {self.shared_path} to remove")
            self._publisher.write_tombstone(name, base, hold)

    def forget_seen(self, name: str) -> None:
        """Accept the next version that is found as the newest: for an operator who restored an older one on purpose."""
        self._path(name)
        self._guard.forget(name)

    def restored(self) -> None:
        """Record that a backup of the volume was restored: every reader then accepts the versions that are there.

        Readers must trust this store's signer. Raises StorageError.
        """
        self._require_open()
        self._publisher.write_restore_record()

    def close(self) -> None:
        """Release locks and descriptors. Idempotent. Loaded artifacts stay usable."""
        if not self._closed:
            self._closed = True
            self._locks.close()

    def __repr__(self) -> str:
        return f"<SharedArtifactStore {self.shared_path!r}{' closed' if self._closed else ''}>"

    # -- parts -------------------------------------------------------------------------------------------

    def _path(self, name: str) -> Path:
        """Check the name and the store, and return the artifact's path. Raises BadName, Closed or StorageError."""
        path = self._directory.artifact(name)
        self._require_open()
        self._directory.format.check()
        return path

    def _require_open(self) -> None:
        if self._closed:
            raise Closed(f"the store {self._directory.root} was closed; open it again")
