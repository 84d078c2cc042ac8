"""The proposer: every write, plain or conditional, is a Paxos decision on the next sequence number of its name.

The protocol is RMWPaxos (Skrzypczak, Schintke and Schütt, 2020). model/ballots.py has the acceptors.

1. Prepare: a quorum grants a ballot and reports its versions. Unless a quorum has voted for the newest one, that
   version is proposed again first. It is then the current version, and its number is decided.
2. Check the write's condition against the current version, and create the successor.
3. Accept: put the successor, until a write quorum has voted for it.

- A preempted proposal may still be chosen, because a competitor completes it in its step 1. So a write never creates
  another proposal before it knows what became of the last one's number, and takes effect at most once.
- A ballot stays valid for later numbers, as in Multi-Paxos. A process that writes an entry again skips step 1.
- Plain writes do not bypass the protocol: one could land between a conditional write and the version that it was based
  on (Burke, Cheng and Lloyd: "Gryff", 2020). The exception is a store whose members are still being upgraded, in which
  conditions are refused.
"""

from __future__ import annotations

import contextlib
import threading
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Collection
from typing import NamedTuple

from laila.errors import Busy, MembershipStale, OutcomeUnknown, QuorumLost, ReplicaError
from laila.stores.replicated.model.configuration import NAME, READ, Configuration
from laila.stores.replicated.model.replica import Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo, is_entry
from laila.stores.replicated.register.contention import Backoff, NameLocks, Preempted
from laila.stores.replicated.register.quorum_register import QuorumRegister
from laila.stores.replicated.register.quorum_rounds import Quorum

MAX_KEPT_BALLOTS = 4096


class Write(ABC):
    """One write of a name. `current` is always a decided version, a tombstone, or None if there never was one."""

    needs_ballots = True
    """Whether it must be refused while some member cannot make promises."""
    proposal: VersionFile | None = None
    """The version that was proposed and has not lost. After an error, it may or may not take effect."""
    preempted = False
    """Whether a competitor got a higher ballot while a proposal was under way."""

    @abstractmethod
    def applies(self, current: VersionInfo | None) -> bool:
        """Return whether the write's condition holds."""

    @abstractmethod
    def successor(self, current: VersionInfo | None) -> VersionFile:
        """Create the next version. This is called again if another write gets its number."""

    @abstractmethod
    def took_effect(self, proposal: VersionInfo, later: VersionInfo) -> bool | None:
        """Return whether the proposal got its number, judging by a later version; None if that does not tell."""

    def abandon(self) -> None:  # noqa: B027  most writes have nothing to do
        """Called when the write ends without knowing its outcome, before this process's next write of the name."""


class _Kept(NamedTuple):
    """A ballot that this process owns, and the last version that was decided in it."""

    ballot: int
    current: VersionInfo
    view: Configuration
    at: float


