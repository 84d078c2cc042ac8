"""The interface of a replica: it keeps the newest version of each name, durably, and takes only newer ones.

There are three kinds: a directory, a pool, and a replica of either kind that a peer serves. The first two share
stored_replica.py. One conformance suite (tests/stores/replicated/replica_conformance.py) tests all of them.

Rules
- A version is taken only when its tag is greater than that of the present version, live or tombstone. This is atomic,
  also with other writers to the same replica. An acknowledged version is on disk.
- A version is taken only when it is complete, has a trusted signature, and belongs to that name.
- A replica that lost its version of a name (damaged, replaced by an older one, deleted by accident) answers Suspect
  until it gets the newest version again. It never answers that it had none. Each loss has its own mark.
- A blank replica (no stamp) and one that is being rebuilt answer Suspect for every name in `stat`, whatever they
  have, because their versions do not count yet. Both take versions, so that they can be filled. `branches` returns
  the versions that they have.
- Calls carry the number of the membership under which they are made. A call with an older number than the replica's
  raises MembershipStale, also when the number became outdated during the call.
"""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, cast

from laila.artifacts.trust import CertifiedKey
from laila.common.clock import Clock
from laila.common.concurrency import in_parallel
from laila.peering.call_future import CallFuture
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo

T = TypeVar("T")
U = TypeVar("U")

MAX_BATCH = 64
"""Maximum copies in one `put_many`."""
MAX_BATCHED_SIZE = CHUNK // MAX_BATCH
"""Maximum bytes of a copy that is put together with others."""
PARALLEL = 8
"""Maximum parallel calls of one program to one replica, and parallel puts in one `put_many`."""
ANY = 1 << 62
"""A membership number that is never too old."""
RESTORED = "restored-"
"""The beginning of an incarnation that says: older versions were put back on purpose (`ReplicatedStore.restored`)."""


@dataclass(frozen=True, slots=True)
class ReplicaIdentity:
    """The stamp: the store to which a replica belongs, and its id there. Empty texts: it is blank."""

    store: str = ""
    replica: str = ""
    rebuilding: bool = False
    """It lost everything, or is new: it takes versions, but its answers about names do not count yet."""
    incarnation: str = ""
    """A random text, new for each rebuild: the rebuild of one disk never counts for another one."""
    at_home: bool | None = field(default=None, compare=False)
    """Whether it was written where it is now (clones.py). False: the replica was copied, or moved to another
    disk. None: not known.
    """
    original: str = field(default="", compare=False)
    """For a pool that was copied: the path where the stamp was written, if a file or directory is there."""


@dataclass(frozen=True, slots=True)
class MerkleNode:
    """A part of the digest tree: all names whose SHA-256 begins with a prefix of hex digits.

    `digest` (16 bytes) covers names and tags; equal parts have equal digests. A small part has its `entries` instead
    of the digests of its 256 `branches` (16 bytes each, joined; ordered by the next two digits).
    """

    prefix: str
    digest: bytes
    count: int
    branches: bytes = b""
    entries: tuple[tuple[str, Found], ...] = ()


@dataclass(frozen=True, slots=True)
class Listing:
    """All names that a replica has, sorted; no name is in both lists. Names with a tombstone are in neither."""

    live: list[str]
    suspect: list[str]
    """Names for which the replica answers Suspect."""

    @classmethod
    def of(cls, found: Mapping[str, Found]) -> Listing:
        """List the names that have these states."""
        live = [name for name, one in found.items() if isinstance(one, VersionInfo) and not one.gone]
        return cls(sorted(live), sorted(name for name, one in found.items() if isinstance(one, Suspect)))


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a replica's own check of the bytes of one name."""

    found: Found
    valid: bool
    """Every byte was read, and the signature is trusted."""
    error: str = ""


@dataclass(slots=True)
class PendingCall(Generic[T]):
    """A call that is on its way to a node. When `future` is done, `result` returns the answer or raises, at once.

    The caller waits for the future, or detaches it.
    """

    future: CallFuture
    result: Callable[[], T]

    def then(self, step: Callable[[T], U]) -> PendingCall[U]:
        """Return the same call, whose answer goes through `step`."""
        return PendingCall(self.future, lambda: step(self.result()))


def next_scrub_results(
    results: Iterator[tuple[str, Health]], limit: int, seconds: float, clock: Clock
) -> tuple[list[tuple[str, Health]], bool]:
    """Return the next results of a scrub, and whether those were the last. Stops after `limit`, or after `seconds`."""
    end = clock.now() + seconds
    found = []
    for one in results:
        found.append(one)
        if len(found) == limit or clock.now() >= end:
            return found, False
    return found, True


