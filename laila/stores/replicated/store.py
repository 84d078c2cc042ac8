"""The replicated store: signed artifacts, stored by name on several replicas.

`save`, `load` and `verify_replicas` have the interface of the program in tests/seeds/replication.py.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.artifacts import Artifact, TrustSet
from laila.coordination.application_table import application_key, table_of
from laila.errors import (
    LailaError,
    QuorumLost,
)
from laila.replication.addresses import Location, Replicas, address_of, is_node, listed_replicas
from laila.replication.admin import Admin
from laila.replication.client import Client
from laila.replication.commands import Row
from laila.replication.opening import ForkSafeClient
from laila.replication.replica_table import ReplicaTable, name_of, replica_key
from laila.replication.served_names import opening_application
from laila.servers.store_argument import StoreArgument
from laila.stores import retention, rows
from laila.stores.base import Store, for_coroutines
from laila.stores.replicated.adoption import adopt_files
from laila.stores.rows import VersionSummary, key_of
from laila.stores.table_store import TableStore
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.peering.policy import Policy
    from laila.trust.identity import Identity


class ReplicatedStore(Store):
    """Stores signed artifacts by name on several replicas, and keeps working while a minority of them is down.

    While a majority of the replicas answers, `load` returns the version that the last `save` acknowledged, in every
    process. A replica that was offline, lost its disk or was damaged is brought up to date. The store is thread-safe,
    and a forked child opens its own connections on first use.

    `edit` takes a lock, but `save` and `remove` do not wait for it. A save during an edit makes that edit raise
    `AlreadyPublished`.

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
        replicas: A list of directories, or an address like `laila://node1:7400,node2:7400,node3:7400/store`, to which
            `/APPLICATION` may be added. If all replicas are blank, they become the members of a new store, which adopts
            the trusted `.maif` files in the directories; where those differ, the majority wins. Otherwise one member is
            enough to find the others.
        identity: The identity that signs saved versions. Defaults to that of this node or user.
        trust: The signers whose versions are accepted. Defaults to `identity` and the cluster's writers.
        secret: The cluster's secret, or a credential. It authenticates connections to nodes, and makes the processes
            that share it trust each other's signatures. Defaults to the content of `LAILA_SECRET_FILE`.
        policy: The policy whose links are used. Defaults to the active one.
        timeout: The seconds without progress after which a call fails. The default is 30.
        keep_versions: How many replaced versions of each name to keep, from 0 to 1,000. The default is 10, or as many
            as the name has already. Versions that were only added to take no space, and do not count.

    Raises:
        BadConfig: An argument is invalid, or the list mixes directories and nodes, or has replicas that are no members.
        QuorumLost: Too few replicas answer to find or create the store. Every method can raise this.
        MixedReplicas: A listed replica belongs to another store, or is a copy of a member; or a file to adopt is newer
            than that of the majority.
    """

    _engine: TableStore
    _application = ""

    def __init__(
        self,
        replicas: Replicas | Client,
        *,
        identity: Identity | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
        policy: Policy | None = None,
        timeout: float | None = None,
        keep_versions: int | None = None,
    ) -> None:
        keep = retention.check_keep(keep_versions)
        listed: list[Location] = []
        if not isinstance(replicas, Client):
            listed, self._application = listed_replicas(replicas)
            replicas = listed
        whole_table = ReplicaTable(lambda: self._client(), rows.allocate)  # it is opened below
        if listed:  # one member leads to the others
            whole_table.argument = StoreArgument(address_of(listed[0]))
        table = table_of(whole_table, self._application)
        self._keys = rows.store_keys(table, identity, trust, secret)
        with opening_application(self._application):
            self._client = ForkSafeClient(replicas, self._keys.secret, policy, timeout)
        self._labels = {address_of(location): os.fspath(location) for location in listed}
        directories = [Path(address) for address in self._labels if not is_node(address)]
        self._engine = TableStore(
            table, self._keys, self._client().timeout, directories=directories, keep=keep
        )
        try:
            adopt_files(self._client(), directories, self._keys)
        except BaseException:
            self.close()
            raise

    @property
    def admin(self) -> Admin:
        """The status of the replicas, and changes of their membership."""
        return Admin(self._client())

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
        self._check(name)
        answers = self.admin.check(self._replica_key(name))
        stored = [
            answer[0] for answer in answers.values() if not isinstance(answer, LailaError) and answer[0]
        ]
        newest = max(stored, key=lambda row: row.revision, default=None)
        label = self._client().transport.listed_as
        return {
            self._labels.get(label(address), address): self._verdict(answer, newest)
            for address, answer in answers.items()
        }

    verify_replicas_async = for_coroutines(verify_replicas, writes=True)

    def close(self) -> None:
        """Release all resources. Idempotent. Loaded artifacts remain usable."""
        self._engine.close()
        self._client.close()
        self._engine.table.end_waits()

    def __repr__(self) -> str:
        state = " closed" if self._client.closed else ""
        return f"<ReplicatedStore {self._client.store[:8]}…{state}>"

    def _require_open(self) -> None:
        self._client()

    def _replica_key(self, name: str) -> bytes:
        return replica_key(application_key(self._application, key_of(name)))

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

    def _watch(self, name: str, timeout: float) -> Iterator[Artifact]:
        """Take each version from the history, and wait for the row to change when there is none."""
        key = self._replica_key(name)
        after = None
        row_version = None
        deadline = self._clock.now() + timeout
        while True:
            change = None
            with contextlib.suppress(QuorumLost):
                revision, change = self._client().next_change([key], after, rows.allocate)
                after = revision if change is None else change.revision
            if change is None:
                if (left := deadline - self._clock.now()) <= 0:
                    return
                with contextlib.suppress(QuorumLost):
                    self._engine.table.wait(key_of(name), row_version, min(left, self._client().timeout))
            elif change.row is None:
                row_version = None
            else:
                row_version = str(change.revision)
                artifact = self._engine.verified(name_of(change.row), change.row.value or b"")
                if not retention.is_expired(artifact.version, self._engine.time):
                    yield artifact
                    deadline = self._clock.now() + timeout


class ApplicationStore(ReplicatedStore):
    """The artifacts of one application, for a caller that has a client but no address of nodes."""

    def __init__(self, client: Client, application: str, **options: Any) -> None:
        self._application = application
        super().__init__(client, **options)
