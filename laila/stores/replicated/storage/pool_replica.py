"""A replica in a pool: the pool of one node, or a pool on a server that several nodes share.

The replica combines its records (records.py) and its versions (stored_versions.py, pool_storage.py). It is as durable
as its pool: whatever a server without persistence loses, the replica has lost. That includes the identity, so the
answers of an emptied replica do not count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from laila.artifacts import TrustSet
from laila.artifacts.trust import CertifiedKey
from laila.errors import LimitExceeded, StorageError, UntrustedSigner
from laila.pools import Pool
from laila.stores.replicated.model.ballots import Grant, NameAcceptor
from laila.stores.replicated.model.replica import Health, Listing, MerkleNode, Replica, ReplicaIdentity
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Tag, VersionInfo, check_version_name
from laila.stores.replicated.storage.pool_storage import PoolPromises, PoolStorage
from laila.stores.replicated.storage.records import Records
from laila.stores.replicated.storage.stored_versions import StoredVersions


class PoolReplica(Replica):
    """A replica in a pool. Processes that share the pool share the replica.

    Args:
        pool: A pool without an upstream. The caller closes it.
        trust: The signers whose versions the replica accepts.
        where: The replica's name in messages and memberships.
        store: The name of the store. One pool can hold the replicas of several stores.
        timeouts: The durations and the clock.
    """

    def __init__(
        self,
        pool: Pool,
        trust: TrustSet,
        *,
        where: str,
        store: str = "store",
        timeouts: Timeouts = DEFAULT_TIMEOUTS,
    ) -> None:
        self.where = where
        self._storage = PoolStorage(pool, store, where, trust, timeouts, self._require)
        self._records = Records(self._storage)
        self._versions = StoredVersions(self._storage, self._records)
        promises = PoolPromises(self._storage, self._records.start_rebuild)
        self._acceptor = NameAcceptor(promises, self._versions.stat, self._records.is_complete)
        self.remote = self._storage.remote

    # -- records --

    def identity(self) -> ReplicaIdentity:
        # Callers ask for the identity first, and again every second, so this is the place to check the format.
        self._require()
        self._storage.layout.check_format(self.where)
        return self._records.identity()

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        self._require()
        if not self._storage.layout.check_format(self.where):
            self._storage.layout.write_format()
        return self._records.set_identity(identity, before)

    def membership(self) -> bytes | None:
        return self._records.membership()

    def learn(self, document: bytes) -> None:
        self._records.learn(document)

    def ballot(self) -> bytes | None:
        return self._records.ballot()

    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        return self._records.swap_ballot(before, after)

    def certificates(self) -> list[CertifiedKey]:
        return self._records.certificates()

    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        self._records.certify(certificates)

    # -- versions --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        return self._acceptor.judged(names, self._versions.stat(names, number))

    def fetch(self, name: str, number: int) -> VersionFile | None:
        return self._acceptor.judged_copy(self._versions.fetch(name, number))

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        try:
            found = self._acceptor.judged_puts([copy], self._versions.put_many([copy], number))[0]
        except LimitExceeded as error:
            raise StorageError(
                f"cannot store {copy.name!r} in {self.where}: {error}", reason="ENOSPC"
            ) from error
        self.subscriptions.notify([copy.name])
        return found

    # -- promises --

    def promise(self, ballots: Mapping[str, int], number: int) -> list[Grant]:
        return self._acceptor.promise(ballots, number)

    def promises(self, after: str, limit: int) -> list[tuple[str, int]]:
        self._require()
        return self._acceptor.storage.page(after, limit)

    def adopt_promises(self, ballots: Mapping[str, int]) -> None:
        self._require()
        self._acceptor.adopt(ballots)

    # -- repair and verification --

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        self._versions.scan_for(prefixes)
        return self._storage.known.branches(prefixes)

    def names(self, number: int) -> Listing:
        return Listing.of(self._versions.stat_all(number))

    def check(self, name: str, number: int) -> Health:
        return self._versions.check(name, number)

    def mark_suspect(self, name: str, reason: str) -> None:
        self._require()
        slot = self._versions.slot(check_version_name(name))
        copy = None if slot.info is None else self._storage.read_verified(name, slot)
        if isinstance(copy, UntrustedSigner):  # other processes may trust it
            raise copy
        self._versions.mark_suspect(name, reason)

    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        self._versions.clear_suspect(name, tag, mark)

    def scrub(self) -> Iterator[tuple[str, Health]]:
        return self._versions.scrub()

    def quarantined(self) -> list[str]:
        self._require()
        return self._storage.layout.noted()

    def _require(self) -> None:
        if self._closed:
            raise StorageError(f"the replica {self.where} is closed; open it again", reason="EBADF")
