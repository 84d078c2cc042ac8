"""Carries Raft's messages between members, and learns who answers at each address.

Requests of Raft travel in a request of the host, and their responses in its answer. Both begin with a `Sender`.
Messages count only if they are meant for this member's id, in its store and its epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from laila.replication.addresses import is_usable
from laila.replication.member.host import Host, Reply
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    MemberInfo,
    Message,
    VoteResponse,
    from_wire,
    to_wire,
)
from laila.replication.storage.directory import Directory

_RESPONSES = (AppendResponse, HeartbeatResponse, VoteResponse)


class Sender(NamedTuple):
    """What a member tells the others about itself.

    Attributes:
        address: Its address in its membership.
        room: The bytes that it can still store.
        time: Its Unix time.
    """

    store: str
    epoch: int
    id: str
    address: str
    advertised: str
    node: str
    room: int
    commit: int
    time: float


class Superseded(Exception):
    """The store was recovered without this member, whose log may therefore conflict with the leader's."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch


class Exchange:
    """One member's traffic with the others. `admit` shortens an append to the entries whose values are here.

    Attributes:
        contacts: What each member said last.
        problems: Why a member did not answer the last request, by id.
        strangers: The directory that answered in place of a member, by that member's id, if it could join the store.
        routes: Addresses to use instead of those in the membership, by id.
        excluded: Why this member is no longer part of the store, if another one has said so.
        superseded: Whether a later epoch exists. The members of this one then form no quorum any more.
        room: The bytes that this member can still store.
    """

    def __init__(
        self, raft: Raft, directory: Directory, host: Host, admit: Callable[[AppendRequest], AppendRequest]
    ) -> None:
        self._raft, self._directory, self._host, self._admit = raft, directory, host, admit
        self.contacts: dict[str, Sender] = {}
        self.problems: dict[str, str] = {}
        self.strangers: dict[str, Sender] = {}
        self.routes: dict[str, str] = {}
        self.excluded, self.superseded = "", False
        self.room = 0
        self._clock_offsets: dict[str, float] = {}
        self._unanswered: list[tuple[str, Reply]] = []
        self._responses: dict[str, list[Any]] = {}
        self._appending: set[str] = set()

    def address_of(self, id: str) -> str:
        known = [member.address for member in self._raft.log.membership if member.id == id]
        return self.routes.get(id) or (known[0] if known else self.contacts[id].address)

    def receive(self, reply: Reply, fields: Sequence[Any], to: str, packed: Sequence[Any]) -> None:
        """Handle a request with messages. `answer` replies, once their effects are durable. Raises Superseded."""
        sender, identity = Sender(*fields), self._directory.identity
        messages = [from_wire(*message) for message in packed]
        if to == identity.member and not identity.store:
            self._directory.join(sender.store, sender.epoch)
        elif sender.store == identity.store and sender.epoch > identity.epoch:
            raise Superseded(sender.epoch)
        self._unanswered.append((sender.id, reply))
        identity = self._directory.identity
        if (to, sender.store, sender.epoch) == (identity.member, identity.store, identity.epoch):
            self._deliver(sender, messages)

    def send(self, messages: list[tuple[str, Message]]) -> None:
        requests: dict[str, list[Message]] = {}
        for to, message in messages:
            if isinstance(message, _RESPONSES):
                self._responses.setdefault(to, []).append(to_wire(message))
            elif not (type(message) is AppendRequest and to in self._appending):  # it is slow, not lost
                requests.setdefault(to, []).append(message)
        for member in self._raft.log.membership if requests else ():
            if batch := requests.get(member.id):
                appends = any(type(message) is AppendRequest for message in batch)
                if appends:
                    self._appending.add(member.id)
                request = "messages", "", self._sender(), member.id, [to_wire(message) for message in batch]
                address = self.routes.get(member.id, member.address)
                self._host.send(address, request, partial(self._answered, member, appends))

    def answer(self) -> None:
        """Reply to the requests that have been received."""
        unanswered, self._unanswered, log = self._unanswered, [], self._raft.log
        for id, reply in unanswered:
            outside = log.membership_index <= log.commit and all(member.id != id for member in log.membership)
            reply((self._sender(), self._responses.pop(id, ()), log.membership_index if outside else 0))
        self._responses.clear()

    def quorum_time(self) -> float:
        """Return the latest Unix time that the clocks of a quorum have reached, so that one fast clock has no say."""
        now, own = self._host.now(), self._host.wall()
        return float(self._of_quorum(own, lambda id: now + self._clock_offsets[id]))

    def quorum_room(self) -> int:
        """Return the bytes that a quorum can still store."""
        return int(self._of_quorum(self.room, lambda id: self.contacts[id].room))

    def _of_quorum(self, own: float, value_of: Callable[[str], float]) -> float:
        voters = [member.id for member in self._raft.log.membership if member.voter]
        known = sorted([own, *(value_of(id) for id in voters if id in self.contacts)], reverse=True)
        return known[min(len(voters) // 2, len(known) - 1)]

    def _sender(self) -> Sender:
        identity, host, log = self._directory.identity, self._host, self._raft.log
        address = next((member.address for member in log.membership if member.id == identity.member), "")
        return Sender(
            identity.store, identity.epoch, identity.member, address, host.advertised, host.node, self.room,
            log.commit, host.wall(),
        )  # fmt: skip

    def _deliver(self, sender: Sender, messages: Sequence[Message]) -> None:
        if self.superseded:
            return
        self.contacts[sender.id] = sender
        self._clock_offsets[sender.id] = sender.time - self._host.now()
        for message in messages:
            if isinstance(message, Heartbeat | AppendRequest):
                self.excluded = ""
            self._raft.step(sender.id, self._admit(message) if type(message) is AppendRequest else message)

    def _answered(self, member: MemberInfo, appended: bool, answer: Any) -> None:
        if appended:
            self._appending.discard(member.id)
        self.strangers.pop(member.id, None)
        if isinstance(answer, Exception):
            self.problems[member.id] = str(answer)
            return
        fields, messages, excluded_at = answer
        sender, identity = Sender(*fields), self._directory.identity
        if (sender.id, sender.store, sender.epoch) != (member.id, identity.store, identity.epoch):
            self.problems[member.id] = self._classify(member, sender)
            return
        self.problems.pop(member.id, None)
        if excluded_at > self._raft.log.membership_index:
            self.excluded = "it was removed from its store"
        self._deliver(sender, [from_wire(*message) for message in messages])

    def _classify(self, member: MemberInfo, sender: Sender) -> str:
        identity = self._directory.identity
        if sender.store not in ("", identity.store):
            return f"it belongs to another store ({sender.store[:8]}, not {identity.store[:8]})"
        if sender.epoch > identity.epoch:
            self.excluded, self.superseded = "its store was recovered without it", True
            return "it has been recovered"
        listed = any(sender.id == other.id for other in self._raft.log.membership)
        if listed or (sender.advertised != member.address and is_usable(sender.advertised, member.address)):
            self._host.redial(member.address)
            return f"another node answers there, which advertises {sender.advertised or 'no address'}"
        self.strangers[member.id] = sender
        return "it has lost its data"
