"""Compares two requests that have overlapped with the same two sent sequentially.

A race is an outcome that no sequential order gives: in the two statuses, in the committed rows, in the calls to other
services, or in what the test reads afterwards. Whatever varies between equal runs, such as a new id, proves nothing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import filterfalse
from typing import NamedTuple

from laila.finder.effects import wording
from laila.finder.effects.case import Setting
from laila.finder.effects.causes import cause_in
from laila.finder.effects.conventions import doubt_about
from laila.finder.effects.facts import Facts, Role, tables_read
from laila.finder.effects.findings import DAMAGE, Assessment, Cause, Doubt, Finding, Key, Mistake, Symptom
from laila.finder.effects.handling import NO_REPLY, Handling
from laila.finder.effects.recording import Order, Recording
from laila.finder.effects.rows import Operation, Value, is_number
from laila.finder.effects.state import Aspect, Increment, Measure
from laila.finder.effects.writes import Effect
from laila.lab.remote.calls import Call, Outcome, Write
from laila.system.display.formatting import quantity

_DELIBERATE = (Outcome.CONFLICT, Outcome.THROTTLED, Outcome.PRECONDITION_FAILED)
"""The ways in which a service tells a client that it has come at the same time as another."""
_RUNS = 2
"""How many equal runs are needed to learn what varies by itself."""
_RUNS_AGAINST_CHANCE = 6
"""How many equal runs are needed for an unexplained difference, which may be a random choice among few values."""
_IN_REPLIES = Symptom.ERROR, Symptom.STATUSES
_MAX_RUNS_WITH_GAPS = 3
_MAX_CONSEQUENCES = 3
_MAX_COLUMNS = 6


@dataclass(frozen=True, slots=True)
class _Difference:
    """One way in which an overlap differs from a sequential run.

    Attributes:
        clause: Describes it for a title, and `detail` for the evidence.
        is_cause: Whether it cannot be the consequence of another difference.
        may_be_random: Whether the recording shows no reason for it.
        is_overwritten: Whether one update has replaced the result of another.
        counters: The numbers and growing texts in which two copies of one request have lost an update.
    """

    symptom: Symptom
    clause: str
    doubt: Doubt | None
    subject: str = ""
    node: str = ""
    detail: str = ""
    is_cause: bool = False
    may_be_random: bool = False
    is_overwritten: bool = False
    counters: tuple[str, ...] = ()

    @property
    def is_damage(self) -> bool:
        return not self.doubt and self.symptom not in _IN_REPLIES


class RaceCheck:
    """The comparison of one trial with the runs of its requests alone and sequentially."""

    def __init__(self, references: Sequence[Recording], trial: Recording, setting: Setting) -> None:
        self._setting = setting
        self._trial = Handling(trial, setting)
        self._runs: dict[Order, list[Handling]] = defaultdict(list)
        for handling in (Handling(recording, setting) for recording in references):
            self._runs[handling.order].append(handling)
        for runs in self._runs.values():
            # A gap, as during a late migration, would hide every difference. Other runs take the place of a few.
            complete = [run for run in runs if set(trial.watched) <= set(run.recording.watched)]
            if len(runs) - len(complete) <= _MAX_RUNS_WITH_GAPS:
                runs[:] = complete
        self._orders = sorted({self._trial.order, self._trial.order[::-1]})
        self._is_twin = len(self._orders) == 1
        self._sequential = [run for order in self._orders for run in self._runs[order]]

    def assess(self) -> Assessment:
        sending = self._trial.recording.sending
        if sending is None or not sending.overlaps:
            return Assessment(list(self._ignored_key()))
        if missing := [order for order in self._orders if not self._runs[order]]:
            return Assessment(needs=missing)
        # If one request has failed, the other may have run as if alone.
        failed = self._failed(self._trial) or self._told_of_conflict()
        survivors = [(number,) for number, call in self._numbered(self._trial) if call not in failed]
        orders = [*self._orders, *(survivors if failed else ())]
        differences = self._fewest_differences(orders) if survivors or self._trial.state else []
        unjudged = []
        if is_undecided := bool(differences) and not all(self._runs[order] for order in orders):
            unjudged.append(f"the rows when {self._situation}, because no run has one of them alone")
            differences = []
        if any(call.outcome is Outcome.THROTTLED for call in failed):
            unjudged.append(
                f"what happens when {self._situation}, because a rate limit has refused one of them"
            )
        differences = [*self._in_statuses(), *differences]
        is_unexplained = {each.may_be_random for each in differences if not each.doubt} == {True}
        needs = self._needs(orders, is_unexplained=is_unexplained) if differences or is_undecided else []
        findings = list(self._findings(differences))
        if not is_undecided and self._leaves_rows_right(differences):
            findings = [
                replace(finding, leaves_rows_right=finding.key.symptom in _IN_REPLIES) for finding in findings
            ]
        return Assessment(findings, unjudged, needs, is_unexplained)

    def _leaves_rows_right(self, differences: Sequence[_Difference]) -> bool:
        """Whether the overlap is known to have damaged no data.

        A request that fails may leave half of its writes behind, also in a database that the lab cannot read.
        """
        recording = self._trial.recording
        statements = [call for call in self._trial.calls if call.protocol.has_rows]
        # A pooler passes its statements on, and has no rows.
        databases = {call.target for call in statements} - {call.source for call in statements}
        unread = recording.row_gaps.keys() | databases.difference(recording.watched)
        written = {call.target for call in self._trial.calls if call.write}
        is_unseen = not recording.watched or bool(written & unread)
        return not is_unseen and not any(each.is_damage for each in differences)

    def _fewest_differences(self, orders: Sequence[Order]) -> list[_Difference]:
        compared = [self._differences(self._runs[order][-1]) for order in orders if self._runs[order]]
        return min(compared, key=lambda found: (sum(not each.doubt for each in found), len(found)))

    def _needs(self, orders: Sequence[Order], *, is_unexplained: bool) -> list[Order]:
        if not is_unexplained:
            return [order for order in orders if len(self._runs[order]) < _RUNS]
        cheapest_first = [(0,), *orders] if self._is_twin else orders
        return [order for order in cheapest_first if len(self._runs[order]) < _RUNS_AGAINST_CHANCE]

    @property
    def _situation(self) -> str:
        first, *other = self._trial.names
        return f"{first} overlaps {other[0] if other else 'itself'}"

    def _findings(self, differences: Sequence[_Difference]) -> Iterator[Finding]:
        """Yield one finding for each cause. The first one lists the other differences as its consequences."""
        ranked = sorted(differences, key=lambda each: (bool(each.doubt), each.symptom is Symptom.STATUSES))
        causes = [*ranked[:1], *(each for each in ranked[1:] if each.is_cause and not each.doubt)]
        others = [
            each.clause for each in ranked if each not in causes and each.symptom is not Symptom.STATUSES
        ]
        if len(others) > _MAX_CONSEQUENCES:
            others[_MAX_CONSEQUENCES:] = [
                f"and {quantity(len(others) - _MAX_CONSEQUENCES, 'other difference')}"
            ]
        sequential = " or ".join(dict.fromkeys(map(_statuses, self._sequential)))
        answers = f"they were answered with {_statuses(self._trial)}, and sequentially with {sequential}"
        for cause in causes:
            key, source = self._identify(cause)
            evidence = "; ".join(
                filter(None, (cause.detail, *(others if cause is causes[0] else ()), answers))
            )
            title = f"When {self._situation}, {cause.clause}"
            if cause.symptom is Symptom.ERROR and any(each.is_damage for each in differences):
                title += ", and wrong data is left behind"
                key = key._replace(scope=(*key.scope, DAMAGE))
            yield Finding(
                key,
                title,
                evidence,
                cause.doubt,
                needs_replay=True,
                cause=source,
            )

    def _identify(self, difference: _Difference) -> tuple[Key, Cause | None]:
        key = Key(difference.symptom, self._trial.names, difference.subject, difference.node)
        cause = cause_in(
            self._trial, self._sequential, key.symptom, key.subject, is_overwritten=difference.is_overwritten
        )
        if cause is None:
            return key, None
        if cause.mistake is Mistake.DEADLOCK:  # the server chooses which statement fails
            key = key._replace(subject=cause.table)
        return key._replace(requests=(cause.place,), scope=(cause.route, *difference.counters)), cause

    def _differences(self, reference: Handling) -> list[_Difference]:
        in_effects = list(self._in_effects(reference))
        return [*in_effects, *self._in_later_replies(reference), *self._in_mails(reference)]

    def _is_stable(self, value: Callable[[Handling], object]) -> bool:
        return all(value(run) == value(runs[0]) for runs in self._runs.values() for run in runs[1:])

    def _is_measurable(self, measure: Measure) -> bool:
        return self._is_stable(lambda run: run.state.get(measure))

    def _doubted(self, difference: _Difference, facts: Facts) -> _Difference:
        strict = self._setting.strict
        is_strict = strict and self._identify(difference)[0].is_among(strict)
        return difference if is_strict else replace(difference, doubt=doubt_about(facts))

    # -- statuses

    @staticmethod
    def _numbered(handling: Handling) -> list[tuple[int, Call]]:
        return list(zip(handling.order, handling.requests, strict=True))

    def _failed(self, handling: Handling) -> list[Call]:
        """Return the requests that were answered with an error.

        A stored record may look like an error, but then the request gets that reply when it comes first, too.
        """
        when_first = {(run.order[0], run.requests[0].status) for run in self._sequential}
        return [
            call
            for number, call in self._numbered(handling)
            if not call.succeeded and not (call.error_in_body and (number, call.status) in when_first)
        ]

    def _told_of_conflict(self) -> list[Call]:
        """Return the request that has lost a compare-and-swap, if its reply says so without a status of an error."""
        usual = {call.name for run in self._sequential for call in run.calls if call.rows == 0}
        if all(call.rows != 0 or call.name in usual for call in self._trial.calls):
            return []

        def replies(part: _Part, run: Handling) -> list[object]:
            return [_parts(call).get(part) for call in run.requests]

        return [
            call
            for call in self._trial.requests
            if any(
                all(value not in replies(part, run) for run in self._sequential)
                and self._is_stable(partial(replies, part))
                for part, value in _parts(call).items()
            )
        ][:1]

    def _in_statuses(self) -> Iterator[_Difference]:
        trial = self._trial
        if any(trial.statuses == run.statuses for run in self._sequential):
            return
        failed = self._failed(trial)
        fewest = min(map(self._failed, self._sequential), key=len)
        known = Counter[tuple[int, str]]()
        for run in self._sequential:
            known |= Counter(run.statuses)
        unusual = Counter(trial.statuses) - known
        errors = [
            call
            for number, call in self._numbered(trial)
            if call in failed and (number, call.status or NO_REPLY) in unusual
        ]
        if errors and all(call.outcome in _DELIBERATE for call in errors):
            return
        errors = [call for call in errors if call.outcome not in _DELIBERATE]
        refusals = [call for call in fewest if call.outcome is Outcome.PRECONDITION_FAILED]
        if errors and (len(failed) > len(fewest) or not errors[0].outcome.is_refusal):
            yield self._error(errors[0])
        elif refusals and not failed:
            clause = (
                f"both requests pass a precondition that sequentially refuses one with {refusals[0].status}"
            )
            yield _Difference(Symptom.PRECONDITION, clause, None)
        else:
            clause = f"they are answered with {_statuses(trial)}, which no sequential order gives"
            yield _Difference(Symptom.STATUSES, clause, doubt_about(Facts(Symptom.STATUSES, trial.recording)))

    def _error(self, request: Call) -> _Difference:
        usual = {(call.name, call.outcome) for run in self._sequential for call in run.calls}
        errors = [call for call in self._trial.calls if call.has_error and call.name]
        # A gateway only passes the error on.
        errors = [
            call for call in errors if call.name != request.name and (call.name, call.outcome) not in usual
        ]
        failed = min(errors, key=lambda call: call.end, default=None)
        if request.stack:  # an earlier error may have been handled, as in `get_or_create`
            failed = next((call for call in errors if call.stack[:1] == request.stack[:1]), failed)
        doubt = doubt_about(Facts(Symptom.ERROR, self._trial.recording, reply=request, failed_call=failed))
        clause = f"one request is answered with {request.status or NO_REPLY}"
        if failed is None:
            return _Difference(Symptom.ERROR, clause, doubt)
        is_violation = failed.protocol.has_rows and failed.outcome is Outcome.CONFLICT
        clause += (
            f", after its {failed} has {'violated a constraint' if is_violation else f'got {failed.status}'}"
        )
        return _Difference(Symptom.ERROR, clause, doubt, failed.subject, failed.target)

    # -- rows, and calls to other services

    def _in_effects(self, reference: Handling) -> Iterator[_Difference]:
        """Yield at most one difference for each table and each kind of call, in the order of their effects."""
        trial = self._trial
        differing = self._differing(reference)
        for place in dict.fromkeys(effect.target[:2] for effect in (*reference.effects, *trial.effects)):
            measures = differing[place]
            if measures and measures[0].aspect is Aspect.ROWS:
                measures = measures[:1]  # a further row has further values
            elif not self._is_measurable(Measure(Aspect.ROWS, *place)):
                continue
            found = [
                (self._in_column if measure.column else self._in_count)(measure, reference)
                for measure in measures
            ]
            yield from sorted(found, key=lambda each: (bool(each.doubt), not each.is_cause))[:1]

    def _differing(self, reference: Handling) -> dict[tuple[str, str], list[Measure]]:
        """Return the measures that differ, by their node and their subject."""
        differing = defaultdict(list)
        for measure in sorted(self._trial.state.keys() | reference.state.keys()):
            if self._differs(measure, reference):
                differing[measure.node, measure.subject].append(measure)
        return differing

    def _differs(self, measure: Measure, reference: Handling) -> bool:
        actual = self._trial.state.get(measure)
        expected = reference.state.get(measure)
        if actual == expected or not self._is_measurable(measure):
            return False
        if measure.aspect is Aspect.CALLS:
            return True
        if not all(measure.node in run.recording.watched for run in (self._trial, reference)):
            return False
        if measure.aspect is Aspect.DUPLICATES:
            return bool((actual or 0) > (expected or 0)) and not self._is_drawn_from_few(measure)
        if measure.aspect is Aspect.CELL and expected is None:
            return False  # the row may have a new key in every run
        gains = reference.state.get(measure.of_column(Aspect.VALUES), {})
        if measure.aspect is Aspect.STEP and min(gains.values(), default=0) >= 0:
            return False  # a new row that begins with a varying number takes its numbers from a sequence
        is_substitute = measure.aspect in (Aspect.CELL, Aspect.STEP)
        return not (is_substitute and self._is_measurable(measure.of_column(Aspect.VALUES)))

    def _is_drawn_from_few(self, measure: Measure) -> bool:
        """Whether a column varies between equal runs, but its values come again. Two rows may then agree by chance."""
        values = measure.of_column(Aspect.VALUES)
        if self._is_measurable(values):
            return False
        seen = Counter(
            value
            for run in self._sequential
            for value, count in run.state.get(values, {}).items()
            if count > 0
        )
        # In a chain, the first new row of every run refers to the same old row, and only a fork does so twice.
        forks = {
            value
            for value, count in self._trial.state[values].items()
            if count > 1 and seen[value] == len(self._sequential)
        }
        return any(count > 1 for value, count in seen.items() if value not in forks)

    def _in_count(self, measure: Measure, reference: Handling) -> _Difference:
        trial = self._trial
        table = measure.subject
        actual = trial.state.get(measure, 0)
        expected = reference.state.get(measure, 0)
        symptom = Symptom.MORE if actual > expected else Symptom.FEWER
        clause = wording.difference(measure, actual, expected)
        is_cause = False
        if expected < min(0, actual) and trial.has_revived(table):
            clause = f"one request deletes a row of {table}, and the other inserts it again"
        elif actual == 2 * expected > 0 and trial.have_both_missed(table):
            clause = f"both requests find no row in {table}, and both insert one"
            is_cause = self._has_equal_rows(table)
        detail = f"{table} in {measure.node}: {actual:+} instead of {expected:+}"
        difference = _Difference(symptom, clause, None, table, measure.node, detail, is_cause)
        return self._doubted(difference, self._facts(symptom, measure, reference))

    def _in_column(self, measure: Measure, reference: Handling) -> _Difference:
        trial = self._trial
        table = measure.subject
        clause = wording.difference(measure, trial.state.get(measure), reference.state.get(measure))
        step = measure.of_column(Aspect.STEP)
        actual, expected = (run.state.get(step, Increment()).size for run in (trial, reference))
        is_numeric = self._is_numeric(measure, reference)
        is_overwritten = measure.aspect is not Aspect.DUPLICATES and not (is_numeric and actual > expected)
        if is_explained := is_overwritten and trial.have_both_read_and_updated(table):
            clause = f"both requests read {table} and then update it: {clause}"
        else:
            clause = f"in {table}, {clause}"
        is_cause = self._falls_short(measure, reference) and not self._failed(trial)
        measures = self._differing(reference)[measure.node, table]
        columns = dict.fromkeys(f"`{other.column}`" for other in measures)
        detail = f"{table} has a different value of {', '.join(list(columns)[:_MAX_COLUMNS])}"
        # The length of a compressed random text takes only a few values, so two runs often agree.
        is_length = measure.aspect is Aspect.STEP and not is_numeric
        may_be_random = is_length or not (is_explained or (is_numeric and actual != expected))
        difference = _Difference(
            Symptom.VALUE, clause, None, table, measure.node, detail, is_cause, may_be_random, is_overwritten
        )
        if is_cause and self._is_twin:
            counters = {other.column for other in measures if self._falls_short(other, reference)}
            difference = replace(difference, counters=tuple(sorted(counters)))
        return self._doubted(difference, self._facts(Symptom.VALUE, measure, reference))

    def _falls_short(self, measure: Measure, reference: Handling) -> bool:
        """Whether a number or a text has not got as far as it should. Work that was done twice cannot explain that."""
        step = measure.of_column(Aspect.STEP)
        actual, expected = (run.state.get(step, Increment()).size for run in (self._trial, reference))
        is_appended = (
            self._is_twin
            and self._is_measurable(measure.of_column(Aspect.VALUES))
            and self._trial.have_both_read_and_updated(measure.subject)
        )
        return (self._is_numeric(measure, reference) or is_appended) and actual < expected

    def _has_equal_rows(self, table: str) -> bool:
        """Whether the very same statement has inserted twice. Rows under two new parents have different values."""
        calls = {
            effect.call for effect in self._trial.effects if effect.target[1:] == (table, Operation.INSERT)
        }
        digests = [call.digest for call in calls if call]
        return len(set(digests)) < len(digests)

    @staticmethod
    def _is_numeric(measure: Measure, reference: Handling) -> bool:
        return any(map(is_number, reference.state.get(measure.of_column(Aspect.VALUES), ())))

    def _facts(self, symptom: Symptom, measure: Measure, reference: Handling) -> Facts:
        trial = self._trial
        effects = [
            (run, effect)
            for run in (trial, reference)
            for effect in run.effects
            if effect.target[:2] == (measure.node, measure.subject)
        ]
        run, effect = max(effects, key=lambda pair: _explains(pair[1], measure))
        alone = self._runs[0,][-1].state if self._is_twin and self._runs[0,] else None
        step = measure.of_column(Aspect.STEP)
        once, twice = ((state or {}).get(step, Increment()).size for state in (alone, reference.state))
        return Facts(
            symptom,
            trial.recording,
            self._role(run, effect),
            measure.column,
            siblings=self._siblings,
            is_referenced=self._is_referenced(measure),
            is_read_by_request=measure.subject in self._tables_read,
            is_as_if_once=alone is not None and trial.state.get(measure) == alone.get(measure),
            is_duplicate=measure.aspect is Aspect.DUPLICATES,
            accumulates=twice > once and (any(once) or self._is_numeric(measure, reference)),
            varies=not self._is_measurable(measure.of_column(Aspect.VALUES)),
            is_background=self._is_background(effect, measure),
        )

    @cached_property
    def _siblings(self) -> list[Role]:
        effects = {effect.target: effect for effect in self._trial.effects}
        return [self._role(self._trial, effect) for effect in effects.values()]

    def _is_referenced(self, measure: Measure) -> bool:
        """Whether the requests have written a value that is new in every run, such as an id, here and elsewhere."""
        here: set[Value] = set()
        elsewhere: set[Value] = set()
        for other, values in self._trial.state.items():
            if other.aspect is Aspect.VALUES and not self._is_measurable(other):
                (here if other.subject == measure.subject else elsewhere).update(values)
        return bool(here & elsewhere)

    def _is_background(self, effect: Effect, measure: Measure) -> bool:
        """Whether an effect may be that of a timer or a worker: it is not in every run, and has come late before."""
        if self._is_twin and any(effect.target in run.later_targets for run in self._runs[0,]):
            return True  # it follows one reply, and may fall into the time of the other request
        *is_written, is_in_trial = (
            any(other.target == effect.target for other in run.effects)
            for run in (*self._sequential, self._trial)
        )
        if (effect.target, measure.column) in self._setting.late:
            return not (is_in_trial and all(is_written) and self._is_awaited(effect))
        is_touched = any(
            measure.subject in (call.subject, *call.tables) or not call.name
            for run in self._sequential
            for call in run.calls
        )
        return bool(effect.change) and not (any(is_written) or is_touched)

    def _is_awaited(self, effect: Effect) -> bool:
        return all(
            other.root for run in self._sequential for other in run.effects if other.target == effect.target
        )

    @cached_property
    def _tables_read(self) -> set[str]:
        """The tables in which a request may look for the other's rows."""
        return tables_read(self._trial.recording, list(filterfalse(self._reloads, self._trial.calls)))

    def _reloads(self, read: Call) -> bool:
        """Whether a query finds rows where its request has inserted one. Only an agent knows whose query it is."""
        own = self._trial.calls_of(self._trial.recording.roots.get(read)) if read.stack else []
        return not read.empty and any(
            (call.verb, call.subject) == (Operation.INSERT, read.subject) and call.start < read.start
            for call in own
        )

    def _role(self, run: Handling, effect: Effect) -> Role:
        role = Role.of(effect, run.recording, " ".join(run.names))
        return replace(role, is_side_effect=all(call.verb == "GET" for call in run.requests))

    def _in_mails(self, reference: Handling) -> Iterator[_Difference]:
        """Yield a difference if the overlap has sent more mails.

        Only runs with equally many requests are compared, because a test that fails early sends fewer mails.
        """
        trial = self._trial
        is_comparable = (
            trial.later_requests and trial.later_requests.keys() == reference.later_requests.keys()
        )
        if is_comparable and trial.mails > reference.mails > 0 and self._is_stable(lambda run: run.mails):
            clause = f"{quantity(trial.mails, 'mail')} are sent instead of {reference.mails}"
            yield _Difference(Symptom.MORE, clause, None, "mail")

    # -- the rest of the test

    def _in_later_replies(self, reference: Handling) -> Iterator[_Difference]:
        for key, call in self._trial.later_requests.items():
            if (usual := reference.later_requests.get(key)) is None or not usual.end:
                return
            if Outcome.THROTTLED in (call.outcome, usual.outcome):
                return  # the trials themselves use up a budget
            actual = _parts(call)
            expected = _parts(usual)
            # A reply without content may only have been cut off.
            for part in {**actual, **expected} if len(actual) > 1 and len(expected) > 1 else [_STATUS]:
                if actual.get(part) != expected.get(part) and self._is_stable(
                    partial(_later_part, key, part)
                ):
                    doubt = doubt_about(self._facts_of_reply(part, reference))
                    yield _Difference(
                        Symptom.LATER_REPLY,
                        f"{key[1]} later {_describe(part, call, usual)}",
                        doubt,
                        key[1],
                        may_be_random=True,
                    )
                    if doubt is None:
                        return

    def _facts_of_reply(self, part: _Part, reference: Handling) -> Facts:
        facts = Facts(Symptom.LATER_REPLY, self._trial.recording)
        if part.path is None or part.is_length:
            return facts
        has_tried_more = self._trial.attempted_inserts > reference.attempted_inserts
        has_skipped = has_tried_more and not any(self._in_effects(reference))
        return replace(facts, column=part.path, may_hold_skipped_id=has_skipped)

    # -- idempotency keys

    def _ignored_key(self) -> Iterator[Finding]:
        trial = self._trial
        alone = self._runs[0,]
        if trial.order != (0, 0) or trial.requests[0].write is not Write.KEYED or not alone:
            return
        once = alone[-1]
        siblings = [self._role(alone[-1], effect) for effect in alone[-1].effects]
        findings = []
        for measure, usual in once.state.items():
            actual = trial.state.get(measure)
            is_counted = measure.aspect in (Aspect.ROWS, Aspect.CALLS, Aspect.STEP)
            if is_counted and actual != usual and all(run.state.get(measure) == usual for run in alone):
                role = next(role for role in siblings if role.target[:2] == (measure.node, measure.subject))
                facts = Facts(Symptom.IGNORED_KEY, trial.recording, role, measure.column, siblings)
                key = Key(Symptom.IGNORED_KEY, trial.names, measure.subject, measure.node)
                title = f"{trial.names[0]} took effect twice, although its copy had the same idempotency key"
                evidence = wording.difference(measure, actual, usual, "without the copy")
                findings.append(Finding(key, title, evidence, doubt_about(facts), needs_replay=True))
        yield from sorted(findings, key=lambda finding: bool(finding.doubt))[:1]


