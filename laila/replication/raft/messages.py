"""The entries of the log, and the messages between members. Each message begins with its sender's term."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from laila.replication.commands import Count, LargeValues, Record, Revision

MAX_MEMBERS = 9
MAX_APPEND_ENTRIES = 10_000

Id = Annotated[str, Meta(max_length=64)]
"""The id of a member, a store or a node."""
Address = Annotated[str, Meta(max_length=4096)]
Term = Revision


class MemberInfo(NamedTuple):
    """One member of a store. A member that is not a voter is a learner: it gets the log, and counts in no quorum."""

    id: Id
    address: Address
    voter: bool = True


Membership = Annotated[tuple[MemberInfo, ...], Meta(max_length=MAX_MEMBERS)]


class LogEntry(Record, frozen=True):
    """One entry of the log. Raft interprets only `term` and `membership`."""

    term: Term
    data: bytes = b""
    """A packed command, or nothing."""
    membership: Membership | None = None
    values: LargeValues = ()
    """The digest and size of each large value that a member must have before it stores this entry."""

    @property
    def size(self) -> int:
        """The approximate size of the packed entry, in bytes."""
        return len(self.data) + 45 * len(self.values)


class VoteRequest(Record, frozen=True, tag=0):
    term: Term
    """In a pre-vote, the term that the sender would begin."""
    last_index: Count
    last_term: Term
    pre_vote: bool
    transfer: bool
    """Whether the leader asked for this election."""


class VoteResponse(Record, frozen=True, tag=1):
    term: Term
    granted: bool
    pre_vote: bool


class AppendRequest(Record, frozen=True, tag=2):
    term: Term
    previous_index: Count
    previous_term: Term
    entries: Annotated[list[LogEntry], Meta(max_length=MAX_APPEND_ENTRIES)]
    commit: Count
    oldest: bool
    """Whether the leader has no earlier entries, so that a follower whose log does not match needs a snapshot."""


class AppendResponse(Record, frozen=True, tag=3):
    term: Term
    accepted: bool
    position: Count
    """The last index that matches the leader's log; after a refusal, the last one that may."""


class Heartbeat(Record, frozen=True, tag=4):
    term: Term
    commit: Count
    """At most the index up to which the follower has acknowledged the log."""
    round: Count
    replicated: Count
    """The index up to which all members have the log."""


class HeartbeatResponse(Record, frozen=True, tag=5):
    term: Term
    round: Count


class TimeoutNow(Record, frozen=True, tag=6):
    term: Term


Message = (
    VoteRequest | VoteResponse | AppendRequest | AppendResponse | Heartbeat | HeartbeatResponse | TimeoutNow
)


def membership_from_wire(members: Iterable[Sequence[Any]]) -> Membership:
    return tuple(MemberInfo(*member) for member in members)
