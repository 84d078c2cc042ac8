"""Judges two requests that have overlapped, by comparing them with the same two in turn.

A race is an outcome that no serial order gives: in the two statuses, in the rows that were added and removed, or in
what the test reads afterwards. Plain updates and upserts are not counted, because an ORM skips the one that changes
nothing, and a server reports the other as an insert either way.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command import importance
from laila.lab.campaign.command.baseline import Baseline
from laila.lab.campaign.command.trace import Trace
from laila.lab.campaign.command.writes import CERTAIN, writes_in
from laila.lab.campaign.outcome import RACE, REPEATED, Anomaly
from laila.lab.campaign.wording import without_fingerprints
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.remote.interference import AFTER, BEFORE
from laila.lab.remote.protocols.base import ADDITIVE, EXPIRING, IDEMPOTENT, MAIL, SUBMISSION, as_pattern
from laila.system.display.formatting import quantity

KIND = "duplicate"
_OF_OVERLAP = ("hold", "hold_after", "at", "ms")
_DELIBERATE = ("409", "200 with error 409", "423", "425", "429", "status 6", "status 8", "status 10")
"""The ways in which HTTP and gRPC tell a client that it has come at the same time as another."""
_RATE_LIMITS = ("429", "status 8")
_NO_REPLY = "nothing"
_MANY_ROUNDS = 4
_TRY_AGAIN = ("503", "UNAVAILABLE")
_CRASHES = ("5", "status 2", "status 13")
_PRECONDITIONS = ("412", "status 9")
_ONLY_STATUSES = "no difference shows in the rows or the later replies"
_HISTORY = re.compile(r"(?i)_(?:versions?|revisions?|aud)$|historical")
"""The tables in which SQLAlchemy-Continuum, Envers, django-simple-history and others keep earlier states."""
_IDENTIFIER = re.compile(r"(?!number of ).*(?:(?i:\b|_)(?i:id|ids|pk|uuid)|[a-z]I[dD]s?)")
"""The fields with ids. On new data those are the same in every serial run, but an overlap takes them in any order."""
Reply = Mapping[str | None, object]
"""The checksums of a reply's fields, and under None its status."""
Effects = Mapping[tuple[str, str], int]
"""For each link and table, the rows that were added less those that were removed; for other writes, their number."""


def duplicate_in(schedule: Schedule) -> FaultSpec | None:
    """Return the fault of a schedule that only sends a request twice."""
    specs = [spec for turn in schedule for spec in turn]
    return specs[0] if len(specs) == 1 and specs[0].kind == KIND else None


def serial_orders(spec: FaultSpec, *, both: bool = False) -> list[FaultSpec]:
    """Return the faults that send the same two requests in turn; none if this one does.

    For a request and its own copy the order seldom matters, but the test goes on with the reply to only one.
    """
    if spec.options.get("order") in (BEFORE, AFTER):
        return []
    options = {name: value for name, value in spec.options.items() if name not in _OF_OVERLAP}
    orders = (AFTER, BEFORE) if both or "of" in options else (AFTER,)
    return [replace(spec, options={**options, "order": order}) for order in orders]


def serial_rounds(anomaly: Anomaly) -> int:
    """Return how often both serial orders are run before a race is confirmed.

    A field that is random with few values looks stable in a few runs. So a difference without a cause needs more.
    """
    clause = anomaly.title.partition(", ")[2]
    return _MANY_ROUNDS if " later returns " in clause and anomaly.evidence.startswith(clause) else 1


def has_key(call: ObservedCall) -> bool:
    """Whether a request is idempotent by its key, and not by its method."""
    return call.write == IDEMPOTENT and not call.name.startswith(("PUT ", "DELETE "))


def is_error(status: str) -> bool:
    return not status.startswith(("2", "3", "OK")) or "error" in status


