"""The Paxos acceptor of each name: which ballot it has promised, and whether its stored version counts as a vote.

Each sequence number of a name is one Paxos decision, and an acceptor keeps only its newest version and one promise for
all of them (RMWPaxos: Skrzypczak, Schintke and Schütt, 2020). register/proposer.py has the other side.

- An acceptor grants each ballot once, so at most one proposer gets a ballot from a quorum. Ballots therefore need no
  proposer id, and a proposer may leave the choice of the number to the acceptors.
- The accept request is the replica's `put`, which stores every newer version whatever has been promised, so that
  repairs need no ballots of their own. That is harmless, because every proposed version is safe at its ballot. But it
  is a vote only if no higher ballot had been promised. Otherwise the replica reports the version as `preempted`.
- The version and the promise are not changed in one atomic step. As in Disk Paxos (Gafni and Lamport, 2003), each
  request writes one of them and then reads the other, so of a concurrent prepare and put, at least one sees the other.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol, TypeVar, cast

from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, first_ballot

F = TypeVar("F", bound=Found)

NEXT = 0
"""In a prepare request: the acceptor chooses the ballot."""
MAX_BALLOT = 1 << 62


class Promise(NamedTuple):
    """The highest ballot that a replica has promised for a name, and the version that it had voted for by then.

    Without that version, the prepare of each write would make its predecessor look preempted to readers.
    """

    ballot: int = 0
    voted_sequence: int = -1
    voted_ballot: int = 0

    def admits(self, info: VersionInfo) -> bool:
        """Return whether a version that was stored before this promise was read counts as a vote."""
        tag = info.tag
        return self.ballot <= tag.ballot or (self.voted_sequence, self.voted_ballot) == tag[:2]


NO_PROMISE = Promise()


class Grant(NamedTuple):
    """The answer to a prepare request: the ballot that was granted, or the one to exceed, and the name's state."""

    granted: bool
    ballot: int
    found: Found


def next_promise(before: Promise, found: Found, wanted: int) -> Promise | None:
    """Return the promise that grants the `wanted` ballot or the `NEXT` one, or None if it is refused."""
    if isinstance(found, Suspect):
        return None
    highest = highest_ballot(before, found)
    ballot = wanted or max(highest + 1, first_ballot(1 if found is None else found.sequence + 1))
    if not highest < ballot < MAX_BALLOT:
        return None
    if found is not None and before.admits(found):
        return Promise(ballot, found.tag.sequence, found.tag.ballot)
    return Promise(ballot, before.voted_sequence, before.voted_ballot)


def highest_ballot(promise: Promise, found: Found) -> int:
    """Return the highest ballot that an acceptor in this state has seen."""
    return max(promise.ballot, found.tag.ballot) if isinstance(found, VersionInfo) else promise.ballot


def adopted(before: Promise, ballot: int) -> Promise:
    """Return the promise after taking over another replica's. A vote in ignorance of that ballot is withdrawn."""
    return before if ballot <= before.voted_ballot else Promise(max(ballot, before.ballot))


def judge(states: Sequence[F], promises: Iterable[Promise]) -> list[F]:
    """Set `preempted` in these states, given the promises that were read after them."""
    return [
        cast(F, replace(found, preempted=True))
        if isinstance(found, VersionInfo) and not promise.admits(found)
        else found
        for found, promise in zip(states, promises, strict=True)
    ]


def later_promise(first: Promise, second: Promise) -> Promise:
    """Return the later of two promises of one replica for one name. In one ballot, a vote can only be withdrawn."""
    if first.ballot == second.ballot:
        return second if second.voted_sequence < first.voted_sequence else first
    return second if second.ballot > first.ballot else first


def voters(tag: Tag, answers: Mapping[str, Found]) -> set[str]:
    """Return the replicas that have voted for this version. It is chosen once they are a write quorum."""
    return {
        id
        for id, found in answers.items()
        if isinstance(found, VersionInfo) and found.tag == tag and not found.preempted
    }


def owned_ballot(
    grants: Mapping[str, Grant], is_quorum: Callable[[Collection[str]], bool]
) -> tuple[int, list[str]]:
    """Return the ballot that a quorum has granted, and the replicas that did; there are none if they disagree."""
    for ballot in {grant.ballot for grant in grants.values()}:
        ids = [id for id, grant in grants.items() if grant.granted and grant.ballot == ballot]
        if is_quorum(ids):
            return ballot, ids
    return 0, []


class PromiseStorage(Protocol):
    """The promises of one replica. A damaged promise is never reported as `NO_PROMISE`. Raises StorageError."""

    def read(self, names: Sequence[str]) -> list[Promise]:
        """Return the current promise of each name, including those that other processes have just made."""

    def update(self, names: Sequence[str], change: Callable[[str, Promise], Promise]) -> None:
        """Durably replace the promise of each of these distinct names, atomically per name across processes.

        `change` may be called several times for a name; the last call counts. It never lowers the ballot. With the
        same ballot it either changes nothing or withdraws the vote.
        """

    def page(self, after: str, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` names that sort after `after`, in order, each with its ballot."""


@dataclass(frozen=True, slots=True)
class NameAcceptor:
    """The acceptor of one replica.

    `stat(names, number)` returns the stored states. `complete()` is false while the replica is blank or being rebuilt,
    and so may lack promises that it has made.
    """

    storage: PromiseStorage
    stat: Callable[[Sequence[str], int], list[Found]]
    complete: Callable[[], bool]

    def promise(self, ballots: Mapping[str, int], number: int) -> list[Grant]:
        """Implement `Replica.promise`."""
        names = list(ballots)
        before = dict(zip(names, self.stat(names, number), strict=True))
        outcomes: dict[str, tuple[bool, Promise]] = {}

        def change(name: str, promise: Promise) -> Promise:
            after = next_promise(promise, before[name], ballots[name])
            outcomes[name] = after is not None, after or promise
            return after or promise

        self.storage.update(names, change)
        grants = []
        for name, found in zip(names, self.stat(names, number), strict=True):
            granted, promise = outcomes[name]
            highest = highest_ballot(promise, found)
            if isinstance(found, VersionInfo) and (found != before[name] or not promise.admits(found)):
                found = replace(found, preempted=True)
            grants.append(Grant(granted and highest == promise.ballot, highest, found))
        return grants

    def adopt(self, ballots: Mapping[str, int]) -> None:
        """Implement `Replica.adopt_promises`."""
        self.storage.update(list(ballots), lambda name, promise: adopted(promise, ballots[name]))

    def judged(self, names: Sequence[str], states: Sequence[F]) -> list[F]:
        """Set `preempted` in the answers of a `stat` that has just returned."""
        return judge(states, self.storage.read(names))

    def judged_copy(self, copy: VersionFile | None) -> VersionFile | None:
        """Set `preempted` in the answer of a `fetch` that has just returned."""
        return None if copy is None else copy.described_by(self.judged([copy.name], [copy.info])[0])

    def judged_puts(self, copies: Sequence[VersionFile], infos: Sequence[VersionInfo]) -> list[VersionInfo]:
        """Set `preempted` in the answers of a `put_many` that has just returned."""
        if not self.complete():
            return [replace(info, preempted=True) for info in infos]
        return self.judged([copy.name for copy in copies], infos)
