"""`Store`: the verbs that `SharedArtifactStore` and `ReplicatedStore` have in common.

A store checks the arguments and has the documentation. Its `Engine` does the work: `OnVolume` in a directory, `OnPool`
in a pool, and a plain `TableStore` on replicas.
"""

from __future__ import annotations

import contextlib
import math
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from functools import cached_property, partial, wraps
from typing import Any, Protocol

from laila.artifacts import Artifact, Version, storing
from laila.errors import ArtifactNotFound, BadValue
from laila.locks.callers import in_thread
from laila.stores import retention
from laila.stores.expiry_sweep import Expiring, ExpirySweep, remove_all_expired
from laila.system.call_log import CallLog, logged
from laila.system.closable import Closable
from laila.system.name_rules import check_name, check_name_prefix
from laila.system.runtime import deadlines
from laila.system.runtime.activity import Abandoned, Activity
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.interrupts import pass_on_interrupt


class Engine(Expiring, Protocol):
    """The work behind the methods of `Store` that have the same names. The store has checked the arguments."""

    @property
    def kept(self) -> retention.KeptFiles: ...
    def time(self) -> float: ...
    def save(self, name: str, artifact: Artifact, *, exclusive: bool, expires: float | None) -> None: ...
    def load(self, name: str) -> Artifact: ...
    def edit(self, name: str, *, create: bool) -> contextlib.AbstractContextManager[Artifact]: ...
    def remove(self, name: str) -> None: ...
    def exists(self, name: str) -> bool: ...
    def names(self, prefix: str) -> list[str]: ...
    def version(self, name: str) -> Version | None: ...
    def lineage_of(self, name: str) -> tuple[Version, ...]: ...
    def remove_leftovers(self) -> None: ...


