"""Learns the writes that a test causes without faults, and compares a trial with them.

The comparison follows Sieve (Sun and others, OSDI 2022), with writes in the place of states. A write *always follows*
if the runs without faults have equally many rows of it, and an idle system has none. It is *due* in a trial once the
test has had success with all the writes that came before it in those runs.

A POST that comes twice is only a suspicion. A retry with the order's id in its path looks the same whether the receiver
recognizes it or not. The test's own assertions decide.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from laila.lab.campaign import points
from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command import importance
from laila.lab.campaign.command.importance import Role
from laila.lab.campaign.command.trace import Background, Trace
from laila.lab.campaign.command.writes import CERTAIN, NONE, POSSIBLE, Write, is_server_error, writes_in
from laila.lab.campaign.outcome import LOST, REPEATED, WRONG, Anomaly
from laila.lab.campaign.wording import without_fingerprints
from laila.lab.remote.protocols.base import ADDITIVE, EXPIRING, REMOVAL, SUBMISSION, as_pattern, is_named
from laila.system.display.formatting import quantity

Kind = tuple[str, str]
"""The link and the name of a call. All INSERTs into one table are of one kind."""
EXPIRES = "the key may expire by itself"
_MAX_LAG = 1.0
_EXTRA_POLLS = 2
_IMPATIENCE = re.compile(r"(?i)time ?out|timed out|deadline")
_EFFECTS = {
    "INSERT": ("its row in {} was not stored", "its row in {} was stored twice"),
    "COPY": ("its rows in {} were not stored", "its rows in {} were stored twice"),
    "UPDATE": ("its update of {} was not stored", "its update of {} was applied twice"),
    "DELETE": ("its row in {} was not deleted", ""),
}
"""For each verb of SQL, how its loss and its repetition are described."""


@dataclass(frozen=True, slots=True)
class _Usual:
    """A kind of write that always follows.

    Attributes:
        call: Its first call.
        cause: The test's request that it follows; None if the test makes it itself.
        stages: For each of its calls, the requests of the test that must have succeeded, and its rows.
        most: Its rows at most, since a first run may do more.
        replaced: The rows of its table that are deleted between its first call and its last.
        during: The kinds of the test's requests that always wait for it.
        partners: The kinds of write that are always committed with it.
    """

    call: ObservedCall
    cause: ObservedCall | None
    role: Role
    stages: Sequence[tuple[Counter[Kind], int]]
    most: int
    replaced: int
    during: Collection[Kind]
    partners: Collection[Kind]

    @property
    def rows(self) -> int:
        return sum(rows for _, rows in self.stages)


class Baseline:
    """The writes that always follow a test, or a whole command.

    Args:
        traces: At least two, of runs without faults.
        background: The calls of the system while no command runs.
        test: The id of the test; empty for the command.

    Attributes:
        seconds: How long a run takes.
        lag: How long after a reply the nodes still write; 0 if they never do.
        patterns: The names of the calls that have a varying word, with `*` for that.
    """

    def __init__(self, traces: Sequence[Trace], background: Background, test: str = "") -> None:
        self.traces, self._background, self._test = traces, background, test
        self.seconds = max(trace.run.end - trace.run.start for trace in traces)
        self.patterns = points.varying([{call.name for call in trace.calls} for trace in traces])
        self._known = {
            self.kind(call)
            for call in (*background.calls, *(call for trace in traces for call in trace.calls))
        }
        self._constant_ids = set.intersection(*(_ids(trace.calls) for trace in traces))
        self._own_counts = [Counter(map(self.kind, trace.own)) for trace in traces]
        self._statuses = {(self.kind(call), call.status) for trace in traces for call in trace.own}
        last = traces[-1]
        self._expiring_links = {
            call.link for trace in traces for call in trace.calls if call.write == EXPIRING
        }
        self._expiring_keys = {
            (call.link, _key(self.kind(call)[1]))
            for trace in traces
            for call in trace.calls
            if re.match("P?EXPIRE", call.name)
        }
        writes = [self._by_kind(writes_in(trace.calls)) for trace in traces]
        self._usual = {
            kind: self._learn(kind, writes)
            for kind, latest in writes[-1].items()
            if all(_rows(each.get(kind, ())) for each in writes)
            and _rows(writes[-2][kind]) == _rows(latest)
            and not background.explains(latest[0].call)
        }
        later = [call for call in last.calls if call not in last.roots and not background.explains(call)]
        lags = [call.start - before.start for call in later if (before := _last_before(last.own, call))]
        self.lag = min(_MAX_LAG, 0.05 + 2 * max(lags)) if lags else 0.0

    # -- learning

    def _learn(self, kind: Kind, all_writes: Sequence[dict[Kind, list[Write]]]) -> _Usual:
        runs = [(trace, writes[kind]) for trace, writes in zip(self.traces, all_writes, strict=True)]
        needs = [[self._needed(trace, write.call) for write in writes] for trace, writes in runs]
        writes = runs[-1][1]
        stages = []
        for number, write in enumerate(writes):
            needed = Counter[Kind]()
            for each in needs:  # if the batches differ, all of them are due together
                needed |= each[number if len(each) == len(writes) else -1]
            stages.append((needed, write.rows))
        during = set.intersection(
            *(
                {self.kind(one.roots[write.call]) for write in its if write.call in one.roots}
                for one, its in runs
            )
        )
        together = defaultdict(set)
        for other, others in all_writes[-1].items():
            for write in others:
                together[write.transaction].add(other)
        partners = set.intersection(*(together[write.transaction] for write in writes)) - {kind}
        cause, role = self._role(runs, during)
        most, replaced = max(_rows(its) for _, its in runs), _deleted_between(writes, all_writes[-1])
        return _Usual(writes[0].call, cause, role, stages, most, replaced, during, partners)

    def _needed(self, trace: Trace, call: ObservedCall) -> Counter[Kind]:
        root = trace.roots.get(call)
        before = [own for own in trace.own if own.start <= call.start]
        relevant = [own for own in before if own.write or (root and own.name == root.name)]
        return Counter(map(self.kind, relevant or before))

    def _role(
        self, runs: Sequence[tuple[Trace, Sequence[Write]]], during: Collection[Kind]
    ) -> tuple[ObservedCall | None, Role]:
        trace, writes = runs[-1]
        call, own = writes[0].call, trace.own
        root = trace.roots.get(call)
        if root is not None:  # of several requests that cause it, one that writes says most about it
            roots = (trace.roots[write.call] for write in writes if write.call in trace.roots)
            root = next((one for one in roots if one.write), root)
        is_own = root is call
        # Work in the background may happen to overlap with one of the test's polls.
        is_awaited = root is not None and (is_own or self.kind(root) in during)
        if is_awaited and root and not root.write and self._own_counts[-1][self.kind(root)] > len(writes):
            is_awaited = not any(one.write for one in own if one.start < call.start)
        cause = root if is_awaited else _last_before([one for one in own if one.write] or own, call)
        if is_own:
            cause = None
        previous = _last_before(
            [one for one in trace.calls if one.link == call.link and one is not call], call
        )
        expires = self.expires(self.kind(call)) and call.write != SUBMISSION
        return cause, Role(
            self.kind(call)[1],
            EXPIRING if expires else call.write,
            self.kind(cause)[1] if cause else _short(self._test) or "the command",
            has_rows=call.rows is not None,
            is_awaited=is_awaited,
            is_side_effect=cause is not None and bool(cause.name) and not cause.write,
            fills_a_gap=call.name.startswith("SET ")
            and previous is not None
            and previous.name == f"GET {_key(call.name)}"
            and previous.empty,
            is_linked=all(
                (_ids(one.own) - self._constant_ids).intersection(write.call.ids)
                for one, its in runs
                for write in its
            ),
            transaction=writes[0].transaction,
        )

    def _doubt(self, usual: _Usual, *, is_repeated: bool = False) -> str:
        others = [other.role for other in self._usual.values() if other.cause is usual.cause]
        return importance.doubt(usual.role, others, is_repeated=is_repeated)

    # -- lost effects

    def lost(self, trace: Trace) -> list[Anomaly]:
        """Return the writes that are due, and cannot have taken effect. The proven ones come first."""
        all_writes = writes_in(trace.calls)
        applied, accepted = self._by_kind(all_writes), self._accepted(trace)
        anomalies = []
        for kind, usual in self._usual.items():
            writes = applied.get(kind, [])
            failed = [write for write in all_writes if write.effect == NONE and self.kind(write.call) == kind]
            if usual.call.target in trace.gaps or any(write.effect == POSSIBLE for write in writes):
                continue
            was_hit = any(write.was_hit or write.was_cut_off for write in failed)
            if usual.cause is None:  # only its own success says that it was told of this write's
                due = usual.rows if trace.run.passed and was_hit else 0
            else:
                due = sum(rows for needed, rows in usual.stages if needed <= accepted)
            if partner := self._committed_without(kind, failed, applied):
                anomalies.append(self._half(usual, partner))
            elif _rows(writes) < due:
                evidence = f"{_name(kind)} took effect for {_rows(writes)} of {quantity(due, _unit(usual))}"
                title = f"{self._success(usual, trace)}, but {_effect(usual, is_repeated=False)}"
                doubt = self._doubt_about_loss(usual, trace, applied)
                anomalies.append(Anomaly(LOST, *self._identity(usual), title, evidence, doubt, not was_hit))
        return sorted(anomalies, key=lambda anomaly: (bool(anomaly.doubt), anomaly.needs_replay))

    def _accepted(self, trace: Trace) -> Counter[Kind]:
        """Count a run's successful calls. An error may hide in a reply, so the last write of a failed run is none."""
        calls = trace.own
        last = None if trace.run.passed or not calls or not calls[-1].write else calls[-1]
        return Counter(self.kind(call) for call in calls if call is not last and self.is_usual(call))

    def _committed_without(
        self, kind: Kind, failed: Sequence[Write], applied: dict[Kind, list[Write]]
    ) -> _Usual | None:
        """Return a write that was committed later, although the rest of its transaction was lost with a connection."""
        cut_at = min((write.call.start for write in failed if write.was_cut_off), default=math.inf)
        share = _rows(applied.get(kind, ())) / self._usual[kind].rows
        for other_kind, other in self._usual.items():
            writes = applied.get(other_kind, ())
            is_later = any(write.call.start > cut_at and write.effect == CERTAIN for write in writes)
            if kind in other.partners and is_later and share < min(1.0, _rows(writes) / other.rows):
                return other
        return None

    def _half(self, usual: _Usual, partner: _Usual) -> Anomaly:
        stored, missing = (without_fingerprints(one.role.name) for one in (partner, usual))
        title = f"{usual.role.request} committed half a transaction: {stored} was stored without {missing}"
        evidence = f"the connection was lost after {missing}, and only {stored} was sent again"
        return Anomaly(LOST, *self._identity(usual), title, evidence, importance.bookkeeping(usual.role))

    def _doubt_about_loss(self, usual: _Usual, trace: Trace, applied: dict[Kind, list[Write]]) -> str:
        if usual.role.write == REMOVAL and usual.call.link in self._expiring_links:
            return EXPIRES
        if (
            usual.cause is None
            and " /" in usual.call.name
            and any(call.source == usual.call.target for call in self.traces[-1].calls)
        ):
            return "the command may ignore the errors of its own requests"
        for kind, (write, *_) in applied.items():
            role = Role(kind[1], write.call.write, usual.role.request)
            if kind not in self._known and _rows(applied[kind]) and not importance.bookkeeping(role):
                return f"{without_fingerprints(kind[1])} may have taken its place"
        return self._doubt(usual)

    # -- repeated effects

    def repeated(self, trace: Trace) -> list[Anomaly]:
        """Return the writes that took effect too often. The proven ones come first, and then the latest."""
        ids = _ids(trace.own) - self._constant_ids
        anomalies, all_writes = [], self._by_kind(writes_in(trace.calls))
        for kind, writes in all_writes.items():
            if (usual := self._usual.get(kind)) is None or usual.call.write not in (ADDITIVE, SUBMISSION):
                continue
            applied = [write for write in writes if write.effect == CERTAIN and not write.call.empty]
            if usual.role.is_linked:  # others are left over from an earlier trial
                applied = [write for write in applied if ids.intersection(write.call.ids)]
            is_attributable = usual.cause is not None and (usual.role.is_linked or usual.role.is_awaited)
            is_explained = is_attributable or any(write.was_hit for write in applied)
            replaced = max(0, _deleted_between(applied, all_writes) - usual.replaced)
            if is_explained and _rows(applied) > (allowed := self._allowed(usual, trace) + replaced):
                anomalies.append(self._repetition(usual, applied, allowed, trace))
        return sorted(anomalies, key=lambda anomaly: (bool(anomaly.doubt), -anomaly.writes[-1].start))

    def _allowed(self, usual: _Usual, trace: Trace) -> int:
        """A test that polls more often than usual causes more writes."""
        calls = Counter(self.kind(call) for call in trace.own if self.is_usual(call))
        ratios = (calls[kind] / counts[kind] for kind in usual.during for counts in self._own_counts)
        factor: float = max([1.0, *(ratios if usual.cause else ())])
        return math.ceil(usual.most * factor)

    def _repetition(self, usual: _Usual, applied: Sequence[Write], allowed: int, trace: Trace) -> Anomaly:
        if usual.call.write == SUBMISSION:
            doubt = "its receiver may recognize the copy, and the test noticed nothing"
        else:
            doubt = self._doubt(usual, is_repeated=True)
        return Anomaly(
            REPEATED,
            *self._identity(usual),
            f"{self._success(usual, trace)}, but {_effect(usual, is_repeated=True)}",
            f"{_name(self.kind(usual.call))} took effect for {quantity(_rows(applied), _unit(usual))} "
            f"instead of {allowed}, without an idempotency key",
            doubt,
            needs_replay=not any(write.was_hit for write in applied),
            writes=[write.call for write in applied[: len(usual.stages) + 1]],
        )

    # -- wrong results

    def wrong_result(
        self, trace: Trace, stopped: Collection[str], doubted: Sequence[Anomaly]
    ) -> Anomaly | None:
        """Return what has made a test fail although it got its usual replies, if it has.

        Args:
            trace: The run.
            stopped: The nodes that a fault has kept from answering. A refused connection shows in no trace.
            doubted: The suspicions about that run. The failure of the test decides them.
        """
        run, own = trace.run, trace.own
        hit = next((call for call in trace.calls if call.effect), None)
        dialed = {call.target for call in self.traces[-1].own}
        is_answered = all(call.name and self.is_usual(call) and not is_server_error(call) for call in own)
        if (
            not (run.code and own and is_answered)
            or dialed & set(stopped)
            or (hit and hit.start > own[-1].end)
        ):
            return None
        # A reply may have come too late. The relay sees that only if it has delayed the request.
        is_late = any(call.effect and (call.effect != "delay request" or call.end > run.end) for call in own)
        if is_late or _IMPATIENCE.search(run.error):
            return None
        if any(anomaly.doubt == EXPIRES for anomaly in doubted):
            return None
        seen = [one for one in doubted if one.rule == REPEATED and one.writes[-1].start <= own[-1].end]
        if not seen and self._has_given_up(trace):
            return None
        evidence = f"the test got its usual replies, and then it {run.outcome}"
        if cause := next(iter(seen or [one for one in doubted if one.rule == LOST]), None):
            return replace(cause, evidence=f"{cause.evidence}; {evidence}", doubt="", needs_replay=True)
        request = trace.roots.get(hit) if hit else None
        title = (
            f"{_short(self._test) or 'the command'} got its usual replies, but a wrong result: {run.error}"
        )
        subject = _subject(hit, self.kind(hit)[1] or hit.label) if hit else as_pattern(self._test or "result")
        return Anomaly(
            WRONG, subject, self.kind(request)[1] if request else "", title, evidence, needs_replay=True
        )

    def _has_given_up(self, trace: Trace) -> bool:
        """Whether the test may only have been too impatient for work that the fault has delayed."""
        last = trace.own[-1]
        polls = sum(self.kind(call) == self.kind(last) for call in trace.own)
        if polls > max(counts[self.kind(last)] for counts in self._own_counts) + _EXTRA_POLLS:
            return True
        applied = self._by_kind(writes_in(trace.calls))
        for kind, usual in self._usual.items():
            writes = [write for write in applied.get(kind, ()) if write.call not in trace.roots]
            if any(write.call.end > last.start for write in writes[: len(usual.stages)]):
                return True
        return False

    # -- the test's own calls

    def is_usual(self, call: ObservedCall) -> bool:
        """Whether the test got the kind of reply to a call that it gets without faults."""
        return bool(call.end) and not call.abandoned and (self.kind(call), call.status) in self._statuses

    def _success(self, usual: _Usual, trace: Trace) -> str:
        if usual.cause is None:
            return f"{usual.role.request} {'passed' if trace.run.passed else 'failed'}"
        alike = [
            call for call in trace.own if self.kind(call) == self.kind(usual.cause) and not call.abandoned
        ]
        status = next(
            (call.status for call in alike if self.is_usual(call)), alike[-1].status if alike else ""
        )
        return (
            f"{usual.role.request} answered {status}"
            if status
            else f"{usual.role.request or 'a request'} was sent"
        )

    def _identity(self, usual: _Usual) -> tuple[str, str]:
        return _subject(usual.call, usual.role.name), usual.role.request if usual.cause else ""

    # -- kinds

    def kind(self, call: ObservedCall) -> Kind:
        name = next((pattern for pattern in self.patterns if is_named(call.name, pattern)), call.name)
        return call.link, without_fingerprints(name) if name.startswith("INSERT ") else name

    def expires(self, kind: Kind) -> bool:
        """Whether a write goes to a key that is given a time to live."""
        return (kind[0], _key(kind[1])) in self._expiring_keys

    def _by_kind(self, writes: Sequence[Write]) -> dict[Kind, list[Write]]:
        """Group the writes that may have taken effect. A poll counts only if it has found something."""
        kinds: dict[Kind, list[Write]] = {}
        for write in writes:
            if write.effect != NONE and not (write.call.empty and self._background.has_kind(write.call)):
                kinds.setdefault(self.kind(write.call), []).append(write)
        return kinds


