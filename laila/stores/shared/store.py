"""Signed artifacts on a volume or in a pool that several nodes share.

The store has the interface of the public MAIF library's store (`locked_artifact`, `create`, `load`, `load_cached`)
beside the verbs of every `Store`. Its engine is in on_volume.py or on_pool.py.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from laila.artifacts import Artifact, TrustSet, create_maif
from laila.artifacts.signing import agent_id_of
from laila.connection.opening import (
    Storage,
    TableSource,
    call_log_of,
    directory_of,
    identity_for,
    open_table,
    secret_for,
)
from laila.errors import ArtifactNotFound, BadValue, Closed
from laila.net.limits import GIB
from laila.stores import retention
from laila.stores.base import Store
from laila.stores.keys import StoreKeys
from laila.stores.shared.certificate_file import CertificateFile
from laila.stores.shared.on_volume import OnVolume
from laila.stores.shared.publisher import some_signers
from laila.stores.shared.store_directory import StoreDirectory
from laila.system.call_log import logged
from laila.system.files.durable_files import cache_home
from laila.system.files.paths import local_path
from laila.system.runtime.activity import stop_if_abandoned
from laila.system.runtime.backoff import doubling
from laila.system.runtime.blocks import holding
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.interrupts import pass_on_interrupt
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.locks import Holder, LockService
    from laila.stores.shared.on_pool import OnPool
    from laila.trust.identity import Identity

CACHE_BYTES = 4 * GIB
_FIRST_POLL = 0.01
_MAX_POLL = 0.5


class SharedArtifactStore(Store):
    """Named, versioned artifacts that any number of threads, processes and nodes can share.

    Writers exclude each other. A reader gets the latest version, complete, under its own name and signed by a trusted
    key, or else an error. A writer that is killed leaves either the old version or the new one. These guarantees need
    a volume on which locks work: run `laila volume check`. An unchecked network volume is refused with UnsafeVolume.

    Example:
        >>> import tempfile
        >>> from laila import SharedArtifactStore
        >>> with SharedArtifactStore(tempfile.mkdtemp(), tempfile.mkdtemp()) as store:
        ...     path = store.create("notes", "first")
        ...     with store.edit("notes") as artifact:
        ...         item_id = artifact.add_text("second")
        ...     store.load("notes").texts
        ['first', 'second']

    Args:
        shared_path: The shared directory, which is created if it is missing. Or a `Connection`, an address that
            `laila.connect` takes, or a pool.
        local_cache: A private directory for cached copies and for the record of versions seen. Each store uses its own
            subdirectory. Defaults to a directory in LAILA_STATE_DIR, or else in the user's cache directory.
        identity: The identity that signs new versions. Defaults to that of this node or user.
        trust: The keys to trust. Defaults to `identity` and every node that has the cluster's secret.
        secret: The cluster's secret. Defaults to the content of the file named by LAILA_SECRET_FILE.
        locks: A lock service, or a URL for `laila.locks.connect`. Defaults to flock on the volume. A pool takes none.
        timeout: Seconds to wait for a lock, or None for no limit.
        node: This node's name in messages about locks.
        cache_bytes: The maximum total size of the cached copies, in bytes. There are at most 10,000 of them.
        keep_versions: How many replaced versions of each name to keep, from 0 to 1,000. The default is 10, or as many
            as the name has already. Versions that were only added to take no space, and do not count.

    Raises:
        UnsafeVolume: Nodes are known to read stale files on the volume, or its locks are known not to work and `locks`
            was not given.
        StorageError: A directory or the server cannot be used, or the server has no safe conditional writes.
        BadConfig: The secret cannot be read, or an address is not valid.
    """

    def __init__(
        self,
        shared_path: Storage,
        local_cache: str | os.PathLike[str] | None = None,
        *,
        identity: Identity | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
        locks: LockService | str | None = None,
        timeout: float | None = 30.0,
        node: str = "",
        cache_bytes: int = CACHE_BYTES,
        keep_versions: int | None = None,
    ) -> None:
        keep = retention.check_keep(keep_versions)
        if not isinstance(cache_bytes, int) or cache_bytes < 0:
            raise BadValue(f"cache_bytes must be a non-negative integer, not {cache_bytes!r}")
        home = local_path(local_cache, "local_cache").absolute() if local_cache is not None else cache_home()
        self._opened: OnVolume | OnPool | None = None
        self._mutex = unlocked_in_child(threading.RLock())
        self._closed = False
        if (path := directory_of(shared_path, locks)) is not None:
            directory = StoreDirectory(path, home)
            keys = StoreKeys(
                identity,
                trust,
                secret,
                CertificateFile(directory.root).read,
                partial(some_signers, directory),
                directory.argument,
            )
            self._opened = OnVolume(directory, keys, home, cache_bytes, timeout, node, locks, keep)
            return

        def open_pool() -> OnPool:
            from laila.stores import rows  # a store on a directory needs no pools
            from laila.stores.shared import on_pool

            with contextlib.ExitStack() as undo:
                keyring = secret_for(shared_path, secret)
                table = undo.enter_context(open_table(shared_path, keyring))
                keys = rows.store_keys(table, identity or identity_for(shared_path), trust, keyring)
                engine = on_pool.OnPool(table, keys, home, cache_bytes, timeout, node, keep)
                undo.pop_all()
            return engine

        self._open_pool = open_pool
        self._source = shared_path
        self._call_log = call_log_of(shared_path)
        if not isinstance(shared_path, TableSource):  # a connection contacts nothing until the first call
            self._opened = open_pool()

    @property
    def _engine(self) -> OnVolume | OnPool:  # type: ignore[override]
        if self._opened is None:
            engine = self._open_pool()  # it may wait for the nodes, so the mutex is not held
            with self._mutex:
                if self._opened is None and not self._closed:
                    self._opened = engine
            if self._opened is not engine:
                engine.close()
        if self._opened is None:
            raise Closed("the store was closed; open it again")
        return self._opened

    @property
    def shared_path(self) -> str:
        """The directory, or the address of the pool."""
        return self._engine.location

    @property
    def local_cache(self) -> str:
        """The directory of this machine's copies."""
        return str(self._engine.cache.directory)

    @property
    def _where(self) -> str:
        return str(self._source.address) if self._opened is None else self._opened.location  # type: ignore[union-attr]

    # -- the interface of the public MAIF library --------------------------------------------------------

    @holding
    def locked_artifact(self, name: str, mode: str = "r") -> Iterator[str]:
        """Lock an artifact, and yield the path of its file.

        In a "w" block, each `Artifact.save` to that path publishes the next version as `save` does, or raises and
        changes nothing. Use `edit` for a change that an exception undoes. A file that is written there by other means
        is published when the block ends, and replaced with the previous version if it is refused. Such a write is
        not atomic, and nothing stops it after the lock was lost.

        In a pool, the path is that of a local copy, which lasts as long as the block. Readers take no lock there, and a
        file that is written by other means is discarded if the block raises.

        Args:
            name: The artifact's name.
            mode: "w" for an exclusive lock, or "r" for one shared with other readers. On a read-only volume "r" takes
                no lock, which is safe because an open file never changes its version.

        Raises:
            LockTimeout: The lock was not free in time. The message names the holder.
            LockReentered: This thread already holds the lock.
            LockLost: The lock was lost before the version was published.
            AlreadyPublished: The block wrote an artifact that does not contain the latest version.
            BadValue: An "r" block saved to the path.
            ArtifactError: The block left a file that readers would reject.
            BadName: `name` is not a valid name.
        """
        self._check(name)
        if mode not in ("r", "w"):
            raise BadValue(f"the mode of a locked artifact must be 'r' or 'w', not {mode!r}")
        try:
            with self._engine.reading(name) if mode == "r" else self._engine.writing(name) as path:
                yield str(path)
        except BaseException as error:
            pass_on_interrupt(error)
            raise

    @logged("create", "name")
    def create(
        self,
        name: str,
        content: str,
        *,
        title: str | None = None,
        exclusive: bool = False,
        ttl: float | None = None,
    ) -> str:
        """Publish an artifact that contains one text item, and return its path, or in a pool `ADDRESS#NAME`.

        Args:
            name: The artifact's name. If it already exists, the new artifact replaces it as its next version.
            content: The text.
            title: The title of the text.
            exclusive: If True, fail instead of replacing an existing artifact.
            ttl: The seconds after which the artifact is removed, with all its versions.

        Raises:
            AlreadyPublished: `exclusive` is true and the name exists.
            LockTimeout: The lock was not free in time.
            LockLost: The lock was lost before the version was published.
            ArtifactError: The current version is damaged or untrusted.
            Denied: This process lacks the cluster's secret, so other nodes could not read the new version.
            StorageError: The file could not be written. The old version is unchanged.
            BadName: `name` is not a valid name.
        """
        self._check(name)
        artifact = create_maif(agent_id_of(name))
        artifact.add_text(content, title=title)
        self.save(name, artifact, exclusive=exclusive, ttl=ttl)
        return self._engine.location_of(name)

    @logged("load", "name")
    def load_cached(self, name: str) -> Artifact:
        """Return the latest version of an artifact, from the verified copy in the local cache if there is one.

        The result is never stale, because the number of the latest version is always read from the volume.
        """
        self._check(name)
        return self._engine.load_cached(name)

    # -- other methods -----------------------------------------------------------------------------------

    def holder(self, name: str) -> Holder | None:
        """Return the exclusive holder of the artifact's lock, or None if none is known. Raises LockUnavailable."""
        self._check(name)
        return self._engine.holder(name)

    def forget_seen(self, name: str) -> None:
        """Forget which versions of `name` this user has seen, so that a deliberately restored older one is accepted."""
        self._check(name)
        self._engine.guard.forget(name)

    def restored(self) -> None:
        """Record that the volume was restored from a backup, so that every reader accepts the older versions.

        This affects only readers that trust this store's identity.

        Raises:
            Denied: The artifacts belong to a cluster, and this process does not have its secret.
            UntrustedSigner: This process trusts none of the artifacts' writers, so they would not trust it.
            StorageError: The record could not be written.
        """
        self._require_open()
        self._engine.restored()

    def close(self) -> None:
        """Release all locks and file descriptors. Loaded artifacts remain usable. Calling this again does nothing."""
        with self._mutex:
            was_closed, self._closed = self._closed, True
        if not was_closed and self._opened is not None:
            self._opened.close()

    def __repr__(self) -> str:
        return f"<SharedArtifactStore {self._where!r}{' closed' if self._closed else ''}>"

    def _check(self, name: str) -> None:
        super()._check(name)
        if isinstance(self._engine, OnVolume):
            self._engine.require_known_format()

    def _watch(self, name: str, timeout: float) -> Iterator[Artifact]:
        yielded = None
        pauses = doubling(_FIRST_POLL, _MAX_POLL)
        deadline = self._clock.now() + timeout
        while True:
            self._check(name)
            stop_if_abandoned()
            # A table tells of a change. A volume does not, if the writer is on another machine.
            wait = None if isinstance(self._engine, OnVolume) else self._engine.next_change(name)
            artifact = self._load_unless(name, yielded)
            if artifact is not None:
                yielded = artifact.digest
                yield artifact
                pauses = doubling(_FIRST_POLL, _MAX_POLL)
                deadline = self._clock.now() + timeout
            elif (left := deadline - self._clock.now()) <= 0:
                return
            elif wait is not None:
                wait(left)
            else:
                self._clock.sleep(min(next(pauses), left))

    def _load_unless(self, name: str, digest: str | None) -> Artifact | None:
        """Return the latest version, or None if there is none or it has this digest."""
        with contextlib.suppress(ArtifactNotFound):
            if self._engine.digest(name) != digest:
                return self._engine.load(name)
        return None

    def _require_open(self) -> None:
        if self._closed:
            raise Closed(f"the store {self._where} was closed; open it again")
