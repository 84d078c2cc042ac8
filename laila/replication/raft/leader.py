"""What a leader does in one term: it replicates its log, commits entries, and confirms that it still leads.

At most one append is in flight to each follower. Entries that arrive meanwhile share the next one, and its fsync.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from laila.replication.raft.log import RaftLog
from laila.replication.raft.messages import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    LogEntry,
    Membership,
    Message,
    TimeoutNow,
)

ELECTION_TICKS = 10
"""The shortest election timeout. A leader sends a heartbeat at every tick."""
MAX_APPEND_BYTES = 1 << 20


@dataclass(slots=True)
class Progress:
    """What the leader knows of one follower."""

    next: int
    match: int = 0
    waiting: int | None = None
    """The ticks since the last append, until it has brought progress."""
    round: int = 0
    silent: int = 0
    """The ticks since its last message."""
    heard: bool = False

    @property
    def active(self) -> bool:
        return self.heard and self.silent < ELECTION_TICKS


class Leader:
    """The state of a member while it leads.

    Attributes:
        first_index: The index of the first entry of this term.
        confirmed: The highest round of heartbeats that a quorum has answered.
        sent: The highest index that was sent to a follower.
        is_voter: False while a learner leads. It counts in no quorum, and promotes itself as soon as it may.
        needs_followers: Whether it is no quorum by itself.
        successor: The member to which leadership is being transferred. Nothing is appended meanwhile.
    """

    def __init__(self, id: str, term: int, log: RaftLog, send: Callable[[str, Message], None]) -> None:
        self._id, self._term, self._log, self._send = id, term, log, send
        self.followers: dict[str, Progress] = {}
        self.confirmed = self._round = self._wanted_round = self.sent = self._transfer_ticks = 0
        self.successor: str | None = None
        self._adopt(log.membership)
        self.first_index = self.append(b"")

    def append(self, data: bytes, values: tuple[tuple[bytes, int], ...] = ()) -> int:
        """Append an entry, and return its index."""
        self._log.append(self._log.last + 1, [LogEntry(self._term, data, None, values)])
        return self._log.last

    @property
    def may_reconfigure(self) -> bool:
        """Whether the previous change and an entry of this term are committed. Otherwise quorums may not overlap."""
        log = self._log
        return self.successor is None and log.commit >= max(log.membership_index, self.first_index)

    def reconfigure(self, membership: Membership, data: bytes = b"") -> int:
        """Append a membership that keeps this voter, and adds or removes at most one other. Return its index."""
        voters = {member.id for member in membership if member.voter}
        assert self.may_reconfigure
        assert self._id in voters
        assert len(voters ^ {member.id for member in self._log.membership if member.voter}) <= 1
        self._log.append(self._log.last + 1, [LogEntry(self._term, data, membership)])
        self._adopt(membership)
        return self._log.last

    def read_barrier(self) -> tuple[int, int]:
        """Return the round that must be confirmed, and the index that must be applied, before a read (6.4)."""
        self._wanted_round = self._round + 1
        return self._wanted_round, max(self._log.commit, self.first_index)

    def transfer(self, successor: str) -> None:
        """Hand leadership to a voter as soon as it has the whole log (3.10)."""
        self.successor, self._transfer_ticks = successor, 0
        self._hand_over(successor)

    def tick(self) -> bool:
        """Send heartbeats. Return False if no quorum has answered for an election timeout (6.2)."""
        self._transfer_ticks += 1
        if self._transfer_ticks > ELECTION_TICKS:
            self.successor = None
        for progress in self.followers.values():
            progress.silent += 1
            if progress.waiting is not None:
                progress.waiting += 1
        self._send_heartbeats(list(self.followers))
        responsive = sum(self.followers[id].silent <= ELECTION_TICKS for id in self._voters)
        return 1 + responsive >= self._quorum

    def receive(self, sender: str, message: AppendResponse | HeartbeatResponse) -> None:
        progress = self.followers.get(sender)
        if progress is None:
            return
        progress.silent, progress.heard = 0, True
        if isinstance(message, HeartbeatResponse):
            progress.round = max(progress.round, message.round)
            self._confirm()
            if progress.waiting:  # the append or its answer may be lost
                progress.waiting = None
        elif message.accepted and message.position > progress.match:
            progress.match, progress.next, progress.waiting = message.position, message.position + 1, None
            self.advance_commit()
            self._hand_over(sender)
        elif not message.accepted:
            earlier = max(message.position, progress.match, self._log.base) + 1
            if earlier < progress.next:
                progress.next, progress.waiting = earlier, None

    def advance_commit(self) -> None:
        if self._log.commit == self._log.last:
            return
        matches = [self._log.stable, *[self.followers[id].match for id in self._voters]]
        index = sorted(matches)[-self._quorum]
        # An entry of an earlier term can be replaced even after a majority has stored it (3.6.2).
        if index > self._log.commit and index >= self.first_index:
            self._log.commit = index

    def flush(self) -> None:
        """Send the appends and the round of heartbeats that are due."""
        log = self._log
        if not self.is_voter and self.may_reconfigure:
            self.reconfigure(
                tuple(one._replace(voter=one.voter or one.id == self._id) for one in log.membership)
            )
        for id, progress in self.followers.items():
            if progress.waiting is None and progress.match < log.last:
                previous = max(progress.next - 1, log.base)
                term, entries = log.term(previous), log.slice(previous + 1, MAX_APPEND_BYTES)
                assert term is not None
                oldest = previous == log.base
                self._send(id, AppendRequest(self._term, previous, term, entries, log.commit, oldest))
                progress.waiting, self.sent = 0, max(self.sent, previous + len(entries))
        if self._wanted_round > self._round == self.confirmed:
            # The voters that answered last are enough. If one of them has failed, the next tick asks the others.
            recent = sorted(self._voters, key=lambda id: -self.followers[id].round)
            self._send_heartbeats(recent[: self._quorum - 1])

    @property
    def replicated(self) -> int:
        """The committed index up to which all members have the log."""
        return min([self._log.commit, *[progress.match for progress in self.followers.values()]])

    def _send_heartbeats(self, ids: list[str]) -> None:
        self._round += 1
        replicated = self.replicated
        for id in ids:
            commit = min(self.followers[id].match, self._log.commit)
            self._send(id, Heartbeat(self._term, commit, self._round, replicated))
        self._confirm()

    def _confirm(self) -> None:
        rounds = [self._round, *[self.followers[id].round for id in self._voters]]
        self.confirmed = max(self.confirmed, sorted(rounds)[-self._quorum])

    def _hand_over(self, id: str) -> None:
        if id == self.successor and self.followers[id].match == self._log.last:
            self._send(id, TimeoutNow(self._term))

    def _adopt(self, membership: Membership) -> None:
        others = [member for member in membership if member.id != self._id]
        self.followers = {
            member.id: self.followers.get(member.id) or Progress(self._log.last + 1) for member in others
        }
        self._voters = [member.id for member in others if member.voter]
        self.is_voter = any(member.voter for member in membership if member.id == self._id)
        # A quorum is counted among the other voters and this member, so a learner needs one more than a majority.
        majority = (len(self._voters) + self.is_voter) // 2 + 1
        self._quorum = majority if self.is_voter else majority + 1
        self.needs_followers = self._quorum > 1
