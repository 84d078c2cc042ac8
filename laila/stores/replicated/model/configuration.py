"""The membership of a store: its replicas, the size of their quorums, and the signed document that lists them.

During a change there are two groups of members, the old and the next one, and every operation needs a quorum of both. A
version that was acknowledged under either membership is therefore visible under both.

Each document is a version of the artifact `laila-membership`, and its sequence is the membership number. Number 1 is
created when the store is first opened (bootstrap.py), and each later one by a change (reconfiguration.py). A majority
decides which document gets a number (paxos.py), so no two documents have the same number.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from socket import gethostname
from typing import Any, Self

from laila.artifacts import Artifact, Signer, TrustSet, create_maif
from laila.artifacts.canonical import load_json
from laila.errors import ArtifactCorrupt, BadConfig, BadValue, LailaError, MixedReplicas
from laila.locks.callers import printable_line
from laila.stores.replicated.model.field_types import FLAG, exact, list_of, optional, record, text
from laila.stores.replicated.model.replica import Replica, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile

READ = "read"
WRITE = "write"
PROMISE = "promise"
"""The quorum that grants a ballot. It is both a read and a write quorum, so any two of them overlap."""
NAME = "laila-membership"
"""The artifact name of the document; a store refuses this name for other artifacts."""
MAX_MEMBERS = 99
MAX_DOCUMENT_SIZE = 1 << 20
_MAX_STRING = 4096


@dataclass(frozen=True, slots=True)
class Member:
    """One replica of a store: its id and its location."""

    id: str
    where: str


@dataclass(frozen=True, slots=True)
class Quorums:
    """The quorum sizes; None means a majority. `stale` allows quorums that can lose acknowledged versions."""

    write: int | None = None
    read: int | None = None
    stale: bool = False

    def check(self, count: int) -> None:
        """Raise BadConfig unless every read quorum overlaps every write quorum."""
        for what, number in (("write_quorum", self.write), ("read_quorum", self.read)):
            if number is not None and (type(number) is not int or not 1 <= number <= count):
                raise BadConfig(
                    f"{what} must be an integer from 1 to {count}, the number of replicas, not {number!r}"
                )
        reads, writes = self.of(READ, count), self.of(WRITE, count)
        if reads + writes <= count and not self.stale:
            raise BadConfig(
                f"read_quorum {reads} and write_quorum {writes} of {count} replicas need not overlap, so a read may "
                f"miss an acknowledged write. Make their sum greater than {count}, or pass allow_stale_reads=True to "
                "accept stale reads and the loss of acknowledged versions along with the replicas that have them"
            )

    def of(self, kind: str, count: int) -> int:
        if kind == PROMISE:
            return max(self.of(READ, count), self.of(WRITE, count))
        chosen = self.write if kind == WRITE else self.read
        return count // 2 + 1 if chosen is None else chosen


@dataclass(frozen=True)
class Configuration:
    """One membership of a store. `next` is empty except during a change. `number` increases with each membership."""

    store: str
    number: int
    members: tuple[Member, ...]
    next: tuple[Member, ...] = ()
    quorums: Quorums = field(default_factory=Quorums)

    @property
    def groups(self) -> tuple[tuple[Member, ...], ...]:
        """The groups of members; an operation needs a quorum of each."""
        return (self.members, self.next) if self.next else (self.members,)

    @cached_property
    def all_members(self) -> tuple[Member, ...]:
        """All members of all groups, each once."""
        return tuple({member.id: member for group in self.groups for member in group}.values())

    @cached_property
    def where(self) -> Mapping[str, str]:
        """The location of each member, by id."""
        return {member.id: member.where for member in self}

    @cached_property
    def acceptors(self) -> tuple[frozenset[str], ...]:
        """The ids of the members in each group."""
        return tuple(frozenset(member.id for member in group) for group in self.groups)

    @cached_property
    def overlapping(self) -> bool:
        """Whether every read quorum overlaps every write quorum, which only `allow_stale_reads` can prevent."""
        return all(
            self.quorums.of(READ, size) + self.quorums.of(WRITE, size) > size
            for size in map(len, self.groups)
        )

    def enough(self, kind: str, ids: Collection[str]) -> bool:
        """Return whether these replicas are a quorum of this kind (`READ`, `WRITE` or `PROMISE`)."""
        for group, size in self._quorums[kind]:  # noqa: SIM110  # `all` takes twice as long, 15 times in a save
            if len(group.intersection(ids)) < size:
                return False
        return True

    def has_quorum(self, ids: Collection[str]) -> bool:
        """Return whether these replicas suffice for both reads and writes."""
        return self.enough(PROMISE, ids)

    def beyond_repair(self, lost: Collection[str]) -> bool:
        """Return whether the other replicas cannot determine what these have lost, even if all of them answer.

        They can if they form a read quorum, or if no write can have been acknowledged without one of them.
        """
        if self.enough(READ, self.where.keys() - lost):
            return False
        return any(len(group.intersection(lost)) >= size for group, size in self._quorums[WRITE])

    @cached_property
    def _quorums(self) -> Mapping[str, list[tuple[frozenset[str], int]]]:
        """Each group and the size of its quorum, by kind."""
        return {
            kind: [(group, self.quorums.of(kind, len(group))) for group in self.acceptors]
            for kind in (READ, WRITE, PROMISE)
        }

    def needed(self, kind: str) -> int:
        """Return the minimum size of a quorum."""
        return max(self.quorums.of(kind, len(group)) for group in self.groups)

    def quorum_text(self, kind: str) -> str:
        """Describe the size of a quorum, for error messages."""
        sizes = [self.quorums.of(kind, len(group)) for group in self.groups]
        if not self.next:
            return f"{sizes[0]} are needed"
        old, new = f"{sizes[0]} of the {len(self.members)} old", f"{sizes[1]} of the {len(self.next)} new"
        return f"{old} members and {new} members are needed during the change"

    def __iter__(self) -> Iterator[Member]:
        return iter(self.all_members)


@dataclass(frozen=True, slots=True)
class SignedMembership:
    """A signed membership. `by` names the process that created it, and `change` describes what changed."""

    view: Configuration
    by: str
    change: str
    root: str
    data: bytes

    @classmethod
    def read(cls, data: bytes, trust: TrustSet | None) -> Self:
        """Read a signed document. Without `trust`, the signer is not checked.

        Raises ArtifactError if the signer is not trusted, and ArtifactCorrupt if the data is not a membership.
        """
        if len(data) > MAX_DOCUMENT_SIZE:
            raise _corrupt(f"it has {len(data)} bytes; a membership has at most {MAX_DOCUMENT_SIZE}")
        artifact = Artifact.from_bytes(data, trust=trust, path=NAME)
        version = artifact.version
        items = artifact.get_content_list(decode=False)
        if version is None or version.name != NAME or version.tombstone or len(items) != 1:
            raise _corrupt(f"it is not a version of {NAME!r} with one block")
        try:
            view, by, change = _CONTENT.decode(load_json(str(items[0]["text"]).encode()))
        except (LailaError, ValueError, TypeError, KeyError) as error:
            raise _corrupt(f"its content is not valid: {error}") from error
        if view.number != version.sequence:
            raise _corrupt(f"it is version {version.sequence} but claims to be number {view.number}")
        return cls(view, by, change, artifact.root, bytes(data))


def encode(
    view: Configuration, signer: Signer, trust: TrustSet, *, by: str = "", change: str = "", parent: str = ""
) -> bytes:
    """Return the signed document of a view. `parent` is the Merkle root of the previous document.

    Raises UntrustedSigner if `trust` does not include `signer`, and BadValue or BadConfig for an invalid view.
    """
    fields = {
        "store": view.store,
        "number": view.number,
        "members": _MEMBERS.encode(view.members),
        "next": _MEMBERS.encode(view.next),
        "write_quorum": view.quorums.write,
        "read_quorum": view.quorums.read,
        "allow_stale_reads": view.quorums.stale,
        "by": by
        or printable_line(f"pid {os.getpid()} on {gethostname()[:24]}, key {signer.public_key.hex()[:8]}"),
        "change": change,
    }
    try:
        _CONTENT.decode(fields)
    except LailaError:
        raise
    except ValueError as error:
        raise BadValue(f"this cannot be the membership of a store: {error}") from error
    artifact = create_maif(NAME)
    artifact.add_json(fields, title=change or None)
    artifact.name_as(NAME, sequence=view.number, parent=parent)
    copy = VersionFile.encode(NAME, artifact, signer, trust)
    return bytes(copy.read(0, copy.size))


def verify_identity(
    view: Configuration, id: str, replica: Replica, *, blank: bool = False
) -> ReplicaIdentity:
    """Return the replica's identity if it is this member. With `blank`, a blank replica is accepted too.

    Raises MixedReplicas, and whatever the replica raises.
    """
    identity = replica.identity()
    if not identity.store and not blank:
        raise MixedReplicas(
            f"{replica.where} is blank: it is new, or its disk was replaced or is not mounted; let it be rebuilt, or "
            "replace it"
        )
    if identity.store and (identity.store, identity.replica) != (view.store, id):
        raise MixedReplicas(
            f"{replica.where} is replica {identity.replica[:8]}… of store {identity.store[:8]}…, but replica "
            f"{id[:8]}… of store {view.store[:8]}… was expected: disks or addresses were mixed up; nothing was read "
            "from it or written to it. Put the right replica there, or call replace_replica() for the one that is "
            "gone. If the cluster was restored from a backup, open the store again"
        )
    return identity


def place(where: str) -> str:
    """Normalise a location for comparison. Paths lose `.`, `..` and doubled slashes; URLs only a trailing slash."""
    if "://" in where or where.startswith("pool:"):
        return where.rstrip("/")
    return os.path.normpath(where)


def names(members: Sequence[Member]) -> str:
    """List the locations of members, for a message."""
    return ", ".join(member.where for member in members)


def _checked(
    members: Sequence[Member],
    next: Sequence[Member],
    write_quorum: int | None,
    read_quorum: int | None,
    allow_stale_reads: bool,
    by: str,
    change: str,
    **more: Any,
) -> tuple[Configuration, str, str]:
    """Build the content of a document. Raises ValueError or BadConfig if the values are not a valid membership."""
    if not members:
        raise ValueError("it has no members")
    quorums = Quorums(write_quorum, read_quorum, allow_stale_reads)
    for group in filter(None, (members, next)):
        if len({member.id for member in group}) + len({place(member.where) for member in group}) < 2 * len(
            group
        ):
            raise ValueError("a member or a location appears twice")
        quorums.check(len(group))
    return Configuration(members=tuple(members), next=tuple(next), quorums=quorums, **more), by, change


_ID = exact(str, "an id of 32 hex digits", re.compile(r"[0-9a-f]{32}", re.ASCII).fullmatch)
_PLACE = exact(str, "a location", lambda where: 0 < len(where) <= _MAX_STRING and where.isprintable())
_MEMBERS = list_of(record(Member, id=_ID, where=_PLACE), MAX_MEMBERS)
_COUNT = optional(exact(int, "an integer"))
_CONTENT = record(
    _checked,
    store=_ID,
    number=exact(int, "a membership number", lambda number: 1 <= number < 1 << 62),
    members=_MEMBERS,
    next=_MEMBERS,
    write_quorum=_COUNT,
    read_quorum=_COUNT,
    allow_stale_reads=FLAG,
    by=text(_MAX_STRING),
    change=text(_MAX_STRING),
)


def _corrupt(why: str) -> ArtifactCorrupt:
    return ArtifactCorrupt(f"this is not the membership of a store: {why}", path=NAME)