def for_coroutines[**P, T](
    method: Callable[P, T], *, writes: bool = False
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return an async version of a method. It runs in its own thread and never blocks the event loop.

    Cancellation ends a read. A write that has started continues, so the caller does not learn its outcome.
    """

    @wraps(method)
    async def call(*values: P.args, **named: P.kwargs) -> T:
        work = partial(method, *values, **named)
        if writes:
            return await in_thread(work)
        activity = Activity()
        return await in_thread(partial(activity.run, work), cancel=activity.abandon)

    return call


class Store(Closable):
    """Named, versioned artifacts. A program that uses only these methods runs on every kind of storage.

    Every method raises BadName for an invalid name, Closed after `close`, and the errors of the storage: StorageError,
    LinkError, or QuorumLost if no majority of replicas answers.
    """

    _engine: Engine
    _clock = SYSTEM
    _call_log: CallLog | None = None

    @logged("save", "name")
    def save(
        self, name: str, artifact: Artifact, *, exclusive: bool = False, ttl: float | None = None
    ) -> Version:
        """Save an artifact durably as the next version of `name`, and return that version.

        Saving a loaded artifact is a compare-and-swap: it succeeds only if the loaded version is still the current one,
        so of two overlapping saves one raises `AlreadyPublished`. Load it again and repeat the addition, or use `edit`.
        A new artifact replaces whatever version is current, which `load` can then still return by its number.

        Example:
            Save a new artifact, and then its next version::

                plan = create_maif("planner")
                plan.add_text("Ship on Friday")
                assert store.save("plan", plan).sequence == 1
                plan.add_text("Rest on Saturday")
                assert store.save("plan", plan).sequence == 2

        Args:
            name: The name of the artifact in the store.
            artifact: A new artifact, or one that was loaded under this name.
            exclusive: If true, fail instead of replacing an existing artifact.
            ttl: The seconds after which the artifact is removed, with all its versions. By default a new artifact
                never expires, and a loaded one keeps its time. `math.inf` takes that away.

        Raises:
            AlreadyPublished: A newer version was saved after the artifact was loaded, or `exclusive` is true and the
                name exists. Nothing was saved.
            BadValue: `artifact` is not an artifact, or is a version of another name; or `ttl` is not positive.
            ArtifactError: The artifact or the current version is damaged, or its signer is not trusted.
            Denied: This process lacks the cluster's secret, so other nodes could not read the new version.
            LockTimeout: Another writer kept its lock for the store's whole `timeout`.
            LockLost: The lock was lost before the version was saved.
            QuorumLost: No majority answered. Save the same artifact again when it is back; it is stored only once.
            StorageError: The storage is full or cannot be written.
        """
        self._check(name)
        storing.require_artifact("save", artifact)
        expires = None if ttl is None else retention.check_ttl(ttl) + self._engine.time()
        return self._save(name, artifact, exclusive=exclusive, expires=expires)

    @logged("load", "name")
    def load(self, name: str, *, version: int | None = None) -> Artifact:
        """Return the latest version of an artifact, or an earlier one, fully verified.

        Example:
            Read what a save has replaced::

                for text in ("Ship on Friday", "Oops"):
                    plan = create_maif("planner")
                    plan.add_text(text)
                    store.save("plan", plan)
                assert store.load("plan", version=1).texts == ["Ship on Friday"]

        Args:
            name: The name of the artifact in the store.
            version: The `sequence` of a version in its `history`. One that has only been added to is a part of a later
                version, and has that one's `signer`.

        Raises:
            ArtifactNotFound: The name was never saved, was removed or has expired; or the store does not have this
                version. This is a `FileNotFoundError`.
            ArtifactError: The version is damaged (ArtifactCorrupt), signed by an untrusted key (UntrustedSigner), or
                older than one that was seen before (RolledBack).
        """
        self._check(name)
        if version is None:
            return self._engine.load(name)
        return self._load_version(name, version, partial(self._engine.load, name))

    @logged("revert", "name")
    def revert(self, name: str, version: int) -> Version:
        """Save the items of an earlier version as the next version, and return that. Raises like `load` and `save`.

        The version that it replaces is kept like any other, and the artifact expires when the later of the two would.

        Example:
            Undo the last save::

                store.revert("plan", store.history("plan")[-2].sequence)
        """
        self._check(name)
        current = self._engine.load(name)
        earlier = self._load_version(name, version, lambda: current)
        expires = retention.later_expiry(current.version, earlier.version)
        return self._save(name, earlier.copy(), exclusive=False, expires=expires)

    @holding
    def edit(self, name: str, *, create: bool = False) -> Iterator[Artifact]:
        """Lock an artifact against other edits, yield its latest version, and save your additions when the block ends.

        Nothing is saved if the block raises or adds nothing.

        Example:
            Add to an artifact that other processes add to as well::

                with store.edit("notes", create=True) as notes:
                    notes.add_text("Ship on Friday")

        Args:
            name: The name of the artifact in the store.
            create: If true, start with an empty artifact instead of raising `ArtifactNotFound`.

        Raises:
            LockTimeout: Another writer kept its lock for the store's whole `timeout`.
            LockReentered: This thread holds the lock already.
            LockLost: Another writer took the lock over. The other errors are those of `load` and `save`.
        """
        self._check(name)
        try:
            with self._engine.edit(name, create=create) as artifact:
                yield artifact
        except BaseException as error:
            pass_on_interrupt(error)
            raise

    @logged("add", "name")
    def add(
        self, name: str, text: str, title: str | None = None, metadata: Mapping[str, Any] | None = None
    ) -> str:
        """Save a new version with one more text item, and return that item's id. Raises like `edit`."""
        with self.edit(name) as artifact:
            item_id = artifact.add_text(text, title=title, metadata=metadata)
        return item_id

    @logged("remove", "name")
    def remove(self, name: str, *, missing_ok: bool = False) -> None:
        """Remove an artifact with all its versions, durably, even a damaged one.

        If the name is used again, its version numbers continue.

        Args:
            name: The name of the artifact in the store.
            missing_ok: Do nothing if the artifact does not exist.

        Raises:
            ArtifactNotFound: The artifact does not exist, and `missing_ok` is false.
            Denied: The artifact belongs to a cluster, and this process lacks its secret.
            LockTimeout: Another writer kept its lock for the store's whole `timeout`.
        """
        self._check(name)
        try:
            self._engine.remove(name)
        except ArtifactNotFound:
            if not missing_ok:
                raise

    @logged("prune")
    def prune(self) -> list[str]:
        """Free the space of expired artifacts, and return their names. Raises like `remove`.

        Saves with a `ttl` do this from time to time. It also deletes the earlier versions that are left when a program
        of 0.1.0 removes an artifact.
        """
        self._require_open()
        self._engine.remove_leftovers()
        return remove_all_expired(self._engine)

    @logged("exists", "name")
    def exists(self, name: str) -> bool:
        """Return whether an artifact has this name, without verifying it."""
        self._check(name)
        return self._engine.exists(name)

    @logged("names", "prefix")
    def names(self, prefix: str = "") -> list[str]:
        """Return the sorted names of the artifacts that begin with `prefix`, without verifying them."""
        self._require_open()
        if not isinstance(prefix, str):
            raise BadValue(f"a prefix must be a string, not {type(prefix).__name__}")
        names = self._engine.names(check_name_prefix(prefix))
        if not names:
            return names
        expiring = [name for name in self._engine.expiring() if name.startswith(prefix)]
        expired = set(self._engine.expired(expiring))
        return [name for name in names if name not in expired]

    @logged("version", "name")
    def version(self, name: str) -> Version | None:
        """Return the number, root and time of the latest version. Raises like `load`.

        They are signed by a trusted key, but the content is neither read nor verified. Returns None for a file without
        a lineage, as other MAIF programs write.
        """
        self._check(name)
        return self._engine.version(name)

    @logged("history", "name")
    def history(self, name: str) -> tuple[Version, ...]:
        """Return the versions of an artifact that `load` can return, oldest first. Raises like `load`."""
        self._check(name)
        return retention.history(name, self._engine.lineage_of(name), self._engine.kept)

    def watch(self, name: str, *, timeout: float | None = None) -> Iterator[Artifact]:
        """Yield the current version of an artifact, and then later ones, in order. It waits while there is none.

        Replicas keep a history, so a `ReplicatedStore` yields every version, or raises HistoryCompacted if the watcher
        falls too far behind. On a volume and in a pool, a slow watcher skips to the latest version.

        Example:
            Follow a plan until it has not changed for a minute::

                for plan in store.watch("plan", timeout=60):
                    print(plan.sequence, plan.texts)

        Args:
            name: The name of the artifact in the store.
            timeout: Stop after this many seconds without a new version. By default the iterator never stops.
        """
        Store._check(self, name)  # a subclass also asks its storage, for which only the iterator may wait
        if timeout is None:
            timeout = math.inf
        if not isinstance(timeout, int | float) or not timeout >= 0:
            raise BadValue(f"a timeout must be a non-negative number of seconds, not {timeout!r}")
        return _outlasting_outages(self._watch(name, timeout), timeout)

    async def watch_async(self, name: str, *, timeout: float | None = None) -> AsyncIterator[Artifact]:
        """Yield the current version and then later ones, like `watch`."""
        watching = self.watch(name, timeout=timeout)
        activity = Activity()  # so that a cancelled task leaves no thread that waits for ever

        def following() -> Artifact | None:
            with contextlib.suppress(Abandoned):
                return activity.run(lambda: next(watching, None))
            return None

        while (artifact := await in_thread(following, cancel=activity.abandon)) is not None:
            yield artifact

    save_async = for_coroutines(save, writes=True)
    load_async = for_coroutines(load)
    remove_async = for_coroutines(remove, writes=True)
    revert_async = for_coroutines(revert, writes=True)
    prune_async = for_coroutines(prune, writes=True)
    exists_async = for_coroutines(exists)
    names_async = for_coroutines(names)
    version_async = for_coroutines(version)
    history_async = for_coroutines(history)

    def _save(self, name: str, artifact: Artifact, *, exclusive: bool, expires: float | None) -> Version:
        self._engine.save(name, artifact, exclusive=exclusive, expires=expires)
        version = artifact.version
        assert version is not None
        if version.expires is not None:
            self._sweep.after_save(self._engine, self._clock)
        return version

    def _load_version(self, name: str, version: int, load_current: Callable[[], Artifact]) -> Artifact:
        if type(version) is not int or version < 1:
            raise BadValue(
                f"a version is a number from 1 on, as the `sequence` in history(), not {version!r}"
            )
        return retention.load_version(name, version, load_current, self._engine.kept)

    @cached_property
    def _sweep(self) -> ExpirySweep:
        return ExpirySweep()

    def _check(self, name: str) -> None:
        """Raise BadName for an invalid name, and Closed after `close`."""
        check_name("artifact", name)
        self._require_open()

    @abstractmethod
    def _require_open(self) -> None:
        """Raise Closed after `close`."""

    @abstractmethod
    def _watch(self, name: str, timeout: float) -> Iterator[Artifact]:
        """Yield the versions for `watch`."""


def _outlasting_outages(versions: Iterator[Artifact], timeout: float) -> Iterator[Artifact]:
    while (artifact := deadlines.of_wait(timeout).run(next, versions, None)) is not None:
        yield artifact
