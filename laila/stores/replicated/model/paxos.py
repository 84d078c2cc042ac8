"""Paxos for a single decision: which document becomes membership number n+1. For versions, see ballots.py.

This is the textbook single-decree Synod (Lamport, "The Part-Time Parliament", 1998; "Paxos Made Simple", 2001). The
acceptors are the members under number n. A document is chosen, permanently, once a majority of each of their groups has
accepted it in one ballot. A register cannot do this: of two changes the later one would win, but both would have
started.

Acceptors run no code of their own. The proposer reads an acceptor's state from the replica, computes the step of the
textbook acceptor, and writes the new state only if the old one is unchanged (`ballot`, `swap_ballot`); otherwise it
starts over. This is equivalent: an acceptor's step is a function of its state and the request, and the compare-and-swap
makes it atomic and durable before the answer is used. A request whose answer was lost may be repeated, because a ballot
belongs to one proposer and a step is idempotent.

The state of an acceptor
- It covers only the highest number that was proposed. A proposer for n+1 knows document n, so n is decided, and a
  majority of its members has learned that document by then. A proposer that is told that n is already decided can
  therefore find the document there.
- It names its replica. A replica that lost its disk has no state, or a new one, and must not vote as if it had never
  voted. It abstains (`silent`) until a number comes up on which it cannot have voted before. Replicas without a state
  vote only on number 1, which creates a store.

The core uses no clock and no replica: it maps states and requests to states and answers. `decide` runs it.
"""

from __future__ import annotations

import random
import time
import uuid
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Self, TypeVar

import msgpack

from laila.errors import Busy, Corrupt, MembershipStale, QuorumLost
from laila.stores.replicated.model.field_types import FLAG, STRING, exact, optional, row
from laila.stores.replicated.model.quorum_call import ReplicaGroup, Responses, no_quorum
from laila.stores.replicated.model.replica import Replica

MAX_DOCUMENT_SIZE = 1 << 20
"""The maximum size of a document, in bytes."""
TRIES = 64
"""How many times one step is retried because another proposer changed the state in the meantime."""
ATTEMPTS = 3
"""The maximum number of ballots while replicas do not answer. Contested ballots are retried until the timeout."""

T = TypeVar("T")
Groups = Collection[Collection[str]]
"""The ids of the acceptors in each group."""
_SCHEME = 1
_MAX_NUMBER = 1 << 62
_random = random.SystemRandom()


@dataclass(frozen=True, slots=True, order=True)
class Ballot:
    """A ballot number. Ballots are ordered by round, and no two proposers share one."""

    round: int
    proposer: str


@dataclass(frozen=True, slots=True)
class Prepare:
    """Asks an acceptor to join this ballot, to reject lower ones, and to report the document that it has accepted."""

    number: int
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Accept:
    """Asks an acceptor to accept this document in this ballot."""

    number: int
    ballot: Ballot
    document: bytes


@dataclass(frozen=True, slots=True)
class Promised:
    """The acceptor joins the ballot. It has accepted `document` in ballot `accepted`, or nothing if that is None."""

    ballot: Ballot
    accepted: Ballot | None = None
    document: bytes = b""


@dataclass(frozen=True, slots=True)
class Accepted:
    """The acceptor accepted in this ballot."""

    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Rejected:
    """The acceptor has promised a higher ballot."""

    promised: Ballot


@dataclass(frozen=True, slots=True)
class Superseded:
    """The requested number is already decided: the acceptor has moved on to this higher number."""

    number: int


@dataclass(frozen=True, slots=True)
class Abstains:
    """The replica has no vote on this number."""

    reason: str


@dataclass(frozen=True, slots=True)
class Chosen:
    """The document is permanently chosen for this number."""

    document: bytes


Request = Prepare | Accept
Answer = Promised | Accepted | Rejected | Superseded | Abstains