class _Part(NamedTuple):
    """A field of a reply, the length of one of its lists, or without a path its status."""

    path: str | None
    is_length: bool = False


_STATUS = _Part(None)


def _parts(reply: Call) -> dict[_Part, object]:
    lengths = {_Part(path, is_length=True): length for path, length in reply.lengths.items()}
    return {_STATUS: reply.status, **lengths, **{_Part(path): value for path, value in reply.fields.items()}}


def _later_part(key: tuple[int, str], part: _Part, run: Handling) -> object:
    return _parts(run.later_requests[key]).get(part) if key in run.later_requests else None


def _describe(part: _Part, reply: Call, usual: Call) -> str:
    if part.path is None:
        return f"answers {reply.status or NO_REPLY} instead of {usual.status}"
    if part.is_length:
        return f"returns a different number of `{part.path or 'items'}`"
    if not part.path:
        return "returns a different result"
    return (
        f"returns a different value of `{part.path}`"
        if part.path in reply.fields
        else f"returns no `{part.path}`"
    )


def _explains(effect: Effect, measure: Measure) -> tuple[bool, bool]:
    """Rank the effects on a table by how well they explain a difference in it."""
    change = effect.change
    return bool(change and measure.column in change.columns), effect.target.operation is not Operation.UPDATE


def _statuses(handling: Handling) -> str:
    return " and ".join(status for _, status in handling.statuses)
