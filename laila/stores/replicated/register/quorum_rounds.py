"""The rounds of the register: a request to the members, and the wait for a quorum of answers.

Requests about small versions are batched across threads (shared_rounds.py). A put goes to all members. The other
requests go only to the quorum that answered first a moment ago, which saves a third of the work with three replicas. If
their answers are late or do not form a quorum, all members are asked.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar
from weakref import WeakKeyDictionary

from laila.errors import Busy, Closed
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.ballots import NEXT, Grant
from laila.stores.replicated.model.configuration import PROMISE, READ, WRITE, Configuration
from laila.stores.replicated.model.quorum_call import Begin, Responses, not_executed
from laila.stores.replicated.model.replica import MAX_BATCHED_SIZE, PendingRequest, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, VersionInfo
from laila.stores.replicated.register.member_calls import Lookup, MemberCalls
from laila.stores.replicated.register.shared_rounds import SharedRounds

T = TypeVar("T")


class QuorumRounds:
    """The rounds of one store. Thread-safe."""

    def __init__(self, members: MemberConnections, calls: MemberCalls) -> None:
        self._members = members
        self._timeouts = members.timeouts
        self._calls = calls
        self._stats = SharedRounds(self._stat_round, self._timeouts)
        self._lookups = SharedRounds(self._lookup_round, self._timeouts)
        self._promises = SharedRounds(self._promise_round, self._timeouts)
        self._puts = SharedRounds(self._put_round, self._timeouts, self._promises)
        self._last_quorum: _LastQuorum | None = None
        self._mutex = threading.Lock()
        self._running_puts = WeakKeyDictionary[object, list[str]]()
        """The names of each put that has not ended: until then a round refers to its function."""

    def ask(
        self,
        view: Configuration,
        call: Callable[[str, Replica], T],
        enough: Callable[[Responses[T]], bool],
        limit: TimeLimit,
        ids: Iterable[str] | None = None,
        weight: int = 0,
        begin: Begin[T] | None = None,
        keep: Callable[[Responses[T]], bool] = lambda answers: False,
    ) -> Responses[T]:
        """Call the replicas. Raises MembershipStale as soon as one replica does."""
        answers = self._members.replicas.ask(
            view.where if ids is None else ids,
            call,
            limit,
            lambda answers: answers.outdated is not None or enough(answers),
            weight,
            begin,
            keep,
        )
        if answers.outdated is not None:
            raise answers.outdated
        return answers

    def read_quorum(self, view: Configuration) -> Quorum[T]:
        """Return the condition that ends a read."""
        return Quorum(view, READ, self._timeouts, self.counts)

    def counts(self, id: str, found: object) -> bool:
        """Return whether this answer of a replica counts in a read."""
        if type(found) is Grant:
            found = found.found
        return not isinstance(found, Suspect) and not self._members.rebuilding(id)

    def stat(self, quorum: Quorum[Found], name: str, limit: TimeLimit) -> Responses[Found]:
        """Ask for the version of a name in a shared round. Without a quorum, ask all replicas again, alone."""
        view = quorum.view
        answers, alone = self._stats.ask(view, name, limit)
        ask_all = len(answers.got) + len(answers.failed) + len(answers.silent) == len(view.where)
        if (alone and ask_all) or view.enough(READ, quorum.of(answers)):
            return answers
        return self._stat_round(view, [name], limit, view.where).at(0)

    def look_up(self, view: Configuration, lookup: Lookup, limit: TimeLimit) -> Responses[Found]:
        """Ask for the version of a name, and one replica for its bytes, in a shared round. It may have no quorum."""
        return self._lookups.ask(view, lookup, limit)[0]

    def look_up_alone(
        self, view: Configuration, lookups: Sequence[Lookup], limit: TimeLimit
    ) -> Responses[list[Found]]:
        """Ask all replicas for the versions of these names, and for their bytes. It may have no quorum."""
        quorum: Quorum[list[Found]] = Quorum(view, PROMISE, self._timeouts, self._batch_counts)
        return self.ask(view, partial(self._calls.look_up, view, lookups), quorum, limit)

    def promise(self, view: Configuration, name: str, limit: TimeLimit) -> Responses[Grant]:
        """Request the next ballot of a name in a shared round, one thread per name. It may have no quorum."""
        return self._promises.ask(view, name, limit)[0]

    def promise_alone(
        self, view: Configuration, name: str, ballot: int, ids: Collection[str], limit: TimeLimit
    ) -> Responses[Grant]:
        """Request a ballot from all of these replicas."""
        return self._promise_round(view, [name], limit, ballot, ids).at(0)

    def put(
        self, view: Configuration, copy: VersionFile, have: Collection[str], limit: TimeLimit
    ) -> tuple[Responses[VersionInfo], set[str]]:
        """Put a copy to all replicas except those that `have` it, until a write quorum has it or a newer version.

        Returns the answers, and the other replicas that may have it.
        """
        got, unknown = dict[str, VersionInfo](), set[str]()
        if not have and copy.size <= MAX_BATCHED_SIZE:
            answers, alone = self._puts.ask(view, copy, limit)
            if alone or view.enough(WRITE, answers.got):
                return answers, _unknown(answers)
            # An error may be about another version of the round.
            got, unknown = answers.got, answers.silent.union(answers.failed)
        answers = self._put_round(view, [copy], limit, frozenset(have).union(got)).at(0)
        answers.got |= got
        return answers, (unknown | _unknown(answers)) - answers.got.keys()

    def wait_for_puts(self, name: str, timeout: float) -> None:
        """Wait until this process's running puts of a name have ended, including those whose callers have moved on."""
        end = self._timeouts.clock.now() + timeout
        while self._timeouts.clock.now() < end and self.is_putting(name):
            time.sleep(0.01)

    def track(self, call: object, names: list[str]) -> None:
        """Count these names as being put, as long as a round refers to the function `call`."""
        with self._mutex:
            self._running_puts[call] = names

    def is_putting(self, name: str) -> bool:
        """Return whether a put of this name by this process is still running on some replica."""
        with self._mutex:
            return any(name in names for names in self._running_puts.values())

    def _stat_round(
        self, view: Configuration, names: Sequence[str], limit: TimeLimit, ids: Collection[str] | None = None
    ) -> Responses[list[Found]]:
        call, begin = partial(self._calls.stat, view, names), partial(self._calls.begin_stat, view, names)
        return self._query(Quorum(view, READ, self._timeouts, self._batch_counts), call, begin, limit, ids)

    def _lookup_round(
        self, view: Configuration, lookups: Sequence[Lookup], limit: TimeLimit
    ) -> Responses[list[Found]]:
        names, last = [lookup.name for lookup in lookups], self._preferred(view)

        def call(id: str, replica: Replica) -> list[Found]:
            if last is None or id == last.ids[0]:
                return self._calls.look_up(view, lookups, id, replica)
            return self._calls.stat(view, names, id, replica)

        def begin(id: str, replica: Replica) -> PendingRequest[list[Found]] | None:
            if last is None or id == last.ids[0]:
                return self._calls.begin_look_up(view, lookups, id, replica)
            return self._calls.begin_stat(view, names, id, replica)

        return self._query(Quorum(view, READ, self._timeouts, self._batch_counts), call, begin, limit)

    def _promise_round(
        self,
        view: Configuration,
        names: Sequence[str],
        limit: TimeLimit,
        ballot: int = NEXT,
        ids: Collection[str] | None = None,
    ) -> Responses[list[Grant]]:
        def unanimous(answers: Responses[list[Grant]]) -> bool:
            first, *others = answers.got.values()
            return all(other == first for other in others)

        quorum = Quorum(view, PROMISE, self._timeouts, self._batch_counts, conclusive=unanimous)
        call = partial(self._calls.promise, view, names, ballot)
        return self._query(quorum, call, partial(self._calls.begin_promise, view, names, ballot), limit, ids)

    def _batch_counts(self, id: str, answers: Sequence[object]) -> bool:
        """Like `counts`. A batch does not wait for a replica that only one of its names needs."""
        return self.counts(id, answers[0] if len(answers) == 1 else None)

    def _query(
        self,
        quorum: Quorum[T],
        call: Callable[[str, Replica], T],
        begin: Begin[T],
        limit: TimeLimit,
        ids: Collection[str] | None = None,
    ) -> Responses[T]:
        """Ask these replicas. The default is the quorum that answered a moment ago, with a short timeout, or all."""
        view, timeouts = quorum.view, self._timeouts
        if ids is None and (last := self._preferred(view)) is not None:
            wait = max(timeouts.preferred_quorum_min_wait, 4 * last.seconds)
            short = TimeLimit(min(wait, timeouts.preferred_quorum, limit.left / 2), timeouts, fixed=True)
            answers = self.ask(view, call, quorum, short, last.ids, begin=begin)
            if len(answers.got) < len(last.ids):
                self._last_quorum = None
            return answers
        answers = self.ask(view, call, quorum, limit, ids, begin=begin)
        self._answered(view, answers.got, answers.waited)
        return answers

    def _preferred(self, view: Configuration) -> _LastQuorum | None:
        last = self._last_quorum
        if last is None or last.view is not view:
            return None
        return last if self._timeouts.clock.now() - last.at < self._timeouts.preferred_quorum else None

    def _put_round(
        self,
        view: Configuration,
        copies: Sequence[VersionFile],
        limit: TimeLimit,
        have: frozenset[str] = frozenset(),
    ) -> Responses[list[VersionInfo]]:
        """Put the copies to all replicas except those in `have`, until a write quorum has them."""

        def all_voted(answers: Responses[list[VersionInfo]]) -> bool:
            return all(
                info.tag == copy.info.tag and not info.preempted
                for id, infos in answers.got.items()
                if self.counts(id, None)
                for copy, info in zip(copies, infos, strict=True)
            )

        quorum = Quorum(view, WRITE, self._timeouts, self.counts, have, all_voted)
        call, begin = partial(self._calls.put, view, copies), partial(self._calls.begin_put, view, copies)
        self.track(call, [copy.name for copy in copies])

        def stored(answers: Responses[list[VersionInfo]]) -> bool:
            return view.enough(WRITE, quorum.of(answers))

        weight = sum(copy.size for copy in copies)
        answers = self.ask(view, call, quorum, limit, view.where.keys() - have, weight, begin, keep=stored)
        for id, error in answers.failed.items():
            if isinstance(error, Busy | Closed):  # the call was never made
                self._calls.missed(id, copies)
        if weight <= CHUNK:  # the duration of a long transfer says nothing about that of a stat
            self._answered(view, answers.got, answers.waited)
        return answers

    def _answered(self, view: Configuration, ids: Iterable[str], seconds: float) -> None:
        """Remember the first of these replicas that form a read and a write quorum, unless that takes all members."""
        first: list[str] = []
        for id in ids:
            if not self._members.rebuilding(id):
                first.append(id)
            if len(first) < len(view.where) and view.enough(PROMISE, first):
                self._last_quorum = _LastQuorum(view, first, self._timeouts.clock.now(), seconds)
                return
        self._last_quorum = None


