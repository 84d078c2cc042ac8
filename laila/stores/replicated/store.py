"""The replicated store: signed artifacts, stored by name on several replicas.

`save`, `load` and `verify_replicas` have the interface of the program in tests/seeds/replication.py.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from laila.artifacts import Artifact, TrustSet, Version
from laila.artifacts.artifact import require_artifact
from laila.errors import (
    ArtifactNotFound,
    LailaError,
    QuorumLost,
)
from laila.locks.callers import in_thread
from laila.pools.subscriptions import Subscriptions
from laila.replication.addresses import Location, address_of, is_node
from laila.replication.admin import Admin
from laila.replication.client import Client
from laila.replication.commands import FILE, Row
from laila.replication.opening import ForkSafeClient
from laila.replication.replica_table import ReplicaTable, name_of, replica_key
from laila.stores import rows
from laila.stores.replicated.adoption import adopt_files
from laila.stores.rows import VersionSummary, key_of
from laila.stores.table_store import TableStore
from laila.system.closable import Closable
from laila.system.keyring import Secret
from laila.system.name_rules import check_name

if TYPE_CHECKING:
    from laila.peering.policy import Policy
    from laila.system.identity import Identity

P = ParamSpec("P")
T = TypeVar("T")


def _for_coroutines(method: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return an async version of a method. It runs in its own thread and never blocks the event loop.

    Cancellation ends only the wait. A save that has started continues, so the caller does not learn its outcome.
    """

    @wraps(method)
    async def call(*values: P.args, **named: P.kwargs) -> T:
        return await in_thread(partial(method, *values, **named))

    return call


