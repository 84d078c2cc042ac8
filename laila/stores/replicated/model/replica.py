"""The interface of a replica: it durably keeps the newest version of each name, and accepts only newer ones.

There are three kinds: a directory, a pool, and a replica of either kind that a peer serves. One conformance suite
(tests/stores/replicated/replica_conformance.py) tests all of them.

Rules
- A version is accepted only if its tag is greater than that of the current version, live or tombstone. This is atomic,
  even with other writers to the same replica. An acknowledged version is on disk.
- A version is accepted only if it is complete, belongs to that name and, for an artifact, has a trusted signature.
- In the answers of `stat`, `fetch`, `put` and `promise`, `preempted` says whether the version lacks the replica's vote.
- A replica that lost its version of a name (damaged, replaced with an older one, accidentally deleted) answers Suspect
  until it gets the newest version again. It never claims that it had none. Each loss has its own mark.
- A blank replica (one without an identity) and one that is being rebuilt answer Suspect for every name in `stat`,
  because their versions do not count yet. Both accept versions, so that they can be filled. `branches` returns the
  versions that they have.
- Calls carry the number of the membership under which they are made. A call with an older number than the replica's
  raises MembershipStale, even if the number became outdated during the call.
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
from laila.pooling.subscriptions import Subscriptions
from laila.stores.replicated.model.ballots import Grant
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo

T = TypeVar("T")
U = TypeVar("U")

MAX_BATCH = 64
"""The maximum number of copies in one `put_many`."""
MAX_BATCHED_SIZE = CHUNK // MAX_BATCH
"""The maximum size of a copy that is put in a batch with others."""
PARALLEL = 8
"""The maximum number of parallel calls from one process to one replica, and of parallel puts in one `put_many`."""
ANY = 1 << 62
"""A membership number that is never too old."""
RESTORED = "restored-"
"""The prefix of the incarnation after a deliberate restore of older versions (`ReplicatedStore.restored`)."""


@dataclass(frozen=True, slots=True)
class ReplicaIdentity:
    """The store to which a replica belongs, and its id there. Both are empty strings for a blank replica."""

    store: str = ""
    replica: str = ""
    rebuilding: bool = False
    """Whether it is new or has lost everything: it accepts versions, but its answers about names do not count yet."""
    incarnation: str = ""
    """A random string that is new for each rebuild, so that the rebuild of one disk never counts for another."""
    at_home: bool | None = field(default=None, compare=False)
    """Whether the identity was written where it is now (clones.py).

    False means that the replica was copied, or moved to another disk. None means that it is unknown.
    """
    original: str = field(default="", compare=False)
    """For a copied pool, the path where the identity was written, if something still exists there."""


@dataclass(frozen=True, slots=True)
class MerkleNode:
    """A part of the Merkle tree: all names whose SHA-256 begins with a prefix of hex digits.

    `digest` (16 bytes) covers the names and tags, so equal parts have equal digests. A large part has the digests of
    its 256 `branches` (16 bytes each, concatenated in the order of the next two digits). A small part has `entries`
    instead.
    """

    prefix: str
    digest: bytes
    count: int
    branches: bytes = b""
    entries: tuple[tuple[str, Found], ...] = ()


@dataclass(frozen=True, slots=True)
class Listing:
    """The names in a replica, sorted. No name is in both lists, and names with a tombstone are in neither."""

    live: list[str]
    suspect: list[str]
    """Names for which the replica answers Suspect."""

    @classmethod
    def of(cls, found: Mapping[str, Found]) -> Listing:
        """List the names that have these states."""
        live = [name for name, state in found.items() if isinstance(state, VersionInfo) and not state.gone]
        return cls(sorted(live), sorted(name for name, state in found.items() if isinstance(state, Suspect)))


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a replica verifying its own bytes of one name."""

    found: Found
    valid: bool
    """Whether every byte was read, and the signature is trusted."""
    error: str = ""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """What a node tells a peer that wants to stop (laila/node/stopping.py)."""

    intent: str = "staying"
    problem: str = ""
    """Why it cannot cover for that peer."""


@dataclass(slots=True)
class PendingRequest(Generic[T]):
    """A call that has been sent to a node. Once `future` is done, `result` returns or raises without blocking.

    The caller must wait for the future, or detach it.
    """

    future: CallFuture
    result: Callable[[], T]

    def then(self, step: Callable[[T], U]) -> PendingRequest[U]:
        """Return the same call, with `step` applied to its answer."""
        return PendingRequest(self.future, lambda: step(self.result()))


