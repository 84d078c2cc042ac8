"""What must hold after every step of every member.

That is Raft's safety properties (figure 3.2 of the dissertation), and laila's own: a value that a member counts has its
digest, and a member is ready only if it is a voter that has caught up and has a disk that responds.
"""

from __future__ import annotations

import os
from bisect import bisect
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from blake3 import blake3

from laila.replication.member.host import Host
from laila.replication.member.member import Member
from laila.replication.member.status import state_of
from laila.replication.protocol import Deliver, OpenSnapshot, Request
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import (
    AppendRequest,
    AppendResponse,
    LogEntry,
    Message,
    VoteRequest,
    VoteResponse,
)
from laila.replication.states import OK

if TYPE_CHECKING:
    from tests.replication.simulated_disk import SimulatedDisk

STALE = 12.0
"""The age in seconds of a committed entry that no ready member may lack. It may not have heard of newer ones."""
STALE_AT_START = 3.0
"""The same, before the member's start. Its first news may have been on the way for long."""
HUNG = 12.0
"""The seconds after which a member whose disk hangs must not be ready, even if it is idle."""


class Violation(BaseException):
    """A property does not hold. No handler of the engine may swallow that."""


def require(holds: object, message: str) -> None:
    if not holds:
        raise Violation(message)


class _Log(NamedTuple):
    end: tuple[int, int]
    terms: dict[int, int]
    base: int
    voters: frozenset[str]


