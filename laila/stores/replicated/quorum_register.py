"""The multi-writer register of Attiya, Bar-Noy and Dolev (1995; Lynch and Shvartsman 1997), one per name.

- Write: ask a read quorum for the newest version; make a newer one; put it to all replicas; done at a write quorum.
- Read: ask all replicas for their version, and one for its bytes. The newest version of a read quorum is verified and
  put to the replicas that lack it, until a write quorum has it. Then it is returned. So no later read returns an
  older one.

Every read quorum has a member in common with every write quorum, and a replica takes only newer versions. So each
name behaves like one register in one place, while quorums answer (linearizability). There is no leader, and no clock
is used.

When a replica's answer counts
- Bytes are always verified here. A version that replicas only report counts while all reports are equal. When they
  differ, the bytes of the newest version decide, and a replica that cannot send the bytes it reports does not count.
- Suspect does not count in a read. A replica that is being rebuilt does not count in a read, but takes versions.
- A replica that acknowledged a version to this process and has an older one now has lost it. It gets a suspect mark,
  and answers Suspect from then on.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar
from weakref import WeakSet

from ...errors import (
    ArtifactError,
    Busy,
    Closed,
    DeadlineExceeded,
    Denied,
    LailaError,
    MembershipStale,
    PeerLost,
    QuorumLost,
    ReplicaError,
    RolledBack,
    Unreachable,
)
from .configuration import READ, WRITE, Configuration
from .member_connections import MemberConnections
from .quorum_call import Responses, listed, no_quorum
from .replica import Listing, Replica
from .version_file import VersionFile
from .versions import Found, Suspect, Tag, VersionInfo

T = TypeVar("T")
log = logging.getLogger("laila.stores.replicated")

HEDGE = 0.25
"""Seconds that a read with a quorum of answers waits for the bytes before it asks another replica for them."""
LAST_WORDS = 1.0
"""Seconds that the others have to answer with their reasons once no quorum is possible."""
FAR = 16
"""How many versions one replica may be ahead of the others through unfinished writes."""
PAUSES = (0.05, 0.2)
"""Seconds between attempts to get a quorum."""
_REMEMBERED = 100_000


class QuorumRegister:
    """The registers of one store. `record_hint(id, name)` is called when a replica missed a version of a name."""

    def __init__(
        self, members: MemberConnections, record_hint: Callable[[str, str], None] = lambda id, name: None
    ) -> None:
        self.members = members
        self.crowd = members.crowd
        self.timeout = members.timeout
        self._record_hint = record_hint
        self._mutex = threading.Lock()
        self._under_way = WeakSet[VersionFile]()
        """Copies whose puts have not ended: a put refers to its copy."""
        self._acknowledged: OrderedDict[tuple[str, str], Tag] = OrderedDict()
        self._seen: OrderedDict[str, Tag] = OrderedDict()
        self._speed: dict[str, float] = {}

    # -- the register ------------------------------------------------------------------------------------

    def newest(self, name: str, deadline: float | None = None) -> VersionInfo | None:
        """Return the newest version on a read quorum, live or tombstone, for a write that follows.

        `deadline` is monotonic; None is `timeout` from now. Raises QuorumLost.
        """
        until = self._until(deadline)
        return self.under_the_view(lambda view: self._newest(view, name, until, agreed=False), until)

    def agreed(self, name: str, deadline: float | None = None) -> VersionInfo | None:
        """Return the version that `read` returns, without its bytes if all replicas agree. Raises as `read`."""
        until = self._until(deadline)
        return self.under_the_view(lambda view: self._newest(view, name, until, agreed=True), until)

    def read(
        self,
        name: str,
        *,
        spread: bool = True,
        holders: Collection[str] = (),
        among: Configuration | None = None,
    ) -> VersionFile | None:
        """Return the newest version, verified, once a write quorum has it; None when there never was one.

        With `spread` false the version is not put to other replicas: a repair does that itself. Such a read is not
        linearizable. A forgotten name returns its tombstone. Raises QuorumLost; RolledBack when this process saw a
        newer version before.

        `holders`: replicas (ids) that reported the newest version: one of them is waited for, so that a write that
        was never acknowledged is found, too. `among`: read under this view instead of the present one.
        """
        deadline = self._until(None)
        return self.under_the_view(
            lambda view: self._read(among or view, name, deadline, spread, holders), deadline
        )

    def write(self, copy: VersionFile, deadline: float | None = None) -> None:
        """Put a copy to the replicas until a write quorum has it, or a newer version.

        Raises QuorumLost: then it is unknown whether later reads will return it.
        """
        until = self._until(deadline)
        self.under_the_view(lambda view: self._write(view, copy, set(), until), until)
        self._remember(self._seen, copy.name, copy.stand.tag)

    def names(self, *, settled: bool = True) -> list[str]:
        """Return live names, sorted; with `settled` false, all that any replica lists. Raises QuorumLost."""
        deadline = self._until(None)
        everything, doubtful = self.under_the_view(lambda view: self._names(view, deadline), deadline)
        if not settled:
            return sorted({*everything, *doubtful})
        for name in doubtful:  # the answers differ: forgotten, or not everywhere yet
            newest = self.agreed(name, deadline)
            if newest is not None and not newest.gone:
                everything.add(name)
        return sorted(everything)

    def settle_down(self, name: str, timeout: float) -> None:
        """Wait until the running puts of a name by this process have ended, also those whose callers have gone on."""
        end = time.monotonic() + timeout
        while time.monotonic() < end:
            with self._mutex:
                if all(copy.name != name for copy in self._under_way):
                    return
            time.sleep(0.01)

    def forget_seen(self, *names: str) -> None:
        """Accept the replicas' versions of these names, or of all, after older ones were restored on purpose."""
        with self._mutex:
            for name in names or list(self._seen):
                self._seen.pop(name, None)
            for key in [key for key in self._acknowledged if not names or key[1] in names]:
                del self._acknowledged[key]

    # -- reading -----------------------------------------------------------------------------------------

    def _names(self, view: Configuration, deadline: float) -> tuple[set[str], list[str]]:
        """Return the names that a whole read quorum has, and those that only some have or that are suspect."""
        quorum = _Quorum[Listing](view, READ, self._counts)

        def call(id: str, replica: Replica) -> Listing:
            self.members.verify_identity(view, id, replica)
            # Unlike `stat`, a blank replica lists what it has, and the stamp that was checked may be a second old.
            stamp, listing = replica.stamp(), replica.names(view.number)
            if not stamp.store or stamp.rebuilding or replica.stamp() != stamp:
                raise ReplicaError("it is blank or being rebuilt, and its list does not count yet")
            return listing

        answers = self._ask(view, call, quorum, deadline)
        have = self._counting(quorum, answers, "list names")
        lists = [set(answers.got[id].live) for id in have]
        unsure = {name for id in have for name in answers.got[id].unsure}
        everywhere = set.intersection(*lists) - unsure
        return everywhere, sorted((set.union(*lists) | unsure) - everywhere)

    def _newest(self, view: Configuration, name: str, deadline: float, agreed: bool) -> VersionInfo | None:
        """Return the newest reported version. If replicas differ, `agreed` reads its bytes and writes them back;
        without `agreed`, only a version far above the others is read.
        """
        floor = self._seen.get(name)
        quorum = _Quorum[Found](view, READ, self._counts)
        answers = self._ask(view, partial(self._stat, view, name), quorum, deadline)
        counting = self._counting(quorum, answers, f"read {name!r}")
        stands = _versions(answers, counting)
        newest = max(stands.values(), key=lambda stand: stand.tag, default=None)
        if agreed:
            same = len(stands) == len(counting) and len({one.tag for one in stands.values()}) == 1
            confirmed = newest is None or (same and view.enough(WRITE, stands))
        else:
            highest, second = [*sorted((one.sequence for one in stands.values()), reverse=True), 0, 0][:2]
            confirmed = highest <= second + FAR
        if not confirmed:
            copy = self._read(view, name, deadline)
            newest = None if copy is None else copy.stand
        self._refuse_older(name, floor, newest)
        return newest

    def _read(
        self,
        view: Configuration,
        name: str,
        deadline: float,
        spread: bool = True,
        holders: Collection[str] = (),
    ) -> VersionFile | None:
        floor = self._seen.get(name)
        quorum = _Quorum[Found](view, READ, self._counts)
        liars: dict[str, str] = {}
        while True:
            received: dict[str, VersionFile] = {}
            answers = self._ask_for(view, name, received, liars, deadline, holders)
            answers.got |= {id: Suspect(text) for id, text in liars.items()}
            claims = _versions(answers, self._counting(quorum, answers, f"read {name!r}"))
            newest = max(claims.values(), key=lambda stand: stand.tag, default=None)
            self._refuse_older(name, floor, newest)
            copy = None
            if newest is not None:
                copy = self._show(view, name, newest.tag, claims, received, liars, deadline)
            if claims.keys() & liars.keys():
                continue  # some reports were wrong: the others may still be a quorum
            if spread:
                self._write_back(view, name, copy, answers.got, deadline)
            return copy

    def _ask_for(
        self,
        view: Configuration,
        name: str,
        received: dict[str, VersionFile],
        liars: Mapping[str, str],
        deadline: float,
        holders: Collection[str],
    ) -> Responses[Found]:
        """Ask each replica for its version, and one of them for the bytes: a holder, if any."""
        ids = [id for id in view.where if id not in liars]
        holders = [id for id in ids if id in holders]
        first = self._quickest(holders or ids)
        patience = deadline if holders else time.monotonic() + HEDGE
        quorum = _Quorum[Found](view, READ, self._counts)

        def fetch(replica: Replica) -> Found:
            started = time.monotonic()
            try:
                copy = replica.fetch(name, view.number)
            except ArtifactError:
                marked = replica.stat([name], view.number)[0]
                if not isinstance(marked, Suspect):
                    raise
                return marked
            seconds = time.monotonic() - started
            self._speed[first] = 0.8 * self._speed.get(first, seconds) + 0.2 * seconds
            if copy is None:
                return None
            received[first] = copy
            return copy.stand

        def call(id: str, replica: Replica) -> Found:
            return self._stat(view, name, id, replica, fetch if id == first else None)

        def enough(answers: Responses[Found]) -> bool:
            if (
                first in answers.silent
                and time.monotonic() < patience
                and view.enough(READ, quorum.of(answers))
            ):
                return False
            return quorum(answers)

        return self._ask(view, call, enough, deadline, ids)

    def _show(
        self,
        view: Configuration,
        name: str,
        tag: Tag,
        claims: Mapping[str, VersionInfo],
        received: dict[str, VersionFile],
        liars: dict[str, str],
        deadline: float,
    ) -> VersionFile | None:
        """Return the verified bytes of this version or a newer one; None when no replica sends them."""
        holders = [id for id, one in claims.items() if one.tag == tag]
        while holders:
            id = self._quickest(holders, received)
            holders.remove(id)
            try:
                copy = received.pop(id, None) or self._fetch(view, id, name, deadline)
                if copy is not None and copy.stand.tag >= tag:
                    copy.require(self.members.trust)
                    return copy
                liars[id] = f"it reported version {tag} and did not send it"
            except MembershipStale:
                raise
            except LailaError as error:
                liars[id] = str(error)
        return None

    def _fetch(self, view: Configuration, id: str, name: str, deadline: float) -> VersionFile | None:
        left = max(0.0, deadline - time.monotonic())
        answers = self.crowd.ask([id], lambda id, replica: replica.fetch(name, view.number), left)
        if id in answers.silent:
            raise DeadlineExceeded(f"its bytes did not come within {left:.1f} s")
        if id in answers.failed:
            raise answers.failed[id]
        return answers.got[id]

    def _write_back(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        found: Mapping[str, Found],
        deadline: float,
    ) -> None:
        """Put the version to a write quorum, and to other replicas that reported an older one or none."""
        lacking: list[str] = []
        if copy is not None:
            tag = copy.stand.tag
            have = {id for id, one in found.items() if isinstance(one, VersionInfo) and one.tag >= tag}
            if not view.enough(WRITE, have):
                self._write(view, copy, have, deadline, reading=True)
            self._remember(self._seen, name, tag)
            lacking = [id for id, one in found.items() if id not in have and not isinstance(one, Suspect)]
        # Only these marks may be cleared: a later loss has its own.
        marks = {id: one.mark for id, one in found.items() if isinstance(one, Suspect) and one.mark}
        if lacking or marks:
            self._heal(view, name, copy, lacking, marks)

    # -- writing -----------------------------------------------------------------------------------------

    def _write(
        self, view: Configuration, copy: VersionFile, have: set[str], deadline: float, reading: bool = False
    ) -> None:
        """Put the copy to all replicas except those in `have`. Return when a write quorum has it.

        `reading`: a read completes an unfinished write. It fails when it cannot: the version might disappear again.
        """
        name, tag = copy.name, copy.stand.tag
        quorum = _Quorum[Tag](view, WRITE, have=frozenset(have))
        with self._mutex:
            self._under_way.add(copy)

        def call(id: str, replica: Replica) -> Tag:
            return self._put(view, id, replica, copy)

        answers = self._ask(view, call, quorum, deadline, view.where.keys() - have, copy.size)
        for id, error in answers.failed.items():
            if isinstance(error, Busy | Closed):  # it was not even asked
                self._record_hint(id, name)
        stored = quorum.of(answers)
        if view.enough(WRITE, stored):
            return
        where = view.where
        unknown = {id for id, error in answers.failed.items() if not _surely_not(error)} | answers.silent
        kept, maybe = sorted(where[id] for id in stored), sorted(where[id] for id in unknown)
        needed = view.needed(WRITE)
        reasons = answers.reasons(where)
        if reading:
            message = (
                f"cannot read {name!r}: its version {tag.sequence} is on too few replicas, as of a save that was not "
                f"finished, and more do not take it now: {listed(reasons)}. Nothing acknowledged is lost; load again "
                "when they do"
            )
        else:
            message = (
                f"version {tag.sequence} of {name!r} was stored on {len(kept)} of {len(where)} replicas, and "
                f"{view.quorum_text(WRITE)}: {listed(reasons)}. It is not known yet if it will be seen: it may be on "
                f"{', '.join(kept + maybe) or 'none of them'}. Save it again when they answer"
            )
        raise QuorumLost(message, needed=needed, stored=kept, maybe=maybe, reasons=reasons)

    def _put(self, view: Configuration, id: str, replica: Replica, copy: VersionFile) -> Tag:
        name, tag = copy.name, copy.stand.tag
        try:
            self.members.verify_identity(view, id, replica)
            there = replica.put(copy, view.number).tag
            if there < tag:
                raise ArtifactError(f"it acknowledged version {tag} of {name!r} and says that it has {there}")
        except MembershipStale:
            raise
        except Exception:
            self._record_hint(id, name)
            raise
        self._remember(self._acknowledged, (id, name), there)
        return there

    def _heal(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        lacking: Collection[str],
        marks: Mapping[str, str],
    ) -> None:
        """In the background, put the copy to replicas that lack it. Replicas that answered Suspect, with these marks,
        need the result of a quorum read that begins after that.
        """

        def call(id: str, replica: Replica) -> None:
            try:
                newest = copy if id in lacking else self._read(view, name, self._until(None), spread=False)
                if newest is not None:
                    self._put(view, id, replica, newest)
                if id in marks:
                    replica.clear_suspect(name, None if newest is None else newest.stand.tag, marks[id])
            except LailaError as error:  # a later read or repair does it
                log.info("a replica could not be healed", extra={"replica": id, "reason": str(error)})

        self.crowd.ask([*lacking, *marks], call, 0.0, weight=0 if copy is None else copy.size)

    # -- parts -------------------------------------------------------------------------------------------

    def under_the_view(
        self,
        work: Callable[[Configuration], T],
        deadline: float | None = None,
        pauses: Sequence[float] = PAUSES,
    ) -> T:
        """Run `work`, and repeat it under a newer membership when a replica knows one. Without a quorum, repeat it
        after each of the `pauses`: a link that was reset is dialed again, and a repeated read or put changes nothing.
        """
        until, left = self._until(deadline), list(pauses)
        while True:
            view = self.members.view
            try:
                return work(view)
            except QuorumLost:
                if not left or time.monotonic() + left[0] >= until:
                    raise
                time.sleep(left.pop(0))
            except MembershipStale as error:
                self.members.stale(error)
                if self.members.view.number <= view.number or time.monotonic() >= until:
                    raise

    def _ask(
        self,
        view: Configuration,
        call: Callable[[str, Replica], T],
        enough: Callable[[Responses[T]], bool],
        deadline: float,
        ids: Iterable[str] | None = None,
        weight: int = 0,
    ) -> Responses[T]:
        """Call the replicas. Raises MembershipStale as soon as one replica does."""
        answers = self.crowd.ask(
            view.where if ids is None else ids,
            call,
            max(0.0, deadline - time.monotonic()),
            lambda answers: answers.outdated is not None or enough(answers),
            weight,
        )
        if answers.outdated is not None:
            raise answers.outdated
        return answers

    def _counts(self, id: str, found: object) -> bool:
        return not isinstance(found, Suspect) and not self.members.rebuilding(id)

    def _counting(self, quorum: _Quorum[T], answers: Responses[T], doing: str) -> frozenset[str]:
        """Return the replicas that count. Raises QuorumLost unless they are a read quorum."""
        view, have = quorum.view, quorum.of(answers)
        if view.enough(READ, have):
            return have
        where = view.where
        reasons = answers.reasons(where)
        for id, one in answers.got.items():
            if isinstance(one, Suspect):
                reasons[where[id]] = one.reason
            elif self.members.rebuilding(id):
                reasons[where[id]] = "it is being rebuilt, and its answers do not count yet"
        answered = f"{len(have)} of {len(where)} replicas answered, and {view.quorum_text(READ)}"
        raise no_quorum(f"cannot {doing}: {answered}", reasons, view.needed(READ))

    def _until(self, deadline: float | None) -> float:
        return time.monotonic() + self.timeout if deadline is None else deadline

    def _stat(
        self,
        view: Configuration,
        name: str,
        id: str,
        replica: Replica,
        fetch: Callable[[Replica], Found] | None = None,
    ) -> Found:
        """Return a replica's answer, after an identity check; `fetch` asks it in another way.

        If it acknowledged a newer version before this call, the answer is Suspect, and the replica gets a mark.
        """
        self.members.verify_identity(view, id, replica)
        tag = self._acknowledged.get((id, name))
        found = replica.stat([name], view.number)[0] if fetch is None else fetch(replica)
        if tag is None or (isinstance(found, VersionInfo) and found.tag >= tag):
            return found
        if isinstance(found, Suspect):
            with self._mutex:  # the mark replaces this record
                if self._acknowledged.get((id, name)) == tag:
                    del self._acknowledged[id, name]
            return found
        now = "nothing" if found is None else f"version {found.tag}"
        reason = f"it acknowledged version {tag} of {name!r} and has {now} now: an older state was put back"
        replica.mark_suspect(name, reason)
        return Suspect(reason)

    def _refuse_older(self, name: str, floor: Tag | None, newest: VersionInfo | None) -> None:
        """Raise RolledBack for an older version than `floor`, which this process had seen before this call."""
        if floor is None or (newest is not None and newest.tag >= floor) or name not in self._seen:
            return  # not in `_seen`: `forget_seen` was called meanwhile
        found = "nothing" if newest is None else f"version {newest.tag}"
        raise RolledBack(
            f"a quorum of replicas has {found} of {name!r}, but this program saw version {floor} before: older states "
            "were put back on several replicas; restore the newest one, or call forget_seen() if that was meant",
            path=name,
        )

    def _remember(self, newest: OrderedDict[T, Tag], key: T, tag: Tag) -> None:
        """Keep the greater tag of a key, and bound the table: the oldest key is dropped."""
        with self._mutex:
            newest[key] = max(tag, newest.pop(key, tag))
            if len(newest) > _REMEMBERED:
                newest.popitem(last=False)

    def _quickest(self, ids: Iterable[str], received: Collection[str] = ()) -> str:
        """Choose a replica for the bytes: one that sent them, then one on this machine, then the fastest."""
        replicas = self.crowd.replicas

        def distance(id: str) -> tuple[bool, bool, float]:
            away = id not in replicas or replicas[id].remote
            return id not in received, away, self._speed.get(id, 0.0)

        return min(ids, key=distance)


