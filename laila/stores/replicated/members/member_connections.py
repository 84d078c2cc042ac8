"""The newest membership that this process knows, and the open replicas of its members.

A replica's identity is read at the first call and again every second, because its disk may have been replaced, or
another store's disk mounted in its place. A blank replica is a member that lost everything, or was offline when the
store was created. It gets its identity (`enrol`) and accepts versions, but its answers may count only after a rebuild.
A replica that was offline during a membership change is sent the new membership.

A member is recognised by its identity, not by the address at which this process reaches it. The process may know
alternate addresses: listed ones that did not answer at first, and the former addresses of members. A member that cannot
be reached is searched for there.

Some blank replicas can count immediately. A blank replica was either never used or has lost all its data. It was never
used if its vote on the first membership still exists and has no owner yet, because a data loss would have removed the
vote too. The same holds for a replica that got its vote in order to be added, before it was a member. Any other blank
replica is marked as rebuilding: its answers about names count only after it has received everything again. A replica
that was offline while its store was created is therefore rebuilt once unnecessarily; the opposite mistake would lose
acknowledged versions. Only a disk that is replaced at the very moment the store is created can go unnoticed.

A replica that lost its vote gets one that abstains on the number being decided (paxos.py). Before that, and after the
replica was seen to be blank, a majority of the others must confirm which membership is the newest. These are the
members of the newest membership, not merely of the last one that this process knows.
"""

from __future__ import annotations

import contextlib
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from laila.artifacts import Artifact, TrustSet
from laila.artifacts.signing import certify
from laila.errors import ArtifactError, LailaError, LinkError, MembershipStale, MixedReplicas, StorageError
from laila.stores.replicated.members.replica_addresses import (
    SCHEME,
    ReplicaPlace,
    advertised_place,
    close_quietly,
)
from laila.stores.replicated.model.configuration import Configuration, SignedMembership, verify_identity
from laila.stores.replicated.model.merkle_tree import every_name
from laila.stores.replicated.model.paxos import Acceptor, claim, failure_reasons, majority, read_vote, reset
from laila.stores.replicated.model.quorum_call import LOST_MAJORITY, ReplicaGroup, Responses, no_quorum
from laila.stores.replicated.model.replica import RESTORED, Replica, ReplicaIdentity
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.versions import VersionInfo

T = TypeVar("T")

MAX_SAMPLES = 3
"""The maximum number of versions per signer that are read to verify its key."""