@dataclass(frozen=True, slots=True)
class Acceptor:
    """The promise and the accepted document of one replica, for the membership with `number`."""

    number: int
    replica: str = ""
    """The id of the replica that owns this vote. It is empty until the store's first membership assigns an id."""
    silent: bool = False
    """The replica may have voted on this number before it lost its state."""
    promised: Ballot | None = None
    accepted: Ballot | None = None
    document: bytes = b""

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb(_STATE.encode(self))
        return encoded

    @classmethod
    def decode(cls, raw: bytes) -> Acceptor:
        """Read the output of `encode`. Raises Corrupt for any other bytes."""
        try:
            fields = msgpack.unpackb(raw, max_bin_len=MAX_DOCUMENT_SIZE, max_str_len=256, max_array_len=8)
            state: Acceptor = _STATE.decode(fields)
            if (state.accepted is None) != (not state.document):
                raise ValueError("it has a document without a ballot, or a ballot without a document")
            if state.accepted is not None and (state.promised is None or state.promised < state.accepted):
                raise ValueError("it accepted in a ballot that it had not promised")
            if state.encode() != raw:
                raise ValueError("it is not in the canonical encoding")
        except Exception as error:  # msgpack raises many kinds of errors for invalid bytes
            raise Corrupt(f"a replica's vote on its membership cannot be read: {error}") from error
        return state


_NUMBER = exact(int, "a membership number", lambda number: 0 <= number < _MAX_NUMBER)
_ROUND = exact(int, "a round", lambda round: 0 < round < _MAX_NUMBER)
_BALLOT = optional(row(Ballot, _ROUND, STRING))
_STATE = row(
    lambda scheme, *fields: Acceptor(*fields),
    exact(int, "a known format version", lambda scheme: scheme == _SCHEME),
    *(_NUMBER, STRING, FLAG, _BALLOT, _BALLOT, exact(bytes, "a document")),
    parts=lambda v: (_SCHEME, v.number, v.replica, v.silent, v.promised, v.accepted, v.document),
)


def respond(state: Acceptor | None, id: str, request: Request) -> tuple[Acceptor | None, Answer]:
    """Run one step of the acceptor of replica `id`. Return its new state and its answer."""
    number = request.number
    if state is None:
        if number != 1:
            return None, Abstains("it has no vote: it is new, or it lost its data")
        state = Acceptor(1)
    if state.number > number:
        return state, Superseded(state.number)
    if state.silent and state.number == number:
        return state, Abstains("it lost its data, and may have voted on this membership before")
    if state.replica != id and not (number == state.number == 1):
        return state, Abstains("its vote belongs to another replica")
    if state.number < number:
        state = Acceptor(number, state.replica)
    ballot = request.ballot
    if state.promised is not None and ballot < state.promised:
        return state, Rejected(state.promised)
    if isinstance(request, Prepare):
        return replace(state, promised=ballot), Promised(ballot, state.accepted, state.document)
    return replace(state, promised=ballot, accepted=ballot, document=request.document), Accepted(ballot)


def majority(groups: Groups, ids: Collection[str]) -> bool:
    """Return whether these ids are more than half of each group."""
    return all(2 * sum(id in ids for id in group) > len(group) for group in groups)


def failure_reasons(answers: Responses[T], groups: Groups, where: Mapping[str, str]) -> dict[str, str]:
    """Return why there was no majority, by location. Silent replicas are omitted if the failures alone explain it."""
    possible = majority(groups, set(answers.got) | answers.silent)
    return (answers if possible else replace(answers, silent=set())).reasons(where)


