"""The records of a replica: its identity, the membership, its Paxos ballot and the key certificates.

- A record is replaced atomically and durably, based on its current content.
- A damaged record is an error and never counts as missing: a replica that lost its promises must not continue as if it
  had made none. The exception is a damaged membership, which the next one that is learned replaces.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

from laila.artifacts.trust import MAX_CERTIFICATES, CertifiedKey, pack_certificates, unpack_certificates
from laila.errors import (
    ArtifactError,
    BadValue,
    Corrupt,
    MembershipStale,
    MixedReplicas,
    StorageError,
    UntrustedSigner,
)
from laila.stores.replicated.model.configuration import NAME, SignedMembership
from laila.stores.replicated.model.replica import RESTORED, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.storage.base import (
    BALLOT,
    CERTIFICATES,
    DAMAGED,
    IDENTITY,
    MEMBERSHIP,
    ReadRecord,
    Storage,
)
from laila.stores.replicated.storage.clones import decode_identity, encode_identity

BLANK = ReplicaIdentity()


class Records:
    """The records in one storage. Methods that `Replica` also has are documented there."""

    def __init__(self, storage: Storage[Any]) -> None:
        self._storage = storage
        self._trust = storage.trust
        self.reset()

    def reset(self) -> None:
        """Forget everything that was read from the storage."""
        self._identity: tuple[bytes | None, ReplicaIdentity] = (None, BLANK)
        """The identity record as last read, and its decoded form."""
        self._learned: tuple[bytes | None, int] = (None, 0)
        """The membership document as last read, and its number."""
        self._certificates: tuple[object, list[CertifiedKey]] = (None, [])
        """The certificate record as last read, and the trusted certificates in it."""

    # -- identity --

    def identity(self) -> ReplicaIdentity:
        """Return the identity. After a deliberate restore of older versions, forget the newer ones that were seen."""
        record = self._read(IDENTITY)
        known, last = self._identity
        if record == known:
            return last
        identity = self._decode_identity(record)
        if identity.incarnation != last.incarnation and identity.incarnation.startswith(RESTORED):
            self._storage.forget_seen()
        self._identity = record, identity
        return identity

    @property
    def last_identity(self) -> ReplicaIdentity:
        """The last result of `identity`."""
        return self._identity[1]

    def peek_identity(self) -> ReplicaIdentity:
        """Return the stored identity without adopting it: the storage may be another replica's."""
        return self._decode_identity(self._read(IDENTITY))

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None) -> bool:
        if not identity.store or not identity.replica:
            raise BadValue("an identity must name a store and a replica")
        self._storage.require()

        def decide(record: bytes | None) -> bytes | None:
            now = self._decode_identity(record)
            if before is not None and now != before:
                return None
            if now.store not in ("", identity.store) or now.replica not in ("", identity.replica):
                raise MixedReplicas(
                    f"{self._storage.where} is replica {now.replica} of store {now.store}, not replica "
                    f"{identity.replica} of store {identity.store}: two stores were mixed up; use the directory or "
                    "pool that belongs here, or an empty one"
                )
            return encode_identity(identity, self._storage.home())

        return self._change(IDENTITY, "write the identity", decide)

    def is_complete(self) -> bool:
        """Return whether the replica is neither blank nor being rebuilt."""
        identity = self.identity()
        return bool(identity.replica) and not identity.rebuilding

    def start_rebuild(self) -> None:
        """Stop counting until a repair that begins after this call has rebuilt the replica."""
        for _ in self._storage.attempts("start a rebuild"):
            now = self.identity()
            rebuilding = replace(now, rebuilding=True, incarnation=uuid.uuid4().hex[:16])
            if not now.store or self.set_identity(rebuilding, now):
                return

    def _decode_identity(self, record: bytes | None) -> ReplicaIdentity:
        if record is None:
            return BLANK
        with self._storage.reading(IDENTITY):
            identity = decode_identity(record, self._storage.home())
        if identity.at_home is False:
            return replace(identity, original=self._storage.original(record))
        return identity

    # -- membership --

    def membership(self) -> bytes | None:
        self._storage.require()
        return self._undamaged(MEMBERSHIP, partial(self._storage.read_record, MEMBERSHIP))

    def left_under_retired_secret(self) -> bool:
        """Return whether the stored membership excludes this replica, and its signer is no longer trusted."""
        try:
            own, document = self.identity().replica, self._read(MEMBERSHIP)
            if not own or document is None or own in SignedMembership.read(document, None).view.where:
                return False
        except (StorageError, ArtifactError):
            return False
        try:
            self._number_in(document)
        except (StorageError, ArtifactError) as error:
            return isinstance(error, UntrustedSigner)
        return False

    def learn(self, document: bytes) -> None:
        self._storage.require()
        view = SignedMembership.read(document, self._trust).view
        if self.membership() == document:
            return  # skip the update, which needs write permission
        identity = self.identity()

        def decide(known: bytes | None) -> bytes | None:
            stores = {identity.store}
            if known is not None:
                with contextlib.suppress(ArtifactError):  # an unreadable document names no store
                    stores.add(SignedMembership.read(known, self._trust).view.store)
            for store in stores - {"", view.store}:
                raise MixedReplicas(
                    f"{self._storage.where} belongs to store {store[:8]}…, but was given the membership of store "
                    f"{view.store[:8]}…: replicas were mixed up; the membership was rejected"
                )
            return document if known is None or view.number > self._number_in(known) else None

        self._change(MEMBERSHIP, "learn the membership", decide)

    def require_membership(self, number: int) -> None:
        """Raise MembershipStale if the replica knows a newer membership than `number`. Also raises StorageError."""
        self._storage.require()
        known = self._number()
        if number < known:
            document = self._read(MEMBERSHIP)
            assert document is not None
            raise MembershipStale(
                f"{self._storage.where} knows membership {known}, but was called under membership {number}; adopt the "
                "newer one",
                number=self._number_in(document),
                document=document,
            )

    def _number(self) -> int:
        """Return the number of the newest membership that was learned, or 0."""
        if (number := self._storage.membership_number()) is not None:
            return number
        document = self._read(MEMBERSHIP)
        return 0 if document is None else self._number_in(document)

    def _number_in(self, document: bytes) -> int:
        """Return a document's number. Raises UntrustedSigner if it is intact but this process distrusts its signer."""
        known, number = self._learned
        if document == known:
            return number
        self.load_certificates()  # its signer may be trusted only through them
        with self._storage.reading(MEMBERSHIP):
            try:
                number = VersionFile.of_bytes(NAME, document, self._trust).info.sequence
            except UntrustedSigner:
                raise
            except ArtifactError as error:
                raise Corrupt(str(error)) from error
        self._learned = document, number
        return number

    # -- ballot --

    def ballot(self) -> bytes | None:
        self._storage.require()
        return self._read(BALLOT)

    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        self._storage.require()
        done = self._change(BALLOT, "cast a ballot", lambda now: after if now == before else None)
        self._storage.require()
        return done

    # -- key certificates --

    def certificates(self) -> list[CertifiedKey]:
        self._storage.require()
        return self.load_certificates()

    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        trusted = {pair for pair in certificates if self._trust.certifies(*pair)}
        if trusted <= set(self.certificates()):
            return

        def decide(record: bytes | None) -> bytes | None:
            return pack_certificates(sorted(trusted.union(self._trusted_in(record)))[:MAX_CERTIFICATES])

        self._change(CERTIFICATES, "store key certificates", decide)
        self._trust.learn(trusted)

    def load_certificates(self) -> list[CertifiedKey]:
        """Like `certificates`, but usable while the storage is still being opened."""
        return self._trusted_in(self._read(CERTIFICATES))

    def _trusted_in(self, record: bytes | None) -> list[CertifiedKey]:
        """Add the record's certificates to the trust set, and return those that it accepts.

        The result is the same list object for as long as the record and the trusted authorities are unchanged.
        """
        record = record or b""
        basis = record, self._trust.authorities
        if basis != self._certificates[0]:
            found = unpack_certificates(record)
            self._trust.learn(found)
            self._certificates = basis, sorted(pair for pair in found if pair in self._trust.learned)
        return self._certificates[1]

    # -- reading and writing --

    def _read(self, record: str) -> bytes | None:
        """Return the content of a record. Raises StorageError if it is damaged."""
        try:
            return self._storage.read_record(record)
        except Corrupt as error:
            raise self._storage.damaged(record, error) from error

    def _undamaged(self, record: str, read: ReadRecord) -> bytes | None:
        """Return the content of a record. A damaged membership counts as missing, so that the next one replaces it."""
        try:
            with self._storage.reading(record):
                found = read()
            if record == MEMBERSHIP and found is not None:
                self._number_in(found)
            return found
        except StorageError as error:
            if record != MEMBERSHIP or error.reason != DAMAGED:
                raise
            return None

    def _change(self, record: str, action: str, decide: Callable[[bytes | None], bytes | None]) -> bool:
        """Replace a record with what `decide` returns for its current content. Return False if that was None."""
        accepted = False

        def update(read: ReadRecord) -> bytes | None:
            nonlocal accepted
            now = self._undamaged(record, read)
            after = decide(now)
            accepted = after is not None
            return None if after == now else after

        self._storage.update_record(record, action, update)
        return accepted
