"""The register of each name: reads, and the two phases from which proposer.py builds writes.

- Prepare: get a ballot from a quorum, and make sure that the newest version there is chosen.
- Accept: put a version to all replicas. It is chosen once a write quorum has voted for it (model/ballots.py).
- Read: ask all replicas for their version, and one for the bytes. The newest version on a read quorum is verified, and
  returned once it is chosen, so no later read returns an older one. If votes are missing, it is written back in its own
  ballot, as in the register of Attiya, Bar-Noy and Dolev (1995), which disturbs no writer. Only a read that keeps
  finding a preempted version, because its competitor has died, prepares a ballot of its own.

Every read quorum overlaps every write quorum, and a replica stores only newer versions. Each name is therefore
linearizable for as long as quorums answer. There is no leader, and no clock orders the versions.

When a replica's answer counts
- Bytes are always verified here. A version that is merely reported counts as long as all reports agree. When they
  differ, the bytes of the newest version decide, and a replica that cannot send the bytes it reported does not count.
- Suspect does not count in a read. A replica that is being rebuilt stores versions, but neither counts nor votes.
- A replica that has lost a version which it acknowledged to this process answers Suspect (member_calls.py).

The threads of a process share their rounds (quorum_rounds.py). A small version that was read within
`Timeouts.read_cache` is not fetched again if a quorum reports exactly that version, because its tag contains the digest
of its bytes.
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import TypeVar

from laila.common.activity import Abandoned
from laila.errors import (
    ArtifactError,
    Busy,
    DeadlineExceeded,
    LailaError,
    MembershipStale,
    QuorumLost,
    ReplicaError,
    RolledBack,
)
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.ballots import MAX_BALLOT, NEXT, Grant, owned_ballot, voters
from laila.stores.replicated.model.configuration import PROMISE, READ, WRITE, Configuration
from laila.stores.replicated.model.quorum_call import (
    LOST_MAJORITY,
    Responses,
    accept_advice,
    listed,
    no_quorum,
)
from laila.stores.replicated.model.replica import MAX_BATCHED_SIZE, Listing, PendingRequest, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, is_entry, suspect_marks
from laila.stores.replicated.register.contention import Backoff, Preempted
from laila.stores.replicated.register.member_calls import Lookup, MemberCalls, NewestTags
from laila.stores.replicated.register.quorum_rounds import Quorum, QuorumRounds

T = TypeVar("T")
log = logging.getLogger("laila.stores.replicated")

PASSIVE_READS = 3
"""How many times a read leaves a preempted version to the writers before it prepares a ballot itself."""
PREPARE_RETRIES = 2
"""How many times a higher ballot is requested at once, before the proposer backs off."""
MAX_RESTARTS = 3
"""The maximum number of retries of a call whose transfers broke off. Their progress would otherwise keep it alive."""
MAX_RECENT = 512
"""The maximum number of versions in the read cache. Each has at most `MAX_BATCHED_SIZE` bytes."""


class QuorumRegister:
    """The registers of one store. `record_hint(id, name)` is called when a replica missed a version of a name."""

    def __init__(
        self, members: MemberConnections, record_hint: Callable[[str, str], None] = lambda id, name: None
    ) -> None:
        self.members = members
        self.replicas = members.replicas
        self.timeout = members.timeout
        self.timeouts = members.timeouts
        self._clock = members.timeouts.clock
        self.calls = MemberCalls(members, record_hint)
        self.rounds = QuorumRounds(members, self.calls)
        self._mutex = threading.Lock()
        self._seen = NewestTags[str]()
        self._recent: OrderedDict[str, tuple[VersionFile, float]] = OrderedDict()
        """The read cache: verified copies, with the time at which they were read."""
        self._speed: dict[str, float] = {}

    # -- the register --

    def newest(self, name: str, limit: TimeLimit | None = None, *, wait: bool = True) -> VersionInfo | None:
        """Return the newest version that a read quorum reports, live or tombstone. It need not be chosen.

        The default `limit` is `timeout` seconds without progress. `wait` is passed to `with_retries`. Raises
        QuorumLost.
        """
        until = self._until(limit)
        return self.with_retries(lambda view: self._newest(view, name, until), until, wait=wait)[0]

    def decided(self, name: str, limit: TimeLimit) -> VersionInfo | None:
        """Like `newest`, but return None unless the reports show that it is chosen."""
        newest, chosen = self.with_retries(lambda view: self._newest(view, name, limit), limit)
        return newest if chosen else None

    def agreed(self, name: str, limit: TimeLimit | None = None) -> VersionInfo | None:
        """Like `read`, but return only the version's info, and fetch nothing if a quorum agrees."""
        until = self._until(limit)
        newest, chosen = self.with_retries(lambda view: self._newest(view, name, until), until)
        if newest is None or chosen:
            return newest
        copy = self.read(name, until)
        return None if copy is None else copy.info

    def read(
        self,
        name: str,
        limit: TimeLimit | None = None,
        *,
        write_back: bool = True,
        holders: Collection[str] = (),
        among: Configuration | None = None,
    ) -> VersionFile | None:
        """Return the newest version, verified, once it is chosen.

        Args:
            name: The name to read.
            limit: The time that the read has. Defaults to `timeout` seconds without progress.
            write_back: If false, the version is not put to other replicas, because a repair does that itself. Such a
                read is not linearizable, and does not wait for replicas to come back.
            holders: The ids of replicas that reported the newest version. The read waits for one of them, so that it
                also finds a write that was never acknowledged.
            among: Read under this view instead of the current one.

        Returns:
            The version, the tombstone of a forgotten name, or None if the name never existed.

        Raises:
            QuorumLost: Too few replicas answered.
            RolledBack: This process has already seen a newer version.
        """
        until = self._until(limit)

        backoff = Backoff(until, self.timeouts)

        def work(view: Configuration) -> VersionFile | None:
            if backoff.count >= PASSIVE_READS:
                self._prepare(view, name, until, Responses())
            elif write_back and is_entry(name):
                conclusive, copy = self._look_up(view, name, until)
                if conclusive:
                    return copy
            elif write_back and (copy := self._read_again(view, name, until)):
                return copy
            return self._read(among or view, name, until, write_back, holders)

        while True:
            try:
                return self.with_retries(work, until, wait=write_back)
            except Preempted:
                if not backoff.pause():
                    raise Busy(
                        f"the writers of {name!r} preempted this read for {until.seconds:g} s; try again"
                    ) from None

    def read_batch(self, names: Sequence[str], limit: TimeLimit) -> dict[str, VersionFile | None]:
        """Like `read` for up to `MAX_BATCH` names, in one round.

        The result omits the names that need a `read` of their own: large ones, and those on which no quorum agrees.
        """

        def work(view: Configuration) -> dict[str, VersionFile | None]:
            floors, lookups = list(map(self._seen.get, names)), list(map(Lookup, names))
            answers, found = self.rounds.look_up_alone(view, lookups, limit), {}
            for position, (lookup, floor) in enumerate(zip(lookups, floors, strict=True)):
                conclusive, copy = self._judge_lookup(view, lookup, answers.at(position), floor)
                if conclusive:
                    found[lookup.name] = copy
            return found

        return self.with_retries(work, limit)

    def prepare(self, name: str, limit: TimeLimit, own: VersionFile | None) -> tuple[int, VersionInfo | None]:
        """Return a ballot that a quorum has granted, and the current version, which is chosen.

        One thread at a time may call this for a name. `own` is its earlier proposal, which need not be fetched if it
        is the one to complete. Raises Preempted, QuorumLost and RolledBack.
        """
        floor = self._seen.get(name)
        ballot, current = self.with_retries(
            lambda view: self._prepare(view, name, limit, self.rounds.promise(view, name, limit), own), limit
        )
        self._refuse_older(name, floor, current)
        return ballot, current

    def accept(self, copy: VersionFile, limit: TimeLimit | None = None) -> None:
        """Put a copy to the replicas until it is chosen.

        Raises Preempted if a write quorum has it or a newer version but has not voted for it, and QuorumLost. After
        either, later reads may or may not return it.
        """
        until = self._until(limit)
        reached = set[str]()
        self.with_retries(lambda view: self._write(view, copy, set(), until, reached), until)
        self._seen.remember(copy.name, copy.info.tag)

    def seen(self, name: str) -> Tag | None:
        """Return the newest chosen version that this process has read or written, if it still remembers one."""
        return self._seen.get(name)

    def names(
        self, limit: TimeLimit | None = None, *, settled: bool = True, entries: bool = False
    ) -> list[str]:
        """Return the names of the live artifacts, or `entries`, sorted. Raises QuorumLost.

        If `settled` is false, return all that any replica lists.
        """
        until = self._until(limit)
        everything, uncertain = self.with_retries(lambda view: self._names(view, until), until)
        everything = {name for name in everything if is_entry(name) == entries}
        uncertain = [name for name in uncertain if is_entry(name) == entries]
        if not settled:
            return sorted({*everything, *uncertain})
        for name in uncertain:  # the answers differ: forgotten, or not everywhere yet
            newest = self.agreed(name, until)
            until.restart(self._clock.now())
            if newest is not None and not newest.gone:
                everything.add(name)
        return sorted(everything)

    def forget_seen(self, *names: str) -> None:
        """Accept the replicas' versions of these names, or of all names, after a deliberate restore."""
        for name in names:
            self._seen.forget(name)
            for id in self.members.view.where:
                self.calls.acknowledged.forget((id, name))
        if not names:
            self._seen.clear()
            self.calls.acknowledged.clear()

    # -- reading --

    def _names(self, view: Configuration, limit: TimeLimit) -> tuple[set[str], list[str]]:
        """Return the names that a whole read quorum has, and those that only some have or that are suspect."""
        quorum: Quorum[Listing] = self.rounds.read_quorum(view)

        def call(id: str, replica: Replica) -> Listing:
            self.members.verify_identity(view, id, replica)
            # Unlike in `stat`, a blank replica lists what it has, and the verified identity may be a second old.
            identity, listing = replica.identity(), replica.names(view.number)
            if not identity.store or identity.rebuilding or replica.identity() != identity:
                raise ReplicaError("it is blank or being rebuilt, and its list does not count yet")
            return listing

        answers = self.rounds.ask(view, call, quorum, limit)
        have = self.counting(quorum, answers, action="list names")
        lists = [set(answers.got[id].live) for id in have]
        suspect = {name for id in have for name in answers.got[id].suspect}
        everywhere = set.intersection(*lists) - suspect
        return everywhere, sorted((set.union(*lists) | suspect) - everywhere)

    def _newest(self, view: Configuration, name: str, limit: TimeLimit) -> tuple[VersionInfo | None, bool]:
        """Return the newest reported version, and whether it is chosen."""
        floor = self._seen.get(name)
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        answers = self.rounds.stat(quorum, name, limit)
        claims = _versions(answers, self.counting(quorum, answers, name))
        newest = _newest_of(claims)
        self._refuse_older(name, floor, newest)
        return newest, newest is not None and view.enough(WRITE, voters(newest.tag, claims))

    def _look_up(self, view: Configuration, name: str, limit: TimeLimit) -> tuple[bool, VersionFile | None]:
        """Try to read a small version in a shared round. Return whether all answers agree on it, and the copy."""
        floor, lookup = self._seen.get(name), Lookup(name)
        answers = self.rounds.look_up(view, lookup, limit)
        if not limit.left:  # these answers explain the failure; those of another round would not
            self.counting(self.rounds.read_quorum(view), answers, name)
        return self._judge_lookup(view, lookup, answers, floor)

    def _judge_lookup(
        self, view: Configuration, lookup: Lookup, answers: Responses[Found], floor: Tag | None
    ) -> tuple[bool, VersionFile | None]:
        name, copy = lookup.name, lookup.copy
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        if copy is None:
            absent = floor is None and not any(answers.got.values())
            return absent and view.enough(READ, quorum.of(answers)), None
        tag = copy.info.tag
        voted = voters(tag, answers.got)
        if len(voted) < len(answers.got) or not view.enough(PROMISE, voted):
            return False, None
        try:
            copy.require(self.members.trust)
        except ArtifactError:
            return False, None
        self._refuse_older(name, floor, copy.info)
        self._seen.remember(name, tag)
        return True, copy

    def _read_again(self, view: Configuration, name: str, limit: TimeLimit) -> VersionFile | None:
        """Return the cached copy, if a read and a write quorum report it and no replica reports anything else."""
        floor = self._seen.get(name)
        copy, since = self._recent.get(name, (None, 0.0))
        if copy is None or self._clock.now() - since >= self.timeouts.read_cache or copy.info.tag != floor:
            return None
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        answers = self.rounds.stat(quorum, name, limit)
        counting = self.counting(quorum, answers, name)
        same = all(isinstance(answer, VersionInfo) and answer.tag == floor for answer in answers.got.values())
        return copy if same and view.enough(WRITE, counting) else None

    def _keep(self, copy: VersionFile) -> None:
        """Keep a verified copy for `_read_again`."""
        now = self._clock.now()
        with self._mutex:
            self._recent.pop(copy.name, None)
            self._recent[copy.name] = copy, now
            while (
                len(self._recent) > MAX_RECENT
                or now - next(iter(self._recent.values()))[1] > self.timeouts.read_cache
            ):
                self._recent.popitem(last=False)

    def _read(
        self,
        view: Configuration,
        name: str,
        limit: TimeLimit,
        write_back: bool = True,
        holders: Collection[str] = (),
    ) -> VersionFile | None:
        floor = self._seen.get(name)
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        invalid: dict[str, str] = {}
        while True:
            received: dict[str, VersionFile] = {}
            answers = self._ask_for(view, name, received, invalid, limit, holders)
            answers.got |= {id: Suspect(text) for id, text in invalid.items()}
            claims = _versions(answers, self.counting(quorum, answers, name))
            newest = _newest_of(claims)
            self._refuse_older(name, floor, newest)
            copy = None
            if newest is not None:
                copy = self._verified_copy(view, name, newest.tag, claims, received, invalid, limit)
            if claims.keys() & invalid.keys():
                continue  # some reports were wrong: the others may still be a quorum
            if write_back:
                self._write_back(view, name, copy, answers.got, limit)
                if copy is not None and copy.size <= MAX_BATCHED_SIZE and not is_entry(name):
                    self._keep(copy)
            return copy

    def _ask_for(
        self,
        view: Configuration,
        name: str,
        received: dict[str, VersionFile],
        invalid: Mapping[str, str],
        limit: TimeLimit,
        holders: Collection[str],
    ) -> Responses[Found]:
        """Ask each replica for its version, and one of them for the bytes, preferably one of the `holders`."""
        ids = [id for id in view.where if id not in invalid]
        holders = [id for id in ids if id in holders]
        first = self._nearest(holders or ids)
        hedge_at = math.inf if holders else self._clock.now() + self.timeouts.hedge_delay
        quorum: Quorum[Found] = self.rounds.read_quorum(view)

        def fetch(replica: Replica) -> Found:
            started = self._clock.now()
            try:
                copy = replica.fetch(name, view.number)
            except ArtifactError:
                marked = replica.stat([name], view.number)[0]
                if not isinstance(marked, Suspect):
                    raise
                return marked
            except Abandoned:  # it was too slow, so the next read begins with another replica
                self._took(first, self._clock.now() - started)
                raise
            self._took(first, self._clock.now() - started)
            if copy is None:
                return None
            received[first] = copy
            return copy.info

        def call(id: str, replica: Replica) -> Found:
            ask = (lambda: [fetch(replica)]) if id == first else None
            return self.calls.stat(view, [name], id, replica, ask)[0]

        def begin(id: str, replica: Replica) -> PendingRequest[Found] | None:
            pending = None if id == first else self.calls.begin_stat(view, [name], id, replica)
            return None if pending is None else pending.then(itemgetter(0))

        def enough(answers: Responses[Found]) -> bool:
            if (
                first in answers.silent
                and self._clock.now() < hedge_at
                and view.enough(READ, quorum.of(answers))
            ):
                return False
            return quorum(answers)

        return self.rounds.ask(view, call, enough, limit, ids, begin=begin)

    def _verified_copy(
        self,
        view: Configuration,
        name: str,
        tag: Tag,
        claims: Mapping[str, VersionInfo],
        received: dict[str, VersionFile],
        invalid: dict[str, str],
        limit: TimeLimit,
    ) -> VersionFile | None:
        """Return the verified bytes of this version or a newer one, or None if no replica sends them."""
        holders = [id for id, info in claims.items() if info.tag == tag]
        while holders:
            id = self._nearest(holders, received)
            holders.remove(id)
            try:
                copy = received.pop(id, None) or self._fetch(view, id, name, limit)
                if copy is not None and copy.info.tag >= tag:
                    copy.require(self.members.trust)
                    return copy.under(copy.info.tag.ballot)  # that replica's vote is not part of the version
                invalid[id] = f"it reported version {tag} but did not send it"
            except MembershipStale:
                raise
            except LailaError as error:
                invalid[id] = str(error)
        return None

    def _fetch(self, view: Configuration, id: str, name: str, limit: TimeLimit) -> VersionFile | None:
        answers = self.replicas.ask([id], lambda id, replica: replica.fetch(name, view.number), limit)
        if id in answers.silent:
            raise DeadlineExceeded(f"its bytes did not arrive within {answers.waited:.1f} s")
        if id in answers.failed:
            raise answers.failed[id]
        return answers.got[id]

    def _write_back(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        found: Mapping[str, Found],
        limit: TimeLimit,
    ) -> None:
        """Put the version to a write quorum, and to other replicas that reported an older one or none."""
        missing: list[str] = []
        if copy is not None:
            tag = copy.info.tag
            voted = voters(tag, found)
            if not view.enough(WRITE, voted):
                self._write(view, copy, voted, limit, set(), reading=True)
            self._seen.remember(name, tag)
            missing = [
                id
                for id, answer in found.items()
                if answer is None or (isinstance(answer, VersionInfo) and answer.tag < tag)
            ]
        # Only these marks may be cleared: a later loss has its own.
        marks = suspect_marks(found)
        if missing or marks:
            self._read_repair(view, name, copy, missing, marks)

    # -- writing --

    def _prepare(
        self,
        view: Configuration,
        name: str,
        limit: TimeLimit,
        answers: Responses[Grant],
        own: VersionFile | None = None,
    ) -> tuple[int, VersionInfo | None]:
        """Implement `prepare`, beginning with the `answers` of a shared round."""
        invalid: dict[str, str] = {}
        while True:
            ballot, claims = self._win_ballot(view, name, limit, answers, invalid)
            newest = _newest_of(claims)
            if newest is None or view.enough(WRITE, voters(newest.tag, claims)):
                return ballot, newest
            copy = own
            if copy is None or copy.info.tag.digest != newest.tag.digest:
                copy = self._verified_copy(view, name, newest.tag, claims, {}, invalid, limit)
            if copy is None or claims.keys() & invalid.keys():
                continue  # some reports were wrong: the others may still be a quorum
            if copy.info.tag.digest != newest.tag.digest:
                raise Preempted
            copy = copy.under(ballot)
            self._write(view, copy, set(), limit, set(), reading=True)
            return ballot, copy.info

    def _win_ballot(
        self,
        view: Configuration,
        name: str,
        limit: TimeLimit,
        answers: Responses[Grant],
        invalid: Mapping[str, str],
    ) -> tuple[int, dict[str, VersionInfo]]:
        """Return a ballot that a quorum has granted, and the versions of those replicas. Raises Preempted.

        If the `answers` do not have one, a ballot above all of theirs is requested from every replica.
        """
        quorum: Quorum[Grant] = Quorum(view, PROMISE, self.timeouts, self.rounds.counts)
        for attempt in itertools.count():
            answers.got |= {id: Grant(False, 0, Suspect(reason)) for id, reason in invalid.items()}
            # The shared round may have asked only some replicas, so its failure is final only when the time is up.
            ids = (
                self.counting(quorum, answers, name, "write")
                if attempt or not limit.left
                else quorum.of(answers)
            )
            grants = {id: answers.got[id] for id in ids}
            ballot, granting = owned_ballot(grants, partial(view.enough, PROMISE))
            if granting:
                return ballot, {
                    id: found for id in granting if isinstance(found := grants[id].found, VersionInfo)
                }
            if attempt == PREPARE_RETRIES:
                break
            wanted = max(
                (grant.ballot + 1 for grant in grants.values() if grant.ballot + 1 < MAX_BALLOT), default=NEXT
            )
            answers = self.rounds.promise_alone(view, name, wanted, view.where.keys() - invalid.keys(), limit)
        raise Preempted

    def _write(
        self,
        view: Configuration,
        copy: VersionFile,
        have: set[str],
        limit: TimeLimit,
        reached: set[str],
        reading: bool = False,
    ) -> None:
        """Put the copy to all replicas except those that `have` voted for it, until it is chosen. Raises Preempted.

        `reached` holds the replicas that may have it from earlier attempts, and gains those of this attempt. With
        `reading`, a read is completing an unfinished write. It must fail if it cannot, because the version might
        disappear again.
        """
        name, tag = copy.name, copy.info.tag
        answers, unknown = self.rounds.put(view, copy, have, limit)
        if view.enough(WRITE, have | voters(tag, answers.got)):
            return
        stored = have.union(answers.got)
        if view.enough(WRITE, stored):
            raise Preempted
        where = view.where
        reached.update(stored, unknown)
        kept = sorted(where[id] for id in stored)
        maybe = sorted(where[id] for id in where if id in reached and id not in stored)
        needed = view.needed(WRITE)
        reasons = answers.reasons(where)
        if reading:
            message = (
                f"cannot read {name!r}: its version {tag.sequence} is on too few replicas, as after an unfinished "
                f"save, and no others accept it now: {listed(reasons)}. No acknowledged version is lost; load again "
                "when they are back"
            )
        else:
            message = (
                f"version {tag.sequence} of {name!r} was stored on {len(kept)} of {len(where)} replicas, and "
                f"{view.quorum_text(WRITE)}: {listed(reasons)}. The outcome of this write is unknown: the version may "
                f"be on {', '.join(kept + maybe) or 'none of them'}. "
                f"{'Read it' if is_entry(name) else 'Save it'} again when they answer"
            )
        unreachable = _unreachable(view, WRITE, stored, answers)
        raise QuorumLost(
            message, needed=needed, stored=kept, maybe=maybe, reasons=reasons, unreachable=unreachable
        )

    def _read_repair(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        missing: Collection[str],
        marks: Mapping[str, str],
    ) -> None:
        """Put the copy to the replicas that lack it, in the background.

        The replicas that answered Suspect, with these `marks`, need the result of a quorum read that begins afterwards.
        """

        def call(id: str, replica: Replica) -> None:
            try:
                newest = (
                    copy if id in missing else self._read(view, name, self._until(None), write_back=False)
                )
                if newest is not None:
                    self.calls.put(view, [newest], id, replica)
                if id in marks:
                    replica.clear_suspect(name, None if newest is None else newest.info.tag, marks[id])
            except LailaError as error:  # a later read or repair does it
                log.info("a read could not repair a replica", extra={"replica": id, "reason": str(error)})

        size = 0 if copy is None else copy.size
        if size > CHUNK:
            if self.rounds.is_putting(
                name
            ):  # otherwise each load would start another upload of the same version
                return
            self.rounds.track(call, [name])
        self.replicas.ask([*missing, *marks], call, 0.0, weight=size, keep=lambda answers: True)

    # -- retries and errors --

    def with_retries(
        self,
        work: Callable[[Configuration], T],
        limit: TimeLimit | None = None,
        pauses: Sequence[float] | None = None,
        *,
        wait: bool = True,
    ) -> T:
        """Run `work`, and repeat it under a newer membership if a replica knows one.

        Without a quorum, it is repeated after each of the `pauses`, which is safe because reads and puts are
        idempotent. With `wait`, it is also repeated whenever a replica that the quorum needs comes back before the
        deadline.
        """
        until, left = self._until(limit), list(self.timeouts.quorum_backoff if pauses is None else pauses)
        restarts = 0
        while True:
            view, end = self.members.view, until.end
            try:
                return work(view)
            except QuorumLost as error:
                restarts += until.end > end
                if restarts > MAX_RESTARTS:
                    raise
                if left and left[0] < until.left:
                    time.sleep(left.pop(0))
                elif not (wait and error.unreachable and self._await_replica(view, error.unreachable, until)):
                    raise
            except MembershipStale as error:
                self.members.stale(error)
                if self.members.view.number <= view.number or not until.left:
                    raise

    def _await_replica(self, view: Configuration, unreachable: Collection[str], limit: TimeLimit) -> bool:
        """Wait for a reason to retry. Return False when the time is up.

        The reasons: a replica at one of these locations answers, a rebuilt one counts again, or the membership changes.
        Probes are cheap, whereas each retry of the call itself might start another transfer of a large version.
        """
        ids = [
            member.id for member in view if member.where in unreachable or self.members.rebuilding(member.id)
        ]

        def probe(id: str, replica: Replica) -> None:
            self.calls.stat(view, [], id, replica)

        def changed(answers: Responses[None]) -> bool:
            answered = set(ids) - answers.unreachable
            return answers.outdated is not None or not all(map(self.members.rebuilding, answered))

        while (left := limit.left - self.timeouts.poll_interval) > 0:
            time.sleep(self.timeouts.poll_interval)
            # All members are asked, because only those that answer can tell that the others have been removed.
            answers = self.replicas.ask(view.where, probe, min(left, self.timeouts.replica_probe), changed)
            if changed(answers) or self.members.view is not view:
                return True
        return False

    def counting(
        self, quorum: Quorum[T], answers: Responses[T], name: str = "", action: str = "read"
    ) -> frozenset[str]:
        """Return the replicas that count. Raises QuorumLost, which names the `action`, unless they form the quorum."""
        view, kind, have = quorum.view, quorum.kind, quorum.of(answers)
        if view.enough(kind, have):
            return have
        where = view.where
        reasons = answers.reasons(where)
        states = {
            id: answer.found if isinstance(answer, Grant) else answer for id, answer in answers.got.items()
        }
        for id, answer in states.items():
            if isinstance(answer, Suspect):
                reasons[where[id]] = answer.reason
            elif self.members.rebuilding(id):
                reasons[where[id]] = "it is being rebuilt, and its answers do not count yet"
        answered = f"{len(have)} of {len(where)} replicas answered, and {view.quorum_text(kind)}"
        unreachable = _unreachable(view, kind, have, answers)
        rebuilding = set(filter(self.members.rebuilding, where))
        marked = suspect_marks(states).keys()
        action = f"{action} {name!r}" if name else action
        advice = ""
        if view.beyond_repair(rebuilding) or (view.next and not marked):
            advice = f". {LOST_MAJORITY}"
        elif marked and view.beyond_repair(marked | rebuilding):
            advice = f". {accept_advice(name)}"
        raise no_quorum(f"cannot {action}: {answered}", reasons, view.needed(kind), advice, unreachable)

    def _until(self, limit: TimeLimit | None) -> TimeLimit:
        return TimeLimit(self.timeout, self.timeouts) if limit is None else limit

    def _took(self, id: str, seconds: float) -> None:
        """Record how long a fetch from this replica took."""
        self._speed[id] = 0.8 * self._speed.get(id, seconds) + 0.2 * seconds

    def _refuse_older(self, name: str, floor: Tag | None, newest: VersionInfo | None) -> None:
        """Raise RolledBack for a version older than `floor`, which this process had seen before this call."""
        if floor is None or (newest is not None and newest.tag >= floor) or self._seen.get(name) is None:
            return  # not in `_seen`: `forget_seen` was called meanwhile
        found = "nothing" if newest is None else f"version {newest.tag}"
        raise RolledBack(
            f"a quorum of replicas has {found} of {name!r}, but this process has already seen version {floor}: older "
            "states were put back on several replicas; restore the newest one, or call forget_seen() if that was "
            "intended",
            path=name,
        )

    def _nearest(self, ids: Iterable[str], received: Collection[str] = ()) -> str:
        """Choose the replica to fetch from: one that has already sent the bytes, then a local one, then the fastest."""
        replicas = self.replicas.by_id

        def distance(id: str) -> tuple[bool, bool, float]:
            away = id not in replicas or replicas[id].remote
            return id not in received, away, self._speed.get(id, 0.0)

        return min(ids, key=distance)


def _unreachable(view: Configuration, kind: str, have: Collection[str], answers: Responses[T]) -> list[str]:
    """Return the locations of the unreachable replicas, if they form a quorum together with those in `have`."""
    ids = answers.unreachable
    return [member.where for member in view if member.id in ids] if view.enough(kind, ids.union(have)) else []


def _newest_of(claims: Mapping[str, VersionInfo]) -> VersionInfo | None:
    return max(claims.values(), key=attrgetter("tag"), default=None)


def _versions(answers: Responses[Found], ids: Collection[str]) -> dict[str, VersionInfo]:
    return {id: answer for id, answer in answers.got.items() if id in ids and isinstance(answer, VersionInfo)}
