"""Change the members of a store while it is in use: old members, both groups jointly, new members.

    stable, number k      the old members
    joint, k+1            decided by a majority of the old members. Every read and write needs quorums of both groups
    stable, k+2           decided by majorities of both groups, after every name was copied to a quorum of the new one

(Joint majorities as in Lamport's reconfigurable state machines and Raft's membership changes; here for registers.)

Why no version is lost
- Before the copying starts, so many old members have learned number k+1 that the others contain no read or write
  quorum. A replica refuses calls with an older number, also after the work was done. So all versions that were
  acknowledged under k are there when the copying starts, and later writes go to both groups.
- Under k+1 both groups are read and written. So it may last for any time, and programs may still use it when k+2 is
  decided: they also ask a quorum of the new group.
- Before number n+1 is proposed, a majority of every group of n has learned n. So a program with an old membership
  finds the newest.

If a program dies during the change, the joint membership stays, and the store works under it. Any program may finish
the change (`resume`) or undo it (`cancel`). The result is number k+2, which is decided like all others.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from functools import partial

from ...artifacts import Signer
from ...errors import (
    BadConfig,
    BadValue,
    MembershipBusy,
    MembershipStale,
    MixedReplicas,
    QuorumLost,
)
from .configuration import (
    READ,
    WRITE,
    Configuration,
    Member,
    SignedMembership,
    encode,
    names,
    place,
    verify_identity,
)
from .member_connections import MemberConnections, ask_all
from .paxos import Acceptor, decide, majority, read_vote, reset
from .quorum_call import ReplicaGroup, Responses, no_quorum
from .replica import Replica, ReplicaIdentity
from .replica_addresses import ReplicaPlace, close_quietly, where_of

Progress = Callable[[str], None]
Ids = Collection[str]
_SHORTEST = 8
"""Minimum digits of an id that name a member."""


@dataclass(eq=False, repr=False)
class Reconfiguration:
    """Changes the members of one store. Safe under threads; of two changes at the same time, one fails.

    `catch_up(view)` copies every name to a write quorum of `view.next`, by reading and writing under the given joint
    view, and raises when it fails. `by` names this program, for people.

    Each method returns the resulting view, and raises: MembershipBusy when another change came first or is in
    progress; QuorumLost when too few members answer: a change that has started is then joint, and `resume()`
    continues it; MixedReplicas; what `catch_up` raises. `progress` is called with a text for each step. A replica is
    named by its location or id.
    """

    members: MemberConnections
    signer: Signer
    catch_up: Callable[[Configuration], None]
    by: str = ""

    # -- what can be changed --

    def add(self, place: ReplicaPlace, *, progress: Progress | None = None) -> Configuration:
        """Add a replica: a blank one, or one that was a member before. It counts once it has all versions."""
        text, tell = where_of(place), progress or _quiet
        view = self._stable(tell)
        with self._newcomer(view, place) as (member, opened):
            return self._change(view, (*view.members, member), f"add {text}", tell, opened)

    def remove(
        self, where: ReplicaPlace, *, lost: bool = False, progress: Progress | None = None
    ) -> Configuration:
        """Remove a replica, by location or id. `lost`: it is gone for ever and need not learn of the change."""
        tell = progress or _quiet
        view = self._stable(tell)
        old = _find(view, where)
        left = tuple(member for member in view.members if member != old)
        if not left:
            raise BadConfig(
                f"{old.where} is the last replica; add another one before, or remove the store's files"
            )
        return self._change(view, left, f"remove {old.where}", tell, lost=lost)

    def replace(
        self,
        where: ReplicaPlace,
        place: ReplicaPlace,
        *,
        lost: bool = False,
        progress: Progress | None = None,
    ) -> Configuration:
        """Replace a replica by a new one. A member whose disk was exchanged needs no such change: repair rebuilds it.
        `lost`: as for `remove`.
        """
        text, tell = where_of(place), progress or _quiet
        view = self._stable(tell)
        gone = _find(view, where)
        with self._newcomer(view, place) as (member, opened):
            following = tuple(member if one == gone else one for one in view.members)
            return self._change(view, following, f"replace {gone.where} by {text}", tell, opened, lost)

    def resume(self, *, lost: bool = False, progress: Progress | None = None) -> Configuration:
        """Finish a change that another program started, also one whose vote did not end. Does nothing when there is
        none. `lost`: as for `remove`.
        """
        tell = progress or _quiet
        document = self._begun(tell)
        return self._finish(document, lost, tell) if document.view.next else document.view

    def cancel(self, *, progress: Progress | None = None) -> Configuration:
        """Return to the old members during a change. Does nothing when there is none."""
        tell = progress or _quiet
        document = self._begun(tell)
        view = document.view
        if not view.next:
            return view
        tell("every name is on a quorum of the old members; going back to them")
        return self._settle(document, view.members, f"cancel: {document.change}", tell)

    def renew(self, *, lost: bool = False, progress: Progress | None = None) -> Configuration:
        """Give a new vote to members that lost theirs with all their data, by one more membership with the same
        members. Does nothing when all members that answer have a vote. Call it after a replica was rebuilt.

        `lost` is for the case that so many votes are lost that no decision is possible. With it the caller confirms
        that no program is changing the members now, and that no program that still runs was changing them when the
        votes were lost. All members must answer then. If the remaining votes contain a membership that was being
        decided, it is completed.
        """
        tell = progress or _quiet
        view = self._stable(tell)
        answers = self._votes(view)
        silent = {id for id, state in answers.got.items() if _may_not(state, id, view.number + 1)}
        if not silent:
            return view
        if lost:
            self._restore_votes(view, answers, silent, tell)
        again = replace(view, number=view.number + 1)
        where = ", ".join(member.where for member in view if member.id in silent)
        document, _ = self._decide(again, f"give {where} a vote again", tell)
        self._tell_all(document, tell)
        if document.view.next:
            raise self._overtaken(document, f"give {where} a vote again")
        return self.members.view

    # -- how --

    def _votes(self, view: Configuration) -> Responses[Acceptor | None]:
        """Return the votes of the members that answer within GRACE seconds."""
        return ask_all(
            self.members.crowd, view.where, lambda id, replica: read_vote(replica)[1], self.members.timeout
        )

    def _restore_votes(
        self, view: Configuration, answers: Responses[Acceptor | None], silent: Ids, tell: Progress
    ) -> None:
        """On the caller's word, give lost votes back, with the content of the other votes for that number."""
        number = view.number + 1
        kept = [
            state
            for id, state in answers.got.items()
            if id not in silent and state is not None and state.number == number
        ]
        promised = max((one.promised for one in kept if one.promised is not None), default=None)
        accepted = max(
            ((one.accepted, one.document) for one in kept if one.accepted is not None), default=None
        )
        tell(f"giving votes on membership {number} to those that lost theirs")

        def call(id: str, replica: Replica) -> None:
            verify_identity(view, id, replica)
            raw, state = read_vote(replica)
            if _may_not(state, id, number):
                ballot, document = accepted or (None, b"")
                reset(replica, raw, Acceptor(number, id, False, promised, ballot, document))

        if not answers.failed and not answers.silent:
            answers = ask_all(self.members.crowd, silent, call, self.members.timeout)
        if answers.failed or answers.silent:
            reasons = answers.reasons(view.where)
            raise no_quorum(
                "lost votes are given again only when all members answer", reasons, len(view.members)
            )

    def _refresh(self, tell: Progress) -> SignedMembership:
        tell("asking the members which membership is the newest")
        return self.members.refresh()

    def _begun(self, tell: Progress) -> SignedMembership:
        """Return the newest membership, after completing an unfinished vote on the next one."""
        document = self._refresh(tell)
        view = document.view
        if view.next:
            return document
        answers = self._votes(view)
        begun = [
            (state.accepted, state.document)
            for state in answers.got.values()
            if state is not None and state.accepted is not None and state.number == view.number + 1
        ]
        if not begun:
            return document
        tell(f"bringing a vote on membership {view.number + 1} to its end")
        data = max(begun)[1]
        self._vote(document, data, SignedMembership.read(data, self.members.trust).change, tell)
        document = self.members.document
        self._tell_all(document, tell)
        return document

    def _stable(self, tell: Progress) -> Configuration:
        """Return the newest membership, after a majority has learned it. Raises MembershipBusy during a change."""
        document = self._refresh(tell)
        if document.view.next:
            raise MembershipBusy(
                f"a change is under way: {document.change} (membership {document.view.number}, by {document.by}). If "
                "that program is gone, finish it with resume() or go back with cancel(), or run `laila replicas "
                "members resume`"
            )
        self._tell_all(document, tell)
        return document.view

    @contextlib.contextmanager
    def _newcomer(
        self, view: Configuration, place: ReplicaPlace
    ) -> Iterator[tuple[Member, dict[str, Replica]]]:
        """Open a replica that can become a member, with its own vote. It is closed again unless it became a member."""
        if known := _at(view, where_of(place)):
            raise BadConfig(f"{where_of(place)} is a member already (replica {known.id[:8]}…)")
        new = self.members.open(place)
        id = ""
        try:
            id = self._admitted(view, new)
            yield Member(id, new.where), {id: new}
        finally:
            if new is not place and self.members.crowd.replicas.get(id) is not new:
                close_quietly([new])

    def _admitted(self, view: Configuration, new: Replica) -> str:
        with ReplicaGroup({"new": new}) as crowd:
            answers = crowd.ask(["new"], lambda id, replica: _admit(view, replica), self.members.timeout)
        for error in answers.failed.values():
            raise error
        if not answers.got:
            raise QuorumLost(
                f"{new.where} does not answer, so it cannot become a member",
                needed=1,
                reasons=answers.reasons({"new": new.where}),
            )
        return answers.got["new"]

    def _change(
        self,
        view: Configuration,
        following: tuple[Member, ...],
        words: str,
        tell: Progress,
        opened: dict[str, Replica] | None = None,
        lost: bool = False,
    ) -> Configuration:
        try:
            view.quorums.check(len(following))
        except BadConfig as error:
            raise BadConfig(f"cannot {words}, which leaves {len(following)} replicas: {error}") from error
        joint = replace(view, number=view.number + 1, next=following)
        document, mine = self._decide(joint, words, tell, opened)
        if not mine:
            # The program that made it may be dead, and the members would not learn of it.
            with contextlib.suppress(QuorumLost):
                self._tell_all(document, tell)
            raise self._overtaken(document, words)
        return self._finish(document, lost, tell)

    def _finish(self, document: SignedMembership, lost: bool, tell: Progress) -> Configuration:
        """Go from the joint membership to the new members."""
        view = document.view
        self._tell_all(document, tell, partial(_old_quorums_ended, view, lost))
        tell(f"bringing every name to a quorum of {names(view.next)}")
        self.catch_up(view)
        return self._settle(document, view.next, document.change, tell)

    def _settle(
        self, document: SignedMembership, members: tuple[Member, ...], words: str, tell: Progress
    ) -> Configuration:
        """Go from the joint membership to one of its groups."""
        view = document.view
        stable = replace(view, number=view.number + 1, members=members, next=())
        settled, _ = self._decide(stable, words, tell)
        self._tell_all(settled, tell)
        if settled.view.members != members:
            raise self._overtaken(settled, words)
        tell(f"the members are {names(members)} (membership {settled.view.number})")
        return self.members.view

    def _decide(
        self, view: Configuration, words: str, tell: Progress, opened: dict[str, Replica] | None = None
    ) -> tuple[SignedMembership, bool]:
        """Decide on this number and adopt the document. Return it, and whether it is this program's."""
        before = self.members.document
        if before.view.number == view.number:  # another thread learned it meanwhile
            return before, False
        if before.view.number != view.number - 1:
            raise self._overtaken(before, words)
        data = encode(view, self.signer, self.members.trust, by=self.by, change=words, parent=before.root)
        tell(f"deciding on membership {view.number}: {words}")
        chosen = self._vote(before, data, words, tell, opened)
        return chosen, chosen.data == data

    def _vote(
        self,
        before: SignedMembership,
        data: bytes,
        words: str,
        tell: Progress,
        opened: dict[str, Replica] | None = None,
    ) -> SignedMembership:
        """Decide on the successor of `before` and adopt it: this document, unless another one is chosen. The members
        that leave learn it before they are closed.
        """
        view, timeout = before.view, self.members.timeout
        try:
            chosen = decide(
                self.members.crowd, view.acceptors, view.number + 1, data, timeout=timeout, where=view.where
            )
        except MembershipStale as error:
            raise self._overtaken(self._refresh(tell), words) from error
        document = SignedMembership.read(chosen, self.members.trust)
        left = self.members.crowd.replicas.keys() - document.view.where.keys()
        ask_all(self.members.crowd, left, lambda id, replica: replica.learn(chosen), timeout)
        self.members.take(document, opened)
        return document

    def _tell_all(
        self, document: SignedMembership, tell: Progress, need: Callable[[Ids], bool] | None = None
    ) -> None:
        """Send a membership to all members that answer soon, and at least the needed ones, by default a majority.
        Raises QuorumLost.
        """
        view = document.view
        need = need or partial(majority, view.acceptors)
        tell(f"telling membership {view.number} to {names(view.everybody)}")
        answers = ask_all(self.members.crowd, view.where, self.members.enrol, self.members.timeout, need)
        if not need(answers.got):
            raise no_quorum(
                f"membership {view.number} ({document.change}) holds, and too few members have learned it",
                answers.reasons(view.where),
                max(len(group) // 2 + 1 for group in view.groups),
                "; the store goes on under it; call resume() when they answer"
                if view.next
                else "; try again",
            )

    def _overtaken(self, document: SignedMembership, words: str) -> MembershipBusy:
        going = "is under way: resume() finishes it if its program is gone"
        state = going if document.view.next else "holds now"
        return MembershipBusy(
            f"cannot {words}: another change came first: {document.change} (membership {document.view.number}, by "
            f"{document.by}), which {state}. The members are {names(document.view.everybody)}; look at them, and try "
            "again if it is still to be done"
        )


def _quiet(step: str) -> None:
    """The default of `progress`."""


def _admit(view: Configuration, replica: Replica) -> str:
    """Give a replica a vote and a stamp, if it has none. Return the id under which it can become a member.

    It is marked before it becomes a member. It has lost nothing, because it was never used under this id. So it does
    not look later like a member that lost its data. Raises MixedReplicas, BadConfig.
    """
    replica.prepare()
    stamp = replica.stamp()
    if stamp.store and stamp.store != view.store:
        raise MixedReplicas(
            f"{replica.where} belongs to another store ({stamp.store[:8]}…; this one is {view.store[:8]}…): give an "
            "empty one, or remove its files if they are not needed"
        )
    if any(member.id == stamp.replica for member in view):
        raise BadConfig(
            f"{replica.where} is replica {stamp.replica[:8]}…, which is a member already: another name of its place, "
            "or a copy; run `laila replicas detach` on a copy, or empty it, before it can be a replica of its own"
        )
    raw, state = read_vote(replica)
    if not stamp.store and state is not None and not state.replica:
        raise MixedReplicas(
            f"{replica.where} is being made part of another store just now, or was left over when that failed; empty "
            "it first"
        )
    id = stamp.replica or uuid.uuid4().hex
    if state is None or state.replica != id:
        reset(replica, raw, Acceptor(0, id))
    if not stamp.store:
        replica.mark(ReplicaIdentity(view.store, id))
    return id


def _old_quorums_ended(view: Configuration, lost: bool, told: Ids) -> bool:
    """Return whether a majority was told the joint view, and the other old members contain no quorum. `lost`: the
    members that leave count as told.
    """
    count = len(view.members)
    smallest = min(view.quorums.of(READ, count), view.quorums.of(WRITE, count))
    others = [one for one in view.members if one.id not in told and (one in view.next or not lost)]
    return majority(view.acceptors, told) and (view.quorums.stale or len(others) < smallest)


def _may_not(state: Acceptor | None, id: str, number: int) -> bool:
    return state is None or state.replica != id or (state.silent and state.number >= number)


def _find(view: Configuration, given: ReplicaPlace) -> Member:
    """Return the member with this location or id; eight digits of an id are enough. Raises BadValue."""
    which = given if isinstance(given, str) else where_of(given)
    found = _at(view, which)
    if found is not None:
        return found
    fitting = [member for member in view if len(which) >= _SHORTEST and member.id.startswith(which)]
    if len(fitting) != 1:
        raise BadValue(f"{which!r} is no member; the members are {names(view.everybody)}")
    return fitting[0]


def _at(view: Configuration, where: str) -> Member | None:
    return next((member for member in view if place(member.where) == place(where)), None)