class Invariants:
    """The checks of one epoch. `paused` ones check nothing.

    Attributes:
        damaged_values: The digests of the values in which a fault has flipped a bit.
        damaged_tables: The directories in whose table it has. They may replay entries whose values were removed.
        addresses: Those of all voters so far.
    """

    def __init__(self, now: Callable[[], float], *, paused: bool = False) -> None:
        self._now, self.paused = now, paused
        self.damaged_values: set[bytes] = set()
        self.damaged_tables: set[Path] = set()
        self.addresses: set[str] = set()
        self.snapshots = 0
        self._stores: set[str] = set()
        self._commit_times: list[float] = []
        """When each index was first known to be committed."""
        self._opened_at: dict[Member, float] = {}
        self._verified: set[tuple[str, int]] = set()
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, tuple[LogEntry, int]] = {}
        """Each entry, and the term in which it was first known to be committed."""
        self._votes: dict[tuple[str, int], str] = {}
        self.revision = 0
        """The highest revision that any member has applied."""
        self.acknowledged: dict[tuple[str, int], int] = {}
        self._inherited: dict[int, int] = {}
        """The commit index of each term's leader when it was elected."""
        self._hashes: dict[int, tuple[int, int]] = {}
        self._checked: dict[Member, int] = {}
        self._logs: dict[str, _Log] = {}

    def answered(self, member: Member, request: Request, answer: Any) -> None:
        """Note what a member has promised in its answer to another one's messages."""
        self.snapshots += type(request) is OpenSnapshot
        if self.paused or not isinstance(request, Deliver):
            return
        self._note_log(member)  # it may lose power before its next check
        asker = request.sender.id
        for message in answer.messages:
            promise = answer.sender.id, message.term
            if isinstance(message, VoteResponse) and message.granted and not message.pre_vote:
                require(self._votes.setdefault(promise, asker) == asker, f"two votes in term {message.term}")
            elif isinstance(message, AppendResponse) and message.accepted:
                require(self.leaders.get(message.term) == asker, "entries were taken from a former leader")
                self.acknowledged[promise] = max(self.acknowledged.get(promise, 0), message.position)

    def stepped(self, raft: Raft, message: Message, commit: int, vote: str) -> None:
        """Check a member that has handled a message, and had this commit index and vote before."""
        if isinstance(message, AppendRequest):
            matched = message.previous_index + len(message.entries)
            require(raft.log.commit <= max(commit, matched), "an entry was committed without being matched")
        elif isinstance(message, VoteRequest) and raft._vote not in ("", vote):
            is_current = (message.last_term, message.last_index) >= (raft.log.last_term, raft.log.last)
            require(is_current, "a vote went to a candidate with an older log")

    def check(self, member: Member) -> None:
        if self.paused:
            return
        raft, log = member.raft, member.raft.log
        self._opened_at.setdefault(member, self._now())
        self._commit_times += [self._now()] * (log.commit - len(self._commit_times))
        self._note_log(member)
        require(self.acknowledged.get((raft.id, raft.term), 0) <= log.last, "acknowledged entries are gone")
        require(self._votes.get((raft.id, raft.term), raft._vote) == raft._vote, "a vote is forgotten")
        self.check_leader(member)
        for index in range(max(self._checked.get(member, 0), log.base) + 1, log.commit + 1):
            entry = log.entry(index)
            require(
                self.committed.setdefault(index, (entry, raft.term))[0] == entry, f"two entries at {index}"
            )
            self.addresses.update(one.address for one in entry.membership or () if one.voter)
            for digest, _ in entry.values:
                stored = digest in self.damaged_values or member.directory.values.path(digest).exists()
                known = digest in member.retention.missing and member.directory.root in self.damaged_tables
                require(stored or known, "an entry is stored without its value")
        if raft.leader is not None and log.commit > self._checked.get(member, 0):
            self._require_irrevocable(log.commit, log.term(log.commit))
        self._checked[member] = log.commit
        header = member.machine.table.header
        if member._applying is None:  # the table may be read
            state, self.revision = (header.hash, header.revision), max(self.revision, header.revision)
            require(
                self._hashes.setdefault(header.applied.position, state) == state,
                "two tables at one index differ",
            )

    def check_slowly(self, member: Member, host: Host, disk: SimulatedDisk) -> None:
        """Check what is too expensive for every step."""
        for file in os.scandir(member.directory.values.directory):
            if (file.path, file.inode()) not in self._verified and file.inode() not in disk.flipped:
                digest = blake3(Path(file.path).read_bytes()).digest()
                require(digest.hex() == file.name, "a member counts a value that does not have its digest")
                self._verified.add((file.path, file.inode()))
        if not self.paused and state_of(member, host)[0] == OK:
            since = max(self._now() - STALE, self._opened_at.get(member, self._now()) - STALE_AT_START)
            applied = member.machine.table.header.applied.position
            require(applied >= bisect(self._commit_times, since), "a member is ready before it has caught up")
            require(self._now() < disk.hung_since + HUNG, "a member whose disk hangs is ready")

    def check_leader(self, member: Member) -> None:
        if self.paused:
            return
        raft, log = member.raft, member.raft.log
        if raft.leader is not None:
            self._stores.add(member.directory.identity.store)
            require(len(self._stores) == 1, "a second store was created")
        if raft.leader is not None and raft.term not in self.leaders:
            self.leaders[raft.term], self._inherited[raft.term] = raft.id, log.commit
            voters = [one.id for one in log.membership if one.voter]
            votes = sum(id == raft.id or self._votes.get((id, raft.term)) == raft.id for id in voters)
            require(2 * votes > len(voters), f"the leader of term {raft.term} has no majority")
            for index, (entry, term) in self.committed.items():
                present = index <= log.base or log.term(index) == entry.term
                require(
                    present or term > raft.term,
                    f"the leader of term {raft.term} lacks the committed entry {index}",
                )
        require(raft.leader is None or self.leaders[raft.term] == raft.id, f"two leaders in term {raft.term}")
        if raft.leader is not None and log.commit < raft.leader.first_index:
            require(
                log.commit == self._inherited[raft.term],
                "an entry of an earlier term was committed by itself",
            )
            require(log.membership_index < raft.leader.first_index, "a leader changed the members too early")

    def _note_log(self, member: Member) -> None:
        log, known = member.raft.log, self._logs.get(member.raft.id)
        end = log.term(log.stable) or 0, log.stable
        if known is None or known.end != end:
            terms = {index: log.entry(index).term for index in range(log.base + 1, log.stable + 1)}
            voters = frozenset(one.id for one in log.membership if one.voter)
            self._logs[member.raft.id] = _Log(end, terms, log.base, voters)

    def _require_irrevocable(self, index: int, term: int | None) -> None:
        """No member that lacks a committed entry could win an election, with the logs as they are on disk."""
        for id, log in self._logs.items():
            if id in log.voters and index > log.base and log.terms.get(index) != term:
                ends = [self._logs[voter].end if voter in self._logs else (0, 0) for voter in log.voters]
                votes = sum(end <= log.end for end in ends)
                require(
                    2 * votes <= len(ends), f"a member without the committed entry {index} could be elected"
                )
