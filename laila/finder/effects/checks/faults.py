"""Compares a run under faults with the runs without them: lost and repeated effects, wrong results, abrupt stops."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from laila.finder.effects import wording
from laila.finder.effects.baseline import Baseline, Kind
from laila.finder.effects.conventions import doubt_about, may_expire
from laila.finder.effects.facts import Facts, Role
from laila.finder.effects.findings import Finding, Key, Symptom
from laila.finder.effects.recording import Recording
from laila.finder.effects.rows import Operation
from laila.finder.effects.state import Aspect, Measure, state_after
from laila.finder.effects.writes import Effect, Target
from laila.lab.remote.calls import Call, Hit, Write
from laila.lab.remote.protocols.base import REQUEST

_EXTRA_POLLS = 2


class FaultCheck:
    """The comparison of one trial with its baseline."""

    def __init__(self, baseline: Baseline, trial: Recording) -> None:
        self._baseline = baseline
        self._trial = trial
        self._effects = baseline.effects_of(trial)
        self._hit_transactions = [
            other for call in trial.calls if call.hit for other in trial.transactions[call]
        ]
        self._is_stale_by_design = False
        """Whether a key has stayed that would have expired soon."""

    def findings(self) -> list[Finding]:
        findings = [*self.lost(), *self._repeated()]
        if all(finding.doubt for finding in findings) and (wrong := self._wrong_result(findings)):
            findings = [wrong, *(other for other in findings if other.key != wrong.key)]
        return [*findings, *self._abrupt_stops()]

    def _is_recorded(self, target: Target) -> bool:
        return target.node in self._trial.watched if target.operation else target.node not in self._trial.gaps

    def _was_hit(self, usual: Effect) -> bool:
        """Whether a fault has hit the call that makes an effect, or another one of its transaction."""
        name = self._baseline.name
        return usual.call is not None and any(
            name(call) == name(usual.call) or (call.write and call.subject == usual.target.subject)
            for call in self._hit_transactions
        )

    def _facts(self, symptom: Symptom, usual: Effect) -> Facts:
        baseline = self._baseline
        role = baseline.role(usual)
        new_effects = [
            Role.of(effects[0], self._trial, role.request)
            for target, effects in self._effects.items()
            if not any(target in known for known in baseline.effects)
        ]
        return Facts(
            symptom,
            self._trial,
            role,
            siblings=baseline.siblings(usual),
            new_effects=new_effects,
            usual_calls=baseline.last.calls,
        )

    def _key(self, symptom: Symptom, usual: Effect) -> Key:
        cause = self._baseline.cause(usual)
        requests = (self._baseline.name(cause),) if cause else ()
        return Key(symptom, requests, str(usual.target), usual.target.node)

    def _success(self, usual: Effect) -> str:
        baseline = self._baseline
        trial = self._trial
        if (cause := baseline.cause(usual)) is None:
            return f"{baseline.subject} {'passed' if trial.run.passed else 'failed'}"
        alike = [
            call for call in trial.own if baseline.kind(call) == baseline.kind(cause) and not call.abandoned
        ]
        reply = next(filter(baseline.is_usual, alike), alike[-1] if alike else None)
        request = baseline.name(cause) or "a request"
        return f"{request} answered {reply.status}" if reply and reply.status else f"{request} was sent"

    # -- lost effects

    def lost(self) -> list[Finding]:
        """Return the effects that are due, and have not come. The proven ones are first."""
        accepted = self._accepted()
        findings = []
        for target, usual in self._baseline.usual.items():
            actual = self._effects.get(target, ())
            if not self._is_recorded(target) or not all(effect.is_certain for effect in actual):
                continue
            due = [effect for effect in usual if self._is_due(effect, accepted)]
            if partner := self._committed_without(target):
                findings.append(self._half_transaction(self._missing(usual, actual), partner))
            elif len(actual) < len(due):
                missing = self._missing(due, actual)
                # Only the success of a test says that it was told of the success of its own write.
                if self._baseline.cause(missing) or self._was_hit(missing):
                    findings.append(self._loss(missing, len(actual), len(due)))
        return sorted(findings, key=lambda finding: (bool(finding.doubt), finding.needs_replay))

    def _accepted(self) -> Counter[Kind]:
        """Count the successful requests. An error may hide in a reply, so the last write of a failed run is none."""
        baseline = self._baseline
        calls = self._trial.own
        last = None if self._trial.run.passed or not calls or not calls[-1].write else calls[-1]
        return Counter(baseline.kind(call) for call in calls if call is not last and baseline.is_usual(call))

    def _is_due(self, effect: Effect, accepted: Counter[Kind]) -> bool:
        if self._baseline.cause(effect) is None:
            return self._trial.run.passed
        return self._baseline.is_due(effect, accepted)

    def _shape(self, effect: Effect) -> object:
        request = self._baseline.kind(effect.root) if effect.root else None
        return request, effect.change.columns if effect.change else None

    def _missing(self, usual: Sequence[Effect], actual: Sequence[Effect]) -> Effect:
        """Return the effect that is most likely the missing one. Several requests may update the same table."""
        lacking = Counter(map(self._shape, usual)) - Counter(map(self._shape, actual))
        return max(usual, key=lambda effect: (self._shape(effect) in lacking, self._was_hit(effect)))

    def _loss(self, usual: Effect, count: int, due: int) -> Finding:
        target = usual.target
        facts = self._facts(Symptom.LOST, usual)
        self._is_stale_by_design |= may_expire(facts)
        is_recognizable = (
            target.operation is Operation.INSERT and facts.role.is_linked and facts.role.is_awaited
        )
        return Finding(
            self._key(Symptom.LOST, usual),
            f"{self._success(usual)}, but {wording.loss(target)}",
            f"{target} took effect in {target.node} for {count} of {wording.amount(target, due)}",
            doubt_about(facts),
            needs_replay=not self._was_hit(usual),
            ids=frozenset(self._baseline.new_ids(self._trial) if is_recognizable else ()),
        )

    def _committed_without(self, target: Target) -> Target | None:
        """Return an effect that is always committed together with this one, except in the trial."""
        usual = self._baseline.usual
        share = len(self._effects.get(target, ())) / len(usual[target])
        if share >= 1 or not target.operation or not any(map(self._was_hit, usual[target])):
            return None
        usual_transactions = _transactions(self._baseline.last, usual[target])
        transactions = _transactions(self._trial, self._effects.get(target, ()))
        for other, effects in usual.items():
            actual = self._effects.get(other, ())
            is_partner = set() < _transactions(self._baseline.last, effects) <= usual_transactions
            is_separate = bool(_transactions(self._trial, actual) - transactions)
            if is_partner and is_separate and share < len(actual) / len(effects):
                return other
        return None

    def _half_transaction(self, usual: Effect, partner: Target) -> Finding:
        facts = self._facts(Symptom.HALF_TRANSACTION, usual)
        return Finding(
            self._key(Symptom.HALF_TRANSACTION, usual),
            f"{facts.role.request} committed half a transaction: {partner} was stored without {usual.target}",
            f"without faults, {usual.target} and {partner} are committed together",
            doubt_about(facts),
        )

    # -- repeated effects

    def _repeated(self) -> list[Finding]:
        """Return the effects that have come too often. The proven ones are first, and then the latest."""
        findings: list[Finding] = []
        for target, usual in self._baseline.usual.items():
            if len(self._effects.get(target, ())) <= len(usual) or not self._is_recorded(target):
                continue
            surplus = Counter(map(self._shape, self._effects[target])) - Counter(map(self._shape, usual))
            original = max(usual, key=lambda effect: (self._shape(effect) in surplus, self._was_hit(effect)))
            role = self._baseline.role(original)
            actual = self._attributable(original)
            is_traceable = self._baseline.cause(original) and (role.is_linked or role.is_awaited)
            if is_traceable or self._was_hit(original):
                compare = self._repeated_updates if target.operation is Operation.UPDATE else self._surplus
                findings += sorted(compare(original, actual), key=lambda finding: bool(finding.doubt))[:1]
        return sorted(reversed(findings), key=lambda finding: bool(finding.doubt))

    def _attributable(self, usual: Effect) -> list[Effect]:
        """Return the trial's effects of this kind, without those that are left over from an earlier trial."""
        effects = [effect for effect in self._effects[usual.target] if effect.is_certain]
        if not self._baseline.role(usual).is_linked:
            return effects
        ids = self._baseline.new_ids(self._trial)
        return [effect for effect in effects if effect.call is None or ids.intersection(effect.call.ids)]

    def _allowed(self, usual: Effect, counts: Sequence[int]) -> int:
        """Return how often an effect may come, given its counts without faults. More polls cause more writes."""
        baseline = self._baseline
        requests = Counter(baseline.kind(call) for call in self._trial.own if baseline.is_usual(call))
        kinds = baseline.awaiting[usual.target] if baseline.cause(usual) else ()
        ratios = [requests[kind] / own[kind] for kind in kinds for own in baseline.own_counts]
        return math.ceil(max(counts) * max([1.0, *ratios]))

    def _surplus(self, usual: Effect, actual: Sequence[Effect]) -> Iterator[Finding]:
        target = usual.target
        runs = self._baseline.effects
        allowed = self._allowed(usual, [len(effects[target]) for effects in runs])
        if target.operation is Operation.INSERT:  # replacing rows may be repeated
            deletion = target._replace(operation=Operation.DELETE)
            replaced = _count_between(actual, self._effects.get(deletion, ()))
            allowed += max(0, replaced - _count_between(runs[-1][target], runs[-1].get(deletion, ())))
        elif usual.call and usual.call.write in (Write.ADDITIVE, Write.SUBMISSION):
            actual = [effect for effect in actual if effect.call and not effect.call.empty]
        else:
            return
        if len(actual) > allowed:
            evidence = f"{target} took effect in {target.node} for {wording.amount(target, len(actual))}"
            facts = self._facts(Symptom.REPEATED, usual)
            yield self._repetition(usual, actual, f"{evidence} instead of {allowed}", facts)

    def _repeated_updates(self, usual: Effect, actual: Sequence[Effect]) -> Iterator[Finding]:
        """Yield a finding for each column that has changed more often than usual, and has got further by that."""
        target = usual.target
        runs = [effects[target] for effects in self._baseline.effects]
        usual_counts = list(map(_changed_columns, runs))
        usual_states = list(map(state_after, runs))
        state = state_after(actual)
        for column, count in sorted(_changed_columns(actual).items()):
            if not 0 < self._allowed(usual, [counts[column] for counts in usual_counts]) < count:
                continue
            values, step = (Measure(aspect, *target[:2], column) for aspect in (Aspect.VALUES, Aspect.STEP))
            stable = [
                measure
                for measure in (values, step)
                if usual_states[-2].get(measure) == usual_states[-1].get(measure)
            ]
            measure = stable[0] if stable else step
            if state.get(measure) != (expected := usual_states[-1].get(measure)):
                evidence = wording.difference(measure, state.get(measure), expected, "without faults")
                facts = replace(self._facts(Symptom.REPEATED, usual), column=column, accumulates=bool(stable))
                yield self._repetition(usual, actual, evidence, facts)

    def _repetition(self, usual: Effect, actual: Sequence[Effect], evidence: str, facts: Facts) -> Finding:
        first = actual[: len(self._baseline.usual[usual.target]) + 1]
        return Finding(
            self._key(Symptom.REPEATED, usual),
            f"{self._success(usual)}, but {wording.repetition(usual.target)}",
            evidence,
            doubt_about(facts),
            needs_replay=not self._was_hit(usual),
            writes=[effect.call for effect in first if effect.call],
        )

    # -- wrong results

    def _wrong_result(self, suspicions: Sequence[Finding]) -> Finding | None:
        """Return why the test has failed in spite of its usual replies. Its failure decides a suspicion."""
        baseline = self._baseline
        trial = self._trial
        hit = next((call for call in trial.calls if call.hit), None)
        if not trial.run.code or not self._got_usual_replies() or self._is_stale_by_design:
            return None
        if hit and hit.start > trial.own[-1].end:
            return None
        seen = [other for other in suspicions if other.writes and other.writes[-1].start <= trial.own[-1].end]
        if not seen and self._has_given_up():
            return None
        evidence = f"the test got its usual replies, and then it {trial.run.outcome}"
        if cause := next(iter(seen or [other for other in suspicions if not other.writes]), None):
            return replace(cause, evidence=f"{cause.evidence}; {evidence}", doubt=None, needs_replay=True)
        request = trial.roots.get(hit) if hit else None
        requests = (baseline.name(request),) if request else ()
        return Finding(
            Key(Symptom.WRONG_RESULT, requests, *((str(hit), hit.target) if hit else (baseline.test, ""))),
            f"{baseline.subject} got its usual replies, but a wrong result: {trial.run.error}",
            evidence,
            doubt_about(Facts(Symptom.WRONG_RESULT, trial)),
            needs_replay=True,
        )

    def _got_usual_replies(self) -> bool:
        """Whether all of the test's requests got their usual replies in time.

        A reply may have come too late. The relay sees that only if it has delayed the request.
        """
        baseline = self._baseline
        trial = self._trial
        if not trial.own or any(call.target in trial.silenced for call in baseline.last.own):
            return False
        return all(
            call.name
            and baseline.is_usual(call)
            and (call.succeeded or call.outcome.is_refusal)
            and call.hit in (None, Hit("delay", REQUEST))
            and call.end <= trial.run.end
            for call in trial.own
        )

    def _has_given_up(self) -> bool:
        """Whether the test may only have been too impatient for work that the fault has delayed."""
        baseline = self._baseline
        last = self._trial.own[-1]
        polls = sum(baseline.kind(call) == baseline.kind(last) for call in self._trial.own)
        if polls > max(counts[baseline.kind(last)] for counts in baseline.own_counts) + _EXTRA_POLLS:
            return True
        for target, usual in baseline.usual.items():
            late = [effect for effect in self._effects.get(target, ()) if effect.root is None][: len(usual)]
            if any((effect.call.end if effect.call else effect.time) > last.start for effect in late):
                return True
        return False

    # -- SIGTERM

    def _abrupt_stops(self) -> Iterator[Finding]:
        trial = self._trial
        held = next((call for call in trial.calls if call.was_hit_by("hold")), None)
        request = trial.roots.get(held) if held else None
        for stop in trial.terminations:
            if stop.was_ignored:
                symptom = Symptom.IGNORED_SIGTERM
                what = "ignores SIGTERM"
                evidence = "it did not exit, and was killed when its grace period ended"
            elif request and not self._baseline.is_usual(request):
                symptom = Symptom.CUT_BY_SIGTERM
                what = "cuts a request short when it gets SIGTERM"
                evidence = f"{self._baseline.name(request)} was answered with {request.status or 'nothing'}"
            else:
                continue
            title = f"{stop.node} {what}; its PID 1 is {stop.program}"
            yield Finding(
                Key(symptom, (), node=stop.node), title, evidence, doubt_about(Facts(symptom, trial))
            )


def _transactions(recording: Recording, effects: Sequence[Effect]) -> set[Call]:
    """Return the first call of each effect's transaction."""
    return {recording.transactions[effect.call][0] for effect in effects if effect.call}


def _count_between(bounds: Sequence[Effect], effects: Sequence[Effect]) -> int:
    return sum(bounds[0].time < effect.time < bounds[-1].time for effect in effects) if bounds else 0


def _changed_columns(effects: Sequence[Effect]) -> Counter[str]:
    return Counter(column for effect in effects if effect.change for column in effect.change.columns)