def _versions(answers: Responses[Found], ids: Collection[str]) -> dict[str, VersionInfo]:
    return {id: one for id, one in answers.got.items() if id in ids and isinstance(one, VersionInfo)}


@dataclass(eq=False, repr=False)
class _Quorum(Generic[T]):
    """When a call has enough answers: a quorum of this kind counts, or none is possible any more, and the silent
    replicas had LAST_WORDS seconds to answer with their reasons. `have` count without an answer.
    """

    view: Configuration
    kind: str
    counts: Callable[[str, T], bool] = lambda id, answer: True
    have: frozenset[str] = frozenset()
    _hopeless_since: float = 0.0

    def of(self, answers: Responses[T]) -> frozenset[str]:
        """Return the replicas that count."""
        return self.have.union(id for id, answer in answers.got.items() if self.counts(id, answer))

    def __call__(self, answers: Responses[T]) -> bool:
        have = self.of(answers)
        if self.view.enough(self.kind, have):
            return True
        if self.view.enough(self.kind, have | answers.silent):
            return False
        now = time.monotonic()
        self._hopeless_since = self._hopeless_since or now
        return now - self._hopeless_since >= LAST_WORDS


def _surely_not(error: Exception) -> bool:
    """Return whether a put that failed with this error has certainly not taken place."""
    if isinstance(error, PeerLost):
        return error.executed == "no"
    return isinstance(error, ArtifactError | Busy | Denied | ReplicaError | Unreachable)