def next_scrub_results(
    results: Iterator[tuple[str, Health]], limit: int, seconds: float, clock: Clock
) -> tuple[list[tuple[str, Health]], bool]:
    """Return the next results of a scrub, and whether they were the last. Stops after `limit` results or `seconds`."""
    end = clock.now() + seconds
    found = []
    for result in results:
        found.append(result)
        if len(found) == limit or clock.now() >= end:
            return found, False
    return found, True


class Replica(ABC):
    """One replica. Thread-safe. `where` is its location: a path, `laila://NODE/STORE` or `pool:NICKNAME`.

    An operation that cannot be carried out raises StorageError, LinkError, DeadlineExceeded or Denied. Those that take
    a membership `number` also raise MembershipStale.
    """

    where: str
    remote: bool = False
    """Whether its bytes travel over a network."""
    member_id = ""
    """The member that it is being used as, or "". A remote replica refuses answers from any other member."""
    makes_promises: bool | None = True
    """Whether it supports ballots and entries. For a node, this is None until it has answered."""
    _closed = False

    # -- identity and membership --

    @abstractmethod
    def identity(self) -> ReplicaIdentity:
        """Return the replica's identity. It is blank if the replica is new, or its disk was replaced."""

    def prepare(self) -> None:  # noqa: B027  most places are there
        """Create whatever is missing, such as the directory, for a new store or a new member. Raises StorageError.

        No other method does this, because in an existing store a missing directory may be an unmounted disk.
        """

    @abstractmethod
    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        """Write the identity of a blank replica, or update it at the end of a rebuild. Return whether it was written.

        With `before`, it is written only if that is exactly the current identity. Raises MixedReplicas if this is a
        different replica.
        """

    @abstractmethod
    def membership(self) -> bytes | None:
        """Return the newest membership document that the replica has learned. It is a signed artifact."""

    @abstractmethod
    def learn(self, document: bytes) -> None:
        """Store a membership document if it is newer and its signature is trusted.

        Raises MixedReplicas if it belongs to a different store than the identity or the known document.
        """

    @abstractmethod
    def ballot(self) -> bytes | None:
        """Return the state of the Paxos acceptor, as opaque bytes."""

    @abstractmethod
    def swap_ballot(self, before: bytes | None, after: bytes) -> bool:
        """Durably replace the acceptor's state if it is still `before`. Return whether it was replaced."""

    def advertised_address(self) -> str:
        """Return the HOST:PORT that its node advertised when it was last called, or "". Does not block."""
        return ""

    def unreachable_members(self, timeout: float) -> dict[str, str]:
        """Have its node call the other nodes of the store.

        Returns a reason, by member id, for each one that it cannot reach within `timeout` seconds. The result is empty
        for a replica that no node serves.
        """
        return {}

    def node_report(self, clients: Sequence[str]) -> NodeReport:
        """Ask its node whether it will stay, and can serve the peers with these ids. Without a node, it will."""
        return NodeReport()

    # -- key certificates --

    @abstractmethod
    def certificates(self) -> list[CertifiedKey]:
        """Return the stored key certificates that its trust set accepts, sorted, and add them to the trust set."""

    @abstractmethod
    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        """Durably add these key certificates, except for those that its trust set does not accept."""

    # -- versions --

    @abstractmethod
    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        """Return the state of each name. This is cheap: only the heads of files are read."""

    @abstractmethod
    def fetch(self, name: str, number: int) -> VersionFile | None:
        """Return the newest version or tombstone, or None if there never was one. The caller closes it.

        Only its digest is certain to have been verified, so a reader calls `require`. Raises ArtifactError if the
        version is damaged, and moves it to quarantine.
        """

    def look_up(self, names: Sequence[str], number: int) -> list[VersionFile | Found]:
        """Like `stat` for up to `MAX_BATCH` names, but return the copy of each version up to `MAX_BATCHED_SIZE`."""
        return [
            self.fetch(name, number)
            if isinstance(found, VersionInfo) and found.size <= MAX_BATCHED_SIZE
            else found
            for name, found in zip(names, self.stat(names, number), strict=True)
        ]

    def receive(self, name: str, size: int) -> IncomingVersion:
        """Return a buffer for a large copy that will be received in pieces and then put here."""
        return IncomingVersion(name, size)

    @abstractmethod
    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        """Store a version if it is newer than the current one. Return the version that is durably stored afterwards.

        Raises ArtifactError for an invalid version.
        """

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        """Like `put`, for one copy of any size, or up to `MAX_BATCH` copies of at most `MAX_BATCHED_SIZE` bytes.

        After an error, any of them may have been stored.
        """
        found: dict[VersionFile, VersionInfo] = {}
        jobs = [lambda copy=copy: found.setdefault(copy, self.put(copy, number)) for copy in copies]
        in_parallel(operator.call, jobs, max_threads=PARALLEL, name="laila-replica-put", fail_fast=True)
        return [found[copy] for copy in copies]

    def begin_stat(self, names: Sequence[str], number: int) -> PendingRequest[list[Found]] | None:
        """Send a `stat` if that is possible without blocking, and return None otherwise.

        This fast path saves two thread switches per call. docs/internals/decisions.md has the measurement.
        """
        return None

    def begin_look_up(
        self, names: Sequence[str], number: int
    ) -> PendingRequest[list[VersionFile | Found]] | None:
        """Send a `look_up` if that is possible without blocking, and return None otherwise."""
        return None

    def begin_put(
        self, copies: Sequence[VersionFile], number: int
    ) -> PendingRequest[list[VersionInfo]] | None:
        """Send a `put_many` if that is possible without blocking, and return None otherwise."""
        return None

    # -- waiting for versions --

    @property
    def subscriptions(self) -> Subscriptions:
        """The subscribers of names, which a replica in this process notifies after each of its puts."""
        found: Subscriptions | None = vars(self).get("_subscriptions")
        return found or vars(self).setdefault("_subscriptions", Subscriptions())

    def begin_wait(
        self, known: Mapping[str, Found], number: int
    ) -> PendingRequest[list[Found] | None] | None:
        """Send a `stat` that a node holds back while the names have these states; None if there is no node to ask.

        The answer is None if the request was held. The caller then asks again.
        """
        return None

    # -- promises (ballots.py) --

    @abstractmethod
    def promise(self, ballots: Mapping[str, int], number: int) -> list[Grant]:
        """Answer a Paxos prepare request for each of up to `MAX_BATCH` names. A granted ballot is on disk."""

    def begin_promise(self, ballots: Mapping[str, int], number: int) -> PendingRequest[list[Grant]] | None:
        """Send a `promise` if that is possible without blocking, and return None otherwise."""
        return None

    @abstractmethod
    def promises(self, after: str, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` names that sort after `after`, in order, each with its promised ballot."""

    @abstractmethod
    def adopt_promises(self, ballots: Mapping[str, int]) -> None:
        """Durably take over the promises of other replicas, before this one votes in their place."""

    # -- repair and verification --

    @abstractmethod
    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        """Return parts of the Merkle tree. The prefix `""` is the root."""

    @abstractmethod
    def names(self, number: int) -> Listing:
        """Return all names. A blank or rebuilding replica lists them too, and the caller must ignore its answer."""

    def count_names(self) -> tuple[int, int]:
        """Return the numbers of live and of suspect names. They may be inexact while names are being written."""
        listing = self.names(ANY)
        return len(listing.live), len(listing.suspect)

    @abstractmethod
    def check(self, name: str, number: int) -> Health:
        """Read and verify every byte of a name now."""

    @abstractmethod
    def mark_suspect(self, name: str, reason: str) -> None:
        """Move the version of a name to quarantine, and answer Suspect until a good version arrives."""

    @abstractmethod
    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        """Clear this suspect mark if the stored version is at least `tag`. The mark of a later loss is kept.

        `tag` is the newest version on a quorum of the other replicas, read after this one answered Suspect, or None if
        they have nothing.
        """

    @abstractmethod
    def scrub(self) -> Iterator[tuple[str, Health]]:
        """Run `check` for each name, and move damaged versions to quarantine."""

    def quarantined(self) -> list[str]:
        """Return the names with files in quarantine, and the file names of the logs and tables there, sorted."""
        return []

    def only_in_log(self) -> list[str]:
        """Return the names whose newest version is in the write-ahead log and not yet in their file, sorted.

        This does not wait for a disk, and works after `close`. Versions logged by another running process are omitted.
        """
        return []

    def close(self) -> None:
        """Refuse further calls, and release files. Idempotent."""
        self._closed = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.where!r}{' closed' if self._closed else ''}>"

    def borrowed(self) -> Replica:
        """Return a proxy of this replica for a second user. Closing the proxy does nothing."""
        return cast(Replica, _Borrowed(self))


@Replica.register
class _Borrowed:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica, name)

    def close(self) -> None:
        """The owner closes it."""
