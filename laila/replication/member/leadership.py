"""The requests that only a leader answers, and what it does by itself: expiry, and keeping the membership whole."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from laila.errors import BadValue, MembershipBusy, NotFound, NotLeader, QuorumLost, StorageError
from laila.replication.commands import MAX_INLINE_OPERATIONS, Result, pack
from laila.replication.member.exchange import Exchange
from laila.replication.member.host import Host, Reply
from laila.replication.member.housekeeping import footprint
from laila.replication.member.state_machine import StateMachine
from laila.replication.raft.core import Raft
from laila.replication.raft.leader import ELECTION_TICKS, Leader
from laila.replication.raft.messages import MemberInfo, Membership, membership_from_wire
from laila.replication.storage.values import Values

log = logging.getLogger("laila.replication")

MAX_MEMBERS = 9
MAX_REVISION = 1 << 62
_MAX_UNAPPLIED = 10_000


class _Read(NamedTuple):
    round: int
    position: int
    time: float
    read: Callable[[], Any]
    reply: Reply


class Leadership:
    """One term of a member as the leader. Methods that take a `reply` raise a LailaError if they refuse a request."""

    def __init__(
        self,
        raft: Raft,
        leader: Leader,
        machine: StateMachine,
        exchange: Exchange,
        values: Values,
        host: Host,
    ) -> None:
        self._raft, self.leader, self._machine = raft, leader, machine
        self._exchange, self._values, self._host = exchange, values, host
        self._header = machine.table.header
        self._proposals: dict[int, Reply] = {}
        self._reads: deque[_Read] = deque()
        self._expiry_index = self._commit_at_last_tick = 0

    def write(self, reply: Reply, transaction: Any, values: Sequence[Any], frees_space: bool) -> None:
        match transaction:
            case (bytes(session), int(), int(), int(), bytes(operations), tuple(parts)) if (
                len(session) <= 16
                and len(operations) <= 2 * MAX_INLINE_OPERATIONS
                and all(
                    type(digest) is bytes and type(size) is int and 0 < size < MAX_REVISION
                    for digest, size in values
                )
                and dict(values).keys() >= set(parts)
            ):
                size = len(operations) + sum(dict(values)[part] for part in parts)
            case _:
                raise BadValue("this is not a valid transaction; see docs/reference/replica-service.md")
        if not frees_space:
            self.require_room(size + footprint(size))
        if not all(self._values.has(digest) for digest, _ in values):
            raise NotFound("a large value of the transaction is no longer here; send it again")
        self._require_open()
        now = self._exchange.quorum_time()
        self._propose_expiry(now)
        self._proposals[self.leader.append(pack((now, 0, transaction)), tuple(values))] = reply

    def read(self, reply: Reply, read: Callable[[], Any]) -> None:
        """Answer with the revision and the result of `read`, once the table has all writes that are complete now."""
        expires = self._machine.next_due < math.inf or self._header.applied.position < self._raft.log.last
        self._reads.append(
            _Read(*self.leader.read_barrier(), self._exchange.quorum_time() if expires else 0.0, read, reply)
        )

    def spread(self, reply: Reply, store: str, digest: bytes, size: int) -> None:
        """Have the others fetch a value. The answer is True when a quorum has it, or else a measure of progress."""
        if not self._values.has(digest):
            raise NotFound("the value is no longer here; send it again")
        members = [member for member in self._raft.log.membership if member.id != self._raft.id]
        voters = {member.id for member in members if member.voter}
        needed, outcomes = (len(voters) + 1) // 2, dict[str, Any]()

        def answered(id: str, outcome: Any) -> None:
            nonlocal needed
            if needed <= 0 or id not in voters:
                return
            outcomes[id] = outcome
            needed -= outcome is True
            if not needed:
                reply(True)
            elif type(outcome) is int or len(outcomes) == len(voters):
                needed = 0
                errors = [outcome for outcome in outcomes.values() if isinstance(outcome, StorageError)]
                reply(outcome if type(outcome) is int else errors[0] if errors else 0)

        if not needed:
            reply(True)
        for member in members:
            address = self._exchange.address_of(member.id)
            self._host.send(address, ("fetch", store, digest, size), partial(answered, member.id))

    def skip_to(self, reply: Reply, revision: int) -> None:
        if type(revision) is not int or not 0 <= revision <= MAX_REVISION:
            raise BadValue(f"{revision!r} is not a valid revision")
        self._require_open()
        self._proposals[self.leader.append(pack((self._exchange.quorum_time(), revision, None)))] = reply

    def reconfigure(self, reply: Reply, index: int, members: Sequence[Any]) -> None:
        """Replace the membership that was set at `index` with one that has at most one voter less."""
        current, membership = self._raft.log.membership, membership_from_wire(members)
        self._require_open()
        if index != self._raft.log.membership_index or not self.leader.may_reconfigure:
            raise MembershipBusy("another change of the members is in progress; try again")
        before, after = (
            {member.id for member in members if member.voter} for members in (current, membership)
        )
        distinct = all(
            len(set(column)) == len(membership) for column in list(zip(*membership, strict=True))[:2]
        )
        if (
            not after
            or after - before
            or len(before - after) > 1
            or not distinct
            or len(membership) > MAX_MEMBERS
        ):
            raise BadValue(
                f"a store needs 1 to {MAX_MEMBERS} members, each with its own directory and address"
            )
        if not self._has_quorum(after):
            if any(
                not progress.heard and progress.silent < ELECTION_TICKS
                for progress in self.leader.followers.values()
            ):
                raise MembershipBusy("a new leader has not heard from all members yet; try again")
            raise QuorumLost("the members that would remain have no quorum; start those that are down first")
        if self._raft.id not in after:
            self.hand_over(after)
            raise NotLeader("this member hands over before it is removed")
        self._proposals[self.leader.reconfigure(membership)] = reply

    def hand_over(self, candidates: set[str]) -> bool:
        """Begin to transfer leadership to the best of these members. Return False if none of them can take it."""
        voters = {member.id for member in self._raft.log.membership if member.voter}
        able = [
            (progress.match, -progress.silent, id)
            for id, progress in self.leader.followers.items()
            if id in candidates & voters and progress.active and id not in self._exchange.problems
        ]
        if able and self.leader.successor is None:
            self.leader.transfer(max(able)[2])
        return bool(able)

    def require_room(self, size: int) -> None:
        if size <= min(self._exchange.room, self._exchange.quorum_room()):
            return
        roomy = {id for id, contact in self._exchange.contacts.items() if contact.room > 2 * size}
        if size <= self._exchange.quorum_room() and self.hand_over(roomy):
            raise NotLeader("this member's disk is full, so it hands over")
        raise StorageError(
            f"nothing was stored: the disks of a majority of the replicas have no room for {size:,} more bytes; "
            "forget entries, or enlarge the disks",
            reason="ENOSPC",
        )

    def applied(self, index: int, result: Result | None) -> None:
        if reply := self._proposals.pop(index, None):
            reply(result)

    def serve_reads(self) -> None:
        """Answer the reads that may proceed. The table must not be in the middle of a transaction."""
        reads, applied = self._reads, self._header.applied.position
        while reads and reads[0].round <= self.leader.confirmed and reads[0].position <= applied:
            if self._machine.next_due <= reads[0].time:  # expiry is a write, and precedes the read
                self._propose_expiry(reads[0].time)
                return
            waiting = reads[0]
            try:
                answer = self._header.revision, waiting.read()
            except (TypeError, ValueError, LookupError, OverflowError) as error:
                answer = BadValue(f"this is not a valid read: {error}")  # type: ignore[assignment]
            reads.popleft().reply(answer)

    def tick(self) -> None:
        if self._machine.next_due < math.inf:
            self._propose_expiry(self._exchange.quorum_time())
        if self.leader.may_reconfigure and (membership := self._repaired_membership()):
            log.info("changing the members", extra={"members": [list(member) for member in membership]})
            self.leader.reconfigure(membership)
        self._commit_at_last_tick = self._raft.log.commit

    def end(self) -> None:
        """Fail all waiting requests, which their clients then send to the next leader."""
        for reply in self._proposals.values():
            reply(NotLeader("this member no longer leads", executed="maybe"))
        for read in self._reads:
            read.reply(NotLeader("this member no longer leads"))
        self._proposals.clear()
        self._reads.clear()

    def _require_open(self) -> None:
        if self.leader.successor is not None:
            raise NotLeader("this member is handing over")
        if self._raft.log.last - self._header.applied.position > _MAX_UNAPPLIED:
            raise NotLeader("too many writes are waiting for a quorum")

    def _propose_expiry(self, now: float) -> None:
        idle = self._expiry_index <= self._header.applied.position
        if self._machine.next_due <= now and idle and self.leader.successor is None:
            self._expiry_index = self.leader.append(pack((now, 0, None)))

    def _has_quorum(self, voters: set[str]) -> bool:
        active = {id for id, progress in self.leader.followers.items() if progress.active}
        return 2 * len(voters & {self._raft.id, *(active - self._exchange.problems.keys())}) > len(voters)

    def _repaired_membership(self) -> Membership | None:
        """Return the next membership, if a member has lost its data or a learner has caught up."""
        membership = self._raft.log.membership
        for position, member in enumerate(membership):
            progress, stranger = self.leader.followers.get(member.id), self._exchange.strangers.get(member.id)
            if stranger is not None and all(stranger.id != other.id for other in membership):
                changed = MemberInfo(stranger.id, member.address, voter=False)
            elif (
                progress
                and not member.voter
                and progress.active
                and progress.match >= self._commit_at_last_tick > 0
            ):
                changed = member._replace(voter=True)
            else:
                continue
            return (*membership[:position], changed, *membership[position + 1 :])
        return None
