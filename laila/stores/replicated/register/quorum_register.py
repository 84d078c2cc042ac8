"""The multi-writer register of Attiya, Bar-Noy and Dolev (1995; Lynch and Shvartsman 1997), one per name.

- Write: ask a read quorum for the newest version, create a newer one, put it to all replicas, and return once a write
  quorum has it.
- Read: ask all replicas for their version, and one for the bytes. The newest version on a read quorum is verified, and
  written back to the replicas that lack it until a write quorum has it. Only then is it returned, so no later read
  returns an older one.

Every read quorum overlaps every write quorum, and a replica accepts only newer versions. Each name is therefore
linearizable for as long as quorums answer. There is no leader, and no clock orders the versions.

When a replica's answer counts
- Bytes are always verified here. A version that is merely reported counts as long as all reports agree. When they
  differ, the bytes of the newest version decide, and a replica that cannot send the bytes it reported does not count.
- Suspect does not count in a read. A replica that is being rebuilt does not count in a read, but accepts versions.
- A replica that has lost a version which it acknowledged to this process answers Suspect (member_calls.py).

The threads of a process share their rounds (quorum_rounds.py). A small version that was read within
`Timeouts.read_cache` is not fetched again if a quorum reports exactly that version, because its tag contains the digest
of its bytes.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import TypeVar

from laila.common.activity import Abandoned
from laila.errors import (
    ArtifactError,
    DeadlineExceeded,
    LailaError,
    MembershipStale,
    QuorumLost,
    ReplicaError,
    RolledBack,
)
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.configuration import READ, WRITE, Configuration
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
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, suspect_marks
from laila.stores.replicated.register.member_calls import MemberCalls, NewestTags
from laila.stores.replicated.register.quorum_rounds import Quorum, QuorumRounds

T = TypeVar("T")
log = logging.getLogger("laila.stores.replicated")

MAX_LEAD = 16
"""How many versions one replica may be ahead of the others because of unfinished writes."""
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
        """Return the newest version on a read quorum, live or tombstone, in preparation for a write.

        The default `limit` is `timeout` seconds without progress. `wait` is passed to `with_retries`. Raises
        QuorumLost.
        """
        until = self._until(limit)
        return self.with_retries(lambda view: self._newest(view, name, until, agreed=False), until, wait=wait)

    def agreed(self, name: str, limit: TimeLimit | None = None) -> VersionInfo | None:
        """Like `read`, but return only the version's info, and fetch nothing if all replicas agree."""
        until = self._until(limit)
        return self.with_retries(lambda view: self._newest(view, name, until, agreed=True), until)

    def read(
        self,
        name: str,
        limit: TimeLimit | None = None,
        *,
        write_back: bool = True,
        holders: Collection[str] = (),
        among: Configuration | None = None,
    ) -> VersionFile | None:
        """Return the newest version, verified, once a write quorum has it.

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

        def work(view: Configuration) -> VersionFile | None:
            known = self._read_again(view, name, until) if write_back else None
            return known or self._read(among or view, name, until, write_back, holders)

        return self.with_retries(work, until, wait=write_back)

    def write(self, copy: VersionFile, limit: TimeLimit | None = None) -> None:
        """Put a copy to the replicas until a write quorum has it, or has a newer version.

        Raises QuorumLost, after which later reads may or may not return it.
        """
        until = self._until(limit)
        reached = set[str]()
        self.with_retries(lambda view: self._write(view, copy, set(), until, reached), until)
        self._seen.remember(copy.name, copy.info.tag)

    def names(self, limit: TimeLimit | None = None, *, settled: bool = True) -> list[str]:
        """Return the live names, sorted; if `settled` is false, all that any replica lists. Raises QuorumLost."""
        until = self._until(limit)
        everything, uncertain = self.with_retries(lambda view: self._names(view, until), until)
        if not settled:
            return sorted({*everything, *uncertain})
        for name in uncertain:  # the answers differ: forgotten, or not everywhere yet
            newest = self.agreed(name, until)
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
        have = self._counting(quorum, answers)
        lists = [set(answers.got[id].live) for id in have]
        suspect = {name for id in have for name in answers.got[id].suspect}
        everywhere = set.intersection(*lists) - suspect
        return everywhere, sorted((set.union(*lists) | suspect) - everywhere)

    def _newest(self, view: Configuration, name: str, limit: TimeLimit, agreed: bool) -> VersionInfo | None:
        """Return the newest reported version.

        If the replicas differ and `agreed` is set, the version is read and written back. Without `agreed`, it is read
        only if it is far ahead of the others.
        """
        floor = self._seen.get(name)
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        answers = self.rounds.stat(quorum, name, limit)
        counting = self._counting(quorum, answers, name)
        infos = _versions(answers, counting)
        newest = max(infos.values(), key=lambda info: info.tag, default=None)
        if agreed:
            same = len(infos) == len(counting) and len({info.tag for info in infos.values()}) == 1
            confirmed = newest is None or (same and view.enough(WRITE, infos))
        else:
            highest, second = [*sorted((info.sequence for info in infos.values()), reverse=True), 0, 0][:2]
            confirmed = highest <= second + MAX_LEAD
        if not confirmed:
            copy = self._read(view, name, limit)
            newest = None if copy is None else copy.info
        self._refuse_older(name, floor, newest)
        return newest

    def _read_again(self, view: Configuration, name: str, limit: TimeLimit) -> VersionFile | None:
        """Return the cached copy, if a read and a write quorum report it and no replica reports anything else."""
        floor = self._seen.get(name)
        copy, since = self._recent.get(name, (None, 0.0))
        if copy is None or self._clock.now() - since >= self.timeouts.read_cache or copy.info.tag != floor:
            return None
        quorum: Quorum[Found] = self.rounds.read_quorum(view)
        answers = self.rounds.stat(quorum, name, limit)
        counting = self._counting(quorum, answers, name)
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
            claims = _versions(answers, self._counting(quorum, answers, name))
            newest = max(claims.values(), key=lambda info: info.tag, default=None)
            self._refuse_older(name, floor, newest)
            copy = None
            if newest is not None:
                copy = self._verified_copy(view, name, newest.tag, claims, received, invalid, limit)
            if claims.keys() & invalid.keys():
                continue  # some reports were wrong: the others may still be a quorum
            if write_back:
                self._write_back(view, name, copy, answers.got, limit)
                if copy is not None and copy.size <= MAX_BATCHED_SIZE:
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
                    return copy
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
            have = {
                id for id, answer in found.items() if isinstance(answer, VersionInfo) and answer.tag >= tag
            }
            if not view.enough(WRITE, have):
                self._write(view, copy, have, limit, set(), reading=True)
            self._seen.remember(name, tag)
            missing = [
                id for id, answer in found.items() if id not in have and not isinstance(answer, Suspect)
            ]
        # Only these marks may be cleared: a later loss has its own.
        marks = suspect_marks(found)
        if missing or marks:
            self._read_repair(view, name, copy, missing, marks)

    # -- writing --

    def _write(
        self,
        view: Configuration,
        copy: VersionFile,
        have: set[str],
        limit: TimeLimit,
        reached: set[str],
        reading: bool = False,
    ) -> None:
        """Put the copy to all replicas except those in `have`, and return once a write quorum has it.

        `reached` holds the replicas that may have it from earlier attempts, and gains those of this attempt. With
        `reading`, a read is completing an unfinished write. It must fail if it cannot, because the version might
        disappear again.
        """
        name, tag = copy.name, copy.info.tag
        stored, unknown, answers = self.rounds.put(view, copy, have, limit)
        if view.enough(WRITE, stored):
            return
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
                f"{view.quorum_text(WRITE)}: {listed(reasons)}. The outcome of this save is unknown: the version may "
                f"be on {', '.join(kept + maybe) or 'none of them'}. Save it again when they answer"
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
            if (
                changed(self.replicas.ask(ids, probe, min(left, self.timeouts.replica_probe), changed))
                or self.members.view is not view
            ):
                return True
        return False

    def _counting(self, quorum: Quorum[T], answers: Responses[T], name: str = "") -> frozenset[str]:
        """Return the replicas that count for a name or a listing. Raises QuorumLost unless they form a read quorum."""
        view, have = quorum.view, quorum.of(answers)
        if view.enough(READ, have):
            return have
        where = view.where
        reasons = answers.reasons(where)
        for id, answer in answers.got.items():
            if isinstance(answer, Suspect):
                reasons[where[id]] = answer.reason
            elif self.members.rebuilding(id):
                reasons[where[id]] = "it is being rebuilt, and its answers do not count yet"
        answered = f"{len(have)} of {len(where)} replicas answered, and {view.quorum_text(READ)}"
        unreachable = _unreachable(view, READ, have, answers)
        rebuilding = set(filter(self.members.rebuilding, where))
        marked = suspect_marks(answers.got).keys()
        action = f"read {name!r}" if name else "list names"
        advice = ""
        if view.beyond_repair(rebuilding) or (view.next and not marked):
            advice = f". {LOST_MAJORITY}"
        elif marked and view.beyond_repair(marked | rebuilding):
            advice = f". {accept_advice(name)}"
        raise no_quorum(f"cannot {action}: {answered}", reasons, view.needed(READ), advice, unreachable)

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


def _versions(answers: Responses[Found], ids: Collection[str]) -> dict[str, VersionInfo]:
    return {id: answer for id, answer in answers.got.items() if id in ids and isinstance(answer, VersionInfo)}
