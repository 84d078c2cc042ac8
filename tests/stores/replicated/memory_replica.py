"""A replica that keeps its identity, membership and vote in memory, and no versions; it may fail and hang on demand."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NoReturn

from laila.artifacts import Artifact, TrustSet
from laila.artifacts.trust import CertifiedKey
from laila.errors import MixedReplicas, StorageError
from laila.stores.replicated.model.replica import Health, Listing, MerkleNode, Replica, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo


class Disk:
    """What several programs' replicas of one place share. `away`: calls fail."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.away = False
        self.learned: list[bytes] = []
        """All documents that it ever took."""
        self.wipe()

    def copy(self) -> Disk:
        other = Disk()
        with self.mutex:
            other.identity, other.document, other.ballot = self.identity, self.document, self.ballot
            other.learned, other.marks = list(self.learned), dict(self.marks)
        return other

    def wipe(self) -> None:
        """Exchange it for an empty one."""
        self.identity = ReplicaIdentity()
        self.document: bytes | None = None
        self.ballot: bytes | None = None
        self.marks: dict[str, Suspect] = {}


class MemoryReplica(Replica):
    """`before(what)` is called first, in the caller's thread."""

    def __init__(self, where: str, trust: TrustSet | None = None, disk: Disk | None = None) -> None:
        self.where = where
        self.disk = disk or Disk()
        self.closed = False
        self._trust = trust

    def before(self, what: str) -> None:
        """For tests: `replica.before = …`."""

    def _enter(self, what: str) -> None:
        self.before(what)
        if self.disk.away:
            raise StorageError(f"{self.where} is not there", reason="ENOENT")

    def identity(self) -> ReplicaIdentity:
        self._enter("identity")
        return self.disk.identity

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        self._enter("set_identity")
        with self.disk.mutex:
            known = self.disk.identity
            if before is not None and known != before:
                return False
            if known.store and (known.store, known.replica) != (identity.store, identity.replica):
                raise MixedReplicas(f"{self.where} is replica {known.replica} of store {known.store}")
            self.disk.identity = identity
            return True

    def certificates(self) -> list[CertifiedKey]:
        return []

    def certify(self, certificates: Collection[CertifiedKey]) -> None: ...

    def membership(self) -> bytes | None:
        self._enter("membership")
        return self.disk.document

    def learn(self, document: bytes) -> None:
        self._enter("learn")
        new = Artifact.from_bytes(document, trust=self._trust, path=self.where)
        with self.disk.mutex:
            if self.disk.document is None or Artifact.from_bytes(self.disk.document).sequence < new.sequence:
                self.disk.document = document
                self.disk.learned.append(document)

    def ballot(self) -> bytes | None:
        self._enter("ballot")
        return self.disk.ballot

    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        self._enter("swap_ballot")
        with self.disk.mutex:
            same = self.disk.ballot == before
            if same:
                self.disk.ballot = after
            return same

    def close(self) -> None:
        self.closed = True

    # -- versions are no concern of memberships --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        self._none()

    def fetch(self, name: str, number: int) -> VersionFile | None:
        self._none()

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        self._none()

    def promise(self, ballots: Mapping[str, int], number: int) -> NoReturn:
        self._none()

    def promises(self, after: str, limit: int) -> NoReturn:
        self._none()

    def adopt_promises(self, ballots: Mapping[str, int]) -> None:
        self._none()

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        self._none()

    def names(self, number: int) -> Listing:
        self._none()

    def check(self, name: str, number: int) -> Health:
        self._enter("check")
        return Health(self.disk.marks.get(name), False)

    def mark_suspect(self, name: str, reason: str) -> None:
        self._enter("mark_suspect")
        self.disk.marks[name] = Suspect(reason, name)

    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        self.disk.marks.pop(name, None)

    def scrub(self) -> Iterator[tuple[str, Health]]:
        self._none()

    def _none(self) -> NoReturn:
        raise StorageError("this one keeps no versions")
