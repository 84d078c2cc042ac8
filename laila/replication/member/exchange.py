"""Carries Raft's messages between members, and learns who answers at each address.

Raft's core addresses members by id, but the network knows only addresses, and what runs at an address can change.
Suppose that A leads, and that its membership has the member `b1` at node2:

1. `send` puts A's messages for `b1` into one `Deliver` request to node2. It begins with A's `Sender`: its store, epoch
   and id, its free space, and the hash of its table.
2. At node2, `receive` passes the messages to Raft. Once their effects are on disk, `answer` returns Raft's responses
   behind node2's own `Sender`. So each exchange also tells the leader about the follower's clock and disk.
3. Now node2 loses its disk, and restarts as the blank member `b2`. A's messages are meant for `b1`, so it ignores them,
   but it still answers with its `Sender`. A notes it in `strangers`, and later replaces `b1` with `b2` as a learner.

The rule is that messages count only if they are meant for this member's id, in its store and its epoch, and if the
tables of both sides agree. Otherwise a member that has lost its data could vote twice, or acknowledge entries that it
no longer has.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from laila.replication import timeouts
from laila.replication.addresses import is_usable
from laila.replication.member.agreement import Agreement
from laila.replication.member.host import Host, Reply
from laila.replication.protocol import ANY, Deliver, Delivered, Sender
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import (
    MAX_MEMBERS,
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    MemberInfo,
    Membership,
    Message,
    VoteResponse,
)
from laila.replication.storage.directory import Directory
from laila.version import LEVEL

_RESPONSES = (AppendResponse, HeartbeatResponse, VoteResponse)
_FROM_LEADER = (Heartbeat, AppendRequest)
_ASKED_AT = attrgetter("asked_at")
_FREE_BYTES = attrgetter("sender.free_bytes")


class Answer(Struct):
    """A member's answer, given between two monotonic times of this one."""

    asked_at: float
    answered_at: float
    sender: Sender


class _Roster(NamedTuple):
    """What each message needs to know about a membership."""

    membership: Membership
    own_address: str
    ids: frozenset[str]
    other_voters: tuple[str, ...]


