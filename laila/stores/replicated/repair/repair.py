"""Repair: every replica gets the newest version of each name that it is missing.

The names that differ are found by comparing Merkle trees (merkle_tree.py), or given by the caller. The newest version
of a name is the result of a quorum read, or a newer one that some replica has: a write that was never acknowledged is
completed, as a read would do. The version is fetched once, and put in parallel to all replicas that lack it. Tombstones
are versions too, so no forgotten name comes back.

Rules
- A replica accepts only newer versions, so a repair cannot harm concurrent writes. It is not a failure if a replica has
  a newer version than the repair offers.
- A name that a replica marked as suspect counts again (`clear_suspect`) only after a quorum read that began after the
  mark, so that the quorum consists of other replicas. Where no such quorum is possible, as with two replicas, it is
  enough that no write can have been acknowledged without one of the other replicas (`_covered`).
- A replica that is being rebuilt is marked as complete only after a pass over all names. Enough other replicas must
  have answered throughout the pass, and no repair of this replica may have failed. All identities are read again at the
  end: a replica whose disk was replaced during the pass does not count, and is not complete.
- A pass over all names first carries the promises (model/ballots.py) over to the replicas that vote in new quorums.
- An error in one name or replica does not stop the others. A replica that hangs, or fails one kind of call several
  times in a row, is excluded from the rest of the pass and reported. Without a read quorum the pass ends.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice, takewhile
from typing import TypeVar

from laila.common.clock import RateLimit
from laila.errors import ArtifactError, DeadlineExceeded, LailaError, MembershipStale, QuorumLost
from laila.stores.replicated.model.configuration import READ, WRITE, Configuration, Quorums, verify_identity
from laila.stores.replicated.model.merkle_tree import TreeDifference, TreeWalk
from laila.stores.replicated.model.quorum_call import LOST_MAJORITY
from laila.stores.replicated.model.replica import MAX_BATCH, MAX_BATCHED_SIZE, Replica, ReplicaIdentity
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, is_entry
from laila.stores.replicated.register.quorum_register import QuorumRegister
from laila.stores.replicated.repair.reports import (
    COMPARE,
    MAX_LISTED,
    REPAIR,
    Problem,
    Progress,
    Repaired,
    RepairReport,
)

T = TypeVar("T")

PARALLEL = 4
"""The number of names that are repaired in parallel."""
MAX_FAILURES = 8
"""The number of consecutive failures after which a replica is excluded."""
_ATTEMPTS = 3
_PAGE = 256
_PROMISE_PAGE = 1024
_CANCELLED = "it was cancelled"


class Repair:
    """Runs the repairs of one store. Thread-safe; each call is a separate pass.

    `rebuilt` is called after a pass that completed the rebuild of a replica. A call to a replica fails after the
    register's `timeout` without progress.
    """

    def __init__(self, register: QuorumRegister, *, rebuilt: Callable[[], None] = lambda: None) -> None:
        self.register = register
        self.members = register.members
        self.replicas = register.replicas
        self.timeout = register.timeout
        self.timeouts = register.timeouts
        self._rebuilt = rebuilt

    def run(
        self,
        names: Iterable[str] | None = None,
        targets: Collection[str] | None = None,
        *,
        rate: RateLimit | None = None,
        progress: Callable[[Progress], None] | None = None,
        cancel: threading.Event | None = None,
        from_survivors: bool = False,
    ) -> RepairReport:
        """Compare these names, or all names, and repair the differences. `targets` limits repairs to these member ids.

        Failures are listed in the report instead of being raised. With `from_survivors`, replicas are rebuilt from
        those that count, even if they are not a quorum and may be missing acknowledged versions (recovery.py).
        """
        rate, cancel = rate or RateLimit(), cancel or threading.Event()
        run = _Pass(self.register, self.timeout, targets, rate, progress, cancel, from_survivors)
        report = run.run(None if names is None else list(dict.fromkeys(names)))
        if report.rebuilt:
            self._rebuilt()
        return report

    def accept_loss(self, name: str) -> VersionInfo | None:
        """Make the newest surviving version of a name its current version. Return it, or None if there is none.

        When so many replicas have lost a name that no read quorum can find its newest version, every load and save of
        the name raises QuorumLost, permanently. The store never guesses. An operator who knows that no better copy will
        come back, or who has restored files by hand, can accept what is left. Raises QuorumLost if no majority answers,
        because the missing replicas may have a newer version.
        """
        run = _Pass(self.register, self.timeout, None, RateLimit(), None, threading.Event())
        return self.register.with_retries(partial(run.accept_loss, name), pauses=(), wait=False)


@dataclass(eq=False, repr=False)
class _Pass:
    """One pass of a repair."""

    _register: QuorumRegister
    _timeout: float
    _targets: Collection[str] | None
    _rate: RateLimit
    _progress: Callable[[Progress], None] | None
    _cancel: threading.Event
    _from_survivors: bool = False

    def __post_init__(self) -> None:
        self._clock = self._register.timeouts.clock
        self._started = self._clock.now()
        self._mutex = threading.Lock()
        self._turn = threading.Lock()  # held while a thread takes the next name
        self._reporting = threading.Lock()
        self._done = self._total = 0
        self._behind: Counter[str] = Counter()
        self._left: Counter[str] = Counter()
        self._unreachable: dict[str, str] = {}
        self._failures: Counter[tuple[str, str]] = Counter()
        self._answered: set[str] = set()
        self._quorum_lost = False
        self._view = self._register.members.view
        self._members = self._view.where
        self._report = RepairReport(self._view.number)
        self._initial_identities: dict[str, ReplicaIdentity] = {}
        self._rebuilding: dict[str, ReplicaIdentity] = {}

    # -- passes --

    def run(self, names: list[str] | None) -> RepairReport:
        self._initial_identities, failed = self._read_identities(self._members)
        self._leave_out(failed)
        self._rebuilding = {
            id: identity for id, identity in self._initial_identities.items() if identity.rebuilding
        }
        if names is None:
            self._compare_all()
        else:
            self._total = len(names)
            self._work(self._stat_names(names))
            self._report.checked = self._done
        return self._result()

    def _compare_all(self) -> None:
        self._carry_promises()
        replicas, report = self._register.replicas, self._report
        walk = TreeWalk(replicas, self._reachable(self._view), timeout=self._timeout, stop=self._is_stopped)
        self._work(self._differences(walk))
        self._leave_out(walk.unreachable)
        report.checked = round(walk.names * walk.share)
        self._answered = walk.asked
        if not self._is_stopped():
            asked = self._unchanged(walk.asked & self._initial_identities.keys())
            complete = walk.ended and self._register.members.view.number == report.number
            if complete and not report.unknown:
                self._complete(asked)
            report.asked = frozenset(asked)
            self._report_progress("", REPAIR, walk.names)
            report.complete = complete and not self._is_stopped()

    def _carry_promises(self) -> None:
        """Give the members' promises to the replicas that are being rebuilt and, during a change, to the next members.

        A replica that fails on either side is left out of the pass, so it neither completes nor vouches for another.
        """
        replicas = self._register.replicas.by_id
        able = {id for id in self._initial_identities if id in replicas and replicas[id].makes_promises}
        rebuilt = {id for id in self._rebuilding if self._targets is None or id in self._targets}
        heirs = able & rebuilt.union(member.id for member in self._view.next)
        after: str | None = ""
        while after is not None and heirs - self._unreachable.keys() and not self._is_stopped():
            after = self._carry_page(after, able - self._rebuilding.keys(), heirs)

    def _carry_page(self, after: str, sources: set[str], heirs: set[str]) -> str | None:
        """Carry the promises of the next names over. Return the last name, or None if there are no more."""
        pages, failed = self._ask(
            sources - self._unreachable.keys(), lambda id, replica: replica.promises(after, _PROMISE_PAGE)
        )
        self._leave_out(failed)
        highest = dict(sorted(chain(*pages.values())))
        ballots = dict(islice(highest.items(), _PROMISE_PAGE))
        if ballots:
            _, failed = self._ask(
                heirs - self._unreachable.keys(), lambda id, replica: replica.adopt_promises(ballots)
            )
            self._leave_out(failed)
        return max(ballots) if len(ballots) == _PROMISE_PAGE else None

    def _differences(self, walk: TreeWalk) -> Iterator[TreeDifference]:
        for difference in walk:
            with self._mutex:
                self._total = walk.names
                self._done = min(round(walk.names * walk.share), walk.names)
            yield difference

    def _stat_names(self, names: list[str]) -> Iterator[TreeDifference]:
        for at in range(0, len(names), _PAGE):
            page = names[at : at + _PAGE]
            states, failed = self._with_retries(partial(self._stat, page))
            self._leave_out(failed)
            self._answered |= states[0].keys()
            for name, found in zip(page, states, strict=True):
                with self._mutex:
                    self._done += 1
                yield TreeDifference(name, found)

    def _work(self, differences: Iterator[TreeDifference]) -> None:
        """Repair the differences, several names in parallel."""
        errors: list[BaseException] = []
        batches = _batches(differences)

        def work() -> None:
            try:
                while True:
                    with self._turn:
                        batch = None if self._is_stopped() else next(batches, None)
                    if batch is None:
                        return
                    if len(batch) == 1 or not self._repair_together(batch):
                        for difference in takewhile(lambda _: not self._is_stopped(), batch):
                            self._repair(difference)
            except BaseException as error:  # Ctrl-C, or an error in `progress`: all threads stop
                errors.append(error)
                self._cancel.set()

        # Not an executor: executors refuse work once the main thread has exited, while other threads may still use the
        # store.
        threads = [threading.Thread(target=work, name="laila-repair") for _ in range(PARALLEL)]
        try:
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        except BaseException:
            self._cancel.set()
            raise
        if errors:
            raise errors[0]

    def _result(self) -> RepairReport:
        report, where = self._report, self._where
        report.unreachable = {where(id): reason for id, reason in sorted(self._unreachable.items())}
        report.behind = {where(id): self._behind[id] for id in self._answered}
        report.left = {where(id): self._left[id] for id in self._answered}
        report.incomplete = frozenset(self._rebuilding)
        report.cancelled = self._cancel.is_set()
        report.seconds = self._clock.now() - self._started
        return report

    def accept_loss(self, name: str, view: Configuration) -> VersionInfo | None:
        where = view.where
        (found,), failed = self._stat([name], view)
        if len(found) * 2 <= len(where):
            raise QuorumLost(
                f"only {len(found)} of {len(where)} replicas answer; accept the loss of {name!r} when more do, "
                "because the others may have it",
                needed=len(where) // 2 + 1,
                reasons={where[id]: reason for id, reason in failed.items()},
            )
        if view.beyond_repair(set(filter(self._register.members.rebuilding, where))):
            raise QuorumLost(
                f"cannot accept {name!r}: too many replicas are being rebuilt. {LOST_MAJORITY}",
                needed=view.needed(READ),
            )
        marks = _marks(found)
        best = _newest(found)
        # A file that was restored by hand counts once its mark is cleared.
        self._ask(marks, lambda id, replica: replica.clear_suspect(name, best and best[0], marks[id]))
        (found,), _ = self._stat([name], view, found)
        if (best := _newest(found)) is None:
            return None
        copy = self._register.replicas.by_id[best[1]].fetch(name, view.number)
        if copy is None:
            raise QuorumLost(
                f"version {best[0]} of {name!r} disappeared while it was being accepted; try again"
            )
        self._put(view, name, copy.under(copy.info.tag.ballot), found, marks)
        return copy.info

    # -- many small entries --

    def _repair_together(self, batch: list[TreeDifference]) -> bool:
        """Copy a batch with one request to each replica. Return False if its names must be repaired one by one.

        The comparison takes the place of the quorum read, because none of these names is suspect.
        """
        view, behind, names = self._view, batch[0].behind, [difference.name for difference in batch]
        counting = batch[0].found.keys() - self._rebuilding.keys() - self._unreachable.keys()
        mine = {id for id in behind if self._targets is None or id in self._targets}
        if (
            not (mine and counting - behind and view.enough(READ, counting))
            or mine & self._unreachable.keys()
        ):
            return False
        source = min(counting - behind)
        try:
            answers, _ = self._ask([source], lambda id, replica: replica.look_up(names, view.number))
            copies = [
                copy.under(copy.info.tag.ballot)
                for copy, difference in zip(answers.get(source, ()), batch, strict=False)
                if isinstance(copy, VersionFile) and not _is_newer(difference.found[source], copy.info.tag)
            ]
            size = sum(copy.size for copy in copies) * len(mine)
            if len(copies) < len(batch) or not self._rate.take(size, self._cancel):
                return False
            # Each replica verifies the copies.
            _, failed = self._ask(mine, lambda id, replica: replica.put_many(copies, view.number), "put")
        except MembershipStale:
            return False
        if failed:
            return False
        with self._mutex:
            self._behind.update(dict.fromkeys(behind, len(batch)))
            self._left.update(dict.fromkeys(behind - mine, len(batch)))
            self._report.transferred += len(batch) * len(mine)
            self._report.bytes += size
        for copy, difference in zip(copies, batch, strict=True):
            for id in sorted(mine):
                self._note_repaired(copy.name, id, copy.info.sequence, difference.found[id])
        self._report_progress(names[-1], REPAIR)
        return True

    # -- one name --

    def _repair(self, difference: TreeDifference) -> None:
        name, found, report = difference.name, dict(difference.found), self._report
        missing = difference.behind | {id for id, state in found.items() if isinstance(state, Suspect)}
        with self._mutex:
            self._behind.update(missing)
        self._report_progress(name, COMPARE)
        mine = {id for id in missing if self._targets is None or id in self._targets}
        if self._cancel.is_set():
            mine.clear()
        failed = dict.fromkeys(missing - mine, "")
        if mine:
            try:
                failed |= self._with_retries(lambda view: self._repair_once(view, name, found, mine))
            except Exception as error:  # an error must not stop the other names
                failed |= dict.fromkeys(mine, _describe(error))
                with self._mutex:
                    report.unknown += 1
        with self._mutex:
            self._left.update(list(failed))
            for id, reason in failed.items():
                if reason and id not in self._unreachable and not self._cancel.is_set():
                    report.failures += 1
                    if len(report.failed) < MAX_LISTED:
                        report.failed.append(Problem(name, self._where(id), reason))
        self._report_progress(name, REPAIR)

    def _repair_once(
        self, view: Configuration, name: str, found: dict[str, Found], ids: set[str]
    ) -> dict[str, str]:
        """Repair one name on these replicas. Return the replicas for which it failed, with reasons."""
        failed: dict[str, str] = {}
        for _ in range(_ATTEMPTS):
            copy, suspected = self._newest(view, name, found, ids)
            errors, unsettled = self._transfer(view, name, copy, suspected, found, ids)
            failed |= errors
            if not unsettled:
                return failed
            # These became suspect only now, so the quorum read may have included them.
            found, ids = found | unsettled, set(unsettled)
        return failed | dict.fromkeys(ids, "it became suspect again while it was being repaired")

    def _newest(
        self, view: Configuration, name: str, found: Mapping[str, Found], ids: set[str]
    ) -> tuple[VersionFile | None, dict[str, str]]:
        """Return the newest version, and the replicas in `ids` whose marks it cannot clear, with reasons.

        Without a read quorum, the replicas that answer are read, if that suffices for one of `ids`. Raises QuorumLost.
        """
        lost = QuorumLost("the replicas that answer and count are not a read quorum")
        asked = set(self._reachable(view)) - self._rebuilding.keys()
        if view.enough(READ, asked):
            tags = {id: state.tag for id, state in found.items() if isinstance(state, VersionInfo)}
            holders = [id for id, tag in tags.items() if tag == max(tags.values())]
            try:
                return self._register.read(name, write_back=False, holders=holders), {}
            except QuorumLost as error:
                lost = error
        (there,), silent = self._stat([name], view, asked)
        if self._from_survivors and silent:
            raise lost
        intact = [id for id, state in there.items() if not isinstance(state, Suspect)]
        suspected = {id: str(lost) for id in ids if id in intact or not self._covered(view, intact, id)}
        if len(suspected) == len(ids):
            with self._mutex:
                self._report.quorum_failures += 1
            identities, failed = self._read_identities(self._reachable(view))
            if not view.enough(READ, identities) and not self._cancel.is_set():
                self._quorum_lost = True
                self._leave_out(failed)
            raise lost
        if not intact:  # in a recovery: no survivor has a version that counts
            return None, suspected
        members = tuple(member for member in view if member.id in intact)
        everyone = Quorums(write=len(members), read=len(members))
        among = replace(view, members=members, next=(), quorums=everyone)
        return self._register.read(name, write_back=False, among=among), suspected

    def _covered(self, view: Configuration, intact: Collection[str], id: str) -> bool:
        """Return whether every write that this replica acknowledged is also on one of `intact`.

        A new replica, which is not among the members yet, cannot have acknowledged a write that they do not know.
        """
        if self._from_survivors:
            return not self._unreachable  # the operator accepts a loss, but only of what no replica has
        new = id in self._rebuilding and all(member.id != id for member in view.members)
        return view.enough(READ, intact) or all(
            sum(member.id not in intact for member in group) < view.quorums.of(WRITE, len(group))
            for group in ((view.members,) if new else view.groups)
        )

    def _transfer(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        suspected: Mapping[str, str],
        found: Mapping[str, Found],
        ids: set[str],
    ) -> tuple[dict[str, str], dict[str, Found]]:
        """Put the copy to the replicas in `ids` that lack it. Return the failures, and the newly suspect replicas."""
        failed = {id: self._unreachable[id] for id in ids if id in self._unreachable}
        # A replica that is being rebuilt answers Suspect for every name.
        there = {id: found[id] for id in ids & self._rebuilding.keys() if id not in failed}
        (answered,), silent = self._stat([name], view, ids - self._rebuilding.keys())
        there |= answered
        # A different mark means another loss, perhaps after the quorum read.
        before = dict(_marks(found).items() & _marks(there).items())
        missing = {id for id, state in there.items() if copy is not None and _is_older(state, copy.info.tag)}
        suspected = {id: suspected[id] for id in suspected.keys() & (before.keys() | self._rebuilding.keys())}
        marks = {id: mark for id, mark in before.items() if id not in suspected}
        size = 0 if copy is None else copy.size
        if not missing or self._rate.take(size * len(missing), self._cancel):
            wrong = self._put(view, name, copy, missing, marks)
            with self._mutex:
                self._report.transferred += len(missing - wrong.keys())
                self._report.bytes += len(missing - wrong.keys()) * size
        else:
            wrong = dict.fromkeys(missing | marks.keys(), _CANCELLED)
        failed = {**suspected, **failed, **silent, **wrong}
        unsettled = {id: there[id] for id in _marks(there).keys() - before.keys() - failed.keys()}
        for id in sorted((missing | marks.keys()) - failed.keys() - unsettled.keys()):
            version = copy.info.sequence if copy is not None and id in missing else 0
            self._note_repaired(name, id, version, found.get(id))
        return failed, unsettled

    def _note_repaired(self, name: str, id: str, version: int, before: Found) -> None:
        with self._mutex:
            self._report.repairs += 1
            if len(self._report.repaired) < MAX_LISTED:
                self._report.repaired.append(
                    Repaired(name, self._where(id), version, _previous_state(before))
                )

    # -- calls --

    def _read_identities(self, ids: Iterable[str]) -> tuple[dict[str, ReplicaIdentity], dict[str, str]]:
        """Ask these members for their identities. Replicas that are blank or not this member fail."""
        return self._ask(ids, partial(verify_identity, self._view))

    def _stat(
        self, names: list[str], view: Configuration, ids: Iterable[str] | None = None
    ) -> tuple[list[dict[str, Found]], dict[str, str]]:
        """Ask all members, or these ones, for the state of each name."""
        asked = [id for id in (self._reachable(view) if ids is None else ids) if id not in self._unreachable]
        found, failed = self._ask(asked, lambda id, replica: replica.stat(names, view.number))
        return [
            {id: infos[position] for id, infos in found.items()} for position in range(len(names))
        ], failed

    def _put(
        self,
        view: Configuration,
        name: str,
        copy: VersionFile | None,
        missing: Collection[str],
        marks: Mapping[str, str],
    ) -> dict[str, str]:
        """Put the newest version to the replicas that lack it, and clear suspect marks. Return the failures.

        `copy` is None if there is no version. `marks` has, by id, the mark that was seen before the copy was read.
        """
        tag = None if copy is None else copy.info.tag

        def call(id: str, replica: Replica) -> None:
            if copy is not None and id in missing:
                there = replica.put(copy, view.number).tag
                if there < copy.info.tag:
                    raise ArtifactError(f"it acknowledged version {tag} but says that it has {there}")
            if id in marks:
                replica.clear_suspect(name, tag, marks[id])

        return self._ask({*missing, *marks}, call, "put")[1]

    def _ask(
        self,
        ids: Iterable[str],
        call: Callable[[str, Replica], T],
        kind: str = "",
    ) -> tuple[dict[str, T], dict[str, str]]:
        """Return the answers, and the reasons of the replicas that failed. Cancelling ends the wait.

        Failures are counted per `kind` of call, because a full disk can still be read. An error about one name does
        not count. Raises MembershipStale when a replica does.
        """
        answers = self._register.replicas.ask(
            ids,
            call,
            TimeLimit(self._timeout, self._register.timeouts),
            lambda answers: self._cancel.is_set(),
        )
        if answers.outdated is not None:
            raise answers.outdated
        errors = dict(answers.failed)
        if not self._cancel.is_set():
            errors |= dict.fromkeys(answers.silent, DeadlineExceeded(f"no answer within {self._timeout:g} s"))
        failed = {id: _describe(error) for id, error in errors.items()}
        with self._mutex:
            for id in answers.got:
                self._failures[id, kind] = 0
            for id, error in errors.items():
                if not isinstance(error, ArtifactError):
                    self._failures[id, kind] += MAX_FAILURES if id in answers.silent else 1
                if self._failures[id, kind] >= MAX_FAILURES:
                    self._unreachable.setdefault(id, failed[id])
        return answers.got, dict.fromkeys(answers.silent, _CANCELLED) | failed

    def _with_retries(self, work: Callable[[Configuration], T]) -> T:
        return self._register.with_retries(work, pauses=(), wait=False)

    def _reachable(self, view: Configuration) -> list[str]:
        return [id for id in view.where if id not in self._unreachable]

    def _leave_out(self, reasons: Mapping[str, str]) -> None:
        """Do not call these replicas again."""
        with self._mutex:
            for id, reason in reasons.items():
                self._unreachable.setdefault(id, reason)

    # -- rebuilt replicas --

    def _unchanged(self, asked: Collection[str]) -> set[str]:
        """Return the replicas of `asked` that still answer and have the same identity as at the start."""
        last, failed = self._read_identities(id for id in asked if id not in self._unreachable)
        changed = {id for id, identity in last.items() if identity != self._initial_identities[id]}
        self._leave_out(failed | dict.fromkeys(changed, "its disk was replaced in the meantime"))
        return last.keys() - changed

    def _complete(self, asked: set[str]) -> None:
        """Mark rebuilt replicas as complete, if this pass compared all names with enough other replicas."""
        others = asked - self._rebuilding.keys()
        for id, identity in self._rebuilding.items():
            wanted = self._targets is None or id in self._targets
            whole = id in asked and id not in self._unreachable and not self._left[id]
            if wanted and whole and self._covered(self._view, others, id):
                marked, _ = self._ask([id], partial(_mark_complete, identity))
                if marked.get(id):
                    self._report.rebuilt.append(self._where(id))

    # -- progress --

    def _is_stopped(self) -> bool:
        return self._quorum_lost or self._cancel.is_set()

    def _report_progress(self, name: str, phase: str, done: int | None = None) -> None:
        with self._reporting:  # one at a time, and in order
            with self._mutex:
                if done is not None:
                    self._done = self._total = done
                total = max(self._total, self._done)
                progress = Progress(self._done, total, self._report.bytes, name, phase)
            if self._progress is not None:
                self._progress(progress)

    def _where(self, id: str) -> str:
        return self._members.get(id, id)


def _batches(differences: Iterator[TreeDifference]) -> Iterator[list[TreeDifference]]:
    """Group the small entries that the same replicas lack. Every other name is a batch of its own."""
    groups: dict[tuple[frozenset[str], frozenset[str]], list[TreeDifference]] = {}
    for difference in differences:
        states = filter(None, difference.found.values())
        if is_entry(difference.name) and all(
            isinstance(state, VersionInfo) and state.size <= MAX_BATCHED_SIZE for state in states
        ):
            key = frozenset(difference.found), frozenset(difference.behind)
            groups.setdefault(key, []).append(difference)
            if len(groups[key]) == MAX_BATCH:
                yield groups.pop(key)
        else:
            yield [difference]
    yield from groups.values()


def _mark_complete(identity: ReplicaIdentity, id: str, replica: Replica) -> bool:
    return replica.set_identity(replace(identity, rebuilding=False), identity)


def _marks(found: Mapping[str, Found]) -> dict[str, str]:
    """The suspect marks, by replica."""
    return {id: state.mark for id, state in found.items() if isinstance(state, Suspect)}


def _newest(found: Mapping[str, Found]) -> tuple[Tag, str] | None:
    """Return the newest tag, and a replica that has it."""
    return max(
        ((state.tag, id) for id, state in found.items() if isinstance(state, VersionInfo)), default=None
    )


def _is_older(found: Found, tag: Tag) -> bool:
    return not isinstance(found, VersionInfo) or found.tag < tag


def _is_newer(found: Found, tag: Tag) -> bool:
    return isinstance(found, VersionInfo) and found.tag > tag


def _previous_state(found: Found) -> str:
    if found is None:
        return "missing"
    return "suspect" if isinstance(found, Suspect) else "stale"


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, LailaError) else f"{type(error).__name__}: {error}"