@dataclass(frozen=True)
class Handling:
    """How the system has handled one request of a run, with its copy if it has one."""

    trace: Trace
    request: ObservedCall
    copy: ObservedCall | None
    baseline: Baseline

    @classmethod
    def of(cls, trace: Trace, baseline: Baseline) -> Handling | None:
        """Return None unless a request was copied, after those before it had got their usual replies."""
        hit = {call.effect.partition(" ")[0]: call for call in trace.own}
        if KIND not in hit or "copy" not in hit:
            return None
        handling = cls(trace, hit[KIND], hit["copy"], baseline)
        is_usual = all(map(baseline.is_usual, handling.own[: handling.own.index(handling.request)]))
        return handling if is_usual else None

    @cached_property
    def own(self) -> list[ObservedCall]:
        return [call for call in self.trace.own if call is not self.copy]

    @property
    def requests(self) -> list[ObservedCall]:
        return sorted(filter(None, (self.request, self.copy)), key=lambda call: call.start)

    @property
    def statuses(self) -> list[str]:
        return sorted(call.status or _NO_REPLY for call in self.requests)

    @cached_property
    def calls(self) -> list[ObservedCall]:
        """Those that the requests have waited for."""
        roots, requests = self.trace.roots, self.requests
        return [call for call in self.trace.calls if roots.get(call) in requests and call not in requests]

    def without_copy(self) -> list[Handling]:
        """Return the same request in the runs without faults."""
        earlier = self.own[: self.own.index(self.request)]
        kind, handlings = self.baseline.kind(self.request), []
        number = sum(self.baseline.kind(call) == kind for call in earlier)
        for trace in self.baseline.traces:
            alike = [call for call in trace.own if self.baseline.kind(call) == kind]
            handlings += [Handling(trace, call, None, self.baseline) for call in alike[number : number + 1]]
        return handlings

    @cached_property
    def effects(self) -> Effects:
        return self._effects_of(set(self.calls))

    @cached_property
    def later_effects(self) -> Effects:
        return self._effects_of({call for call in self.trace.calls if call.start > self.request.end})

    def _effects_of(self, calls: Collection[ObservedCall]) -> Effects:
        effects, unknown = Counter[tuple[str, str]](), set()
        for write in writes_in(self.trace.calls):
            if (call := write.call) not in calls or write.effect != CERTAIN:
                continue
            name = without_fingerprints(self.baseline.kind(call)[1])
            verb, _, table = name.partition(" ")
            if call.rows is None or verb == "UPDATE":
                effects[call.link, name] += write.rows if call.write in (ADDITIVE, SUBMISSION) else 0
            elif verb == "DELETE" or (verb in ("INSERT", "COPY") and call.write == ADDITIVE):
                effects[call.link, f"INSERT {table}"] += -write.rows if verb == "DELETE" else write.rows
            else:
                unknown.add((call.link, f"INSERT {table}"))
        return {kind: count for kind, count in effects.items() if count and kind not in unknown}

    @property
    def mails(self) -> int:
        """Those of the whole run, since many applications send them after their reply."""
        return sum(
            write.call.name == MAIL and write.effect == CERTAIN for write in writes_in(self.trace.calls)
        )

    @cached_property
    def later(self) -> Mapping[tuple[int, str], Reply]:
        """The replies to the test's next requests, by their number and name. Polls vary in number, and count once."""
        calls = [call for call in self.own[self.own.index(self.request) + 1 :] if call.name]
        names = [self.baseline.kind(call)[1] for call in calls]
        replies: dict[tuple[int, str], Reply] = {}
        for at, (call, name) in enumerate(zip(calls, names, strict=True)):
            if not (self.baseline.lag and not call.write and names[at + 1 : at + 2] == [name]):
                replies[len(replies), name] = dict([(None, call.status or _NO_REPLY), *call.fields.items()])
        return replies


class Races:
    """The serial runs so far, and the comparison with them."""

    def __init__(self) -> None:
        self._serial: dict[tuple[Baseline, str], list[Handling]] = defaultdict(list)
        self._overlaps: list[tuple[Anomaly, FaultSpec, Handling]] = []

    def has_run(self, spec: FaultSpec, baseline: Baseline) -> bool:
        return bool(self._serial[baseline, _key(spec)])

    def judge(self, spec: FaultSpec, handling: Handling) -> list[Anomaly]:
        """Return what is wrong with a run in which a request was copied. A serial one is also kept."""
        if not (orders := serial_orders(spec, both=True)):
            self._serial[handling.baseline, _key(spec)].append(handling)
            return list(_ignored_key(spec, handling))
        references = [self._serial[handling.baseline, _key(order)] for order in orders]
        differences = [list(_Comparison(handling, serial).differences()) for serial in references if serial]
        if not all(differences):
            return list(_ignored_key(spec, handling))
        title, evidence, doubt = min(differences[0], key=lambda one: (bool(one[2]), one[2] == _ONLY_STATUSES))
        doubt = doubt or next((its[0][2] for its in differences if all(one[2] for one in its)), "")
        if "hold" in spec.options and any(call.abandoned for call in handling.calls):
            doubt = "a call was given up, so the hold may have lasted longer than a timeout"
        assert handling.copy is not None
        name, other = (handling.baseline.kind(call)[1] for call in (handling.request, handling.copy))
        situation = f"{other} overlaps {name}" if "of" in spec.options else f"{name} overlaps itself"
        identity = _subject(handling), other if "of" in spec.options else ""
        anomaly = Anomaly(RACE, *identity, f"When {situation}, {title}", evidence, doubt, needs_replay=True)
        self._overlaps = [*self._overlaps[-1:], (anomaly, spec, handling)]
        return [anomaly]

    def still_stands(self, anomaly: Anomaly) -> bool:
        """Whether one of the last two anomalies remains, now that there may be further serial runs."""
        overlaps = [
            (spec, handling) for one, spec, handling in self._overlaps if one.evidence == anomaly.evidence
        ]
        return not overlaps or bool(self.judge(*overlaps[0]))

    def in_turn(self, spec: FaultSpec, baseline: Baseline) -> Handling | None:
        """Return the latest serial run that belongs to an overlap."""
        runs = [run for order in serial_orders(spec)[:1] for run in self._serial[baseline, _key(order)]]
        return runs[-1] if runs else None


