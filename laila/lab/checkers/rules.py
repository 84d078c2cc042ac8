"""Judge a user's own workload: the evaluations of its rules, the assertions in its operations, and its model.

An evaluation of a rule is an operation whose key is the kind of the rule. Its result says whether the rule held, and
its error is the message if it did not. It has the outcome `fail` if the rule could not be evaluated. Any other
operation that is ok and has an error has failed an assertion of its own.
"""

from __future__ import annotations

import abc
import json
import re
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from laila.lab.checkers.operations import FAIL, Op, hashable, short, times
from laila.lab.checkers.verdict import SOMETIMES, Explanation, Judgement, Verdict, conclude
from laila.lab.checkers.wing_gong import IMPOSSIBLE, ModelCall, search
from laila.system.display.formatting import quantity
from laila.system.grouping import grouped

ALWAYS = "always"
EVENTUALLY = "eventually"
AT_END = "at the end"
RULE_KINDS = (ALWAYS, EVENTUALLY, AT_END, SOMETIMES)
WITHOUT_LOAD = {"load": "none"}
"""The value of an evaluation for which the clients have paused. Those at the end of a trial have none."""
LINEARIZABLE = "linearizable"
MISTAKE = ", in the workload's own code"
"""The end of an error such as a NameError. It may hide a violation, as in the message of an assertion."""
_SHOWN = 4
"""The maximum number of operations that an explanation shows besides the offender."""
_WELL_TRIED = 5
"""An operation with fewer successful calls is named in the verdict."""
_MAX_MESSAGE = 400
_MIN_IDENTIFIER = 6
"""The shortest string that is looked for in a message. A shorter one may appear there by coincidence."""


def to_json(value: Any) -> Any:
    """Return a copy of a value as a history stores it: sets become sorted lists, and other objects their `repr`."""

    def convert(other: Any) -> Any:
        return sorted(other, key=repr) if isinstance(other, set | frozenset) else repr(other)

    try:
        return json.loads(json.dumps(value, default=convert, allow_nan=False))
    except TypeError, ValueError, RecursionError:  # keys that are not strings, NaN, or a cycle
        return repr(value)


def judge_rule(name: str, kind: str, within: float, ops: Sequence[Op]) -> Judgement:
    """Judge one rule by its evaluations among `ops`. `within` is the time limit of an `eventually` rule, in seconds."""
    attempts = sorted((op for op in ops if op.op == f"{name}()"), key=attrgetter("start"))
    if kind == EVENTUALLY and (late := _overdue(name, within, attempts, ops)):
        return late
    if kind == EVENTUALLY:
        attempts = [op for op in attempts if op.value != WITHOUT_LOAD]
    held = [op for op in attempts if op.ok and op.result is True]
    broken = [op for op in attempts if op.ok and op.result is not True]
    count = len(attempts)
    title = f"{name} is violated"
    if held and kind in (SOMETIMES, EVENTUALLY):
        return conclude(kind, name, count)
    if broken and kind == SOMETIMES:
        return conclude(kind, name, count, reason="it never held, so the run has not tested that case")
    if broken and kind != EVENTUALLY:
        return _violation(kind, name, title, broken[:1], ops)
    if not attempts:
        return conclude(kind, name, 0, reason="it was not evaluated: the trial ended early or during a fault")
    if error := _first_mistake(attempts) or (
        "" if attempts[-1].ok else attempts[-1].error or "no reason given"
    ):
        return conclude(kind, name, count, reason=f"it could not be evaluated: {error}")
    return conclude(kind, name, count, reason="" if held else "the trial ended before its time limit")


def _overdue(name: str, within: float, attempts: Sequence[Op], ops: Sequence[Op]) -> Judgement | None:
    """Return the violation of an `eventually` rule, if there is one. It says whether the rule held later."""
    for value in (WITHOUT_LOAD, None):
        series = [op for op in attempts if op.value == value]
        broken = [
            op for op in series if op.ok and op.result is not True and op.start - series[0].start >= within
        ]
        if not broken:
            continue
        held = next(
            (op for op in attempts if op.ok and op.result is True and op.start > broken[0].start), None
        )
        title = f"{name} does not hold within {within:g} s"
        waited = (held or broken[-1]).start - series[0].start
        if held is not None:
            title = f"{name} is late: it holds after {waited:.0f} s instead of {within:g} s"
            if held.value != value:
                title += ", and only when more operations follow"
        elif waited >= 2 * within > 0:
            title += f", nor after {waited:.0f} s"
        return _violation(EVENTUALLY, name, title, broken[:1], ops)
    return None


def judge_operation(name: str, ops: Sequence[Op]) -> list[Judgement]:
    """Check that an operation succeeded at least once, and that none of its assertions failed."""
    calls = [op for op in ops if op.op == f"{name}()"]
    reason = f"every call failed, the last with {calls[-1].error}" if calls else "it was never called"
    successes = sum(op.ok for op in calls)
    judgement = conclude(SOMETIMES, f"{name} succeeds", len(calls), reason="" if successes else reason)
    if 0 < successes < _WELL_TRIED:
        judgement = replace(
            judgement, remark=f"{name} was hardly tried: only {quantity(successes, 'call')} succeeded"
        )
    judgements = [judgement]
    if failed := [op for op in calls if op.ok and op.error]:
        judgements.append(_violation(ALWAYS, name, f"an assertion of {name} failed", failed, ops))
    elif mistake := _first_mistake(calls):
        judgements.append(conclude(ALWAYS, name, len(calls), reason=f"it raised {mistake}"))
    return judgements


def _first_mistake(ops: Sequence[Op]) -> str:
    return next((op.error for op in ops if op.error.endswith(MISTAKE)), "")