@dataclass(frozen=True, slots=True)
class _LastQuorum:
    """The replicas that answered a round first, when they did, and within how many seconds."""

    view: Configuration
    ids: list[str]
    at: float
    seconds: float


@dataclass(eq=False, repr=False)
class Quorum(Generic[T]):
    """The condition that ends a round. The replicas in `have` count without answering.

    It is true when a quorum of this kind counts. It is also true when no quorum is possible any more, once the silent
    replicas have had `Timeouts.collect_errors` to report their errors. A quorum whose answers are not `conclusive`
    gives the silent replicas `Timeouts.straggler`, because one more answer may save several rounds.
    """

    view: Configuration
    kind: str
    _timeouts: Timeouts
    counts: Callable[[str, T], bool] = lambda id, answer: True
    have: frozenset[str] = frozenset()
    conclusive: Callable[[Responses[T]], bool] = lambda answers: True
    _waiting_since: float = 0.0

    def of(self, answers: Responses[T]) -> frozenset[str]:
        """Return the replicas that count."""
        return self.have.union([id for id, answer in answers.got.items() if self.counts(id, answer)])

    def __call__(self, answers: Responses[T]) -> bool:
        have = self.of(answers)
        if self.view.enough(self.kind, have):
            return self.conclusive(answers) or self._has_waited(self._timeouts.straggler)
        if self.view.enough(self.kind, have | answers.silent):
            return False
        return self._has_waited(self._timeouts.collect_errors)

    def _has_waited(self, seconds: float) -> bool:
        now = self._timeouts.clock.now()
        self._waiting_since = self._waiting_since or now
        return now - self._waiting_since >= seconds


def _unknown(answers: Responses[VersionInfo]) -> set[str]:
    """Return the replicas that did not acknowledge a put, and may have the version."""
    return {id for id, error in answers.failed.items() if not not_executed(error)} | answers.silent