def _key(spec: FaultSpec) -> str:
    return str((spec.groups, sorted(spec.options.items())))


def _subject(handling: Handling) -> str:
    request = handling.request
    return f"{as_pattern(handling.baseline.kind(request)[1])}@{request.source}/{request.target}"


def _ignored_key(spec: FaultSpec, handling: Handling) -> Iterator[Anomaly]:
    if "of" in spec.options or not has_key(handling.request) or not (alone := handling.without_copy()):
        return
    name = handling.baseline.kind(handling.request)[1]
    for kind, count in handling.effects.items():
        if count > (usual := max(one.effects.get(kind, 0) for one in alone)) > 0:
            title = f"{name} took effect twice, although its copy had the same idempotency key"
            evidence = f"{' '.join(kind)} took effect {quantity(count, 'time')} instead of {usual}"
            doubt = _doubt(handling, kind) or _doubt_about_key(handling, kind, alone[-1])
            yield Anomaly(REPEATED, _subject(handling), "", title, evidence, doubt, needs_replay=True)
            if not doubt:
                return


def _doubt_about_key(handling: Handling, kind: tuple[str, str], alone: Handling) -> str:
    """A service may note each request before it looks at the key."""
    role = importance.Role(kind[1], ADDITIVE, handling.baseline.kind(handling.request)[1])
    for other, count in handling.effects.items():
        if count == alone.effects.get(other) and not role.is_named_by_request:
            return f"{other[1]} has taken effect only once, so this may come before the key is checked"
    return ""


def _doubt(handling: Handling, kind: tuple[str, str]) -> str:
    """Say why it may do no harm that a write has taken effect more or less often."""
    write = EXPIRING if handling.baseline.expires(kind) else ADDITIVE
    role = importance.Role(kind[1], write, handling.baseline.kind(handling.request)[1])
    if reason := importance.bookkeeping(role):
        return reason
    table, tables = kind[1].partition(" ")[2], {table_of(call) for call in handling.calls if call.write}
    histories = {one for one in tables if _HISTORY.search(one) and _HISTORY.sub("", one) in tables}
    if table in histories or (histories and table == "transaction"):  # Continuum numbers its entries there
        return "it seems to be a history"
    if kind[1].startswith("UPDATE "):
        return "it may only count versions, and the test has read nothing that differs"
    is_submission = any(call.write == SUBMISSION for call in handling.calls if call.link == kind[0])
    return "its receiver may recognize the copy" if is_submission else ""


