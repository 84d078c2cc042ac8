"""Open a store from a list of its replicas: create it if all of them are new, and otherwise find its members.

- If a majority answers and no listed replica knows a membership, the store is created. The listed replicas decide on
  membership number 1, so processes that open the same new list concurrently get one store. Each replica then learns the
  membership and gets its identity. All listed nodes must answer: a node can get a new, empty disk without anyone
  deciding so, and the silent one may be the last that has the store.
- If a replica knows a membership, the newest one applies, whatever the list contains. A list with different or fewer
  locations causes a `MembershipDiffers` warning. A replica that is not a member, or belongs to another store, is
  refused.
- A replica that does not answer now is still a member, and is enrolled when it answers (`enrol`).
- The membership records the address that a node advertises. The node may be listed by any address that reaches it.
- A member may have moved, so that it is listed at a location other than the one in the membership. A copy of a member
  that still exists at its old location is refused (clones.py), because it would take the writes and count in quorums
  instead of the member. If the old location does not answer, the identity tells a copy from the member itself.
"""

from __future__ import annotations

import contextlib
import time
import uuid
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path

from laila.artifacts import Signer, TrustSet
from laila.errors import (
    ArtifactError,
    BadConfig,
    LailaError,
    MembershipStale,
    MixedReplicas,
    QuorumLost,
    StorageError,
)
from laila.stores.replicated.members.member_connections import (
    MemberConnections,
    ask_all,
    share_certificates,
)
from laila.stores.replicated.members.replica_addresses import (
    SCHEME,
    ReplicaPlace,
    StillConnecting,
    advertised_place,
    close_quietly,
    places_to_record,
)
from laila.stores.replicated.model.configuration import (
    READ,
    WRITE,
    Configuration,
    Member,
    Quorums,
    SignedMembership,
    encode,
    names,
    place,
)
from laila.stores.replicated.model.paxos import Acceptor, decide
from laila.stores.replicated.model.quorum_call import ReplicaGroup, Responses, listed, no_quorum
from laila.stores.replicated.model.replica import Replica, ReplicaIdentity
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.storage.clones import is_clone, same_directory


class MembershipDiffers(UserWarning):
    """The listed replicas or the given quorums differ from the store's membership, which takes precedence."""


class NoStore(QuorumLost):
    """No listed replica that answers belongs to a store, and the caller does not want one to be created."""


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """What a replica reports about itself: its identity, and the membership that it knows."""

    identity: ReplicaIdentity
    document: SignedMembership | None

    @property
    def blank(self) -> bool:
        return not self.identity.store


