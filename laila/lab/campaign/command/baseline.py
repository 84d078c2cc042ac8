"""Learns the writes that a command causes without faults, and compares a trial with them.

The comparison follows Sieve (Sun and others, OSDI 2022), with writes in the place of states. A write *always follows*
if every run without faults has it equally often, and an idle system does not. It is *due* in a trial once the command
has had success with all the calls that came before that write in those runs.

A POST that comes twice is only a suspicion. A retry with the order's id in its path looks the same whether the receiver
recognizes it or not. The command's own assertions decide.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from laila.lab.campaign import points
from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command.program import CommandRun
from laila.lab.campaign.command.writes import CERTAIN, NONE, Write, writes_in
from laila.lab.remote.protocols.base import ADDITIVE, EXPIRING, REMOVAL, SCRIPT, SUBMISSION, is_named

Kind = tuple[str, str]
"""The link and the name of a call."""


@dataclass(frozen=True, slots=True)
class Trace:
    """Runs of a command, and the calls of all nodes meanwhile and afterwards.

    Attributes:
        gaps: The nodes to which a call may have gone unseen.
    """

    runs: Sequence[CommandRun]
    calls: Sequence[ObservedCall]
    gaps: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class Anomaly:
    """A write that is missing or repeated.

    Attributes:
        subject: Its link and its name.
        doubt: Why the traffic does not prove a bug; empty if it does.
        writes: The calls of a repeated write, up to the first that is one too many.
    """

    subject: str
    text: str
    doubt: str = ""
    writes: Sequence[ObservedCall] = ()


@dataclass(frozen=True, slots=True)
class _Usual:
    """A kind of write that always follows.

    Attributes:
        write: What a second one would do; see `remote.protocols.base.WRITES`.
        after: For each of its occurrences, the calls of the command that come before it.
        most: How often it has occurred at most, since a first run may do more.
        during: The kinds of the command's calls that always wait for it.
        is_linked: Whether it carries an id that the command has chosen or been told.
    """

    source: str
    target: str
    write: str
    after: Sequence[Counter[Kind]]
    most: int
    during: Collection[Kind]
    is_linked: bool


class Baseline:
    """The writes that always follow a command.

    Args:
        traces: At least two, each of one run without faults.
        idle: The calls of the system while no command runs.
        caller: The name of the command as the source of a call.
    """

    def __init__(self, traces: Sequence[Trace], idle: Sequence[ObservedCall], caller: str) -> None:
        self.traces, self._caller = traces, caller
        self.seconds = max(run.end - run.start for trace in traces for run in trace.runs)
        names = [{call.name for call in trace.calls} for trace in traces]
        stable: set[str] = set.intersection(*names)
        general = points.generalized(set.union(*names), stable)
        self._patterns = sorted({pattern for name, pattern in general.items() if name != pattern})
        self._polls = {self._kind(call) for call in idle}
        self._known = self._polls | {self._kind(call) for trace in traces for call in trace.calls}
        self._constant_ids = set.intersection(*(self._ids(trace.calls) for trace in traces))
        own = [self._own(trace.calls) for trace in traces]
        self._own_counts = [Counter(map(self._kind, calls)) for calls in own]
        self._statuses = {(self._kind(call), call.status) for calls in own for call in calls}
        self._expiring = {call.link for trace in traces for call in trace.calls if call.write == EXPIRING}
        background = {self._kind(call) for call in idle if not call.empty}
        writes = [self._by_kind(trace.calls) for trace in traces]
        self._usual = {
            kind: self._learn([each[kind] for each in writes], own)
            for kind, last in writes[-1].items()
            if kind not in background
            and all(kind in each for each in writes)
            and len(writes[-2][kind]) == len(last)
        }

    def _learn(self, occurrences: Sequence[Sequence[Write]], own: Sequence[Sequence[ObservedCall]]) -> _Usual:
        after = [Counter[Kind]() for _ in range(min(map(len, occurrences)))]
        during, linked = [], []
        for writes, calls in zip(occurrences, own, strict=True):
            for needed, write in zip(after, writes, strict=False):
                needed |= Counter(self._kind(call) for call in calls if call.start <= write.call.start)
            during.append(
                {
                    self._kind(call)
                    for call in calls
                    for write in writes
                    if call.start <= write.call.start <= call.end
                }
            )
            ids = self._ids(calls) - self._constant_ids
            linked.append(all(ids.intersection(write.call.ids) for write in writes))
        first, most = occurrences[0][0].call, max(map(len, occurrences))
        return _Usual(
            first.source, first.target, first.write, after, most, set.intersection(*during), all(linked)
        )

    # -- lost effects

    def lost(self, trace: Trace) -> list[Anomaly]:
        """Return the writes that are due, and cannot have taken effect. The proven ones come first."""
        writes, accepted = self._by_kind(trace.calls), [self._accepted(run, trace) for run in trace.runs]
        anomalies = []
        for kind, usual in self._usual.items():
            due = sum(needed <= calls for calls in accepted for needed in usual.after)
            if usual.source == self._caller:  # only its own success says that it was told of this write's
                is_hit = any(
                    self._kind(write.call) == kind and write.was_hit for write in writes_in(trace.calls)
                )
                due = len(usual.after) * sum(run.passed for run in trace.runs) if is_hit else 0
            if len(writes.get(kind, ())) < due and usual.target not in trace.gaps and usual.write != EXPIRING:
                text = "never took effect, although the command was told of success"
                anomalies.append(Anomaly(" ".join(kind), text, self._doubt_about_loss(kind, usual, trace)))
        return sorted(anomalies, key=lambda anomaly: bool(anomaly.doubt))

    def _accepted(self, run: CommandRun, trace: Trace) -> Counter[Kind]:
        """Count a run's successful calls. An error may hide in a reply, so the last write of a failed run is none."""
        calls = self._own(trace.calls, run)
        last = None if run.passed or not calls or not calls[-1].write else calls[-1]
        return Counter(self._kind(call) for call in calls if call is not last and self._is_usual(call))

    def _doubt_about_loss(self, kind: Kind, usual: _Usual, trace: Trace) -> str:
        if usual.write == REMOVAL and kind[0] in self._expiring:
            return "the key may expire by itself"
        if self._has_noticed(trace, 0.0):
            return ""
        if usual.write == SCRIPT:
            return "a script need not write"
        others = (call for call in trace.calls if call.write and call.link == kind[0] and not call.empty)
        if substitute := next((call for call in others if self._kind(call) not in self._known), None):
            return f"{substitute.name} may have taken its place"
        return ""

    # -- repeated effects

    def repeated(self, trace: Trace) -> list[Anomaly]:
        """Return the writes that took effect too often. The proven ones come first, and then the latest."""
        ids = self._ids(self._own(trace.calls)) - self._constant_ids
        anomalies = []
        for kind, writes in self._by_kind(trace.calls).items():
            if (usual := self._usual.get(kind)) is None or usual.write not in (ADDITIVE, SUBMISSION):
                continue
            applied = [write for write in writes if write.effect == CERTAIN and not write.call.empty]
            if usual.is_linked:  # others are left over from an earlier trial
                applied = [write for write in applied if ids.intersection(write.call.ids)]
            is_hit = any(write.was_hit for write in applied)
            is_explained = is_hit or (usual.is_linked and usual.source != self._caller)
            extra = len(applied) - sum(self._allowed(usual, run, trace) for run in trace.runs)
            if extra > 0 and is_explained and usual.target not in trace.gaps:
                anomalies.append(self._repetition(kind, usual, applied, trace))
        return sorted(anomalies, key=lambda anomaly: (bool(anomaly.doubt), -anomaly.writes[-1].start))

    def _allowed(self, usual: _Usual, run: CommandRun, trace: Trace) -> int:
        """A command that polls more often than usual causes more writes."""
        calls = Counter(self._kind(call) for call in self._own(trace.calls, run) if self._is_usual(call))
        ratios = (calls[kind] / counts[kind] for kind in usual.during for counts in self._own_counts)
        return math.ceil(usual.most * max([1.0, *ratios]))

    def _repetition(self, kind: Kind, usual: _Usual, applied: Sequence[Write], trace: Trace) -> Anomaly:
        calls = [write.call for write in applied[: usual.most + 1]]
        is_proven = usual.write == ADDITIVE or self._has_noticed(trace, calls[-1].start)
        doubt = "" if is_proven else "its receiver may recognize the copy, and the command noticed nothing"
        return Anomaly(" ".join(kind), "took effect twice without an idempotency key", doubt, calls)

    # -- the command's own calls

    def _has_noticed(self, trace: Trace, since: float) -> bool:
        """Whether the first run has failed at something that it read after a time, with no error to explain that."""
        run = trace.runs[0]
        calls = self._own(trace.calls, run)
        return bool(run.code and calls) and calls[-1].end >= since and all(map(self._is_usual, calls))

    def _is_usual(self, call: ObservedCall) -> bool:
        """Whether the command got the kind of reply to a call that it gets without faults."""
        return bool(call.end) and not call.abandoned and (self._kind(call), call.status) in self._statuses

    def _own(self, calls: Sequence[ObservedCall], run: CommandRun | None = None) -> list[ObservedCall]:
        return [
            call
            for call in calls
            if call.source == self._caller and (not run or run.start <= call.start <= run.end)
        ]

    # -- kinds

    def _kind(self, call: ObservedCall) -> Kind:
        return call.link, next(self._patterns_of(call.name), call.name)

    def _patterns_of(self, name: str) -> Iterator[str]:
        return (pattern for pattern in self._patterns if is_named(name, pattern))

    def _by_kind(self, calls: Sequence[ObservedCall]) -> dict[Kind, list[Write]]:
        """Group the writes that may have taken effect. A poll counts only if it has found something."""
        kinds: dict[Kind, list[Write]] = {}
        for write in writes_in(calls):
            kind = self._kind(write.call)
            if write.effect != NONE and not (write.call.empty and kind in self._polls):
                kinds.setdefault(kind, []).append(write)
        return kinds

    @staticmethod
    def _ids(calls: Sequence[ObservedCall]) -> set[int]:
        return {id for call in calls for id in (*call.ids, *call.reply_ids)}