def _violation(kind: str, name: str, title: str, offenders: Sequence[Op], ops: Sequence[Op]) -> Judgement:
    """Explain a violation by its message, and by the operations whose arguments or results that message mentions."""
    offender = min(offenders, key=attrgetter("end"))
    # What pytest appends to an assertion also lists values that are not at fault.
    own, separator, appended = offender.error.partition("\nassert ")
    earlier = [op for op in ops if op is not offender and op.start <= offender.end]
    mentioned = _mentioned(" ".join(own.split()).partition(" + where ")[0], earlier)
    message = " ".join((f"{own} (assert {appended})" if separator else own).split())
    text = message if len(message) <= _MAX_MESSAGE else f"{message[:_MAX_MESSAGE]}…"
    why = Explanation.of(title, text, [*mentioned[:_SHOWN], offender], offender)
    calls = sum(op.op == offender.op for op in ops)
    return conclude(kind, name, calls, [why], count=len(offenders), affected=mentioned)


def _mentioned(message: str, ops: Sequence[Op]) -> list[Op]:
    """Return the operations with an argument or a result that the message contains, and that few others share.

    Any message may contain a number, so one counts only as the result of several operations, as a repeated id is.
    """
    words = set(re.findall(r"[\w-]+", message))
    users: dict[str | int, list[Op]] = defaultdict(list)
    for op in ops:
        for value in (*(op.value or {}).values(), op.result):
            if isinstance(value, str) and len(value) >= _MIN_IDENTIFIER and value in words:
                users[value].append(op)
        if type(op.result) is int and str(op.result) in words:
            users[op.result].append(op)
    users = {value: group for value, group in users.items() if isinstance(value, str) or len(group) > 1}
    mentioned = {id(op): op for group in users.values() if len(group) <= _SHOWN for op in group}
    return sorted(mentioned.values(), key=attrgetter("start"))


# -- models


@dataclass(frozen=True, slots=True)
class OperationCall:
    """One call of an operation, as `Model.step` receives it. Values are as in JSON, so a tuple has become a list.

    Example:
        >>> OperationCall("deposit", {"amount": 5}).arguments["amount"]
        5

    Attributes:
        name: The name of the operation's method.
        arguments: Its arguments by name.
        result: What it returned; None if its outcome is unknown. Only a model that cannot predict a result, such as
            a generated id, needs this.
    """

    name: str
    arguments: Mapping[str, Any]
    result: Any = None


class Model(abc.ABC):
    """A sequential specification: what a system would do if it ran one operation at a time.

    Set it as the `model` of a `RuleBasedWorkload`. The lab then checks that the history is linearizable: that each
    operation could have taken effect at one moment between its call and its return (Herlihy and Wing, 1990).

    Example:
        ```python
        class Account(Model):
            initial = 0

            def step(self, balance, call):
                if call.name == "deposit":
                    return balance + call.arguments["amount"], None
                return balance, balance
        ```

    Attributes:
        initial: The state before the first operation. States must be hashable, like tuples and frozensets.
    """

    initial: Hashable = None

    @abc.abstractmethod
    def step(self, state: Any, call: OperationCall) -> tuple[Hashable, Any]:
        """Return the state after a call, and the result that the call must have. Must have no side effects."""

    def partition(self, call: OperationCall) -> Hashable:
        """Return the object that a call works on, such as its account. Each has its own state and its own search."""
        return None


def judge_model(model: type[Model], ops: Sequence[Op]) -> list[Judgement]:
    """Check these operations for linearizability, with one judgement for each partition."""
    try:
        instance = model()
        partitions = grouped((instance.partition(_call(op)), op) for op in ops if op.outcome != FAIL)
        judgements = [
            _judge_partition(instance, model.__name__ + ("" if key is None else f" {key}"), part)
            for key, part in partitions.items()
        ]
    except Exception as error:  # whatever the user's model raises
        reason = f"the model does not work: {type(error).__name__}: {error}"
        return [conclude(LINEARIZABLE, model.__name__, len(ops), reason=reason)]
    return judgements or [conclude(LINEARIZABLE, model.__name__, 0, reason="no operation took effect")]


def _call(op: Op) -> OperationCall:
    return OperationCall(op.op.removesuffix("()"), op.value or {}, op.result)


def _judge_partition(model: Model, name: str, ops: Sequence[Op]) -> Judgement:
    searched = [
        ModelCall(
            (op.ok and not op.error, op.op, hashable(op.value), hashable(op.result)), op.start, op.end, op
        )
        for op in ops
    ]
    calls = {call.what: _call(call.op) for call in searched}

    def step(state: Any, what: tuple[Any, ...]) -> Any:
        call = calls[what]
        has_result = what[0]
        returned: Any = model.step(state, call)
        if not isinstance(returned, tuple) or len(returned) != 2:
            raise TypeError(f"step must return (state, result) for {call.name}, not {short(returned)}")
        after, expected = returned
        matches = not has_result or expected == call.result or to_json(expected) == call.result
        return after if matches else IMPOSSIBLE

    result = search(model.initial, step, searched, cumulative=True)
    if result.verdict is not Verdict.ILLEGAL or result.blocked is None:
        return conclude(LINEARIZABLE, name, len(ops), reason=result.reason)
    offender = result.blocked.op
    before = sorted((op for op in ops if op.start <= offender.end), key=attrgetter("start"))
    text = (
        f"{offender.op} by {offender.client} {times(offender)} returned {short(offender.result)}, which the model "
        f"allows in no order of the {len(before)} operations that had begun by then"
    )
    why = Explanation.of(
        "a result that the model does not allow", text, [*before[-_SHOWN:], offender], offender
    )
    return conclude(LINEARIZABLE, name, len(ops), [why])
