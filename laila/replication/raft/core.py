"""Terms, elections, and the follower's side of replication.

The Raft is our own, because no library fits. PySyncObj 0.3.17, the maintained one in December 2026, pickles its
messages, commands and snapshots. It also acknowledges writes without ever syncing its journal
(`docs/evidence/pysyncobj-journal-is-not-synced.sh`). The last releases of rraft-py and raftify were from 2023 and 2024.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from laila.replication.raft.leader import ELECTION_TICKS, Leader
from laila.replication.raft.log import Applied, RaftLog
from laila.replication.raft.messages import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    LogEntry,
    Membership,
    Message,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)

_RESPONSES = (AppendResponse, HeartbeatResponse)
_MAX_BACKOFF = 4
_PROMPT_TICKS = 3
"""The longest wait for an election after a start, and when the leader is known to be gone."""


class HardState(NamedTuple):
    """What a member must not forget besides its log."""

    term: int = 0
    vote: str = ""


class Ready(Struct):
    """The work for Raft's caller: send `early`, write `state` and `entries` durably, then send `messages`."""

    early: list[tuple[str, Message]]
    state: HardState | None
    first: int
    entries: list[LogEntry]
    messages: list[tuple[str, Message]]


class LogRolledBack(Exception):
    """This member has lost entries that it acknowledged. It may have lost its vote too, so it must not go on."""


