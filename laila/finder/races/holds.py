"""The places at which the first of two requests waits for the second.

A plain overlap finds most races, but not every time. Holding one request at the first write of a transaction, or at its
COMMIT, makes a race repeatable, and each of the two finds some that the other does not.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from laila.finder.effects.facts import tables_read
from laila.finder.effects.handling import Handling
from laila.finder.effects.rows import Operation
from laila.finder.effects.tables import is_log_entry
from laila.finder.effects.writes import Effect
from laila.finder.races.pairs import update_after
from laila.lab.remote.calls import Call, Control
from laila.system.grouping import grouped


@dataclass(frozen=True, slots=True)
class Hold:
    """A call that waits in the relay of `node`; or without one, a table after whose write the database waits.

    Attributes:
        call: The name of that call, and `context` what must have come before it in its transaction.
        nth: Its number among the calls of that name in the request.
        lead: The seconds that the request has taken to get there.
    """

    node: str
    call: str = ""
    context: str = ""
    nth: int = 1
    table: str = ""
    label: str = field(default="", compare=False)
    lead: float = field(default=0.0, compare=False)


def holds_in(handling: Handling, table: str = "") -> list[Hold]:
    """Return the holds for the first request of a sequential run; with a table, only those for its first row."""
    request = handling.requests[0]
    recording = handling.recording
    effects = [
        effect
        for effect in handling.effects
        if effect.time <= request.end and not (effect.call and effect.call.name == request.name)
    ]
    substantial = [effect for effect in effects if not effect.change or effect.change.is_substantial]
    if table:
        first = [effect for effect in (*substantial, *effects) if effect.target.subject == table][:1]
        holds = list(_in_transaction(handling, first)) if first else []
        reads_too = any(effect.call and effect.call.has_subquery for effect in first)
        return list(dict.fromkeys([*(holds if reads_too else holds[:1]), *_after_insert(handling, table)]))
    transactions: dict[object, list[Effect]] = {}
    for effect in substantial or effects:
        transactions.setdefault(effect.call and recording.transactions[effect.call][0], []).append(effect)
    groups = [group for group in transactions.values() if not _only_appends(handling, group)]
    holds = [hold for group in groups or transactions.values() for hold in _in_transaction(handling, group)]
    # A comparison of states merges the writes to one row, so there the counts in the replies are more precise.
    imprecise = {*recording.row_gaps, *(change.node for change in recording.changes if not change.is_exact)}
    unwatched = [call for call in handling.calls if call.rows and call.target in imprecise]
    holds += [_at_call(handling, call) for call in unwatched]
    alike = grouped((replace(hold, nth=0), hold) for hold in holds)
    # The first and the last turn of a loop stand for the others.
    return list(dict.fromkeys(hold for loop in alike.values() for hold in (loop[0], loop[-1])))


def _after_insert(handling: Handling, table: str) -> Iterator[Hold]:
    """Yield a hold at the update with which the first request completes a row that it has inserted."""
    calls = [
        call for call in handling.calls if call.subject == table and call.start <= handling.requests[0].end
    ]
    insert = next((call for call in calls if call.verb == Operation.INSERT), None)
    if insert and (update := update_after(insert, calls)):
        yield _at_call(handling, update)


def _in_transaction(handling: Handling, effects: Sequence[Effect]) -> Iterator[Hold]:
    first = effects[0]
    if first.call is None or not first.call.name:
        yield from (
            _in_database(handling, effect) for effect in effects if effect.change and effect.change.is_exact
        )
        return
    yield _at_call(handling, first.call)
    *statements, last = handling.recording.transactions[first.call]
    if last is not first.call and last.control is Control.COMMIT:
        # Directly after a plain write, a hold at the COMMIT only swaps the two requests.
        if statements[-1] is not first.call or _may_check_by_itself(handling, effects):
            yield _at_call(handling, last)
    elif first.change and first.change.is_exact and _may_check_by_itself(handling, effects):
        yield _in_database(handling, effects[-1])


def _only_appends(handling: Handling, effects: Sequence[Effect]) -> bool:
    """Whether a transaction only adds to logs, which this request does not read."""
    read = tables_read(handling.recording, handling.calls)
    return all(is_log_entry(effect.change) and effect.target.subject not in read for effect in effects)


def _may_check_by_itself(handling: Handling, effects: Sequence[Effect]) -> bool:
    """Whether one call may both read and write, like a function or INSERT … WHERE NOT EXISTS."""
    call = effects[0].call
    target = effects[0].target
    if (
        call is None
        or not call.write
        or call.has_subquery
        or any(effect.target.subject != call.subject for effect in effects)
    ):
        return True
    is_checked = any(not other.write and target.subject in other.tables for other in handling.calls)
    return target.operation is Operation.INSERT and not is_checked


def _at_call(handling: Handling, call: Call) -> Hold:
    lead = call.start - handling.requests[0].start
    kind = call.target, handling.name(call), call.context
    earlier = (other for other in handling.calls if other.start <= call.start)
    nth = sum((other.target, handling.name(other), other.context) == kind for other in earlier)
    return Hold(*kind, nth, label=str(call), lead=lead)


def _in_database(handling: Handling, effect: Effect) -> Hold:
    node, table, _ = effect.target
    return Hold(
        node, table=table, label=f"its write to {table}", lead=effect.time - handling.requests[0].start
    )