@dataclass(frozen=True, slots=True)
class Proposer:
    """The state of a proposer that wants `document` to have `number`. `groups` are the acceptors' ids."""

    name: str
    number: int
    document: bytes
    groups: tuple[frozenset[str], ...]
    ballot: Ballot = Ballot(0, "")
    highest: int = 0
    """The highest round in the answers."""
    promises: frozenset[tuple[str, Ballot | None, bytes]] = frozenset()
    value: bytes | None = None
    """The document that it asks to accept in this ballot."""
    votes: frozenset[str] = frozenset()

    def begin(self) -> tuple[Self, Prepare]:
        """Start a new ballot, above all known ones."""
        ballot = Ballot(max(self.highest, self.ballot.round) + 1, self.name)
        started = replace(self, ballot=ballot, promises=frozenset(), value=None, votes=frozenset())
        return started, Prepare(self.number, ballot)

    def receive(self, id: str, answer: Answer) -> tuple[Self, Accept | Chosen | None]:
        """Process an answer, and return the new state and the next step. Earlier ballots and phases are ignored."""
        if isinstance(answer, Rejected):
            return replace(self, highest=max(self.highest, answer.promised.round)), None
        if isinstance(answer, Promised) and answer.ballot == self.ballot and self.value is None:
            promises = self.promises | {(id, answer.accepted, answer.document)}
            if not majority(self.groups, {acceptor for acceptor, _, _ in promises}):
                return replace(self, promises=promises), None
            value = self._value_to_propose(promises)
            return replace(self, promises=promises, value=value), Accept(self.number, self.ballot, value)
        if isinstance(answer, Accepted) and answer.ballot == self.ballot and self.value is not None:
            votes = self.votes | {id}
            chosen = majority(self.groups, votes)
            return replace(self, votes=votes), Chosen(self.value) if chosen else None
        return self, None

    def _value_to_propose(self, promises: Collection[tuple[str, Ballot | None, bytes]]) -> bytes:
        """Return the document accepted in the highest ballot, because it may already be chosen, or else our own."""
        accepted = [(ballot, document) for _, ballot, document in promises if ballot is not None]
        return max(accepted)[1] if accepted else self.document


# -- running a vote --


def vote(replica: Replica, id: str, request: Request) -> Answer:
    """Run one step of a replica's acceptor. Raises Corrupt, Busy, and whatever the replica raises."""
    return _change(replica, lambda state: respond(state, id, request))


def _change(replica: Replica, step: Callable[[Acceptor | None], tuple[Acceptor | None, T]]) -> T:
    """Apply `step` to a replica's state by compare-and-swap, and return the step's answer."""
    for _ in range(TRIES):
        before = replica.ballot()
        state = None if before is None else Acceptor.decode(before)
        after, answer = step(state)
        if after == state or after is None or replica.swap_ballot(before, after.encode()):
            return answer
    raise Busy("too many other processes are voting on its membership; try again")


def decide(
    replicas: ReplicaGroup,
    groups: Groups,
    number: int,
    document: bytes,
    *,
    timeout: float,
    where: Mapping[str, str] | None = None,
) -> bytes:
    """Return the document that is chosen for `number`: the given one, or another that was chosen first.

    `groups` are those of the previous membership. `where` names the replicas in messages.

    Raises:
        QuorumLost: Too few members voted. A later attempt by any process may still find this document chosen.
        MembershipStale: `number` was decided long ago. The error does not carry the document.
    """
    timeouts, clock = replicas.timeouts, replicas.timeouts.clock
    deadline, phase_timeout = clock.now() + timeout, timeout / 4
    proposer = Proposer(uuid.uuid4().hex, number, document, tuple(frozenset(group) for group in groups))
    pause, attempts = timeouts.ballot_backoff, 0
    while True:
        event: Request | Chosen | None
        proposer, event = proposer.begin()
        while isinstance(event, Prepare | Accept):
            end = min(deadline, clock.now() + phase_timeout)
            proposer, event, answers = _phase(replicas, proposer, event, end)
        if isinstance(event, Chosen):
            return event.document
        for answer in answers.got.values():
            if isinstance(answer, Superseded):
                message = (
                    f"membership {number} has already been decided, and {answer.number} is being decided now"
                )
                raise MembershipStale(message, number=answer.number - 1)
        contested = any(isinstance(answer, Rejected) for answer in answers.got.values())
        attempts += not contested
        wait = _random.uniform(0, pause)
        if attempts >= ATTEMPTS or clock.now() + wait >= deadline:
            raise _lost(answers, groups, number, where or {})
        time.sleep(wait)
        pause = min(2 * pause, timeouts.ballot_max_backoff)