@dataclass(eq=False, repr=False)
class Bootstrap:
    """One attempt to open the store of these replicas. A listed replica is keyed by its position in the list.

    `open(where)` opens the members that are not listed. If `create` is false, a listed replica must already know a
    store. Raises BadConfig for a location that is listed twice.
    """

    replicas: Sequence[Replica]
    open: Callable[[ReplicaPlace], Replica]
    signer: Signer
    trust: TrustSet
    quorums: Quorums = field(default_factory=Quorums)
    timeout: float = 30.0
    create: bool = True
    timeouts: Timeouts = DEFAULT_TIMEOUTS

    def __post_init__(self) -> None:
        places = [place(replica.where) for replica in self.replicas]
        for number, replica in enumerate(self.replicas):
            if places[number] in places[:number]:
                raise BadConfig(f"{replica.where} is listed twice; each replica needs its own location")
        self.listed = {str(number): replica for number, replica in enumerate(self.replicas)}
        self._group = ReplicaGroup(self.listed, self.timeouts)
        self._deadline = self.timeouts.clock.now() + self.timeout
        self._answered: set[int] = set()
        self._where = {key: replica.where for key, replica in self.listed.items()}

    def run(self) -> MemberConnections:
        """Open the store, and close the listed replicas that it does not need.

        If this raises, the listed replicas still belong to the caller.

        Raises:
            BadConfig: The quorums are invalid.
            QuorumLost: No majority answers for a new store, or there is no store and `create` is false.
            MixedReplicas: The replicas do not belong together.
            ArtifactError: The signer of the membership is not trusted.
        """
        with self._group:
            return self._run()

    def _run(self) -> MemberConnections:
        founding_end = min(self._deadline, self.timeouts.clock.now() + self.timeouts.creation)
        while True:
            answers = self._survey()
            document = self._newest(answers)
            if document is None and not self.create:
                # A new pod's first packets are often dropped, until its network policies are in place.
                if self._left() and any(
                    isinstance(error, StillConnecting) for error in answers.failed.values()
                ):
                    time.sleep(self.timeouts.poll_interval)
                    continue
                raise self._unknown(answers)
            if (
                document is None
                and self._nodes_are_unreachable(answers)
                and self._left() > self.timeouts.all_members
            ):
                time.sleep(self.timeouts.poll_interval)  # the nodes may be starting
                continue
            if document is None and self._prepare(answers):
                answers = self._survey()
                document = self._newest(answers)
            document = document or self._create(answers)
            if document is None:
                continue
            known, non_members, differences = self._match(document, answers)
            if not non_members:
                break
            unmarked = any(answers.got[key].blank for key in non_members)
            if document.view.number > 1 or not unmarked or self.timeouts.clock.now() >= founding_end:
                raise self._not_a_member(document.view, non_members[0])
            time.sleep(self.timeouts.poll_interval / 2)
        self._refuse_clones(document.view, known, answers)
        members = MemberConnections(document, self.open, self.trust, self.timeout, self.timeouts)
        try:
            self._reach_all(members, known)
            view = members.view
            if lines := differences + self._differences(view):
                warnings.warn(
                    f"{'; '.join(lines)}. The store's membership takes precedence (number {view.number}: "
                    f"{names(view.all_members)})",
                    MembershipDiffers,
                    stacklevel=4,
                )
            self._enroll(members)
        except BaseException:
            used = members.replicas.by_id.values()
            members.replicas.close(grace=0.0)
            close_quietly([replica for replica in used if replica not in self.replicas])
            raise
        kept = [*members.replicas.by_id.values(), *members.alternates]
        unused = [replica for replica in self.replicas if replica not in kept]
        members.alternates += [replica for replica in unused if replica.where.startswith(SCHEME)]
        close_quietly([replica for replica in unused if replica not in members.alternates])
        return members

    # -- asking --

    def _survey(self) -> Responses[ReplicaState]:
        """Ask all listed replicas, and wait for a majority."""
        needed = len(self.listed) // 2 + 1
        return ask_all(self._group, self.listed, self._ask, self._left(), lambda keys: len(keys) >= needed)

    def _ask(self, key: str, replica: Replica) -> ReplicaState:
        identity = replica.identity()
        replica.certificates()
        raw = replica.membership()
        state = ReplicaState(identity, None if raw is None else SignedMembership.read(raw, self.trust))
        self._answered.add(id(replica))
        return state

    def _newest(self, answers: Responses[ReplicaState]) -> SignedMembership | None:
        """Return the newest membership that a replica knows. Raises MixedReplicas, ArtifactError."""
        stores: dict[str, list[str]] = {}
        for key in sorted(answers.got, key=int):
            state = answers.got[key]
            for store in {state.identity.store, state.document.view.store if state.document else ""} - {""}:
                stores.setdefault(store, []).append(self._where[key])
        if len(stores) > 1:
            which = "; ".join(
                f"{', '.join(locations)} of store {store[:8]}…" for store, locations in stores.items()
            )
            raise MixedReplicas(
                f"these replicas belong to different stores: {which}. List only those of one store, and empty a "
                "directory before it joins another store"
            )
        documents = [state.document for state in answers.got.values() if state.document is not None]
        if documents:
            return max(documents, key=lambda candidate: candidate.view.number)
        for error in answers.failed.values():
            if isinstance(error, ArtifactError):
                raise error
        if stores:
            store, locations = next(iter(stores.items()))
            raise MixedReplicas(
                f"{locations[0]} belongs to store {store[:8]}…, but no listed replica that answers knows its members; "
                "list its other replicas as well. If the membership is damaged on all of them, run `laila replicas "
                "detach --copy DIRECTORY` for each: the next process then creates a new store with their artifacts"
            )
        return None

    def _unknown(self, answers: Responses[ReplicaState]) -> QuorumLost:
        """Return the error for the case that no replica knows a store and none may be created."""
        reasons = answers.reasons(self._where)
        if not answers.got:
            return no_quorum("none of these replicas answers", reasons, needed=1)
        blank = "it is blank: it belongs to no store yet, or its disk was replaced or is not mounted"
        reasons = dict(sorted((reasons | {self._where[key]: blank for key in answers.got}).items()))
        return NoStore(
            "there is no store here yet, and this call does not create one: list a replica that belongs to a store, "
            f"or create one by saving from a program: {listed(reasons)}",
            needed=1,
            reasons=reasons,
        )

    # -- creating a store --

    def _missing_nodes(self, answers: Responses[ReplicaState]) -> set[str]:
        return {key for key, where in self._where.items() if where.startswith(SCHEME)} - answers.got.keys()

    def _nodes_are_unreachable(self, answers: Responses[ReplicaState]) -> bool:
        """Return whether listed nodes have not answered, and all of them may still do so."""
        missing = self._missing_nodes(answers)
        return bool(missing) and missing <= answers.unreachable

    def _prepare(self, answers: Responses[ReplicaState]) -> bool:
        """Create missing directories, because no replica knows a store. Return whether any replica was prepared."""
        missing = [key for key in self.listed if key not in answers.got]
        return bool(ask_all(self._group, missing, lambda key, replica: replica.prepare(), self._left()).got)

    def _create(self, answers: Responses[ReplicaState]) -> SignedMembership | None:
        """Decide on membership number 1. Return None if others have changed the store since. Raises QuorumLost."""
        count = len(self.listed)
        self.quorums.check(count)
        view = Configuration(
            uuid.uuid4().hex,
            1,
            tuple(Member(uuid.uuid4().hex, where) for where in places_to_record(self.replicas)),
            quorums=self.quorums,
        )
        needed = count // 2 + 1
        if len(answers.got) < needed:
            raise no_quorum(
                f"{len(answers.got)} of {count} replicas answer and none of them knows a store; to create one, "
                f"{needed} are needed",
                answers.reasons(self._where),
                needed,
            )
        if self._missing_nodes(answers):
            raise no_quorum(
                "no replica that answers knows a store; to create one, every listed node must answer, because a silent "
                "one may have it",
                answers.reasons(self._where),
                count,
                "; start that node, or leave it out of the list and add it later",
            )
        self._require_different(answers)
        data = encode(view, self.signer, self.trust, change="made the store")

        def create_acceptor(key: str, replica: Replica) -> None:
            if replica.ballot() is None:
                replica.swap_ballot(None, Acceptor(1).encode())

        ask_all(self._group, answers.got, create_acceptor, self._left())
        try:
            data = decide(self._group, [self.listed], 1, data, timeout=self._left(), where=self._where)
        except MembershipStale:  # others created and changed the store meanwhile
            if not self._left():
                raise
            return None
        return SignedMembership.read(data, self.trust)

    def _require_different(self, answers: Responses[ReplicaState]) -> None:
        """Raise MixedReplicas if two directories are the same, through a link or a mount: it would get two votes."""
        for first, other in combinations([self.listed[key] for key in sorted(answers.got, key=int)], 2):
            if same_directory(first, other):
                raise MixedReplicas(
                    f"{first.where} and {other.where} are two names for one location; each replica needs its own "
                    "location, so list it once"
                )

    # -- matching replicas and members --

    def _match(
        self, document: SignedMembership, answers: Responses[ReplicaState]
    ) -> tuple[dict[str, Replica], list[str], list[str]]:
        """Return the listed members by id, the keys of the listed non-members, and a description of each difference."""
        places = {place(member.where): member for member in document.view}
        members = {member.id: member for member in document.view}
        known: dict[str, Replica] = {}
        non_members, differences = [], []
        for key, replica in self.listed.items():
            state = answers.got.get(key)
            if state is None or state.blank:
                continue
            member = members.get(state.identity.replica)
            if member is None:
                non_members.append(key)
            elif member.id in known:
                raise MixedReplicas(
                    f"{known[member.id].where} and {replica.where} are the same replica: they are two names for one "
                    "location, or one is a copy of the other; list it once, and empty the copy"
                )
            else:
                known[member.id] = replica
                if place(member.where) not in (place(replica.where), advertised_place(replica)):
                    differences.append(_moved(replica, member))
        for (key, replica), where in zip(self.listed.items(), places_to_record(self.replicas), strict=True):
            if replica in known.values() or key in non_members:
                continue
            member = places.get(place(where)) or places.get(place(replica.where))
            if member is not None and member.id not in known:
                known[member.id] = replica
            elif key in answers.got:
                non_members.append(key)
            elif replica.where.startswith(SCHEME):
                differences.append(
                    f"{replica.where} is listed, does not answer, and is not the address of a member"
                )
            else:
                differences.append(f"{replica.where} is listed, is not a member, and does not answer")
        missing = [member for member in document.view if member.id not in known]
        if missing:
            differences.append(
                f"{names(missing)} {'is a member' if len(missing) == 1 else 'are members'} not listed"
            )
        return known, non_members, differences

    def _refuse_clones(
        self, view: Configuration, known: Mapping[str, Replica], answers: Responses[ReplicaState]
    ) -> None:
        """Raise MixedReplicas for a listed clone of a member that is, or may still be, at its recorded location."""
        for key, state in answers.got.items():
            replica, identity = self.listed[key], state.identity
            member = next((candidate for candidate in view if known.get(candidate.id) is replica), None)
            if member is None or state.blank:
                continue
            original, why = member.where, ""
            if identity.original:  # a nickname may refer to a different pool than before
                original, why = identity.original, "which still exists and belongs to"
            elif identity.at_home and advertised_place(replica) == member.where:
                continue  # the member itself under another address; the advertised one may be unreachable
            elif place(member.where) != place(replica.where):
                why = self._is_clone(replica, identity, member, view.number)
            if why:
                raise MixedReplicas(
                    f"{replica.where} is a copy of {original}, {why} store {view.store[:8]}…: nothing was read from it "
                    f"or written to it. {_advice(replica.where, member.where)}"
                )

    def _is_clone(self, replica: Replica, identity: ReplicaIdentity, member: Member, number: int) -> str:
        """Return why the replica is considered a clone, or "" if it has moved and its old location is gone."""
        try:
            original = self.open(member.where)
        except LailaError as error:
            hidden = not identity.at_home and _may_be_there(member.where)
            return f"which cannot be reached from here ({error}), in" if hidden else ""

        def probe(id: str, there: Replica) -> bool:
            try:
                return is_clone(replica, there, number)
            finally:  # not earlier: a probe that outlasts the wait must still remove its mark
                if there is not replica:
                    close_quietly([there])

        with ReplicaGroup({member.id: original}, self.timeouts) as group:
            answers = ask_all(group, [member.id], probe, self._left())
        if answers.got.get(member.id, False):
            return "which still exists and belongs to"
        failed = answers.failed.get(member.id)
        reason = failed.reason if isinstance(failed, StorageError) else ""
        if reason == "ENODEV":
            return f"whose disk is not mounted ({failed}), in"
        if member.id in answers.got or reason == "ENOENT" or identity.at_home is not False:
            return ""
        return f"which may still exist and does not answer ({failed or 'no answer in time'}), in"

    def _not_a_member(self, view: Configuration, key: str) -> MixedReplicas:
        where = self._where[key]
        return MixedReplicas(
            f"{where} is not a member of this store ({view.store[:8]}…, membership {view.number}: "
            f"{names(view.all_members)}): leave it out, or add it with add_replica({where!r}) or `laila replicas "
            f"members add {where}`"
        )

    def _differences(self, view: Configuration) -> list[str]:
        """Describe how the given quorums differ from the store's."""
        count, mine, theirs = len(view.members), self.quorums, view.quorums
        lines = []
        for option, kind, given in (("write_quorum", WRITE, mine.write), ("read_quorum", READ, mine.read)):
            if given is not None and given != theirs.of(kind, count):
                lines.append(f"{option}={given} was given, but the store's is {theirs.of(kind, count)}")
        if mine.stale != theirs.stale:
            lines.append(f"allow_stale_reads={mine.stale} was given, but the store's is {theirs.stale}")
        return lines

    def _reach_all(self, members: MemberConnections, known: Mapping[str, Replica]) -> None:
        """Open the members that were not listed. Repeat while they know a newer membership."""
        asked = set(known)
        while True:
            with contextlib.suppress(LailaError):  # a member that cannot be opened counts as silent
                members.take(members.document, known)
            missing = {member.id for member in members.view} - asked
            if not missing:
                break
            answers = ask_all(members.replicas, missing, self._ask, self._left())
            asked |= missing
            for id, state in answers.got.items():
                if state.document is not None and state.identity.replica == id:
                    with contextlib.suppress(LailaError):  # as above, or it belongs to another store
                        members.take(state.document)
        members.take(members.document)

    def _enroll(self, members: MemberConnections) -> None:
        """Enrol the members that answer. The others are enrolled when they are asked again."""
        replicas = members.replicas.by_id
        there = [key for key, replica in replicas.items() if id(replica) in self._answered]

        def learn(key: str, replica: Replica) -> None:
            share_certificates(replica, self.trust)
            replica.learn(members.document.data)

        ask_all(members.replicas, there, learn, self._left())
        answers = members.replicas.ask(there, members.enrol, min(2 * self.timeouts.all_members, self._left()))
        for key, error in answers.failed.items():
            if isinstance(error, MixedReplicas) and replicas[key] in self.replicas:
                raise MixedReplicas(
                    f"{error}. If it is another name for a listed location, list that location once, empty it, and "
                    "start over: each replica needs its own location"
                ) from error

    def _left(self) -> float:
        return max(0.0, self._deadline - self.timeouts.clock.now())