class Raft:
    """One member's state. `randint(low, high)` is its only source of chance.

    Attributes:
        leader_id: The leader of the current term if it is known, or "".
        leader: The leader's state, while this member leads.
        needs_snapshot: Whether the leader no longer has the entries that this member lacks.
        replicated: The index up to which all members have the log, as last reported by a leader.
    """

    def __init__(self, id: str, state: HardState, log: RaftLog, randint: Callable[[int, int], int]) -> None:
        self.id = id
        self.log = log
        self._randint = randint
        self._saved = state
        self.term, self._vote = state if state.term >= log.last_term else (log.last_term, "")
        self.leader_id = ""
        self.leader: Leader | None = None
        self.needs_snapshot = False
        self.replicated = 0
        self._votes: set[str] | None = None
        self._pre_vote = False
        self._blocks_election = False
        self._backoff = 1
        self._outbox: list[tuple[str, Message]] = []
        self._elapsed = 0
        self._timeout = randint(1, _PROMPT_TICKS)

    def tick(self) -> None:
        if self.leader is not None:
            if not self.leader.tick():
                self._follow(self.term)
            return
        self._elapsed += 1
        if self._elapsed >= self._timeout:
            # A round trip may take longer than the timeout.
            if self._votes is not None and not self._pre_vote:
                self._backoff = min(2 * self._backoff, _MAX_BACKOFF)
            self.campaign()
        elif self._votes is not None:
            self._ask_voters()  # a link may have come up meanwhile

    def campaign(self, *, transfer: bool = False) -> None:
        """Ask the voters whether they would elect this member. That disturbs no working leader (9.6).

        A learner campaigns only after it has refused a candidate for its log. That candidate has a promotion which was
        never committed, and may need the learner's vote. Voting without comparing the logs would be unsafe.
        """
        self._follow(self.term)
        if any(one.id == self.id and (one.voter or self._blocks_election) for one in self.log.membership):
            self._request_votes(pre_vote=not transfer, transfer=transfer)

    def found(self, membership: Membership, data: bytes) -> None:
        """Impose a membership. That is safe only if its other members are new, and no former one is heard again."""
        self._follow(self.term + 1)
        self.log.append(self.log.last + 1, [LogEntry(self.term, data, membership)])
        self.campaign()

    def leader_lost(self) -> None:
        """Elect a leader soon, because the link to this one has ended. Others refuse while they still hear from it."""
        if self.leader is None and self.leader_id:
            self._follow(self.term)
            self._timeout = self._randint(1, _PROMPT_TICKS)

    def step(self, sender: str, message: Message) -> None:
        """Handle a message. Raises LogRolledBack."""
        if isinstance(message, VoteRequest):
            self._on_vote_request(sender, message)
        elif isinstance(message, VoteResponse):
            self._on_vote_response(sender, message)
        elif message.term < self.term:
            if isinstance(message, AppendRequest | Heartbeat):  # its sender steps down when it sees this term
                self._send(sender, HeartbeatResponse(self.term, 0))
        elif isinstance(message, _RESPONSES):
            if message.term > self.term:
                self._follow(message.term)
            elif self.leader is not None:
                self.leader.receive(sender, message)
        else:
            self._on_leader_message(sender, message)

    def lacks(self, snapshot: Applied) -> bool:
        """Whether a snapshot may replace the log. If the log has its last entry, later ones may be acknowledged."""
        return snapshot.position > self.log.commit and self.log.term(snapshot.position) != snapshot.term

    def ready(self) -> Ready:
        """Return the pending work. Call `persisted` after its write, if any, and before any other method."""
        log = self.log
        leader = self.leader
        state = self._saved if self._saved == (self.term, self._vote) else HardState(self.term, self._vote)
        if leader is not None:
            leader.flush()
        messages, self._outbox = self._outbox, []
        # Entries that no follower has yet cannot commit, so they wait and share the next fsync.
        wait = leader is not None and leader.sent <= log.stable and leader.needs_followers
        entries = [] if wait or log.stable == log.last else log.slice(log.stable + 1)
        if state == self._saved and leader is not None:  # it writes while its followers do (10.2.1)
            return Ready(messages, state if entries else None, log.stable + 1, entries, [])
        return Ready(
            [], state if entries or state != self._saved else None, log.stable + 1, entries, messages
        )

    def persisted(self, ready: Ready) -> None:
        self._saved = ready.state or self._saved
        self.log.stable += len(ready.entries)
        if self.leader is not None:
            self.leader.advance_commit()

    # -- following --

    def _on_leader_message(self, sender: str, message: AppendRequest | Heartbeat | TimeoutNow) -> None:
        if message.term > self.term or self.leader_id != sender:
            self._backoff = 1
            self._blocks_election = False
            self._follow(message.term)
            self.leader_id = sender
        self._elapsed = 0
        if isinstance(message, AppendRequest):
            self._send(sender, self._on_append(message))
        elif isinstance(message, Heartbeat):
            if message.commit > self.log.last:
                raise LogRolledBack
            self.log.commit = max(self.log.commit, message.commit)
            self.replicated = message.replicated
            self._send(sender, HeartbeatResponse(self.term, message.round))
        else:
            self.campaign(transfer=True)

    def _on_append(self, message: AppendRequest) -> AppendResponse:
        log = self.log
        index = message.previous_index
        if index < log.commit:
            return AppendResponse(self.term, True, log.commit)
        if log.term(index) != message.previous_term:
            self.needs_snapshot = message.oldest
            hint = min(index - 1, log.last)
            while hint > log.commit and (log.term(hint) or 0) > message.previous_term:
                hint -= 1
            return AppendResponse(self.term, False, hint)
        self.needs_snapshot = False
        for offset, entry in enumerate(message.entries):
            if log.term(index + offset + 1) != entry.term:  # a late copy must not cut off later entries
                log.append(index + offset + 1, message.entries[offset:])
                break
        match = index + len(message.entries)
        log.commit = max(log.commit, min(message.commit, match))
        return AppendResponse(self.term, True, match)

    def _follow(self, term: int) -> None:
        if term > self.term:
            self.term = term
            self._vote = ""
        self.leader = None
        self.leader_id = ""
        self._votes = None
        self._restart_timer()

    def _restart_timer(self) -> None:
        self._elapsed = 0
        self._timeout = self._backoff * self._randint(ELECTION_TICKS, 2 * ELECTION_TICKS - 1)

    # -- elections --

    def _request_votes(self, *, pre_vote: bool, transfer: bool = False) -> None:
        if not pre_vote:
            self._follow(self.term + 1)
            self._vote = self.id
        self._votes = set()
        self._pre_vote = pre_vote
        self._ask_voters(transfer=transfer)
        self._count_vote(self.id)

    def _ask_voters(self, *, transfer: bool = False) -> None:
        pre_vote = self._pre_vote
        log = self.log
        for id in self._voters():
            if id != self.id and id not in (self._votes or ()):
                self._send(id, VoteRequest(self.term + pre_vote, log.last, log.last_term, pre_vote, transfer))

    def _on_vote_request(self, sender: str, request: VoteRequest) -> None:
        led = self.leader is not None or (self.leader_id and self._elapsed < ELECTION_TICKS)
        if led and not request.transfer:  # such as from a member that was removed (4.2.3)
            return
        if request.term > self.term and not request.pre_vote:
            timer = self._elapsed, self._timeout  # a candidate that cannot win must not delay one that can
            self._follow(request.term)
            self._elapsed, self._timeout = timer
        up_to_date = (request.last_term, request.last_index) >= (self.log.last_term, self.log.last)
        if not up_to_date:
            self._blocks_election = True
        if request.pre_vote:
            granted = up_to_date and request.term > self.term
        else:
            granted = up_to_date and request.term == self.term and self._vote in ("", sender)
            if granted:
                self._vote = sender
                self._follow(self.term)
        self._send(sender, VoteResponse(request.term if granted else self.term, granted, request.pre_vote))
        if request.term > self.term and not up_to_date:
            self._campaign_instead()

    def _campaign_instead(self) -> None:
        """Stand in for a candidate that was refused a pre-vote for its log. A thrifty leader leaves such members."""
        voters = self._voters()
        if self._votes is not None or self.id not in voters:
            return
        if len(voters) <= 3:
            self.campaign()
        else:  # several may have refused it, and would split the vote if all began now
            self._timeout = self._elapsed + 1

    def _on_vote_response(self, sender: str, response: VoteResponse) -> None:
        if not response.granted:
            if response.term > self.term:
                self._follow(response.term)
            elif (
                response.term == self.term
                and self._votes is not None
                and not (response.pre_vote or self._pre_vote)
            ):
                self._backoff = 1  # the vote may be split, and a whole timeout would only prolong the outage
                self._timeout = min(self._timeout, self._elapsed + self._randint(1, _PROMPT_TICKS))
        elif (response.pre_vote, response.term) == (self._pre_vote, self.term + self._pre_vote):
            self._count_vote(sender)

    def _count_vote(self, id: str) -> None:
        if self._votes is None:
            return
        self._votes.add(id)
        voters = self._voters()
        if 2 * len(self._votes.intersection(voters)) <= len(voters):
            return
        if self._pre_vote:
            self._request_votes(pre_vote=False)
        else:
            self._votes = None
            self._backoff = 1
            self.leader_id = self.id
            self.leader = Leader(self.id, self.term, self.log, self._send)

    def _voters(self) -> list[str]:
        return [member.id for member in self.log.membership if member.voter]

    def _send(self, to: str, message: Message) -> None:
        self._outbox.append((to, message))
