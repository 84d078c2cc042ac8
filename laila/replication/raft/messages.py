"""The entries of the log, and the messages between members. Each message begins with its sender's term."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple


class MemberInfo(NamedTuple):
    """One member of a store. A member that is not a voter is a learner: it gets the log, and counts in no quorum."""

    id: str
    address: str
    voter: bool = True


Membership = tuple[MemberInfo, ...]


class LogEntry(NamedTuple):
    """One entry of the log. Raft interprets only `term` and `membership`."""

    term: int
    data: bytes = b""
    membership: Membership | None = None
    values: tuple[tuple[bytes, int], ...] = ()
    """The digest and size of each large value that a member must have before it stores this entry."""


class VoteRequest(NamedTuple):
    term: int
    """In a pre-vote, the term that the sender would begin."""
    last_index: int
    last_term: int
    pre_vote: bool
    transfer: bool
    """Whether the leader asked for this election."""


class VoteResponse(NamedTuple):
    term: int
    granted: bool
    pre_vote: bool


class AppendRequest(NamedTuple):
    term: int
    previous_index: int
    previous_term: int
    entries: Sequence[LogEntry]
    commit: int
    oldest: bool
    """Whether the leader has no earlier entries, so that a follower whose log does not match needs a snapshot."""


class AppendResponse(NamedTuple):
    term: int
    accepted: bool
    position: int
    """The last index that matches the leader's log; after a refusal, the last one that may."""


class Heartbeat(NamedTuple):
    term: int
    commit: int
    """At most the index up to which the follower has acknowledged the log."""
    round: int
    replicated: int
    """The index up to which all members have the log."""


class HeartbeatResponse(NamedTuple):
    term: int
    round: int


class TimeoutNow(NamedTuple):
    term: int


Message = (
    VoteRequest | VoteResponse | AppendRequest | AppendResponse | Heartbeat | HeartbeatResponse | TimeoutNow
)
_KINDS: tuple[type[Any], ...] = Message.__args__
_CODES = {kind: code for code, kind in enumerate(_KINDS)}


def membership_from_wire(members: Iterable[Sequence[Any]]) -> Membership:
    return tuple(MemberInfo(*member) for member in members)


def entry_from_wire(fields: Sequence[Any]) -> LogEntry:
    term, data, members, values = fields
    return LogEntry(term, data, None if members is None else membership_from_wire(members), values)


def to_wire(message: Message) -> tuple[int, Message]:
    return _CODES[type(message)], message


def from_wire(code: int, fields: Sequence[Any]) -> Message:
    message: Message = _KINDS[code](*fields)
    if type(message) is AppendRequest:
        return message._replace(entries=[entry_from_wire(entry) for entry in message.entries])
    return message