class Superseded(Exception):
    """The store was recovered without this member, whose log may therefore conflict with the leader's."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch


class Exchange:
    """One member's traffic with the others. `admit` shortens an append to the entries whose values are here.

    Attributes:
        contacts: What each member said last.
        from_leader: The monotonic time of the last message of a leader, its term, and the end of its log then.
        problems: Why a member did not answer the last request, by id.
        strangers: The directory that answered in place of a member, by that member's id, if it could join the store.
        claimants: While this member is blank: when each address last took it for a member of its store.
        routes: Addresses to use instead of those in the membership, by id.
        excluded: Why this member is no longer part of the store, if another one has said so.
        superseded: Whether a later epoch exists. The members of this one then form no quorum any more.
        free_bytes: The bytes that this member can still store. That, `behind` and `stuck` are for its `Sender`.
    """

    def __init__(
        self,
        raft: Raft,
        directory: Directory,
        host: Host,
        agreement: Agreement,
        admit: Callable[[AppendRequest], AppendRequest],
    ) -> None:
        self._raft = raft
        self._directory = directory
        self._host = host
        self._agreement = agreement
        self._admit = admit
        self.contacts: dict[str, Sender] = {}
        self.from_leader = -math.inf, 0, 0
        self.problems: dict[str, str] = {}
        self.strangers: dict[str, Sender] = {}
        self.claimants: dict[str, float] = {}
        self.routes: dict[str, str] = {}
        self.excluded = ""
        self.superseded = False
        self.free_bytes = 0
        self.behind = True
        self.stuck = False
        self._answers: dict[str, Answer] = {}
        self._unanswered: list[tuple[str, Reply]] = []
        self._responses: dict[str, list[Message]] = {}
        self._appending: set[str] = set()
        self._roster = _Roster((), "", frozenset(), ())

    def address_of(self, id: str) -> str:
        known = [member.address for member in self._raft.log.membership if member.id == id]
        return self.routes.get(id) or (known[0] if known else self.contacts[id].address)

    def receive(self, reply: Reply, request: Deliver) -> None:
        """Handle a request with messages. `answer` replies, once their effects are durable. Raises Superseded."""
        sender = request.sender
        to = request.to
        identity = self._directory.identity
        if not identity.store and to == identity.member:
            self._directory.join(sender.store, sender.epoch)
        elif not identity.store:
            self.claimants = dict([*self.claimants.items()][-MAX_MEMBERS:]) | {
                sender.address: self._host.now()
            }
        elif sender.store == identity.store and sender.epoch > identity.epoch:
            raise Superseded(sender.epoch)
        self._unanswered.append((sender.id, reply))
        identity = self._directory.identity
        if (to, sender.store, sender.epoch) == (identity.member, identity.store, identity.epoch):
            self._deliver(sender, request.messages)

    def send(self, messages: list[tuple[str, Message]]) -> None:
        requests: dict[str, list[Message]] = {}
        for to, message in messages:
            if isinstance(message, _RESPONSES):
                self._responses.setdefault(to, []).append(message)
            elif not (type(message) is AppendRequest and to in self._appending):  # it is slow, not lost
                requests.setdefault(to, []).append(message)
        if not requests:
            return
        sender = self._sender()
        now = self._host.now()
        for member in self._raft.log.membership:
            if batch := requests.get(member.id):
                appends = AppendRequest in map(type, batch)
                if appends:
                    self._appending.add(member.id)
                address = self.routes.get(member.id, member.address)
                request = Deliver(ANY, sender, member.id, batch)
                self._host.send(address, request, partial(self._answered, member, appends, now))

    def answer(self) -> None:
        """Reply to the requests that have been received."""
        if not (self._unanswered or self._responses):
            return
        unanswered, self._unanswered = self._unanswered, []
        log = self._raft.log
        for id, reply in unanswered:
            outside = log.membership_index <= log.commit and id not in self._members().ids
            reply(
                Delivered(self._sender(), self._responses.pop(id, []), log.membership_index if outside else 0)
            )
        self._responses.clear()

    def answers(self) -> tuple[list[Answer], int]:
        """Return the recent answers of the other voters, the latest first, and how many of them a quorum needs.

        Older ones are included as far as the quorum needs them.
        """
        others = self._members().other_voters
        answers = sorted(filter(None, map(self._answers.get, others)), key=_ASKED_AT, reverse=True)
        needed = (len(others) + 1) // 2
        oldest = self._host.now() - timeouts.LAG
        while len(answers) > needed and answers[-1].asked_at < oldest:
            answers.pop()
        return answers, needed

    @property
    def least_free_bytes(self) -> int:
        """The free space of the fullest member that has ever answered, or of this one if that is less."""
        return int(min((self.free_bytes, *map(_FREE_BYTES, self._answers.values()))))

    def _members(self) -> _Roster:
        membership = self._raft.log.membership
        own = self._raft.id
        if membership is not self._roster.membership:
            addresses = {member.id: member.address for member in membership}
            others = tuple(member.id for member in membership if member.voter and member.id != own)
            self._roster = _Roster(membership, addresses.get(own, ""), frozenset(addresses), others)
        return self._roster

    def _sender(self) -> Sender:
        identity = self._directory.identity
        host = self._host
        log = self._raft.log
        address = self._members().own_address
        return Sender(
            identity.store, identity.epoch, identity.member, address, host.advertised, host.node, self.free_bytes,
            host.wall(), log.commit, log.last, self._agreement.applied, self._agreement.hash, self.behind, self.stuck,
            LEVEL,
        )  # fmt: skip

    def _deliver(self, sender: Sender, messages: Sequence[Message]) -> bool:
        """Return whether the messages count."""
        if self.superseded:
            return False
        self.contacts[sender.id] = sender
        if not self._agreement.compare(sender.id, sender.applied, sender.hash):
            self.problems[sender.id] = "its table differs from this member's"
            return False
        for message in messages:
            if isinstance(message, _FROM_LEADER) and message.term >= self._raft.term:
                self.excluded = ""
                self.from_leader = (self._host.now(), message.term, sender.last)
            self._raft.step(sender.id, self._admit(message) if type(message) is AppendRequest else message)
        return True

    def _answered(
        self, member: MemberInfo, appended: bool, asked_at: float, answer: Delivered | Exception
    ) -> None:
        if appended:
            self._appending.discard(member.id)
        self.strangers.pop(member.id, None)
        if isinstance(answer, Exception):
            self.problems[member.id] = str(answer)
            return
        sender, messages, excluded_at = answer
        identity = self._directory.identity
        if (sender.id, sender.store, sender.epoch) != (member.id, identity.store, identity.epoch):
            self.problems[member.id] = self._classify(member, sender)
            return
        self.problems.pop(member.id, None)
        if excluded_at > self._raft.log.membership_index:
            self.excluded = "it was removed from its store"
        earlier = self._answers.get(member.id)
        if self._deliver(sender, messages) and (earlier is None or earlier.asked_at <= asked_at):
            self._answers[member.id] = Answer(asked_at, self._host.now(), sender)

    def _classify(self, member: MemberInfo, sender: Sender) -> str:
        identity = self._directory.identity
        if sender.store not in ("", identity.store):
            return f"it belongs to another store ({sender.store[:8]}, not {identity.store[:8]})"
        if sender.epoch > identity.epoch:
            self.excluded = "its store was recovered without it"
            self.superseded = True
            return "it has been recovered"
        listed = any(sender.id == other.id for other in self._raft.log.membership)
        if listed or (sender.advertised != member.address and is_usable(sender.advertised, member.address)):
            self._host.redial(member.address)
            return f"another node answers there, which advertises {sender.advertised or 'no address'}"
        self.strangers[member.id] = sender
        return "it has lost its data"