def _phase(
    replicas: ReplicaGroup, proposer: Proposer, request: Request, deadline: float
) -> tuple[Proposer, Accept | Chosen | None, Responses[Answer]]:
    """Send a request to all acceptors, until the answers suffice or can no longer suffice.

    The deadline leaves time for another ballot, which may succeed without a replica that hangs.
    """
    ids = sorted({id for group in proposer.groups for id in group})
    wanted = Promised if isinstance(request, Prepare) else Accepted

    def enough(answers: Responses[Answer]) -> bool:
        useful = {id for id, answer in answers.got.items() if isinstance(answer, wanted)}
        return majority(proposer.groups, useful) or not majority(proposer.groups, useful | answers.silent)

    left = max(0.0, deadline - replicas.timeouts.clock.now())
    answers = replicas.ask(ids, lambda id, replica: vote(replica, id, request), left, enough)
    event: Accept | Chosen | None = None
    for id, answer in answers.got.items():
        proposer, follows = proposer.receive(id, answer)
        event = event or follows
    return proposer, event, answers


def _lost(answers: Responses[Answer], groups: Groups, number: int, where: Mapping[str, str]) -> QuorumLost:
    abstaining = {id: answer.reason for id, answer in answers.got.items() if isinstance(answer, Abstains)}
    preempted = [id for id, answer in answers.got.items() if isinstance(answer, Rejected)]
    refusing = abstaining | dict.fromkeys(preempted, "it has joined another process's ballot")
    granted = {id: answer for id, answer in answers.got.items() if id not in refusing}
    reasons = failure_reasons(replace(answers, got=granted), groups, where)
    reasons |= {where.get(id, id): reason for id, reason in refusing.items()}
    needed = max(len(group) // 2 + 1 for group in groups)
    all_members = {id for group in groups for id in group}
    advice = "Try again when they answer: it may turn out to be decided"
    renew = "give them new votes with `laila replicas members renew --lost`, or renew_members(lost=True)"
    if not majority(groups, all_members - abstaining.keys()):
        advice = (
            "So many members lost their votes that retrying does not help: when all members answer, and no process "
            f"is changing the membership, {renew}"
        )
    elif abstaining:
        advice += f". If a member is permanently lost, put an empty replica in its place; then {renew}"
    return no_quorum(
        f"membership {number} could not be decided: a majority ({needed}) of the members must vote",
        dict(sorted(reasons.items())),
        needed,
        f". {advice}",
    )


# -- the votes of replicas --


def read_vote(replica: Replica) -> tuple[bytes | None, Acceptor | None]:
    """Return the stored bytes and the decoded state. The state is None if it is missing or damaged."""
    raw = replica.ballot()
    try:
        return raw, None if raw is None else Acceptor.decode(raw)
    except Corrupt:
        return raw, None


def is_founding_vote(raw: bytes) -> bool:
    """Return whether this is a vote on the first membership of a new store. Only such a vote has no owner."""
    try:
        return not Acceptor.decode(raw).replica
    except Corrupt:
        return False


def claim(replica: Replica, id: str) -> None:
    """Assign the state of a replica that voted on number 1 to replica `id`. Idempotent."""

    def step(state: Acceptor | None) -> tuple[Acceptor | None, None]:
        return (state if state is None or state.replica else replace(state, replica=id)), None

    _change(replica, step)


def reset(replica: Replica, before: bytes | None, state: Acceptor) -> None:
    """Replace a replica's lost or ownerless state. Raises Busy if it has changed in the meantime."""
    if not replica.swap_ballot(before, state.encode()) and replica.ballot() != state.encode():
        raise Busy("another process is giving it a vote right now; try again")