class VersionProposer:
    """Runs the writes of one store. Thread-safe."""

    def __init__(self, register: QuorumRegister) -> None:
        self.register = register
        self._members, self._timeouts = register.members, register.timeouts
        self._turns = NameLocks()
        self._mutex = threading.Lock()
        self._kept: OrderedDict[str, _Kept] = OrderedDict()
        self._upgraded = self._recorded = False

    def write(self, name: str, write: Write, limit: TimeLimit) -> VersionInfo | None:
        """Run a write. Return its version, or None if its condition did not hold.

        Raises:
            QuorumLost: Too few replicas answered. If there is a `write.proposal`, the outcome is unknown.
            OutcomeUnknown: Competing writes hide whether this one took effect.
            Busy: Competing writes kept it from taking effect in time.
            ReplicaError: Some member does not support it yet.
        """
        upgraded = self.upgraded(limit)
        if is_entry(name) and not self._members.view.overlapping:
            raise ReplicaError(
                "entries and edits need quorums that overlap; use a store without allow_stale_reads"
            )
        if write.needs_ballots:
            self._require_support(upgraded)
        turn = self._turns.of(name)
        if not turn.acquire(timeout=limit.left):
            raise Busy(
                f"other threads were writing {name!r} for {limit.seconds:g} s; nothing was written, try again"
            )
        try:
            return self._decide(name, write, limit) if self._upgraded else self._overwrite(name, write, limit)
        except BaseException as error:
            if write.proposal is not None:
                write.abandon()
                if isinstance(error, QuorumLost) and not error.stored and not error.maybe:
                    error.maybe = sorted(self._members.view.where.values())
                if isinstance(error, Busy | MembershipStale):  # these would invite the caller to write again
                    raise _unknown(
                        name, f"it was proposed, and then interrupted by {type(error).__name__}"
                    ) from error
            raise
        finally:
            turn.release()

    def _decide(self, name: str, write: Write, limit: TimeLimit) -> VersionInfo | None:
        backoff = Backoff(limit, self._timeouts)
        kept = self._take_ballot(name)
        while True:
            try:
                if kept is not None and write.applies(kept.current):
                    return self._propose(name, write, kept.ballot, kept.current, limit)
                # A look costs the competitor nothing, whereas a prepare would preempt it in turn.
                current = self.register.decided(name, limit) if backoff.count else None
                if current is None or not _is_over(name, write, current):
                    ballot, current = self.register.prepare(name, limit, write.proposal)
                    if not _is_over(name, write, current):
                        if write.proposal is None and backoff.starved:
                            raise _busy(name, limit)
                        return self._propose(name, write, ballot, current, limit)
                return None if write.proposal is None else write.proposal.info
            except Preempted:
                kept = None
                write.preempted |= write.proposal is not None
            if not backoff.pause():
                if write.proposal is not None:
                    raise _unknown(name, f"other writers preempted it for {limit.seconds:g} s")
                raise _busy(name, limit)

    def _propose(
        self, name: str, write: Write, ballot: int, current: VersionInfo | None, limit: TimeLimit
    ) -> VersionInfo:
        view = self._members.view
        proposal = write.proposal = (write.proposal or write.successor(current)).under(ballot)
        self.register.accept(proposal, limit)
        if is_entry(name):  # an artifact would need a second file for a ballot that is not its first
            self._keep_ballot(name, _Kept(ballot, proposal.info, view, self._timeouts.clock.now()))
        return proposal.info

    def _keep_ballot(self, name: str, kept: _Kept) -> None:
        with self._mutex:
            self._kept[name] = kept
            if len(self._kept) > MAX_KEPT_BALLOTS:
                self._kept.popitem(last=False)

    def _take_ballot(self, name: str) -> _Kept | None:
        """Remove the kept ballot, so that it never carries two proposals for one number. Return it if it is fresh."""
        with self._mutex:
            kept = self._kept.pop(name, None)
        if (
            kept is None
            or kept.view is not self._members.view
            or self.register.seen(name) != kept.current.tag
        ):
            return None
        return kept if self._timeouts.clock.now() - kept.at < self._timeouts.kept_ballot else None

    # -- members that cannot make promises --

    def upgraded(self, limit: TimeLimit) -> bool:
        """Return whether every member has been seen to make promises, by any process. Raises QuorumLost."""
        if not self._upgraded:
            self._upgraded = not self._without_promises(False, None) or self.register.with_retries(
                lambda view: self._was_upgraded(view, limit), limit
            )
        return self._upgraded

    def record_upgrade(self, ids: Collection[str]) -> None:
        """Once all members make promises, leave one on these replicas, for processes that cannot reach all members."""
        if ids and not self._recorded and not self._without_promises(False, None):
            answers = self._members.replicas.ask(
                ids, lambda id, replica: replica.adopt_promises({NAME: 1}), self._timeouts.all_members
            )
            self._recorded = bool(answers.got)

    def _was_upgraded(self, view: Configuration, limit: TimeLimit) -> bool:
        """Ask a quorum. Any promise proves an upgrade, and a store without versions has nothing to upgrade."""

        def call(id: str, replica: Replica) -> tuple[bool, bool]:
            self._members.verify_identity(view, id, replica)
            promised = bool(replica.makes_promises and replica.promises("", 1))
            return promised, not (
                promised or self._without_promises(False) or replica.branches([""])[0].count
            )

        quorum: Quorum[tuple[bool, bool]] = Quorum(view, READ, self._timeouts, self.register.rounds.counts)
        answers = self.register.rounds.ask(view, call, quorum, limit)
        self.register.counting(quorum, answers, action="write")
        promised, empty = zip(*answers.got.values(), strict=True)
        return any(promised) or all(empty) or not self._without_promises(False, None)

    def _without_promises(self, *states: bool | None) -> list[str]:
        """Return the locations of the members whose `makes_promises` is one of these."""
        replicas = self._members.replicas.by_id.values()
        return [replica.where for replica in replicas if replica.makes_promises in states]

    def _require_support(self, upgraded: bool) -> None:
        if upgraded and not self._without_promises(False):
            return
        self._members.ask(lambda id, replica: replica.identity(), self._timeouts.all_members)
        if older := self._without_promises(False):
            problem = f"an older version of laila runs on {', '.join(older)}; upgrade it"
        elif not upgraded and (silent := self._without_promises(None)):
            problem = f"{', '.join(silent)} has not answered since the upgrade; bring it back, or remove it"
        else:
            self._upgraded = True
            return
        raise ReplicaError(
            "entries and conditional writes, such as saving a loaded artifact, need the support of every member, but "
            f"{problem}. Nothing was written"
        )

    def _overwrite(self, name: str, write: Write, limit: TimeLimit) -> VersionInfo | None:
        """Write as in a plain quorum register, where of two versions with one number the greater tag wins."""
        current = self.register.agreed(name, limit)
        if not write.applies(current):
            return None
        write.proposal = write.successor(current)
        with contextlib.suppress(Preempted):
            self.register.accept(write.proposal, limit)
        return write.proposal.info


def _is_over(name: str, write: Write, current: VersionInfo | None) -> bool:
    """Return whether a write has taken effect, or cannot. A proposal that has lost its number is dropped."""
    if write.proposal is not None:
        mine = write.proposal.info
        if current is None or current.sequence < mine.sequence:
            return False
        if current.sequence == mine.sequence:
            won: bool | None = current.tag.digest == mine.tag.digest
        else:
            won = write.took_effect(mine, current)
        if won is None:
            raise _unknown(
                name,
                f"it was proposed as version {mine.sequence}, and other writers have replaced that since",
            )
        if won:
            return True
        write.proposal = None
    return not write.applies(current)


def _busy(name: str, limit: TimeLimit) -> Busy:
    return Busy(
        f"other writers of {name!r} came first for {limit.seconds:g} s; nothing was written, try again"
    )


def _unknown(name: str, reason: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the outcome of this write of {name!r} is unknown: {reason}; read it before you write again"
    )