class ReplicatedStore(Closable):
    """Stores signed artifacts by name on several replicas, and keeps working while a minority of them is down.

    While a majority of the replicas answers, `load` returns the version that the last `save` acknowledged, in every
    process. A replica that was offline, lost its disk or was damaged is brought up to date. The store is thread-safe,
    and a forked child opens its own connections on first use.

    Example:
        Save an artifact to three directories, and load it again::

            from laila import ReplicatedStore
            from laila.maif import create_maif

            with ReplicatedStore(["data/primary", "data/backup1", "data/backup2"]) as store:
                artifact = create_maif("planner")
                artifact.add_text("Ship on Friday")
                store.save("plan", artifact)
                assert store.load("plan").sequence == 1

    Args:
        replicas: Directories, or addresses like `laila://node1:7400/store`. If all are blank, they become the members
            of a new store, which adopts the trusted `.maif` files in the directories; where those differ, the majority
            wins. Otherwise one member is enough to find the others.
        identity: The identity that signs saved versions. Defaults to that of this node or user.
        trust: The signers whose versions are accepted. Defaults to `identity` and the cluster's writers.
        secret: The cluster's secret, or a credential. It authenticates connections to nodes, and makes the processes
            that share it trust each other's signatures. Defaults to the content of `LAILA_SECRET_FILE`.
        policy: The policy whose links are used. Defaults to the active one.
        timeout: The seconds without progress after which a call fails. The default is 30.

    Raises:
        BadConfig: An argument is invalid, or the list mixes directories and nodes.
        QuorumLost: Too few replicas answer to find or create the store. Every method can raise this.
        MixedReplicas: A listed replica belongs to another store, or is a copy of a member.
    """

    def __init__(
        self,
        replicas: Sequence[Location] | Client,
        *,
        identity: Identity | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
        policy: Policy | None = None,
        timeout: float | None = None,
    ) -> None:
        table = ReplicaTable(lambda: self._client(), rows.allocate)  # it is opened below
        self._keys = rows.store_keys(table, identity, trust, secret)
        self._client = ForkSafeClient(replicas, self._keys.secret, policy, timeout)
        self._subscriptions = Subscriptions()
        listed = () if isinstance(replicas, Client) else replicas
        self._labels = {address_of(location): os.fspath(location) for location in listed}
        directories = [Path(address) for address in self._labels if not is_node(address)]
        self._versions = TableStore(table, self._keys, self._client().timeout, directories=directories)
        try:
            adopt_files(self._client(), directories, self._keys)
        except BaseException:
            self.close()
            raise

    @property
    def admin(self) -> Admin:
        """The status of the replicas, and changes of their membership."""
        return Admin(self._client())

    def save(self, name: str, artifact: Artifact) -> Version:
        """Save an artifact as the next version of `name`, durably on a majority.

        Saving a loaded artifact is a compare-and-swap: it succeeds only if the loaded version is still the current one,
        so of two overlapping saves one raises `AlreadyPublished`. Load it again and repeat the addition, or use `edit`.
        A new artifact replaces whatever version is current.

        Args:
            name: The name of the artifact in the store.
            artifact: A new artifact, or one that was loaded under this name.

        Returns:
            The version that was saved.

        Raises:
            QuorumLost: No majority answered. Save the same artifact again when it is back; it is stored only once.
            AlreadyPublished: A newer version was saved after the artifact was loaded. Nothing was saved.
            BadName: The name is invalid.
            BadValue: `artifact` is not an artifact, or is a version of another name.
            UntrustedSigner: The store's trust set does not include its own identity.
            Denied: This process lacks the cluster's secret, so other nodes could not read the new version.
            ArtifactCorrupt: The artifact is damaged.
            StorageError: The replicas are full, or the temporary file of a large artifact cannot be written.
        """
        check_name("artifact", name)
        require_artifact("save", artifact)
        self._versions.save(name, artifact)
        assert artifact.version is not None
        return artifact.version

    @contextlib.contextmanager
    def edit(self, name: str, *, create: bool = False) -> Iterator[Artifact]:
        """Lock an artifact against other edits, yield its latest version, and save your additions when the block ends.

        Nothing is saved if the block raises or adds nothing. The lock of a dead process expires after ten seconds.
        `save` and `forget` do not wait for the lock.

        Example:
            Add to an artifact that other processes add to as well::

                with store.edit("notes", create=True) as notes:
                    notes.add_text("Ship on Friday")

        Args:
            name: The name of the artifact in the store.
            create: If true, start with an empty artifact instead of raising `ArtifactNotFound`.

        Raises:
            LockTimeout: One other edit held the lock for the store's whole `timeout`.
            AlreadyPublished: Another version was saved during the block, by `save`. Nothing was saved.
            LockLost: Another edit took the lock over. The other errors are those of `load` and `save`.
        """
        with self._versions.edit(check_name("artifact", name), create=create) as artifact:
            yield artifact

    def load(self, name: str) -> Artifact:
        """Return the newest version of an artifact, verified.

        Args:
            name: The name of the artifact in the store.

        Raises:
            ArtifactNotFound: The name was never saved, or was forgotten. This is a `FileNotFoundError`.
            UntrustedSigner: The store's trust set does not include the version's signer.
            RolledBack: This process has already seen a later state of the store.
            BadName: The name is invalid.
        """
        return self._versions.load(check_name("artifact", name))

    def verify_replicas(self, name: str) -> dict[str, dict[str, Any]]:
        """Have each replica read and verify every byte of an artifact. `admin.scrub` repairs what this finds.

        Args:
            name: The name of the artifact in the store.

        Returns:
            A result for each replica, keyed as the replica was listed. It has the keys `exists`, `valid` (complete,
            with a trusted signature), `version`, `digest` (SHA-256 in hex), `lag` (the number of versions behind the
            newest, or None if unknown) and `error` (empty if the replica has the newest version). The failure of a
            replica is reported there instead of being raised.
        """
        answers = self.admin.check(replica_key(key_of(check_name("artifact", name))))
        stored = [
            answer[0] for answer in answers.values() if not isinstance(answer, LailaError) and answer[0]
        ]
        newest = max(stored, key=lambda row: row.revision, default=None)
        label = self._client().transport.listed_as
        return {
            self._labels.get(label(address), address): self._verdict(answer, newest)
            for address, answer in answers.items()
        }

    def forget(self, name: str, *, missing_ok: bool = False) -> None:
        """Delete an artifact. It does not reappear when a replica that is offline now comes back.

        If the name is used again, its version numbers continue.

        Args:
            name: The name of the artifact in the store.
            missing_ok: Do nothing if the artifact does not exist.

        Raises:
            ArtifactNotFound: The artifact does not exist, and `missing_ok` is false.
            Denied: The artifact belongs to a cluster, and this process has no secret.
        """
        with contextlib.suppress(ArtifactNotFound) if missing_ok else contextlib.nullcontext():
            self._versions.delete(check_name("artifact", name))

    def names(self) -> list[str]:
        """Return the names of all artifacts, sorted."""
        return self._versions.names()

    def exists(self, name: str) -> bool:
        """Return whether `load` would find an artifact. Raises BadName."""
        return self._versions.exists(check_name("artifact", name))

    def version(self, name: str) -> Version | None:
        """Return the newest version's number, root and time; None if it has no lineage. Raises like `load`."""
        return self.load(name).version

    def history(self, name: str) -> tuple[Version, ...]:
        """Return the versions in the lineage of the newest one, oldest first. Raises like `load`."""
        return self.load(name).history

    def watch(self, name: str, *, timeout: float | None = None) -> Iterator[Artifact]:
        """Yield the current version of an artifact, and then every later one, in order.

        The iterator keeps waiting while there is no version or no quorum. It raises HistoryCompacted if it falls so far
        behind that a version is no longer kept.

        Args:
            name: The name of the artifact in the store.
            timeout: Stop after this many seconds without a new version. By default the iterator never stops.
        """
        self._client()
        return self._watch(
            replica_key(key_of(check_name("artifact", name))), math.inf if timeout is None else timeout
        )

    async def watch_async(self, name: str, *, timeout: float | None = None) -> AsyncIterator[Artifact]:
        """Yield the current version and then every later one, like `watch`."""
        watching = self.watch(name, timeout=timeout)
        while (artifact := await in_thread(partial(next, watching, None))) is not None:
            yield artifact

    save_async = _for_coroutines(save)
    load_async = _for_coroutines(load)
    forget_async = _for_coroutines(forget)
    exists_async = _for_coroutines(exists)
    names_async = _for_coroutines(names)
    history_async = _for_coroutines(history)
    verify_replicas_async = _for_coroutines(verify_replicas)

    def close(self) -> None:
        """Release all resources. Idempotent. Loaded artifacts remain usable."""
        self._client.close()
        self._subscriptions.close()

    def __repr__(self) -> str:
        state = " closed" if self._client.closed else ""
        return f"<ReplicatedStore {self._client.store[:8]}…{state}>"

    def _verdict(self, answer: tuple[Row | None, str] | LailaError, newest: Row | None) -> dict[str, Any]:
        verdict: dict[str, Any] = {
            "exists": False,
            "valid": False,
            "version": None,
            "digest": None,
            "lag": None,
        }
        if isinstance(answer, LailaError):
            return verdict | {"error": str(answer)}
        row, error = answer
        if row is None or newest is None:
            return verdict | {"error": "it does not have the artifact"}
        summary = VersionSummary.parse(name_of(row), row.summary)
        if not error and self._keys.trust.trusts(bytes.fromhex(summary.signer), summary.certificate) is None:
            error = f"its signer is not trusted: {self._keys.trust.advice(summary.certificate)}"
        lag = max(0, VersionSummary.parse(name_of(newest), newest.summary).sequence - summary.sequence)
        verdict = {"exists": "missing" not in error, "valid": not error, "version": summary.sequence}
        behind = "it has an earlier version" if row.revision < newest.revision else ""
        return verdict | {"digest": summary.digest, "lag": lag, "error": error or behind}

    def _watch(self, key: bytes, timeout: float) -> Iterator[Artifact]:
        name = key.removeprefix(FILE).decode()
        written = threading.Event()
        after = None
        deadline = time.monotonic() + timeout
        self._subscriptions.add(name, written.set, lambda names: self._client().follow(FILE, names))
        try:
            while True:
                written.clear()
                change = None
                with contextlib.suppress(QuorumLost):
                    revision, change = self._client().next_change([key], after, rows.allocate)
                    after = revision if change is None else change.revision
                if change is not None and change.row is not None:
                    yield self._versions.verified(name_of(change.row), change.row.value or b"")
                    deadline = time.monotonic() + timeout
                elif change is None:
                    if (left := deadline - time.monotonic()) <= 0:
                        return
                    written.wait(min(left, self._client().timeout))
        finally:
            self._subscriptions.remove(name, written.set)
