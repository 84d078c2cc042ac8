"""Change the members of a store while it is in use: from the old members, through both jointly, to the new ones.

    stable, number k      the old members
    joint, k+1            decided by a majority of the old members. Every read and write needs quorums of both groups
    stable, k+2           decided by majorities of both groups, after every name was copied to a quorum of the new one

These are the joint majorities of Lamport's reconfigurable state machines and of Raft, applied to registers.

Why no version is lost
- Before the copying starts, enough old members have learned number k+1 that the rest contain no read or write quorum.
  A replica refuses calls with an older number, even after it has done the work. All versions that were acknowledged
  under k are therefore present when the copying starts, and later writes go to both groups.
- Under k+1 both groups are read and written. That phase may last indefinitely, and processes may still be using it when
  k+2 is decided, because they also ask a quorum of the new group.
- Before number n+1 is proposed, a majority of every group of n has learned n. A process with an old membership can
  therefore find the newest one.

If a process dies during the change, the joint membership remains, and the store works under it. Any process may finish
the change (`resume`) or undo it (`cancel`). The result is number k+2, which is decided like any other.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from laila.artifacts import Signer
from laila.errors import (
    BadConfig,
    BadValue,
    MembershipBusy,
    MembershipStale,
    MixedReplicas,
    QuorumLost,
    UntrustedSigner,
)
from laila.stores.replicated.members.member_connections import MemberConnections, ask_all
from laila.stores.replicated.members.replica_addresses import (
    SCHEME,
    ReplicaPlace,
    advertised_place,
    close_quietly,
    where_of,
)
from laila.stores.replicated.model.configuration import (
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
from laila.stores.replicated.model.paxos import Acceptor, decide, majority, read_vote, reset
from laila.stores.replicated.model.quorum_call import ReplicaGroup, Responses, no_quorum
from laila.stores.replicated.model.replica import Replica, ReplicaIdentity

Ids = Collection[str]
Opened = dict[str, Replica] | None
"""The already opened new member of a change, by its id."""
FINISH_OR_UNDO = (
    "finish the change with `laila replicas members resume` or undo it with `laila replicas members cancel` (in a "
    "program: resume_change(), cancel_change())"
)
_MIN_ID_PREFIX = 8
"""The minimum number of digits of an id that select a member."""
_MAX_DESCRIPTION = 1000
"""The maximum length of the description of an address change."""


@dataclass(eq=False, repr=False)
class Reconfiguration:
    """Changes the members of one store. Thread-safe; of two concurrent changes, one fails.

    The methods are documented at their counterparts in `ReplicatedStore`, such as `add_replica`.

    `catch_up(view)` copies every name to a write quorum of `view.next` by reading and writing under the given joint
    view, and raises if it fails. `by` names this process in the document. `progress` receives a description of each
    step.
    """

    members: MemberConnections
    signer: Signer
    catch_up: Callable[[Configuration], None]
    progress: Callable[[str], None] = lambda step: None
    by: str = ""

    # -- changes --

    def add(self, place: ReplicaPlace) -> Configuration:
        text = where_of(place)
        view = self._stable()
        with self._new_member(view, place) as (member, opened):
            return self._run_change(view, (*view.members, member), f"add {text}", opened)

    def remove(self, where: ReplicaPlace, *, lost: bool = False) -> Configuration:
        view = self._stable()
        old = self._find(view, where)
        left = tuple(member for member in view.members if member != old)
        if not left:
            raise BadConfig(
                f"{old.where} is the last replica; add another one first, or delete the store's files"
            )
        return self._run_change(view, left, f"remove {old.where}", lost=lost)

    def replace(self, where: ReplicaPlace, place: ReplicaPlace, *, lost: bool = False) -> Configuration:
        text = where_of(place)
        view = self._stable()
        gone = self._find(view, where)
        with self._new_member(view, place) as (member, opened):
            following = tuple(member if one == gone else one for one in view.members)
            return self._run_change(view, following, f"replace {gone.where} by {text}", opened, lost)

    def set(self, places: Sequence[ReplicaPlace], *, lost: bool = False) -> Configuration:
        view = self._stable()
        found = [self._listed(view, where_of(one)) for one in places]
        kept = tuple(member for member in view.members if member in found)
        new = [one for one, member in zip(places, found, strict=True) if member is None]
        if not new and kept == view.members:
            return view
        with contextlib.ExitStack() as stack:
            added: list[Member] = []
            opened: dict[str, Replica] = {}
            for one in new:
                member, replica = stack.enter_context(self._new_member(replace(view, next=tuple(added)), one))
                added.append(member)
                opened |= replica or {}
            following = (*kept, *added)
            change = f"set the members to {names(following)}"[:_MAX_DESCRIPTION]
            self._require_quorum(view, following, change)
            return self._run_change(view, following, change, opened, lost)

    def update_addresses(self) -> Configuration:
        view = self._stable()

        def advertised(id: str, replica: Replica) -> str:
            verify_identity(view, id, replica)
            return advertised_place(replica)

        found = ask_all(self.members.replicas, view.where, advertised, self.members.timeout).got
        updated = tuple(
            replace(member, where=found.get(member.id) or member.where) for member in view.members
        )
        moves = [f"{old.where} to {new.where}" for old, new in zip(view, updated, strict=True) if old != new]
        if not moves:
            return view
        if len({place(member.where) for member in updated}) < len(updated):
            raise BadConfig(
                f"two members would have the same address ({names(updated)}): give each node its own `advertise` "
                "address, and list all of them"
            )
        # The members stay the same, and so do their quorums: no joint membership is needed.
        change = f"move {', '.join(moves)}"[:_MAX_DESCRIPTION]
        document, mine = self._decide(replace(view, number=view.number + 1, members=updated), change)
        self._broadcast(document)
        if not mine:
            raise self._conflict(document, change)
        return self.members.view

    def resume(self, *, lost: bool = False) -> Configuration:
        document = self._complete_vote()
        return self._finish(document, lost) if document.view.next else document.view

    def cancel(self) -> Configuration:
        document = self._complete_vote()
        view = document.view
        if not view.next:
            return view
        self.progress("every name is on a quorum of the old members; returning to them")
        return self._settle(document, view.members, f"cancel: {document.change}")

    def renew(self, *, lost: bool = False) -> Configuration:
        if lost and self._refresh().view.next:  # the change cannot end without these votes
            self.restore_votes()
            return self.members.view
        view = self._stable()
        answers = self._votes(view)
        silent = {id for id, state in answers.got.items() if _cannot_vote(state, id, view.number + 1)}
        if not silent:
            return view
        if lost:
            self._restore_votes(view, answers, silent)
        again = replace(view, number=view.number + 1)
        where = ", ".join(member.where for member in view if member.id in silent)
        document, _ = self._decide(again, f"give {where} a vote again")
        self._broadcast(document)
        if document.view.next:
            raise self._conflict(document, f"give {where} a vote again")
        return self.members.view

    def restore_votes(self) -> None:
        """Restore lost votes, under the same conditions as `renew(lost=True)`, but even during a change."""
        view = self._refresh().view
        answers = self._votes(view)
        silent = {id for id, state in answers.got.items() if _cannot_vote(state, id, view.number + 1)}
        self._restore_votes(view, answers, silent)

    # -- internals --

    def _find(self, view: Configuration, given: ReplicaPlace) -> Member:
        """Return the member that this process reaches at this address, or else the one with this location or id."""
        return (self._listed(view, given) if isinstance(given, str) else None) or _find(view, given)

    def _listed(self, view: Configuration, where: str) -> Member | None:
        """Return the member that this process reaches at this address, or that has this location."""
        replicas = self.members.replicas.by_id
        if where.startswith(SCHEME):
            for member in view:
                if member.id in replicas and place(replicas[member.id].where) == place(where):
                    return member
        return _at(view, where)

    def _require_quorum(self, view: Configuration, following: tuple[Member, ...], change: str) -> None:
        """Raise QuorumLost if the change would stop the store, because too few of the next members count."""
        view.quorums.check(len(following))
        kept = [member.id for member in following if member in view.members]
        answers = self.members.replicas.ask(
            kept, partial(verify_identity, view), self.members.timeouts.reachability
        )
        rebuilding = {id for id, identity in answers.got.items() if identity.rebuilding}
        after = replace(view, members=following)
        if not after.has_quorum(after.where.keys() - rebuilding - answers.failed.keys() - answers.silent):
            raise no_quorum(
                f"cannot {change}: they would have no quorum",
                answers.reasons(view.where) | {view.where[id]: "it is being rebuilt" for id in rebuilding},
                after.needed(WRITE),
                "; nothing was changed. Try again when they count",
            )

    def _votes(self, view: Configuration) -> Responses[Acceptor | None]:
        """Return the votes of the members that answer within `Timeouts.all_members`."""
        return ask_all(
            self.members.replicas, view.where, lambda id, replica: read_vote(replica)[1], self.members.timeout
        )

    def _restore_votes(self, view: Configuration, answers: Responses[Acceptor | None], silent: Ids) -> None:
        """Restore lost votes from the other votes on that number. The caller guarantees that this is safe."""
        number = view.number + 1
        kept = [
            state
            for id, state in answers.got.items()
            if id not in silent and state is not None and state.number == number
        ]
        promised = max((vote.promised for vote in kept if vote.promised is not None), default=None)
        accepted = max(
            ((vote.accepted, vote.document) for vote in kept if vote.accepted is not None), default=None
        )
        self.progress(f"restoring the lost votes on membership {number}")

        def call(id: str, replica: Replica) -> None:
            verify_identity(view, id, replica)
            raw, state = read_vote(replica)
            if _cannot_vote(state, id, number):
                ballot, document = accepted or (None, b"")
                reset(replica, raw, Acceptor(number, id, False, promised, ballot, document))

        if not answers.failed and not answers.silent:
            answers = ask_all(self.members.replicas, silent, call, self.members.timeout)
        if answers.failed or answers.silent:
            reasons = answers.reasons(view.where)
            raise no_quorum(
                "lost votes can be restored only when all members answer",
                reasons,
                len(view.members),
                ". If one is permanently lost, put an empty replica in its place",
            )

    def _refresh(self) -> SignedMembership:
        self.progress("asking the members for the newest membership")
        return self.members.refresh()

    def _complete_vote(self) -> SignedMembership:
        """Return the newest membership, after completing an unfinished vote on the next one."""
        document = self._refresh()
        view = document.view
        if view.next:
            return document
        answers = self._votes(view)
        accepted = [
            (state.accepted, state.document)
            for state in answers.got.values()
            if state is not None and state.accepted is not None and state.number == view.number + 1
        ]
        if not accepted:
            return document
        self.progress(f"completing the vote on membership {view.number + 1}")
        data = max(accepted)[1]
        self._vote(document, data, SignedMembership.read(data, self.members.trust).change)
        document = self.members.document
        self._broadcast(document)
        return document

    def _stable(self) -> Configuration:
        """Return the newest membership, after a majority has learned it. Raises MembershipBusy during a change."""
        document = self._refresh()
        if document.view.next:
            raise MembershipBusy(
                f"a change is in progress: {document.change} (membership {document.view.number}, by {document.by}). "
                f"If that process is gone, {FINISH_OR_UNDO}"
            )
        self._broadcast(document)
        return document.view

    @contextlib.contextmanager
    def _new_member(self, view: Configuration, place: ReplicaPlace) -> Iterator[tuple[Member, Opened]]:
        """Open a replica that can become a member, with its own vote. It is closed again unless it became a member."""
        _refuse_member(view, where_of(place))
        new = self.members.open(place)
        id = ""
        try:
            with ReplicaGroup({"new": new}, self.members.timeouts) as replicas:
                answers = replicas.ask(
                    ["new"], lambda id, replica: _admit(view, replica), self.members.timeout
                )
            if answers.failed:
                raise answers.failed["new"]
            if answers.silent:
                raise QuorumLost(
                    f"{new.where} does not answer, so it cannot become a member",
                    needed=1,
                    reasons=answers.reasons({"new": new.where}),
                )
            id = answers.got["new"]
            yield Member(id, advertised_place(new) or new.where), {id: new}
        finally:
            if new is not place and self.members.replicas.by_id.get(id) is not new:
                close_quietly([new])

    def _run_change(
        self,
        view: Configuration,
        following: tuple[Member, ...],
        change: str,
        opened: Opened = None,
        lost: bool = False,
    ) -> Configuration:
        try:
            view.quorums.check(len(following))
        except BadConfig as error:
            raise BadConfig(f"cannot {change}, which leaves {len(following)} replicas: {error}") from error
        joint = replace(view, number=view.number + 1, next=following)
        document, mine = self._decide(joint, change, opened)
        if not mine:
            # The process that proposed it may be dead, and then the members would never learn of it.
            with contextlib.suppress(QuorumLost):
                self._broadcast(document)
            raise self._conflict(document, change)
        return self._finish(document, lost)

    def _finish(self, document: SignedMembership, lost: bool) -> Configuration:
        """Go from the joint membership to the new members."""
        view = document.view
        self._broadcast(document, partial(_old_quorums_ended, view, lost))
        self.progress(f"copying every name to a quorum of {names(view.next)}")
        self.catch_up(view)
        return self._settle(document, view.next, document.change)

    def _settle(self, document: SignedMembership, members: tuple[Member, ...], change: str) -> Configuration:
        """Go from the joint membership to one of its groups."""
        view = document.view
        stable = replace(view, number=view.number + 1, members=members, next=())
        settled, _ = self._decide(stable, change)
        self._broadcast(settled)
        if settled.view.members != members:
            raise self._conflict(settled, change)
        self.progress(f"the members are {names(members)} (membership {settled.view.number})")
        return self.members.view

    def _decide(
        self, view: Configuration, change: str, opened: Opened = None
    ) -> tuple[SignedMembership, bool]:
        """Decide on this number and adopt the result. Return the document, and whether it is ours."""
        before = self.members.document
        if before.view.number == view.number:  # another thread learned it meanwhile
            return before, False
        if before.view.number != view.number - 1:
            raise self._conflict(before, change)
        data = encode(view, self.signer, self.members.trust, by=self.by, change=change, parent=before.root)
        self.progress(f"deciding on membership {view.number}: {change}")
        chosen = self._vote(before, data, change, opened)
        return chosen, chosen.data == data

    def _vote(
        self, before: SignedMembership, data: bytes, change: str, opened: Opened = None
    ) -> SignedMembership:
        """Decide on the successor of `before` and adopt it. That is this document, unless another one is chosen.

        The members that leave learn it before they are closed.
        """
        view, timeout = before.view, self.members.timeout
        try:
            chosen = decide(
                self.members.replicas,
                view.acceptors,
                view.number + 1,
                data,
                timeout=timeout,
                where=view.where,
            )
        except MembershipStale as error:
            raise self._conflict(self._refresh(), change) from error
        document = SignedMembership.read(chosen, self.members.trust)
        left = self.members.replicas.by_id.keys() - document.view.where.keys()
        ask_all(self.members.replicas, left, lambda id, replica: replica.learn(chosen), timeout)
        self.members.take(document, opened)
        return document

    def _broadcast(self, document: SignedMembership, need: Callable[[Ids], bool] | None = None) -> None:
        """Send a membership to all members that answer promptly.

        Raises QuorumLost unless `need` is true of those that learned it. The default is a majority.
        """
        view = document.view
        need = need or partial(majority, view.acceptors)
        self.progress(f"sending membership {view.number} to {names(view.all_members)}")
        answers = ask_all(self.members.replicas, view.where, self.members.enrol, self.members.timeout, need)
        if not need(answers.got):
            raise no_quorum(
                f"membership {view.number} ({document.change}) is in effect, but too few members have learned it",
                answers.reasons(view.where),
                max(len(group) // 2 + 1 for group in view.groups),
                f". The store keeps working under it. When they answer, {FINISH_OR_UNDO}. If the member that leaves "
                "is permanently lost, run `laila replicas members resume --lost`"
                if view.next
                else "; try again",
            )

    def _conflict(self, document: SignedMembership, change: str) -> MembershipBusy:
        in_progress = "is in progress (`laila replicas members resume` finishes it if its process is gone)"
        state = in_progress if document.view.next else "is now in effect"
        return MembershipBusy(
            f"cannot {change}: another change came first: {document.change} (membership {document.view.number}, by "
            f"{document.by}), which {state}. The members are {names(document.view.all_members)}; check them, and try "
            "again if the change is still needed"
        )


def _admit(view: Configuration, replica: Replica) -> str:
    """Give a replica a vote and an identity, unless it has them. Return the id under which it can become a member.

    It gets the identity before it becomes a member, so that it is not later mistaken for a member that lost its data:
    it was never used under this id. Raises MixedReplicas and BadConfig.
    """
    replica.prepare()
    identity = replica.identity()
    if identity.store and identity.store != view.store:
        raise MixedReplicas(
            f"{replica.where} belongs to another store ({identity.store[:8]}…; this one is {view.store[:8]}…): use an "
            "empty replica, or delete its files if they are not needed"
        )
    if any(member.id == identity.replica for member in view):
        raise BadConfig(
            f"{replica.where} is replica {identity.replica[:8]}…, which is already a member: it is another name for "
            "that member's location, or a copy; run `laila replicas detach` on a copy, or empty it, before adding it"
        )
    _refuse_member(view, advertised_place(replica) or replica.where)
    if identity.store:
        _require_trusted_files(replica)
    raw, state = read_vote(replica)
    if not identity.store and state is not None and not state.replica:
        raise MixedReplicas(
            f"{replica.where} is joining another store right now, or is left over from a failed attempt to do so; "
            "empty it first"
        )
    id = identity.replica or uuid.uuid4().hex
    if state is None or state.replica != id:
        reset(replica, raw, Acceptor(0, id))
    if not identity.store:
        replica.set_identity(ReplicaIdentity(view.store, id))
    return id


def _require_trusted_files(replica: Replica) -> None:
    """Raise MixedReplicas if a former member has files that it no longer trusts. No repair may replace those."""
    try:
        replica.membership()
    except UntrustedSigner as error:
        raise MixedReplicas(
            f"{replica.where} left the store before the secret was changed, and cannot verify its old files; empty it "
            "(on Kubernetes: delete its claim and its pod), and add it again"
        ) from error


def _refuse_member(view: Configuration, where: str) -> None:
    """Raise BadConfig if a member has this location."""
    if known := _at(view, where):
        raise BadConfig(
            f"{where} is already a member (replica {known.id[:8]}…). If it has a new, empty disk, no membership "
            "change is needed: `laila replicas repair` rebuilds it"
        )


def _old_quorums_ended(view: Configuration, lost: bool, informed: Ids) -> bool:
    """Return whether a majority has learned the joint view, and the remaining old members contain no quorum.

    With `lost`, the members that leave count as informed.
    """
    count = len(view.members)
    smallest = min(view.quorums.of(READ, count), view.quorums.of(WRITE, count))
    others = [
        member for member in view.members if member.id not in informed and (member in view.next or not lost)
    ]
    return majority(view.acceptors, informed) and (view.quorums.stale or len(others) < smallest)


def _cannot_vote(state: Acceptor | None, id: str, number: int) -> bool:
    return state is None or state.replica != id or (state.silent and state.number >= number)


def _find(view: Configuration, given: ReplicaPlace) -> Member:
    """Return the member with this location or id; eight digits of an id are enough. Raises BadValue."""
    which = given if isinstance(given, str) else where_of(given)
    found = _at(view, which)
    if found is not None:
        return found
    fitting = [member for member in view if len(which) >= _MIN_ID_PREFIX and member.id.startswith(which)]
    if len(fitting) != 1:
        raise BadValue(f"{which!r} is not a member; the members are {names(view.all_members)}")
    return fitting[0]


def _at(view: Configuration, where: str) -> Member | None:
    return next((member for member in view if place(member.where) == place(where)), None)