class _Comparison:
    """An overlap, and the runs of one serial order. Whatever varies among those proves nothing."""

    def __init__(self, overlap: Handling, serial: Sequence[Handling]) -> None:
        self._overlap, self._serial, self._alone = overlap, serial, overlap.without_copy()
        self._is_refused = any(status in _DELIBERATE for status in overlap.statuses)
        self._answers = (
            f"they were answered with {' and '.join(overlap.statuses)}, "
            f"and in turn with {' and '.join(call.status for call in serial[-1].requests)}"
        )

    def differences(self) -> Iterator[tuple[str, str, str]]:
        """Yield each with a clause for its title, its evidence, and the reason why it may be harmless."""
        overlap = self._overlap
        if self._is_refused and overlap.copy and overlap.copy.digest != overlap.request.digest:
            return  # no run shows what the other request does alone
        if not self._is_refused and all(overlap.statuses != serial.statuses for serial in self._serial):
            yield self._in_statuses()
        yield from self._in_later_replies()  # it shows the harm, and names the rows as its cause
        yield from self._in_effects()
        if all(overlap.statuses == serial.statuses for serial in self._serial):
            yield from self._in_the_tests_result()
        yield from self._in_mails()

    @property
    def _allowed(self) -> Sequence[Handling]:
        """If one request has failed, the other may have run as if alone."""
        return [*self._serial, *(self._alone if any(map(is_error, self._overlap.statuses)) else ())]

    def _in_effects(self) -> Iterator[tuple[str, str, str]]:
        overlap, serial = self._overlap, self._serial[-1]
        errors = [sum(map(is_error, one.statuses)) for one in (overlap, serial)]
        kinds = {**overlap.effects, **serial.effects}
        for kind in sorted(kinds, key=lambda kind: not self._have_both_missed(kind[1].partition(" ")[2])):
            count, usual = (one.effects.get(kind, 0) for one in (overlap, serial))
            if not self._differs(lambda one, kind=kind: one.effects.get(kind, 0)):
                continue
            if errors[0] > errors[1] and abs(count) < abs(usual):
                continue  # that is the effect of the error
            if errors[0] < errors[1] and any(count == one.effects.get(kind, 0) for one in self._alone):
                continue  # in turn, the refused request leaves something behind
            if any(kind in one.later_effects and kind not in one.effects for one in self._alone):
                continue  # it follows the reply, and may fall into the time of the other request
            verb, _, table = kind[1].partition(" ")
            if verb == "INSERT" and not all(table in map(table_of, one.calls) for one in self._serial):
                continue  # background work has written it while the request was under way
            if verb == "INSERT" and (count, usual) == (2, 1) and self._have_both_missed(table):
                title = f"both requests find no row in {table}, and both insert one"
            elif verb == "INSERT" and count > usual and (revived := self._revived()):
                title = f"one request deletes a row of {revived}, and the other inserts it again"
            elif verb == "INSERT":
                rows = quantity(abs(count - usual), "row")
                title = f"{table} has {rows} too {'many' if count > usual else 'few'}"
            else:
                title = f"{kind[1]} takes effect {quantity(count, 'time')} instead of {usual}"
            yield (
                title,
                f"{' '.join(kind)}: {count:+} instead of {usual:+}; {self._answers}",
                _doubt(overlap, kind),
            )

    def _in_mails(self) -> Iterator[tuple[str, str, str]]:
        """Only runs with equally many writing requests are compared, because a test that fails early sends fewer."""
        overlap, usual = self._overlap, max(one.mails for one in self._allowed)
        requests = {sum(bool(call.write) for call in one.own) for one in (overlap, *self._serial)}
        if overlap.mails > usual > 0 and len(requests) == 1:
            title = f"{quantity(overlap.mails, 'mail')} are sent instead of {usual}"
            yield title, f"{title}; {self._answers}", ""

    def _in_the_tests_result(self) -> Iterator[tuple[str, str, str]]:
        """A counter that outlives the test differs in every run, so only the test's assertion shows a lost update."""
        overlap = self._overlap
        is_as_if_alone = overlap.trace.run.passed and not any(one.trace.run.passed for one in self._serial)
        if (
            is_as_if_alone
            and not any(map(is_error, overlap.statuses))
            and (table := self._read_then_updated())
        ):
            title = f"both requests read {table} and then update it, and only one has an effect"
            yield title, f"the test passes as if there were one request, but not in turn; {self._answers}", ""

    def _revived(self) -> str:
        """Return a table in which an update has found no row, and was followed by an insert. Django saves that way."""
        calls = [
            (call.name.partition(" ")[0], table_of(call), bool(call.rows)) for call in self._overlap.calls
        ]
        for verb, table, has_rows in calls:
            if (
                verb == "UPDATE"
                and not has_rows
                and {("DELETE", table, True), ("INSERT", table, True)} <= {*calls}
            ):
                return table
        return ""

    def _have_both_missed(self, table: str) -> bool:
        reads = [call for call in self._overlap.calls if not call.write and table_of(call) == table]
        return sum(call.empty for call in reads) > 1

    def _in_later_replies(self) -> Iterator[tuple[str, str, str]]:
        overlap, serial = self._overlap, self._serial[-1]
        if (
            sum(map(is_error, overlap.statuses)) > sum(map(is_error, serial.statuses))
            and not self._is_refused
        ):
            return  # the error is the difference
        for key, fields in overlap.later.items():
            if not all(key in one.later for one in self._serial):
                continue
            if any(one.later[key][None] in _RATE_LIMITS for one in (overlap, *self._serial)):
                return  # the trials themselves use up a budget
            if any(one.later[key][None] == _NO_REPLY for one in self._serial):
                return
            # A reply without fields may only have been cut off.
            has_fields = all(len(one.later[key]) > 1 for one in (overlap, *self._serial))
            for field in {**fields, **serial.later[key]} if has_fields else (None,):
                if field and _IDENTIFIER.fullmatch(field) and _inserts(overlap):
                    continue
                if self._differs(lambda one, key=key, field=field: one.later.get(key, {}).get(field)):
                    outcome = f"{key[1]} later {_difference(field, fields, serial.later[key])}"
                    doubt = self._doubt_about_value(field)
                    yield f"{self._cause()}{outcome}", f"{outcome}; {self._answers}", doubt
                    if not doubt:
                        return

    def _doubt_about_value(self, field: str | None) -> str:
        """An id may also be a part of a link or a page, and a sequence does not take back its numbers."""
        if field is None or field.startswith("number of ") or any(self._in_effects()):
            return ""
        has_more = _inserts(self._overlap) > _inserts(self._serial[-1])
        return "an INSERT that has added no row may have used up an id" if has_more else ""

    def _differs(self, value: Callable[..., object]) -> bool:
        """Whether the overlap has a value that no other run has, although those agree."""
        is_stable = all(len(set(map(value, runs))) <= 1 for runs in (self._serial, self._alone))
        return is_stable and value(self._overlap) not in map(value, self._allowed)

    def _cause(self) -> str:
        """Describe a write that took effect twice, or an update that was lost."""
        for title, _, doubt in self._in_effects():
            if not doubt or title.startswith("UPDATE "):
                return f"{title}, and "
        table = self._read_then_updated()
        return f"both requests read {table} and then update it, and " if table else ""

    def _read_then_updated(self) -> str:
        """Return a table that both have read before either has updated it."""
        calls = self._overlap.calls
        updates = [call for call in calls if call.name.startswith("UPDATE ") and call.write != ADDITIVE]
        for update in updates:
            alike = [call for call in calls if table_of(call) == table_of(update)]
            # A read that waits for a lock begins before the update, but ends after it.
            reads = sum(not call.write and call.end < update.end for call in alike)
            others = [call for call in alike if call in updates and call is not update]
            if reads > 1 and others and all(update.end < other.end for other in others):
                return table_of(update)
        return ""

    def _in_statuses(self) -> tuple[str, str, str]:
        overlap, serial = self._overlap.statuses, self._serial[-1].statuses
        new = list((Counter(overlap) - Counter(serial)).elements())
        gone = list((Counter(serial) - Counter(overlap)).elements())
        errors = [status for status in new if is_error(status)]
        has_more_errors = len(errors) > sum(map(is_error, gone))
        if errors and (has_more_errors or errors[0].startswith(_CRASHES)):
            cause = next((f", after {_failure(call)}" for call in self._overlap.calls if call.refused), "")
            doubt = "that may be how it asks for a retry" if errors[0] in _TRY_AGAIN else ""
            if not cause and not errors[0].startswith((*_CRASHES, *_TRY_AGAIN, _NO_REPLY)):
                doubt = "none of its calls has failed, so that may be how it reports a conflict"
            return f"one request is answered with {errors[0]}{cause}", self._answers, doubt
        if not errors and (lost := [status for status in gone if status in _PRECONDITIONS]):
            return (
                f"both requests pass a precondition that in turn refuses one with {lost[0]}",
                self._answers,
                "",
            )
        title = f"they are answered with {' and '.join(overlap)}, which no serial order gives"
        return title, self._answers, _ONLY_STATUSES


def _inserts(handling: Handling) -> int:
    return sum(call.name.startswith("INSERT ") for call in handling.calls)


def _failure(call: ObservedCall) -> str:
    name = without_fingerprints(call.name)
    if call.status.startswith(("ERROR 23", "ERROR DuplicateKey")):
        return f"its {name} has violated a constraint"
    return f"its {name} has got {call.status}"


def _difference(field: str | None, reply: Reply, usual: Reply) -> str:
    if field is None:
        return f"answers {reply[None]} instead of {usual[None]}"
    if not field:
        return "returns a different result"
    if field.startswith("number of "):
        return f"returns a different number of `{field.removeprefix('number of ')}`"
    return f"returns a different value of `{field}`" if field in reply else f"returns no `{field}`"


def table_of(call: ObservedCall) -> str:
    return without_fingerprints(call.name).partition(" ")[2]