def _moved(replica: Replica, member: Member) -> str:
    """Describe a member that is listed at a different location than the membership says."""
    text = f"{replica.where} is listed, which is the member {member.where}"
    if advertised := advertised_place(replica):
        return f"{text} and advertises {advertised} (`laila replicas members update` records that)"
    return text


def _advice(copy: str, original: str) -> str:
    """Return the advice for a clone."""
    detach = f"run `laila replicas detach {copy}`"
    change = f"run `laila replicas members replace {original} {copy} --lost`"
    if copy.startswith("pool:"):
        detach = "call laila.stores.replicated.storage.clones.detach_pool(pool)"
        change = f"call replace_replica({original!r}, pool, lost=True)"
    elif "://" in copy:
        detach = "run `laila replicas detach DIRECTORY` on its node"
    return (
        f"To open the copy as a separate store, {detach} first. To move the replica there, remove the original; if "
        f"the original was lost with its node, detach the copy, then {change}"
    )


def _may_be_there(where: str) -> bool:
    """Return whether a recorded location that cannot be opened here may still exist.

    That is true of a node, and of a pool whose files exist. It is false for a pool on a server, because one server has
    many addresses.
    """
    scheme, kind, path = (*where.split(":", 2), "", "")[:3]
    return scheme == "laila" or (kind in ("filesystem", "sqlite") and path != "" and Path(path).exists())
