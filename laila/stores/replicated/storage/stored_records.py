"""The records of a replica with a storage of its own: stamp, membership, ballot, key certificates.

- A record is replaced atomically, and durably, after a decision on its present content.
- A damaged record is an error and never counts as missing: a replica that lost its promises must not continue as if it
  had made none. Only a damaged membership is replaced by the next one that is learned.
"""

from __future__ import annotations

import contextlib
import os
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator
from typing import Any

from laila.artifacts import TrustSet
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
from laila.stores.replicated.model.replica import RESTORED, Replica, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.storage.clones import decode_identity, encode_identity
from laila.stores.replicated.storage.known_names import KnownNames

IDENTITY, MEMBERSHIP, BALLOT, CERTIFICATES = "stamp", "membership", "ballot", "vouchers"
MAX_ATTEMPTS = 1000
"""Maximum attempts at a change that loses against changes by other programs."""
BLANK = ReplicaIdentity()
_DAMAGED = "EBADMSG"


class StoredRecords(Replica):
    """The part of a replica that keeps its records, over the storage calls at the end of this class."""

    def __init__(self, where: str, trust: TrustSet) -> None:
        self.where = where
        self._trust = trust
        self._reset()

    def _reset(self) -> None:
        """Forget all that was read from the storage."""
        self._last_identity: tuple[bytes | None, ReplicaIdentity] = (None, BLANK)
        """The record of the stamp as read last, and the stamp in it."""
        self._learned: tuple[bytes | None, int] = (None, 0)
        """The membership document as read last, and its number."""
        self._certificates: tuple[bytes, list[CertifiedKey]] = (b"", [])
        """The key certificates as read last, and those of them that are trusted."""
        self._names = KnownNames[Any](self.where)

    # -- identity and membership --

    def identity(self) -> ReplicaIdentity:
        self._require()
        return self._identity()

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        if not identity.store or not identity.replica:
            raise BadValue("a stamp names a store and a replica")
        self._require()

        def decide(record: bytes | None) -> bytes | None:
            now = self._identity_in(record)
            if before is not None and now != before:
                return None
            if (now.store or identity.store, now.replica or identity.replica) != (
                identity.store,
                identity.replica,
            ):
                raise MixedReplicas(
                    f"{self.where} is replica {now.replica} of store {now.store}, not replica {identity.replica} of "
                    f"store {identity.store}: two stores were mixed up; give the directory or pool that belongs here, "
                    "or an empty one"
                )
            return encode_identity(identity, self._home())

        return self._change(IDENTITY, "mark it", decide)

    def membership(self) -> bytes | None:
        self._require()
        return self._undamaged(MEMBERSHIP, lambda: self._read(MEMBERSHIP))

    def learn(self, document: bytes) -> None:
        self._require()
        view = SignedMembership.read(document, self._trust).view
        if self.membership() == document:
            return  # without a change, which needs write permission
        identity = self._identity()

        def decide(known: bytes | None) -> bytes | None:
            stores = {identity.store}
            if known is not None:
                with contextlib.suppress(ArtifactError):  # an unreadable document names no store
                    stores.add(SignedMembership.read(known, self._trust).view.store)
            for store in stores - {"", view.store}:
                raise MixedReplicas(
                    f"{self.where} belongs to store {store[:8]}…, and was given the membership of store "
                    f"{view.store[:8]}…: replicas were mixed up; nothing of it was taken over"
                )
            return document if known is None or view.number > self._number_in(known) else None

        self._change(MEMBERSHIP, "learn the membership", decide)

    def ballot(self) -> bytes | None:
        self._require()
        return self._record(BALLOT)

    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        self._require()
        done = self._change(BALLOT, "cast a ballot", lambda now: after if now == before else None)
        self._require()
        return done

    # -- key certificates --

    def certificates(self) -> list[CertifiedKey]:
        self._require()
        return self._certified(self._record(CERTIFICATES))

    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        trusted = {pair for pair in certificates if self._trust.certifies(*pair)}
        if trusted <= set(self.certificates()):
            return

        def decide(record: bytes | None) -> bytes | None:
            return pack_certificates(sorted(trusted.union(self._certified(record)))[:MAX_CERTIFICATES])

        self._change(CERTIFICATES, "keep key certificates", decide)
        self._trust.learn(trusted)

    # -- records --

    def _record(self, record: str) -> bytes | None:
        """Return the content of a record. Raises StorageError when it is damaged."""
        try:
            return self._read(record)
        except Corrupt as error:
            raise self._damaged(record, error) from error

    def _undamaged(self, record: str, read: Callable[[], bytes | None]) -> bytes | None:
        """Return the content of a record. A damaged membership counts as missing: the next one replaces it."""
        try:
            with self._readable(record):
                found = read()
            if record == MEMBERSHIP and found is not None:
                self._number_in(found)
            return found
        except StorageError as error:
            if record != MEMBERSHIP or error.reason != _DAMAGED:
                raise
            return None

    @contextlib.contextmanager
    def _readable(self, record: str) -> Iterator[None]:
        """Turn Corrupt into StorageError."""
        try:
            yield
        except Corrupt as error:
            raise self._damaged(record, error) from error

    def _damaged(self, record: str, error: Corrupt) -> StorageError:
        advice = (
            f"remove {self._location(record)}: the artifacts stay, and the other replicas restore the rest"
        )
        if record == MEMBERSHIP:
            advice = "let the replica learn it again"
        return StorageError(f"the {record} of {self.where} is damaged ({error}); {advice}", reason=_DAMAGED)

    def _identity(self) -> ReplicaIdentity:
        """Return the stamp. After older versions were restored on purpose, forget the newer ones that were seen."""
        record = self._record(IDENTITY)
        known, last = self._last_identity
        if record == known:
            return last
        identity = self._identity_in(record)
        if identity.incarnation != last.incarnation and identity.incarnation.startswith(RESTORED):
            self._names.forget_seen()
        self._last_identity = record, identity
        return identity

    def _identity_in(self, record: bytes | None) -> ReplicaIdentity:
        with self._readable(IDENTITY):
            return BLANK if record is None else decode_identity(record, self._home())

    def _number(self) -> int:
        """Return the number of the newest membership that was learned; 0 when there is none."""
        document = self._record(MEMBERSHIP)
        return 0 if document is None else self._number_in(document)

    def _number_in(self, document: bytes) -> int:
        """Raises UntrustedSigner: the document is intact, but this process does not trust its signer."""
        known, number = self._learned
        if document == known:
            return number
        self._certified(self._record(CERTIFICATES))  # the trust in its signer may depend on them
        with self._readable(MEMBERSHIP):
            try:
                number = VersionFile.of_bytes(NAME, document, self._trust).info.sequence
            except UntrustedSigner:
                raise
            except ArtifactError as error:
                raise Corrupt(str(error)) from error
        self._learned = document, number
        return number

    def _certified(self, record: bytes | None) -> list[CertifiedKey]:
        """Return the trusted key certificates in the record, which the trust set learns: the same list while it is
        unchanged.
        """
        record = record or b""
        if record != self._certificates[0]:
            found = unpack_certificates(record)
            self._trust.learn(found)
            self._certificates = record, sorted(pair for pair in found if pair in self._trust.learned)
        return self._certificates[1]

    # -- parts --

    @contextlib.contextmanager
    def _member(self, number: int) -> Iterator[None]:
        """Run a call. Raises MembershipStale, before or after it, when the replica knows a newer membership."""
        self._require_member(number)
        yield
        self._require_member(number)

    def _require_member(self, number: int) -> None:
        self._require()
        known = self._number()
        if number < known:
            document = self._record(MEMBERSHIP)
            assert document is not None
            raise MembershipStale(
                f"{self.where} knows membership {known}, and was asked under {number}; take over the newer one",
                number=self._number_in(document),
                document=document,
            )

    def _tries(self, action: str) -> Iterator[int]:
        yield from range(MAX_ATTEMPTS)
        raise StorageError(
            f"cannot {action} in {self.where}: others change it all the time; try again", reason="EAGAIN"
        )

    # -- storage --

    def _require(self) -> None:
        """Raise StorageError unless the storage is the one that was opened."""
        if self._closed:
            raise StorageError(f"the replica {self.where} was closed; open it again", reason="EBADF")

    @abstractmethod
    def _home(self) -> str | os.PathLike[str]:
        """Return the file or directory of the storage, for the stamp; "" when it has none."""

    @abstractmethod
    def _location(self, record: str) -> str:
        """Return the file or the key of a record, for messages."""

    @abstractmethod
    def _read(self, record: str) -> bytes | None:
        """Return the content of a record, None when there is none. Raises Corrupt."""

    @abstractmethod
    def _change(self, record: str, action: str, decide: Callable[[bytes | None], bytes | None]) -> bool:
        """Replace a record, atomically and durably, by what `decide` returns for its present content (`_undamaged`).
        Return whether that was something. `decide` may be called several times.
        """