def _rows(writes: Sequence[Write]) -> int:
    return sum(write.rows for write in writes)


def _ids(calls: Sequence[ObservedCall]) -> set[int]:
    return {id for call in calls for id in (*call.ids, *call.reply_ids)}


def _key(name: str) -> str:
    return name.partition(" ")[2]


def _deleted_between(inserts: Sequence[Write], writes: dict[Kind, list[Write]]) -> int:
    """Count the rows that leave a table between the first INSERT and the last. Replacing rows may be repeated."""
    if not inserts or not inserts[0].call.name.startswith("INSERT "):
        return 0
    first, last = inserts[0].call, inserts[-1].call
    deletion = first.link, f"DELETE {_key(without_fingerprints(first.name))}"
    return sum(
        write.rows
        for (link, name), its in writes.items()
        if (link, without_fingerprints(name)) == deletion
        for write in its
        if first.start < write.call.start < last.start
    )


def _last_before(calls: Sequence[ObservedCall], call: ObservedCall) -> ObservedCall | None:
    return next((other for other in reversed(calls) if other.start <= call.start), None)


def _short(test: str) -> str:
    """Return the id of a test without its file and its class."""
    return re.split(r"::| › ", test)[-1] if re.search(r"::| › ", test) else re.split(r"[. ]", test)[-1]  # noqa: RUF001


def _subject(call: ObservedCall, name: str) -> str:
    return f"{as_pattern(name)}@{call.source or 'others'}/{call.target}"


def _name(kind: Kind) -> str:
    return f"{kind[0]} {kind[1]}"


def _unit(usual: _Usual) -> str:
    return "row" if usual.role.has_rows else "call"


def _effect(usual: _Usual, *, is_repeated: bool) -> str:
    name = without_fingerprints(usual.role.name)
    verb, _, table = name.partition(" ")
    if usual.role.has_rows and verb in _EFFECTS and ";" not in name:
        return _EFFECTS[verb][is_repeated].format(table)
    return (
        f"{name} reached {usual.call.target} twice"
        if is_repeated
        else f"{name} never took effect in {usual.call.target}"
    )