@dataclass(eq=False, repr=False)
class MemberConnections:
    """The membership of a store and the connections to its members. Thread-safe.

    `open(where)` opens a replica. A process that has learned a newer membership never returns to an older one.
    """

    document: SignedMembership
    open: Callable[[ReplicaPlace], Replica]
    trust: TrustSet
    timeout: float = 30.0
    timeouts: Timeouts = DEFAULT_TIMEOUTS

    def __post_init__(self) -> None:
        self.replicas = ReplicaGroup({}, self.timeouts)
        self._known_numbers: dict[str, int] = {}
        self._lock = threading.Lock()
        self._verified: dict[str, tuple[float, bool]] = {}
        self._shared: dict[str, tuple[str, tuple[bytes, ...], int]] = {}
        """By member id: the store in its identity, the authorities and the number of certificates when last shared."""
        self._incarnations: dict[str, str] = {}
        self.alternates: list[Replica] = []
        """Nodes that are not in use now, but may turn out to be a member. They are closed along with the members."""
        self._former: set[tuple[str, str]] = set()
        """The id and the earlier location of each member whose address has changed."""
        self.on_restored: Callable[[], None] = lambda: None
        """Called after older versions were deliberately restored."""
        self.on_rebuilding: Callable[[str], None] = lambda id: None
        """Called with the id of a member that is being rebuilt."""

    @property
    def view(self) -> Configuration:
        return self.document.view

    def take(self, document: SignedMembership, known: Mapping[str, Replica] | None = None) -> bool:
        """Adopt a membership if it is newer, and return whether it was.

        New members are taken from `known` or opened, and former members are closed. A node whose address has changed is
        opened at the new one. Raises MixedReplicas for the membership of another store, and whatever `open` raises.
        """
        failure = None
        with self._lock:
            mine, other = self.view, document.view
            if other.store != mine.store:
                raise MixedReplicas(
                    f"this is the membership of another store ({other.store[:8]}…; this one is {mine.store[:8]}…): "
                    "replicas were mixed up; the membership was rejected"
                )
            if other.number > mine.number:
                self.document = document
            present = self.replicas.by_id
            wanted = self.view.where
            left = [self.replicas.dismiss(id) for id in present if id not in wanted]
            for id, where in wanted.items():
                try:
                    if id not in present:
                        self._admit(id, (known or {}).get(id) or self.open(where))
                    elif where != mine.where.get(id, where):
                        self._former.add((id, mine.where[id]))
                        self._follow(id, present[id], where)
                except LailaError as error:  # the others are still opened
                    failure = error
            for id in [id for id in self._verified if id not in wanted]:
                del self._verified[id]
        close_quietly(left)
        if failure is not None:
            raise failure
        return other.number > mine.number

    def _admit(self, id: str, replica: Replica) -> None:
        replica.member_id = id
        self.replicas.admit(id, replica)

    def _follow(self, id: str, replica: Replica, where: str) -> None:
        """Open a member's new address, as a mere alternate if the current one is known to reach the same node."""
        if not replica.where.startswith(SCHEME) or replica.where == where:
            return
        if advertised_place(replica) == where:
            self.alternates = [*self.alternates, self.open(where)]
            # That node may have been reached over another link since, and have left the current address.
            self._verified.pop(id, None)
        else:
            self._switch(id, replica, self.open(where))

    def _switch(self, id: str, old: Replica, new: Replica) -> None:
        """Reach a member at another address, and keep the old one as an alternate. The caller holds the lock."""
        self._admit(id, new)
        self._verified.pop(id, None)
        self.alternates = [old, *(alternate for alternate in self.alternates if alternate is not new)]

    def _try_alternates(self, view: Configuration, id: str, failed: Replica) -> None:
        """Use an alternate address for further calls to this member, if the member answers there."""
        for other in self.alternates:
            try:
                identity = verify_identity(view, id, other, blank=True)
            except LailaError:  # it does not answer either, or is another replica
                continue
            if self._is_member(view, id, other, identity):
                with self._lock:
                    if other in self.alternates and self.replicas.by_id.get(id) is failed:
                        self._switch(id, failed, other)
                return

    def _is_member(self, view: Configuration, id: str, other: Replica, identity: ReplicaIdentity) -> bool:
        """Return whether an alternate, which is blank or has this member's identity, is the member itself."""
        if identity.store and identity.at_home is False:  # a copy of its directory
            return False
        advertised = advertised_place(other)
        # After a move by disk snapshot, the outdated original may start up again at the old address.
        return advertised == view.where[id] or bool(identity.store and (id, advertised) not in self._former)

    def stale(self, error: MembershipStale) -> None:
        """Adopt the newer membership that a replica knows."""
        self.take(SignedMembership.read(error.document, self.trust))

    def ask(self, call: Callable[[str, Replica], T], timeout: float | None = None) -> Responses[T]:
        """Call every member after verifying its identity, and wait for all of them.

        The wait ends after `timeout` seconds or, without a timeout, when they stop making progress.
        """
        view = self.view

        def checked(id: str, replica: Replica) -> T:
            self.verify_identity(view, id, replica)
            return call(id, replica)

        return self.replicas.ask(view.where, checked, timeout or TimeLimit(self.timeout, self.timeouts))

    def refresh(self) -> SignedMembership:
        """Find and adopt the newest membership, confirmed by a majority of its own members. Raises QuorumLost."""
        deadline = self.timeouts.clock.now() + self.timeout
        while True:
            with self._lock:
                document, replicas = self.document, self.replicas.by_id
            # A separate group, because a call in a thread of the main group may be waiting for this one.
            with ReplicaGroup(replicas, self.timeouts) as group:
                newer = self._newest(group, document, deadline - self.timeouts.clock.now())
            if newer.view.number == document.view.number:
                return document
            with contextlib.suppress(LailaError):  # a member that cannot be opened counts as silent
                self.take(newer)

    def _newest(self, replicas: ReplicaGroup, document: SignedMembership, timeout: float) -> SignedMembership:
        """Return the newest membership that the members of this one know.

        A majority must answer, each with the right identity. If the result is newer than `document`, its members may
        know an even newer one.
        """
        view = document.view
        groups = view.acceptors

        def call(id: str, replica: Replica) -> SignedMembership | None:
            verify_identity(view, id, replica)
            replica.certificates()  # the secret may have been rotated since the membership was signed
            raw = replica.membership()
            return None if raw is None else SignedMembership.read(raw, self.trust)

        def enough(answers: Responses[SignedMembership | None]) -> bool:
            return majority(groups, answers.got) or not majority(groups, set(answers.got) | answers.silent)

        answers = replicas.ask(view.where, call, timeout, enough)
        if not majority(groups, answers.got):
            reasons = failure_reasons(answers, groups, view.where)
            needed = max(len(group) // 2 + 1 for group in groups)
            raise no_quorum(
                "the newest membership is not known: a majority of the replicas must answer",
                reasons,
                needed,
                f". {LOST_MAJORITY}",
            )
        known = [
            answer
            for answer in answers.got.values()
            if answer is not None and answer.view.store == view.store
        ]
        return max([document, *known], key=lambda candidate: candidate.view.number)

    def verified(self, id: str) -> bool:
        """Return whether this member's identity was verified within `Timeouts.identity_cache`."""
        known = self._verified.get(id)
        return known is not None and self.timeouts.clock.now() - known[0] < self.timeouts.identity_cache

    def verify_identity(self, view: Configuration, id: str, replica: Replica) -> None:
        """Check that the replica is this member. Raises MixedReplicas, and whatever the replica raises."""
        if self.verified(id):
            return
        now = self.timeouts.clock.now()
        try:
            identity = verify_identity(view, id, replica, blank=True)
            if not identity.store:
                _refuse_other_blank_member(view, id, replica)
        except (LinkError, MixedReplicas):
            if replica.where.startswith(SCHEME):
                self._try_alternates(view, id, replica)
            raise
        if identity.incarnation.startswith(RESTORED) and self._incarnations.get(id) != identity.incarnation:
            self._incarnations[id] = identity.incarnation
            self.on_restored()
        document = self.document
        replica.certificates()  # this adds them to the trust set
        shared = identity.store, self.trust.authorities, len(self.trust.learned)
        if shared != self._shared.get(id):
            share_certificates(replica, self.trust)
            self._shared[id] = shared
        if not identity.store:
            identity = enrol(replica, id, document, self.refresh)
        elif self._known_numbers.get(id, 0) < document.view.number:
            with contextlib.suppress(StorageError):  # a read-only or full replica can still be read
                replica.learn(document.data)
                self._known_numbers[id] = document.view.number
        self._verified[id] = (now, identity.rebuilding)
        if identity.rebuilding:
            self.on_rebuilding(id)

    def enrol(self, id: str, replica: Replica) -> ReplicaIdentity:
        """Make a replica this member, under the newest membership; see the function `enrol`."""
        share_certificates(replica, self.trust)
        return enrol(replica, id, self.document, self.refresh)

    def rebuilding(self, id: str) -> bool:
        """Return whether the replica was being rebuilt at the last check."""
        known = self._verified.get(id)
        return known is not None and known[1]

    def expire_identities(self) -> None:
        """Forget all verified identities, so that each is read again."""
        self._verified.clear()

    def close(self) -> None:
        """Wait for running calls, then close all replicas. Idempotent."""
        self.replicas.close()
        close_quietly([*self.replicas.by_id.values(), *self.alternates])


def _refuse_other_blank_member(view: Configuration, id: str, replica: Replica) -> None:
    """Raise MixedReplicas for a blank node that advertises the address of another member than `id`."""
    advertised = advertised_place(replica)
    if view.where[id] not in (replica.where, advertised) and advertised in view.where.values():
        raise MixedReplicas(
            f"{replica.where} is blank and advertises the address of another member ({advertised}), so it is not "
            f"rebuilt as {view.where[id]}. List each node by its own address, not by that of a load balancer"
        )


def enrol(
    replica: Replica, id: str, document: SignedMembership, confirm: Callable[[], SignedMembership]
) -> ReplicaIdentity:
    """Make a replica member `id`: verify it, and give it the membership, a vote and, if it is blank, an identity.

    A blank replica counts immediately only if its unused vote proves that it has lost nothing. `confirm` returns the
    newest membership that a majority of the others has.

    Raises MixedReplicas for a different replica, MembershipStale if it is no longer a member, QuorumLost, and whatever
    the replica raises.
    """
    view = document.view
    identity = verify_identity(view, id, replica, blank=True)
    raw, state = read_vote(replica)
    if not identity.store:  # a concurrent `enrol` sets the identity before it claims the vote
        identity = verify_identity(view, id, replica, blank=True)
    unused = state is not None and (state.replica, state.number) in {("", 1), (id, 0)}
    if state is None or (state.replica != id and not unused):
        document = max(confirm(), document, key=lambda candidate: candidate.view.number)
        number = document.view.number
        if all(member.id != id for member in document.view):
            message = f"{replica.where} is no longer a member under membership {number}"
            raise MembershipStale(message, number=number, document=document.data)
        reset(replica, raw, Acceptor(number + 1, id, silent=True))
    elif not identity.store and not state.replica and not _knows_store(replica, state, view.store):
        confirm()  # after a total loss, the unused vote belongs to a new store that is being created here
    if not identity.store:
        incarnation = "" if unused else uuid.uuid4().hex[:16]
        fresh = ReplicaIdentity(view.store, id, rebuilding=not unused, incarnation=incarnation)
        identity = fresh if replica.set_identity(fresh, identity) else verify_identity(view, id, replica)
    elif not identity.at_home:  # it has moved, or its identity records no home: record this one
        with contextlib.suppress(StorageError):  # a read-only or full replica can still be read
            replica.set_identity(identity, identity)
    if unused:
        assert state is not None
        claim(replica, id)
        if state.number == 0:
            replica.swap_ballot(raw, Acceptor(1, id).encode())  # this fails if it has voted meanwhile
    if replica.membership() != document.data:
        replica.learn(document.data)
    return identity


def _knows_store(replica: Replica, vote: Acceptor, store: str) -> bool:
    """Return whether a blank replica has learned, or voted for, a membership of this store."""
    document = replica.membership() or vote.document
    return bool(document) and SignedMembership.read(document, None).view.store == store


def share_certificates(replica: Replica, trust: TrustSet) -> None:
    """Exchange key certificates with a replica in both directions, so that both sides trust the same signers.

    A replica that cannot store them, because it is full or read-only, is still used.
    """
    replica.certificates()
    if trust.learned:
        with contextlib.suppress(StorageError):
            replica.certify(trust.learned.pairs())


def ask_all(
    replicas: ReplicaGroup,
    ids: Iterable[str],
    call: Callable[[str, Replica], T],
    timeout: float,
    need: Callable[[Collection[str]], bool] = lambda ids: True,
) -> Responses[T]:
    """Call all these replicas. Once the responders satisfy `need`, wait at most `Timeouts.all_members` longer."""
    clock = replicas.timeouts.clock
    soon = clock.now() + replicas.timeouts.all_members
    return replicas.ask(ids, call, timeout, lambda answers: clock.now() >= soon and need(answers.got))


# While the cluster's secret is being rotated, a node that accepts both secrets periodically certifies the keys that
# signed the versions in its replicas. All versions then remain trusted under either secret when the old one is removed.
# A key is certified only after a document or version that it signed has been verified. The replica's own listing is not
# proof: a process that can write to its pool, but knows no secret, may have written it.


def renew(replica: Replica, trust: TrustSet, secrets: Sequence[str], number: int) -> int:
    """Certify, under each secret, the trusted keys that signed something in the replica and have no certificate yet.

    `number` is the membership number. Returns the number of keys, and raises whatever the replica raises.
    """
    certificates = Counter(key for key, _ in replica.certificates())
    certified = {key.hex() for key, count in certificates.items() if count >= len(secrets)}
    signers = _document_signers(replica, trust)
    signers |= _version_signers(replica, trust, certified | signers, number)
    keys = [bytes.fromhex(key) for key in signers - certified]
    replica.certify([(key, certify(secret, key)) for key in keys for secret in secrets])
    return len(keys)


def _document_signers(replica: Replica, trust: TrustSet) -> set[str]:
    """Return the trusted keys that signed the membership, or the one that is being voted on."""
    documents = [replica.membership()]
    _, vote = read_vote(replica)
    if vote is not None:
        documents.append(vote.document)
    signers = set()
    for document in filter(None, documents):
        with contextlib.suppress(ArtifactError):
            if signer := Artifact.from_bytes(document, trust=trust).signer:
                signers.add(signer)
    return signers


def _version_signers(replica: Replica, trust: TrustSet, known: set[str], number: int) -> set[str]:
    """Return the known keys, and the trusted ones that signed a version here."""
    signers, tried = set(known), Counter[str]()
    for name, info in every_name(replica):
        writer = info.tag.writer if isinstance(info, VersionInfo) else ""
        if not writer or writer in signers or tried[writer] >= MAX_SAMPLES:
            continue
        tried[writer] += 1
        try:
            copy = replica.fetch(name, number)
            if copy is not None:
                copy.require(trust)
                signers.add(copy.info.tag.writer)
        except ArtifactError:
            continue
    return signers