class Replica(ABC):
    """One replica. Safe under threads. `where` names it: a path, `laila://NODE/STORE`, `pool:NICKNAME`.

    Every operation raises StorageError, LinkError, DeadlineExceeded or Denied when it cannot be done, and those that
    take `number` (of the membership) MembershipStale.
    """

    where: str
    remote: bool = False
    """Whether its bytes travel over a network."""
    member_id = ""
    """The member that it is in use as; "" before that. A node refuses to let another member answer in its place."""
    _closed = False

    # -- identity and membership --

    @abstractmethod
    def identity(self) -> ReplicaIdentity:
        """Return its identity; a blank one for a new replica, or one whose disk was exchanged."""

    def prepare(self) -> None:  # noqa: B027  most places are there
        """Create what is missing, such as the directory, for a new store or a new member. Raises StorageError.

        No other method creates it: in an existing store, a missing directory may be a disk that is not mounted.
        """

    @abstractmethod
    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        """Write the stamp: the identity of a blank replica, or the end of a rebuild. With `before`, only if that is
        exactly the present stamp. Return whether it was written. Raises MixedReplicas when it is another replica.
        """

    @abstractmethod
    def membership(self) -> bytes | None:
        """Return the newest membership document that it learned: a signed artifact."""

    @abstractmethod
    def learn(self, document: bytes) -> None:
        """Store a membership document if it is newer and its signature is trusted. Raises MixedReplicas when the
        document belongs to another store than the stamp or the known document.
        """

    @abstractmethod
    def ballot(self) -> bytes | None:
        """Return the acceptor's state for paxos.py: any bytes."""

    @abstractmethod
    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        """Replace the acceptor's state, durably, if it still is `before`. Return whether it was."""

    def advertised_address(self) -> str:
        """Return the HOST:PORT that its node advertised when it was last called; "" if there is none. Does not wait."""
        return ""

    def unreachable_members(self, timeout: float) -> dict[str, str]:
        """Let its node call the other nodes of the store. Return why those that it cannot reach within `timeout`
        seconds failed, by member id. Empty for a replica that no node serves.
        """
        return {}

    # -- key certificates --

    @abstractmethod
    def certificates(self) -> list[CertifiedKey]:
        """Return the stored key certificates that its trust set accepts, sorted. The trust set learns them."""

    @abstractmethod
    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        """Add these key certificates, durably; those that its trust set does not accept are left out."""

    # -- versions --

    @abstractmethod
    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        """Return the state of each name. This is cheap: only the heads of files are read."""

    @abstractmethod
    def fetch(self, name: str, number: int) -> VersionFile | None:
        """Return its newest version, or tombstone; None when it never had one. Close it.

        Its digest at least was verified: a reader calls `require`.
        Raises ArtifactError when the version is damaged; it is moved to quarantine then.
        """

    def receive(self, name: str, size: int) -> IncomingVersion:
        """Return the place for a large copy that is received in pieces and then put here."""
        return IncomingVersion(name, size)

    @abstractmethod
    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        """Store a version if it is newer than the present one. Return the version that is there afterwards, durably.

        Raises ArtifactError for an invalid version.
        """

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        """As `put`, for one copy, or up to `MAX_BATCH` of `MAX_BATCHED_SIZE` bytes. After an error, any may have been
        stored.
        """
        found: dict[VersionFile, VersionInfo] = {}
        jobs = [lambda copy=copy: found.setdefault(copy, self.put(copy, number)) for copy in copies]
        in_parallel(operator.call, jobs, max_threads=PARALLEL, name="laila-replica-put", fail_fast=True)
        return [found[copy] for copy in copies]

    def begin_stat(self, names: Sequence[str], number: int) -> PendingCall[list[Found]] | None:
        """Begin `stat`, if that is possible without any waiting; else return None."""
        return None

    def begin_put(self, copies: Sequence[VersionFile], number: int) -> PendingCall[list[VersionInfo]] | None:
        """Begin `put_many`, if that is possible without any waiting; else return None."""
        return None

    # -- repair and verification --

    @abstractmethod
    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        """Return parts of the digest tree. `""` is all of it."""

    @abstractmethod
    def names(self, number: int) -> Listing:
        """Return all names, also of a blank or rebuilding replica: the caller must ignore those."""

    @abstractmethod
    def check(self, name: str, number: int) -> Health:
        """Read and verify every byte of a name now."""

    @abstractmethod
    def mark_suspect(self, name: str, reason: str) -> None:
        """Move the version of a name to quarantine, and answer Suspect until a good version arrives."""

    @abstractmethod
    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        """Clear this suspect mark if the version here is at least `tag`: the newest on a quorum of the others, read
        after this replica answered Suspect (None: they have nothing). The mark of a later loss stays.
        """

    @abstractmethod
    def scrub(self) -> Iterator[tuple[str, Health]]:
        """Run `check` for each name; damaged versions are moved to quarantine."""

    def quarantined(self) -> list[str]:
        """Return the names with files in quarantine, and the file names of the log segments there, sorted."""
        return []

    def only_in_log(self) -> list[str]:
        """Return the names whose newest version is in the write-ahead log and not in their file, sorted.

        Does not wait for a disk, and works after `close`. Versions that another running process logged are left out.
        """
        return []

    def close(self) -> None:
        """Refuse further calls, and release files. Idempotent."""
        self._closed = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.where!r}{' closed' if self._closed else ''}>"

    def borrowed(self) -> Replica:
        """Return this replica for a second user, whose `close` does nothing."""
        return cast(Replica, _Borrowed(self))


@Replica.register
class _Borrowed:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica, name)

    def close(self) -> None:
        """The owner closes it."""
